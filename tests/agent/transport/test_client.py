"""The agent's gRPC client: connection diagnostics, retries and certificate renewal."""

import re
import shutil
import socket
import socketserver
import ssl
import struct
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import read_ledger
from datavector.errors import AlreadyWithdrawn, CertificateError, Denied, Unreachable
from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital
from datavector.wire.names import EvaluationReport

IDENTITY = "spiffe://datavector.local/aggregator"


def test_single_dropped_connection_is_not_a_certificate_rejection(receiver, connect, make_link, authority):
    link = make_link(receiver.address)
    link.hang_up(1, authority)
    assert connect(link.address).server_identity() == IDENTITY


def test_client_retries_and_logs_reconnect_after_aggregator_outage(receiver, connect, make_link, authority):
    link = make_link(receiver.address)
    link.hang_up(2, authority, then="refuse")  # gRPC's connection, and the first diagnostic probe
    retry_messages = []
    reconnect_messages = []

    def restore_link(message):
        retry_messages.append(message)
        link.set("open")

    client = connect(link.address, patience_seconds=None, on_retry=restore_link, on_reconnect=reconnect_messages.append)
    assert client.describe().hospital == "north"
    assert reconnect_messages == [f"{link.address}: reachable again"]
    assert re.match(rf"{link.address}: not reachable since \d\d:\d\d:\d\dZ \(.+\); next try in ", retry_messages[0])


def test_server_identity_retries_until_aggregator_is_back(receiver, connect, make_link, authority):
    link = make_link(receiver.address)
    link.hang_up(1, authority, then="refuse")
    client = connect(link.address, patience_seconds=None, on_retry=lambda _: link.set("open"))
    assert client.server_identity() == IDENTITY


def test_repeated_hang_ups_after_handshake_raise_certificate_error(receiver, connect, make_link, authority):
    link = make_link(receiver.address)
    link.hang_up(100, authority)
    with pytest.raises(CertificateError, match="the aggregator rejects this hospital's certificate"):
        connect(link.address, patience_seconds=None).server_identity()


def test_server_identity_raises_unreachable_if_connection_is_refused(connect):
    with pytest.raises(Unreachable, match=r"localhost:1 is not reachable \(Connection refused\)"):
        connect("localhost:1").server_identity()


def test_tls_handshake_timeout_suggests_firewall_or_mtu(connect, monkeypatch):
    monkeypatch.setattr("agent.transport.connection.CONNECT_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = connect(f"localhost:{silent.getsockname()[1]}")
        with pytest.raises(Unreachable, match=r"connects, but gets no answer to TLS: a firewall, or .* \(MTU\)"):
            client.server_identity()


def test_unresolvable_host_name_raises_unreachable_with_plain_reason(connect):
    with pytest.raises(Unreachable, match=r"is not reachable \([^][()]+\);"):
        connect("aggregator.invalid:1").describe()


def test_server_certificate_from_another_ca_is_rejected(receiver, tmp_path):
    init_authority(tmp_path)
    certificate = issue_hospital(tmp_path, "north")
    credentials = CertificateFiles(certificate, certificate.with_suffix(".key"), tmp_path / "ca.crt")
    client = Client(receiver.address, credentials, patience_seconds=0)
    with client, pytest.raises(CertificateError, match=f"the server at {receiver.address} shows a certificate"):
        client.describe()


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_host_name_mismatch_error_says_how_to_reissue_certificate(
    start_receiver, small_base, connect, authority, tmp_path, host
):
    ca_copy = shutil.copytree(authority, tmp_path / "own")
    certificate = issue_aggregator(ca_copy, server_names=["merge.example"])
    receiver = start_receiver(small_base, certificate=certificate, key=certificate.with_suffix(".key"))
    address = f"{host}:{receiver.address.rpartition(':')[2]}"
    for call in (connect(address).describe, connect(address, patience_seconds=None).server_identity):
        with pytest.raises(CertificateError, match=rf"not for the name {host}; .* --aggregator --server-name {host}"):
            call()


def test_keepalive_detects_silently_dropped_connection(receiver, connect, make_link):
    link = make_link(receiver.address)
    client = connect(link.address, keepalive_seconds=0.3)
    client.describe()
    link.set("freeze")
    with pytest.raises(Unreachable, match="ping timeout"):
        client.describe()


def test_intermediate_ca_alone_is_accepted_as_trust_anchor(receiver, connect, authority, tmp_path):
    root = init_authority(tmp_path / "root", trust_domain="root.example")
    issuing = x509.load_pem_x509_certificate((authority / "ca.crt").read_bytes())
    builder = x509.CertificateBuilder(
        x509.load_pem_x509_certificate(root.read_bytes()).subject, issuing.subject, issuing.public_key(),
        issuing.serial_number, issuing.not_valid_before_utc, issuing.not_valid_after_utc, [*issuing.extensions],
    )  # fmt: skip
    key = load_pem_private_key(root.with_suffix(".key").read_bytes(), password=None)
    (tmp_path / "issuing.crt").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    files = CertificateFiles(authority / "north.crt", authority / "north.key", tmp_path / "issuing.crt")
    with Client(receiver.address, files, patience_seconds=0) as client:
        assert client.describe().hospital == "north"
        assert client.server_identity() == IDENTITY


def test_retry_deadline_counts_from_last_response(connect, monkeypatch):
    client = connect("localhost:1", patience_seconds=60)
    monkeypatch.setattr(client._stopping, "wait", lambda _: False)
    clock = [0.0]
    calls = []
    monkeypatch.setattr("agent.transport.connection.time.monotonic", lambda: clock[0])

    def attempt():
        client._has_responded = len(calls) == 1  # in the second call something arrives before the link is cut
        clock[0] += 50
        calls.append(clock[0])
        raise client._unreachable_error("Connection refused")

    with pytest.raises(Unreachable):
        client.with_retries(attempt)
    assert calls == [50, 100, 150, 200]


def test_evaluation_report_is_not_retried_after_withdrawal(receiver, connect, make_link, small_base):
    link = make_link(receiver.address)

    def withdraw_and_restore_link(_message):
        client.ledger.decide("withdrawal")
        link.set("open")

    client = connect(link.address, patience_seconds=None, on_retry=withdraw_and_restore_link)
    client.server_identity()
    link.set("refuse")
    with pytest.raises(AlreadyWithdrawn):
        client.submit_evaluation(EvaluationReport(version="small-1", refusal="no"), small_base)
    last = read_ledger(client.ledger.path)[-1]
    assert (last.what, last.state) == ("visit", "unconfirmed")


def test_certificate_without_authority_key_identifier_is_accepted(
    start_receiver, small_base, connect, authority, tmp_path
):
    """By default Python verifies strictly, unlike gRPC."""
    shutil.copytree(authority, tmp_path / "old")
    without_key_identifier(tmp_path / "old", "aggregator")
    receiver = start_receiver(small_base, certificate=tmp_path / "old" / "aggregator.crt")
    client = connect(receiver.address)
    assert client.describe().hospital == "north"
    assert client.server_identity() == IDENTITY


def without_key_identifier(folder: Path, name: str) -> None:
    """Reissue a certificate without the Authority Key Identifier extension, as old CAs issue them."""
    leaf = x509.load_pem_x509_certificate((folder / f"{name}.crt").read_bytes())
    builder = x509.CertificateBuilder(
        leaf.issuer,
        leaf.subject,
        leaf.public_key(),
        leaf.serial_number,
        leaf.not_valid_before_utc,
        leaf.not_valid_after_utc,
    )
    for extension in leaf.extensions:
        if not isinstance(extension.value, x509.AuthorityKeyIdentifier):
            builder = builder.add_extension(extension.value, extension.critical)
    key = load_pem_private_key((folder / "ca.key").read_bytes(), None)
    (folder / f"{name}.crt").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))


def test_connection_reset_before_handshake_raises_unreachable(connect, monkeypatch):
    @contextmanager
    def reset_connection(*_args, **_kwargs):
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname()) as client_socket,
        ):
            server_socket, _ = server.accept()
            server_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            server_socket.close()
            client_socket.settimeout(5)
            with suppress(OSError):
                client_socket.recv(1)  # returns when the reset arrives
            yield client_socket

    monkeypatch.setattr("agent.transport.connection.dial", reset_connection)
    with pytest.raises(Unreachable, match="reset by peer"):
        connect("localhost:1").server_identity()


# --- Renewed certificates -------------------------------------------------------------------------------------


@pytest.fixture
def files(authority, tmp_path) -> CertificateFiles:
    """Copies of north's certificate, key and CA, which a test may replace."""
    folder = tmp_path / "tls"
    folder.mkdir()
    for name in ("ca.crt", "ca.key", "north.crt", "north.key"):
        shutil.copy(authority / name, folder)
    return CertificateFiles(folder / "north.crt", folder / "north.key", folder / "ca.crt")


def test_renewed_certificate_is_used_from_next_call(start_receiver, small_base, files, tmp_path):
    denied = tmp_path / "denied"
    denied.touch()
    receiver = start_receiver(small_base, deny_list=denied)
    with Client(receiver.address, files, patience_seconds=0) as client:
        client.describe()
        denied.write_text(f"serial={client.report.serial}")
        with pytest.raises(Denied):
            client.describe()
        issue_hospital(files.ca.parent, "north", days=10)
        assert client.describe().hospital == "north"
        assert client.report.days_left() == 9


def test_certificate_renewal_does_not_interrupt_running_download(receiver, files, large_base):
    with Client(receiver.address, files, patience_seconds=0) as client:
        large_policy = next(policy for policy in client.describe().policies if policy.base_digest == large_base.digest)
        info = large_policy.base_files[-1]
        renewed = []

        def renew(done, total):
            if not renewed:
                issue_hospital(files.ca.parent, "north", days=10)
                renewed.append(client.report.days_left())

        client.fetch(info, files.ca.parent / "fetched", base_digest=large_base.digest, on_progress=renew)
        assert renewed == [364]
        client.describe()
        assert client.report.days_left() == 9


@pytest.mark.parametrize("kind", ["another hospital's", "without its key", "gone"])
def test_unusable_renewed_certificate_leaves_previous_one_in_use(receiver, files, authority, caplog, kind):
    with Client(receiver.address, files, patience_seconds=0) as client:
        client.describe()
        if kind == "gone":
            files.certificate.unlink()
        else:
            shutil.copy(authority / "south.crt", files.certificate)
        if kind == "another hospital's":
            shutil.copy(authority / "south.key", files.key)
        for _ in range(3):
            assert client.describe().hospital == "north"
            assert client.server_identity().endswith("/aggregator")
        assert caplog.text.count("the previous ones stay in use") == 1
        issue_hospital(files.ca.parent, "north", days=10)
        client.describe()
        assert client.report.days_left() == 9


@contextmanager
def web_server(authority: Path, status: str):
    """Terminate TLS with the aggregator's certificate, and answer with an HTTP/2 status; without one, lack HTTP/2."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority / "aggregator.crt", authority / "aggregator.key")
    context.set_alpn_protocols(["h2" if status else "http/1.1"])

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as secure:
                secure.sendall(b"\0\0\0\4\0\0\0\0\0" if status else b"HTTP/1.1 400 Bad Request\r\n\r\n")  # SETTINGS
                while received := secure.recv(1 << 16):
                    if b"Describe" in received:
                        secure.sendall(b"\0\0\5\1\5\0\0\0\1\x08\3" + status.encode())  # HEADERS, ending stream 1

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield f"localhost:{server.server_address[1]}"
        server.shutdown()


@pytest.mark.parametrize("status", ["502", "404", ""])
def test_proxy_that_terminates_tls_is_named(connect, authority, status):
    with web_server(authority, status) as address, pytest.raises(Unreachable, match="a proxy answers") as raised:
        connect(address, patience_seconds=0).describe()
    assert "pass TCP through" in raised.value.remedy
