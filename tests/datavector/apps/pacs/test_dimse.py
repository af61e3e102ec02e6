"""DICOM associations: transfer syntax negotiation, idle timeouts, and the reporting of TLS failures."""

import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from pydicom import uid
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, ImplicitVRLittleEndian, JPEGBaseline8Bit
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelMove, Verification
from pynetdicom.transport import ThreadedAssociationServer

from datavector.apps.pacs import dimse
from datavector.apps.pacs.settings import ArchiveSettings, Tls
from datavector.apps.pacs.study_spool import MAX_IDLE_SECONDS, open_spool
from datavector.errors import TryAgain
from tests.datavector.apps.pacs.conftest import WriteStudy, self_signed
from tests.datavector.apps.pacs.pacs import PRIVATE_SOP_CLASS, associate, wait_until

PRIVATE_SYNTAX, JPEG_XL = "1.2.752.24.3.7.7", "1.2.840.10008.1.2.4.110"


@contextmanager
def listening(settings: ArchiveSettings) -> Iterator[ThreadedAssociationServer]:
    with open_spool(settings.spool_dir) as studies:
        server = dimse.listen(settings, studies)
        try:
            yield server
        finally:
            server.ae.shutdown()


@pytest.mark.parametrize(
    ("sop_class", "proposed", "accepted"),
    [
        (CTImageStorage, [[PRIVATE_SYNTAX, JPEG_XL, ImplicitVRLittleEndian]], [ImplicitVRLittleEndian]),
        (CTImageStorage, [[uid.HTJ2KLossless], [ExplicitVRLittleEndian]], [ExplicitVRLittleEndian]),
        (CTImageStorage, [[uid.HTJ2KLossless]], []),
        (CTImageStorage, [[uid.JPEG2000MCLossless, JPEGBaseline8Bit]], [JPEGBaseline8Bit]),
        (CTImageStorage, [[uid.JPEGLSNearLossless, uid.JPEG2000, uid.JPEGLosslessSV1]], [uid.JPEGLosslessSV1]),
        (CTImageStorage, [[uid.RLELossless, ExplicitVRLittleEndian]], [uid.RLELossless]),
        (
            CTImageStorage,
            [[JPEGBaseline8Bit], [JPEGBaseline8Bit, ExplicitVRLittleEndian]],
            [JPEGBaseline8Bit, ExplicitVRLittleEndian],
        ),
        (uid.UltrasoundMultiFrameImageStorage, [[uid.MPEG4HP41], [JPEGBaseline8Bit]], [JPEGBaseline8Bit]),
        (uid.VideoEndoscopicImageStorage, [[uid.MPEG4HP41]], [uid.MPEG4HP41]),
        (PRIVATE_SOP_CLASS, [[PRIVATE_SYNTAX]], [PRIVATE_SYNTAX]),
        (StudyRootQueryRetrieveInformationModelMove, [[ImplicitVRLittleEndian]], []),
    ],
)
def test_listener_accepts_decodable_transfer_syntaxes_and_prefers_lossless(settings, sop_class, proposed, accepted):
    contexts = [(sop_class, syntaxes) for syntaxes in proposed]
    with listening(settings):
        association = associate(settings, (Verification, [ImplicitVRLittleEndian]), *contexts)
        assert association.send_c_echo().Status == 0
        association.release()
    assert [context.transfer_syntax[0] for context in association.accepted_contexts[1:]] == accepted


def test_idle_association_timeout_is_at_least_ten_minutes(settings):
    with listening(settings) as server:
        association = associate(settings)
        (accepted,) = server.active_associations
        assert accepted.network_timeout >= MAX_IDLE_SECONDS == 600
        association.release()


def with_tls(settings: ArchiveSettings, tls_pair: tuple[Path, Path], ca: Path) -> ArchiveSettings:
    return settings.model_copy(update={"tls": Tls(certificate=tls_pair[0], key=tls_pair[1], ca=ca)})


def context(purpose: ssl.Purpose, tls_pair: tuple[Path, Path], ca: Path) -> ssl.SSLContext:
    tls = ssl.create_default_context(purpose, cafile=ca)
    tls.load_cert_chain(*tls_pair)
    tls.verify_mode = ssl.CERT_REQUIRED
    return tls


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("host name", "IP address mismatch"),
        ("our trust", "self.signed certificate"),
        ("its trust", "TLS"),
        ("PACS without TLS", "TLS"),
        ("listener without TLS", "TLS"),
    ],
)
def test_outgoing_tls_failure_error_names_cause(pacs, settings, tls_pair, tmp_path: Path, monkeypatch, fault, cause):
    monkeypatch.setattr(dimse, "TIMEOUT_SECONDS", 2.0)  # a PACS without TLS may wait for the rest of a PDU
    other = self_signed(tmp_path / "other", "DNS:localhost")
    served = other if fault in ("host name", "our trust") else tls_pair
    trusted = other if fault == "its trust" else tls_pair
    pacs.open(None if fault == "PACS without TLS" else context(ssl.Purpose.CLIENT_AUTH, served, trusted[0]))
    if fault != "listener without TLS":
        settings = with_tls(settings, tls_pair, (other if fault == "host name" else tls_pair)[0])
    with pytest.raises(TryAgain, match=cause):
        dimse.check_connection(settings)


@pytest.mark.parametrize("fault", ["other CA", "its trust", "sender without TLS", "listener without TLS"])
async def test_incoming_tls_failure_is_logged_with_sender_address(
    pacs, settings, write_study: WriteStudy, tls_pair, tmp_path: Path, caplog, fault
):
    other = self_signed(tmp_path / "other", "DNS:localhost")
    presented = other if fault == "other CA" else tls_pair
    trusted = other if fault == "its trust" else tls_pair
    tls = None if fault == "sender without TLS" else context(ssl.Purpose.SERVER_AUTH, presented, trusted[0])
    with listening(settings if fault == "listener without TLS" else with_tls(settings, tls_pair, tls_pair[0])):
        assert not pacs.send(settings, write_study(), tls=tls)
        await wait_until(lambda: "TLS" in (output := caplog.text) and "127.0.0.1" in output)


def test_ae_title_may_contain_any_printable_character_but_the_backslash(settings):
    fields = dict(settings)
    settings = ArchiveSettings(**fields | {"ae_title": "AI+CT@WARD:1"})
    with listening(settings):
        association = associate(settings)
        assert association.is_established
        association.release()
    with pytest.raises(ValueError, match="title"):
        ArchiveSettings(**fields | {"ae_title": "AI\\CT"})


def test_nonconforming_uid_is_not_logged_before_the_first_decode():
    script = "import logging, pydicom, datavector.apps.pacs.dimse; logging.basicConfig(); pydicom.uid.UID('Doe^Jane')"
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert "Doe" not in process.stdout + process.stderr
