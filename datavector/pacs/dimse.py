"""DICOM over the network: takes files from senders that the settings name, and sends results to one address."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from socket import getaddrinfo
from tempfile import NamedTemporaryFile
from typing import Any

from pydicom import Dataset
from pydicom.uid import UID
from pynetdicom import AE, _config, dimse_messages, evt
from pynetdicom.association import Association
from pynetdicom.pdu import A_RELEASE_RQ
from pynetdicom.pdu_primitives import SOPClassCommonExtendedNegotiation
from pynetdicom.presentation import build_context
from pynetdicom.sop_class import (  # type: ignore[attr-defined]
    EnhancedSRStorage,
    KeyObjectSelectionDocumentStorage,
    SecondaryCaptureImageStorage,
    StudyRootQueryRetrieveInformationModelFind,
    Verification,
)
from pynetdicom.transport import ThreadedAssociationServer

from datavector.errors import DataVectorError, TryAgain, UsageError
from datavector.pacs.patient_identification import OPTIONAL, REQUIRED
from datavector.pacs.settings import ArchiveSettings
from datavector.pacs.store_statuses import OUT_OF_RESOURCES, SUCCESS, Outcome, Response, classify
from datavector.pacs.study_spool import LONGEST_SECONDS, Studies
from datavector.pacs.tls import tls_context
from datavector.pacs.transfer_syntaxes import choose_syntax, is_storage
from datavector.utils.console import format_list, print_line

UNKNOWN_CALLER, UNKNOWN_CALLED = (0x01, 0x01, 0x03), (0x01, 0x01, 0x07)  # refused for good, for the title
SECONDS = 60.0  # without a word from the other side
MOST_SENDERS = 50  # at once
RESULTS = (EnhancedSRStorage, SecondaryCaptureImageStorage)
STORAGE_SERVICE = UID("1.2.840.10008.4.2")
NOT_DICOM = ("Sta2", "Evt19")  # PS3.8, 9.2: a new connection brings an unrecognised PDU

_config.LOG_RESPONSE_IDENTIFIERS = False  # logging decodes the text of a C-FIND response, whose bytes are needed
logging.getLogger("pynetdicom").setLevel(logging.CRITICAL)  # its log has patients' data, and faults are said in words


def listen(settings: ArchiveSettings, studies: Studies) -> ThreadedAssociationServer:
    """Takes files of any kind in threads of its own, until `shutdown`.

    A sender is told that a file has arrived once it is among the studies, and else to try again.
    """
    arriving = settings.folder / "arriving"
    arriving.mkdir(parents=True, exist_ok=True)
    for left in arriving.iterdir():
        left.unlink()
    _config.STORE_RECV_CHUNKED_DATASET = True  # files of gigabytes go to the disk, in parts, and to this folder
    dimse_messages.NamedTemporaryFile = partial(NamedTemporaryFile, dir=arriving)  # type: ignore[assignment,attr-defined]

    def take(event: evt.Event) -> int:
        try:
            studies.keep(event.dataset_path, event.assoc)
        except OSError as error:
            print_line(f"a file from {event.assoc.requestor.ae_title} is not taken: {error.strerror}")
            return OUT_OF_RESOURCES
        return SUCCESS

    def begin(event: evt.Event) -> None:
        connection: Any = event.assoc.dul.socket
        connection.socket.settimeout(SECONDS)  # a sender that vanishes must not keep its place

    def admit(event: evt.Event) -> None:
        asking = event.assoc.requestor
        title, address = asking.primitive.calling_ae_title.strip(), asking.address  # type: ignore[union-attr]
        called = asking.primitive.called_ae_title.strip()  # type: ignore[union-attr]
        if not _is_at(address, settings.senders.get(title)):
            print_line(f"refused: {title!r} at {address} is not among archive.senders")
            event.assoc.acse.send_reject(*UNKNOWN_CALLER)
            event.assoc.kill()
        elif called != settings.title:
            print_line(f"refused: {title!r} calls this node {called!r}, and not {settings.title!r}")
            event.assoc.acse.send_reject(*UNKNOWN_CALLED)
            event.assoc.kill()
        elif rejected := _negotiate(event.assoc):
            print_line(
                f"{title!r} offers {format_list(rejected)} only in transfer syntaxes that cannot be decoded here: rejected"
            )

    def note_release(event: evt.Event) -> None:
        if isinstance(event.pdu, A_RELEASE_RQ):
            studies.release(event.assoc)

    def report_other_protocol(event: evt.Event) -> None:
        if (event.current_state, event.fsm_event) == NOT_DICOM:
            print_line(
                f"refused: {event.assoc.requestor.address} does not speak plain DICOM; if it uses TLS, set archive.tls"
            )

    def report_tls(address: str, cause: str) -> None:
        print_line(f"refused: TLS with {address} failed ({cause}); each side needs TLS, and must trust the other's CA")

    tls = tls_context(settings.tls, report_tls, server=True)
    entity = AE(settings.title)
    entity.network_timeout = LONGEST_SECONDS + SECONDS  # by then the study of an idle sender counts as complete
    entity.maximum_associations, entity.acse_timeout = MOST_SENDERS, SECONDS
    entity.add_supported_context(Verification)
    host, _, port = settings.listen.rpartition(":")
    handlers: Any = [
        (evt.EVT_CONN_OPEN, begin),
        (evt.EVT_REQUESTED, admit),
        (evt.EVT_SOP_COMMON, _storage_service),
        (evt.EVT_C_STORE, take),
        (evt.EVT_PDU_RECV, note_release),
        (evt.EVT_FSM_TRANSITION, report_other_protocol),
        (evt.EVT_CONN_CLOSE, lambda event: studies.close(event.assoc)),
    ]
    try:
        server = entity.start_server((host.strip("[]"), int(port)), block=False, evt_handlers=handlers, ssl_context=tls)
    except (OSError, OverflowError) as error:
        raise UsageError(
            f"archive.listen is {settings.listen}, which cannot be listened on ({error})",
            remedy="give a free HOST:PORT; ports below 1024 need a right of their own",
        ) from error
    assert isinstance(server, ThreadedAssociationServer)  # noqa: S101
    return server


def _negotiate(association: Association) -> list[str]:
    """Narrow each proposed storage context to one transfer syntax, and support that.

    Returns:
        The names of the SOP classes for which no context is left.
    """
    proposed = association.requestor.requested_contexts
    storage = [context for context in proposed if is_storage(str(context.abstract_syntax))]
    choices = [choose_syntax(context, storage) for context in storage]
    supported = {UID(str(context.abstract_syntax)): list[UID]() for context in storage}
    for context, syntax in zip(storage, choices, strict=True):
        if syntax:
            context.transfer_syntax = [syntax]
            supported[UID(str(context.abstract_syntax))].append(syntax)
    # A class without a usable syntax gets the default ones, so that the reason given is "transfer syntax".
    contexts = [build_context(sop_class, [*syntaxes] or None) for sop_class, syntaxes in supported.items()]
    association.acceptor.supported_contexts = [build_context(Verification), *contexts]
    return [sop_class.name for sop_class, syntaxes in supported.items() if not syntaxes]


def _storage_service(event: evt.Event) -> dict[UID, SOPClassCommonExtendedNegotiation]:
    """Assign all supported SOP classes to the storage service, which pynetdicom does only for those it knows."""
    items = dict[UID, SOPClassCommonExtendedNegotiation]()
    for context in event.assoc.acceptor.supported_contexts:
        sop_class = UID(str(context.abstract_syntax))
        if is_storage(sop_class):
            item = items[sop_class] = SOPClassCommonExtendedNegotiation()
            item.sop_class_uid, item.service_class_uid = sop_class, STORAGE_SERVICE
    return items


def _is_at(address: str, host: str | None) -> bool:
    """True if a host has this address."""
    with suppress(OSError, UnicodeError):
        return host is not None and address.removeprefix("::ffff:") in {each[4][0] for each in getaddrinfo(host, None)}
    return False


def greet(settings: ArchiveSettings) -> None:
    """Raises TryAgain if the archive takes no results now."""
    with _associated(settings, *RESULTS):
        pass


def store(dataset: Dataset, settings: ArchiveSettings) -> Response:
    """Send an object over an association of its own, so that its failure does not affect another object.

    A failure that does not say whether it will last is tried a second time at once.

    Raises:
        TryAgain: there is no association with the archive now.
    """
    for _ in range(2):
        with _associated(settings, *RESULTS, KeyObjectSelectionDocumentStorage) as association:
            if dataset.SOPClassUID not in {context.abstract_syntax for context in association.accepted_contexts}:
                return Response(Outcome.REFUSED, "SOP class not accepted")
            response = classify(association.send_c_store(dataset).get("Status"))
        if response.outcome is not Outcome.FAILED:
            break
    return response


def find_study(study: str, settings: ArchiveSettings) -> Dataset:
    """The identification of a study and its patient in the archive.

    Raises:
        TryAgain, DataVectorError: it does not answer, or knows no such study.
    """
    for keywords in ((*REQUIRED, *OPTIONAL), (*REQUIRED, "IssuerOfPatientID"), REQUIRED):  # it may refuse optional keys
        query = Dataset()
        query.QueryRetrieveLevel, query.StudyInstanceUID = "STUDY", study
        for keyword in keywords:
            setattr(query, keyword, None)
        with _associated(settings, StudyRootQueryRetrieveInformationModelFind) as association:
            responses = [*association.send_c_find(query, StudyRootQueryRetrieveInformationModelFind)]
        if matches := [identifier for _, identifier in responses if identifier]:
            return matches[0]
    raise DataVectorError(
        f"{settings.results.title} has no study {study}, or does not tell {settings.title}",
        remedy="let it answer queries (C-FIND) of this node, or mark the result by hand",
    )


@contextmanager
def _associated(settings: ArchiveSettings, *sop_classes: str) -> Iterator[Association]:
    """An association with the archive."""
    peer = settings.results
    tls_failures, connections = list[str](), list[evt.Event]()
    tls = tls_context(settings.tls, lambda _, cause: tls_failures.append(cause), server=False)
    entity = AE(settings.title)
    for sop_class in sop_classes:
        entity.add_requested_context(sop_class)
    entity.acse_timeout = entity.dimse_timeout = entity.network_timeout = entity.connection_timeout = SECONDS
    host, _, port = peer.address.rpartition(":")
    host = host.strip("[]")
    handlers: Any = [(evt.EVT_CONN_OPEN, connections.append)]
    tls_args = (tls, host) if tls else None
    association = entity.associate(host, int(port), ae_title=peer.title, tls_args=tls_args, evt_handlers=handlers)
    if tls_failures:
        raise TryAgain(
            f"TLS with {peer.title} at {peer.address} failed ({tls_failures[0]})",
            remedy=f"it must use TLS on that port, trust this node's CA, and have a certificate of tls.ca for {host}",
        )
    if not association.is_established:
        remedy = f"see whether it is there, and knows the AE title {settings.title}"
        if association.is_rejected:
            why = "refuses this node"
        elif association.rejected_contexts:
            why = "takes nothing of the kind that this node sends or asks"
        elif connections:
            why = "takes the connection, but no association"
            remedy += "; it may refuse this node's TLS certificate" if tls else "; if it requires TLS, set archive.tls"
        else:
            why = "does not answer"
        raise TryAgain(f"{peer.title} at {peer.address} {why}", remedy=remedy)
    try:
        yield association
    finally:
        association.release()
