"""The DICOM network layer: a Storage SCP for the configured senders, and C-STORE and C-FIND requests to the PACS.

DIMSE is DICOM's message protocol: C-STORE sends an object, and C-FIND queries. An SCP is a server, an association a
connection, and an AE title a node's name. Each presentation context of an association pairs a SOP class (type of
object) with transfer syntaxes (encodings).
"""

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from socket import getaddrinfo
from tempfile import NamedTemporaryFile
from typing import Any

from pydicom import Dataset
from pydicom.uid import UID, ExplicitVRBigEndian, ExplicitVRLittleEndian, ImplicitVRLittleEndian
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

from datavector.apps.pacs.copy_patient_attributes import OPTIONAL, REQUIRED
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.pacs.store_statuses import OUT_OF_RESOURCES, SUCCESS, Outcome, Response, classify
from datavector.apps.pacs.study_spool import MAX_IDLE_SECONDS, StudySpool
from datavector.apps.pacs.tls import tls_context
from datavector.apps.pacs.transfer_syntaxes import choose_syntax, is_storage
from datavector.errors import DataVectorError, TryAgain, UsageError
from datavector.utils.console import format_list

logger = logging.getLogger(__name__)

# A-ASSOCIATE-RJ (result, source, reason): permanent rejections of the calling and of the called AE title.
UNKNOWN_CALLER = (0x01, 0x01, 0x03)
UNKNOWN_CALLED = (0x01, 0x01, 0x07)
TIMEOUT_SECONDS = 60.0
MAX_ASSOCIATIONS = 50
RESULT_SOP_CLASSES = (EnhancedSRStorage, SecondaryCaptureImageStorage)
# pynetdicom's defaults without deflate, because it would inflate the response to a query without any limit.
REQUESTED_SYNTAXES = [ImplicitVRLittleEndian, ExplicitVRLittleEndian, ExplicitVRBigEndian]
STORAGE_SERVICE = UID("1.2.840.10008.4.2")
NOT_DICOM = ("Sta2", "Evt19")  # state and event (PS3.8, 9.2) when a new connection sends something else

_config.LOG_RESPONSE_IDENTIFIERS = False  # logging decodes the text of a C-FIND response, whose bytes are needed
# pynetdicom's log contains patient data, so this module logs failures itself.
logging.getLogger("pynetdicom").setLevel(logging.CRITICAL)
# pydicom quotes header values that do not conform, before any image is decoded.
logging.getLogger("pydicom").setLevel(logging.CRITICAL + 1)
warnings.filterwarnings("ignore", module="pydicom")


def listen(settings: ArchiveSettings, studies: StudySpool) -> ThreadedAssociationServer:
    """Start the Storage SCP in background threads. It runs until the caller shuts it down.

    A C-STORE succeeds only once the file is durably in the spool; otherwise the status asks the sender to retry.

    This deletes partly received files of an earlier run, and makes pynetdicom write incoming files to `arriving/` for
    the whole process. It raises UsageError if it cannot listen on the address.
    """
    arriving = settings.spool_dir / "arriving"
    arriving.mkdir(parents=True, exist_ok=True)
    for leftover in arriving.iterdir():
        leftover.unlink()
    _config.STORE_RECV_CHUNKED_DATASET = True  # stream large files to this folder instead of memory
    dimse_messages.NamedTemporaryFile = partial(NamedTemporaryFile, dir=arriving)  # type: ignore[assignment,attr-defined]

    def on_store(event: evt.Event) -> int:
        try:
            studies.add_file(event.dataset_path, event.assoc)
        except OSError as error:
            logger.error("cannot store a file from %s: %s", event.assoc.requestor.ae_title, error.strerror)
            return OUT_OF_RESOURCES
        return SUCCESS

    def on_connect(event: evt.Event) -> None:
        connection: Any = event.assoc.dul.socket
        connection.socket.settimeout(TIMEOUT_SECONDS)  # a sender that vanishes must not keep its association slot

    def on_request(event: evt.Event) -> None:
        requestor = event.assoc.requestor
        title = requestor.primitive.calling_ae_title.strip()  # type: ignore[union-attr]
        address = requestor.address
        called = requestor.primitive.called_ae_title.strip()  # type: ignore[union-attr]
        if not _resolves_to(address, settings.senders.get(title)):
            logger.warning("rejected: %r at %s is not among archive.senders; add it to `senders`", title, address)
            event.assoc.acse.send_reject(*UNKNOWN_CALLER)
            event.assoc.kill()
        elif called != settings.ae_title:
            logger.warning("rejected: %r called the AE title %r instead of %r", title, called, settings.ae_title)
            event.assoc.acse.send_reject(*UNKNOWN_CALLED)
            event.assoc.kill()
        elif rejected := _negotiate(event.assoc):
            logger.warning(
                "rejected: %r offers %s only in transfer syntaxes that cannot be decoded", title, format_list(rejected)
            )

    def on_pdu(event: evt.Event) -> None:
        if isinstance(event.pdu, A_RELEASE_RQ):
            studies.release(event.assoc)

    def report_other_protocol(event: evt.Event) -> None:
        if (event.current_state, event.fsm_event) == NOT_DICOM:
            logger.warning(
                "rejected: %s does not speak plain DICOM; if it uses TLS, set `tls`", event.assoc.requestor.address
            )

    def report_tls(address: str, cause: str) -> None:
        logger.warning(
            "rejected: TLS with %s failed (%s); each side needs TLS, and must trust the other's CA", address, cause
        )

    tls = tls_context(settings.tls, report_tls, server=True)
    entity = AE(settings.ae_title)
    # An idle sender is disconnected only after its study has come to count as complete.
    entity.network_timeout = MAX_IDLE_SECONDS + TIMEOUT_SECONDS
    entity.maximum_associations = MAX_ASSOCIATIONS
    entity.acse_timeout = TIMEOUT_SECONDS
    entity.add_supported_context(Verification)
    host, _, port = settings.listen.rpartition(":")
    handlers: Any = [
        (evt.EVT_CONN_OPEN, on_connect),
        (evt.EVT_REQUESTED, on_request),
        (evt.EVT_SOP_COMMON, _storage_service),
        (evt.EVT_C_STORE, on_store),
        (evt.EVT_PDU_RECV, on_pdu),
        (evt.EVT_FSM_TRANSITION, report_other_protocol),
        (evt.EVT_CONN_CLOSE, lambda event: studies.close(event.assoc)),
    ]
    try:
        server = entity.start_server((host.strip("[]"), int(port)), block=False, evt_handlers=handlers, ssl_context=tls)
    except (OSError, OverflowError) as error:
        raise UsageError(
            f"`listen` is {settings.listen}, which cannot be listened on ({error})",
            remedy="give a free HOST:PORT; ports below 1024 need privileges",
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
    # A class without a usable syntax gets the default ones, so that the sender is told that the transfer syntax is
    # unsupported, rather than the class.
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
            item.sop_class_uid = sop_class
            item.service_class_uid = STORAGE_SERVICE
    return items


def _resolves_to(address: str, host: str | None) -> bool:
    """Return whether `host` resolves to `address`."""
    with suppress(OSError, UnicodeError):
        return host is not None and address.removeprefix("::ffff:") in {info[4][0] for info in getaddrinfo(host, None)}
    return False


def check_connection(settings: ArchiveSettings) -> None:
    """Open and release an association, and raise TryAgain if the PACS cannot be reached."""
    with _associate(settings, *RESULT_SOP_CLASSES):
        pass


def store(dataset: Dataset, settings: ArchiveSettings) -> Response:
    """Send an object over an association of its own, so that its failure does not affect another object.

    If the PACS does not answer, or fails without saying whether a retry would help, the object is sent once more.

    Raises:
        TryAgain: the PACS cannot be reached at the moment.
    """
    for _ in range(2):
        with _associate(settings, *RESULT_SOP_CLASSES, KeyObjectSelectionDocumentStorage) as association:
            if dataset.SOPClassUID not in {context.abstract_syntax for context in association.accepted_contexts}:
                return Response(Outcome.REJECTED, "SOP class not accepted")
            response = classify(association.send_c_store(dataset).get("Status"))
        if response.outcome is not Outcome.FAILED:
            break
    return response


def find_study(study: str, settings: ArchiveSettings) -> Dataset:
    """Query the PACS for the identifying attributes of a study and its patient.

    Raises:
        TryAgain: there is no association with the PACS.
        DataVectorError: the query has no match.
    """
    # A PACS may reject a query with optional attributes, so ask for fewer each time.
    for keywords in ((*REQUIRED, *OPTIONAL), (*REQUIRED, "IssuerOfPatientID"), REQUIRED):
        query = Dataset()
        query.QueryRetrieveLevel = "STUDY"
        query.StudyInstanceUID = study
        for keyword in keywords:
            setattr(query, keyword, None)
        with _associate(settings, StudyRootQueryRetrieveInformationModelFind) as association:
            responses = [*association.send_c_find(query, StudyRootQueryRetrieveInformationModelFind)]
        if matches := [identifier for _, identifier in responses if identifier]:
            return matches[0]
    raise DataVectorError(
        f"{settings.results.ae_title} has no study {study}, or does not answer queries from {settings.ae_title}",
        remedy="allow C-FIND queries from this DICOM listener, or mark the result by hand",
    )


@contextmanager
def _associate(settings: ArchiveSettings, *sop_classes: str) -> Iterator[Association]:
    """Yield an association with the PACS, or raise TryAgain with the likely cause."""
    peer = settings.results
    tls_failures = list[str]()
    connections = list[evt.Event]()
    tls = tls_context(settings.tls, lambda _, cause: tls_failures.append(cause), server=False)
    entity = AE(settings.ae_title)
    for sop_class in sop_classes:
        entity.add_requested_context(sop_class, REQUESTED_SYNTAXES)
    entity.acse_timeout = entity.dimse_timeout = entity.network_timeout = entity.connection_timeout = TIMEOUT_SECONDS
    host, _, port = peer.address.rpartition(":")
    host = host.strip("[]")
    handlers: Any = [(evt.EVT_CONN_OPEN, connections.append)]
    tls_args = (tls, host) if tls else None
    association = entity.associate(host, int(port), ae_title=peer.ae_title, tls_args=tls_args, evt_handlers=handlers)
    if tls_failures:
        raise TryAgain(
            f"TLS with {peer.ae_title} at {peer.address} failed ({tls_failures[0]})",
            remedy=f"it must use TLS on that port, trust the listener's CA, and have a tls.ca certificate for {host}",
        )
    if not association.is_established:
        remedy = f"check that it is running, and knows the AE title {settings.ae_title}"
        if association.is_rejected:
            reason = "rejects the association"
        elif association.rejected_contexts:
            reason = "accepts none of the proposed SOP classes"
        elif connections:
            reason = "accepts the connection, but no association"
            remedy += "; it may reject the listener's TLS certificate" if tls else "; if it requires TLS, set `tls`"
        else:
            reason = "does not answer"
        raise TryAgain(f"{peer.ae_title} at {peer.address} {reason}", remedy=remedy)
    try:
        yield association
    finally:
        association.release()
