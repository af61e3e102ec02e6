"""The receiver's gRPC service: authentication, the deny list, downloads and limits."""

import contextlib
import os
import re
import shutil
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest

from agent.transport.client import Client, safe_join
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger, read_ledger
from agent.transport.upload import upload
from aggregator.resources.policy import PolicyStatus
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import DISTRIBUTED_FILES
from datavector.errors import (
    ArtifactError,
    CertificateError,
    ConfigError,
    Denied,
    InternalError,
    NotFound,
    NotReady,
    ProtocolError,
    QuotaExceeded,
    Unreachable,
    UsageError,
    WrongHospital,
)
from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital
from datavector.pki.certificate import parse_certificate
from datavector.utils.fs import sha256_file
from datavector.wire.upload_chunks import CHUNK_BYTES, serialize_chunk
from datavector.wire.v1.exchange_pb2 import (
    FetchRequest,
    FileInfo,
    SentVector,
    UploadOpen,
    UploadRequest,
    WithdrawReply,
    WithdrawRequest,
)
from tests.integration.processes import until
from tests.peers.serving import announce, make_settings, make_store, policy_for_base, serve, write_random_vector


def version(policy, base, *, phase, name="small-0123456789", ready_at=None):
    digest = f"sha256:{'0' * 64}"
    north = {"dataVector": "north-1", "hospital": "north", "digest": digest, "sampleCount": 1}
    return ModelVersion.parse(
        {
            "metadata": {"name": name},
            "spec": {
                "policyRef": policy, "baseModelRef": base.digest, "inputs": [north], "body": "0" * 64,
                "inputsHash": "0" * 64, "method": {},
            },
            "status": {"phase": phase, "readyAt": ready_at},
        }
    )  # fmt: skip


# --- Identity -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("hospital", ["north", "south"])
def test_caller_is_identified_by_client_certificate(receiver, connect, hospital):
    assert connect(receiver.address, hospital).describe().hospital == hospital


def test_client_with_another_hospitals_certificate_fails_before_connecting(connect, authority):
    credentials = CertificateFiles(authority / "north.crt", authority / "north.key", authority / "ca.crt")
    with pytest.raises(WrongHospital, match="speaks for 'north', but the call is for 'south'"):
        Client("localhost:1", credentials, hospital="south")


def test_upload_belongs_to_certificate_holder_and_others_cannot_withdraw_it(receiver, connect, small_base, tmp_path):
    path = write_random_vector(tmp_path / "tau", small_base)
    delivery = upload(connect(receiver.address, "north"), path, announce(path, small_base))
    assert delivery.vector.startswith("north-")
    assert connect(receiver.address, "south").withdraw().vectors == []
    assert receiver.records.vectors()[0].has_consent


def foreign_client(tmp_path, authority, receiver, *, trust_domain="datavector.local"):
    """Return a client that trusts the right CA, but whose certificate is from another one."""
    foreign = tmp_path / "foreign"
    init_authority(foreign, trust_domain=trust_domain)
    issue_hospital(foreign, "north")
    ca_bundle = tmp_path / "both.crt"
    ca_bundle.write_bytes((authority / "ca.crt").read_bytes() + (foreign / "ca.crt").read_bytes())
    return Client(
        receiver.address, CertificateFiles(foreign / "north.crt", foreign / "north.key", ca_bundle), patience_seconds=0
    )


def test_client_certificate_from_foreign_ca_raises_certificate_error(receiver, tmp_path, authority):
    with (
        foreign_client(tmp_path, authority, receiver) as client,
        pytest.raises(CertificateError, match=r"rejects this hospital.*valid from.*until.*the clock there says"),
    ):
        client.describe()


def test_untrusted_server_certificate_raises_certificate_error(receiver, tmp_path):
    init_authority(tmp_path / "foreign")
    issue_hospital(tmp_path / "foreign", "north")
    credentials = CertificateFiles(*(tmp_path / "foreign" / name for name in ("north.crt", "north.key", "ca.crt")))
    client = Client(receiver.address, credentials, patience_seconds=0)
    with client, pytest.raises(CertificateError, match="not to be trusted"):
        client.describe()


def test_closed_port_raises_unreachable(connect):
    with pytest.raises(Unreachable, match="localhost:1 is not reachable"):
        connect("localhost:1").describe()


def test_expired_client_certificate_is_rejected_by_client_and_receiver(receiver, tmp_path, authority):
    for name in ("ca.crt", "ca.key"):
        (tmp_path / name).write_bytes((authority / name).read_bytes())
    issue_hospital(tmp_path, "north", days=-1)
    with pytest.raises(CertificateError, match="expired on"):
        Client(receiver.address, CertificateFiles(tmp_path / "north.crt", tmp_path / "north.key", tmp_path / "ca.crt"))
    assert is_connection_rejected(receiver, tmp_path, "north")
    assert not is_connection_rejected(receiver, authority, "north")


def test_expired_server_certificate_error_includes_local_time(
    start_receiver, small_base, connect, authority, tmp_path, monkeypatch
):
    certificate = issue_aggregator(shutil.copytree(authority, tmp_path / "old"), server_names=["localhost"], days=-1)
    monkeypatch.setattr(
        "datavector.pki.certificate.require_valid_at", lambda *_, **__: None
    )  # so that the receiver starts
    receiver = start_receiver(small_base, certificate=certificate, key=certificate.with_suffix(".key"))
    with pytest.raises(CertificateError, match=r"server at .* expired on .* valid from .* clock, if \d{4}-.* is wrong"):
        connect(receiver.address).describe()


def test_certificate_expiry_on_open_connection_reports_aggregator_time(receiver, connect, monkeypatch):
    monkeypatch.setattr("aggregator.receiver.auth.utc_now", lambda: datetime(2100, 1, 2, tzinfo=UTC))
    with pytest.raises(CertificateError, match=r"expired on .* and the aggregator's clock says 2100-01-02 00:00Z"):
        connect(receiver.address).describe()


def test_other_trust_domain_of_same_ca_is_rejected(
    start_receiver, small_base, connect, authority, tmp_path, monkeypatch
):
    other = shutil.copytree(authority, tmp_path / "other")
    monkeypatch.setattr("datavector.pki.authority._trust_domain", lambda *_: "other.example")
    certificate = issue_aggregator(other, server_names=["localhost"])
    tls = {"certificate": certificate, "key": certificate.with_suffix(".key")}
    receiver = start_receiver(small_base, trust_domain="other.example", **tls)
    with pytest.raises(CertificateError, match=r"trust domain 'datavector\.local'"):
        connect(receiver.address).describe()


def test_receiver_does_not_start_if_certificate_and_trust_domain_differ(authority, tmp_path, small_base):
    settings = make_settings(authority, trust_domain="other.example")
    with (
        pytest.raises(CertificateError, match=r"set tls\.trust_domain"),
        serve(make_store(tmp_path / "2", small_base), settings),
    ):
        pass


def test_aggregator_certificate_is_rejected_as_client_certificate(receiver, authority):
    def describe(name):
        with grpc.secure_channel(receiver.address, channel_credentials(authority, name)) as channel:
            return channel.unary_unary("/datavector.v1.Exchange/Describe")(b"", timeout=10)

    assert b"north" in describe("north")
    with pytest.raises(grpc.RpcError) as caught:
        describe("aggregator")
    assert caught.value.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.UNAVAILABLE)


def test_receiver_does_not_start_with_hospital_certificate(authority, tmp_path, small_base):
    store = make_store(tmp_path, small_base)
    settings = make_settings(authority, certificate=authority / "north.crt", key=authority / "north.key")
    with pytest.raises(CertificateError, match="hospital/north"), serve(store, settings):
        pass


def test_client_sends_nothing_to_aggregator_of_other_trust_domain(
    start_receiver, small_base, connect, authority, tmp_path
):
    foreign = tmp_path / "foreign"
    init_authority(foreign, trust_domain="other.example")
    issue_aggregator(foreign, server_names=["localhost"])
    ca_bundle = tmp_path / "both.crt"
    ca_bundle.write_bytes((authority / "ca.crt").read_bytes() + (foreign / "ca.crt").read_bytes())
    tls = {"certificate": foreign / "aggregator.crt", "key": foreign / "aggregator.key", "ca": ca_bundle}
    receiver = start_receiver(small_base, trust_domain="other.example", **tls)
    ledger = Ledger(tmp_path / "ledger.jsonl")
    credentials = CertificateFiles(authority / "north.crt", authority / "north.key", ca_bundle)
    path = write_random_vector(tmp_path / "tau", small_base)
    with Client(receiver.address, credentials, ledger=ledger, patience_seconds=0) as client:
        for send in (client.withdraw, lambda: upload(client, path, announce(path, small_base))):
            with pytest.raises(CertificateError, match=r"names spiffe://other\.example/aggregator"):
                send()
    assert read_ledger(ledger.path) == []
    assert receiver.records.vectors() == []


@pytest.mark.parametrize(
    "name", ["", "/etc/passwd", "../x", "a/../../x", "a//b", "a/", "./a", "..", "a\\..\\b", "C:\\x", "a\0b"]
)
def test_safe_join_rejects_unsafe_file_names(tmp_path, name):
    with pytest.raises(ProtocolError, match="names a file"):
        safe_join(tmp_path, name)


def test_safe_join_accepts_plain_relative_path(tmp_path):
    assert safe_join(tmp_path, "1/model.onnx") == tmp_path / "1" / "model.onnx"


def channel_credentials(authority, name):
    return grpc.ssl_channel_credentials(
        *((authority / file).read_bytes() for file in ("ca.crt", f"{name}.key", f"{name}.crt"))
    )


# --- TLS ------------------------------------------------------------------------------------------------------


def tls_connect(receiver, authority, *, max_version=ssl.TLSVersion.TLSv1_3, hospital="north"):
    """Open a TLS connection without gRPC."""
    context = ssl.create_default_context(cafile=str(authority / "ca.crt"))
    context.maximum_version = max_version
    if hospital:
        context.load_cert_chain(authority / f"{hospital}.crt", authority / f"{hospital}.key")
    context.set_alpn_protocols(["h2"])
    host, port = receiver.address.split(":")
    return context.wrap_socket(socket.create_connection((host, int(port)), timeout=10), server_hostname=host)


def is_connection_rejected(receiver, authority, hospital):
    """Return whether the receiver closes the connection before sending any HTTP/2 data."""
    with tls_connect(receiver, authority, hospital=hospital) as connection:
        try:
            return connection.recv(1) == b""
        except ssl.SSLError, ConnectionResetError:
            return True


def http2_frame(kind, flags, stream, payload):
    """An HTTP/2 frame: RFC 9113, section 4.1."""
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def hpack_field(name, value):
    """A literal header field without indexing: RFC 7541, section 6.2.2."""
    return b"\0" + bytes((len(name),)) + name + bytes((len(value),)) + value


def describe_over_raw_http2(connection):
    """Call Describe over a bare socket, and return the payloads of the response stream."""
    headers = b"".join(
        hpack_field(name, value)
        for name, value in [
            (b":method", b"POST"), (b":scheme", b"https"), (b":path", b"/datavector.v1.Exchange/Describe"),
            (b":authority", b"localhost"), (b"te", b"trailers"), (b"content-type", b"application/grpc"),
        ]
    )  # fmt: skip
    connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + http2_frame(4, 0, 0, b""))
    connection.sendall(http2_frame(1, 4, 1, headers) + http2_frame(0, 1, 1, bytes(5)))
    response = b""
    while True:
        header = read_exactly(connection, 9)
        payload = read_exactly(connection, int.from_bytes(header[:3]))
        if int.from_bytes(header[5:]) == 1:
            response += payload
            if header[4] & 1:
                return response


def read_exactly(connection, count):
    data = b""
    while len(data) < count:
        data += connection.recv(count - len(data))
    return data


def test_tls_1_3_is_served(receiver, authority):
    with tls_connect(receiver, authority) as connection:
        assert connection.version() == "TLSv1.3"
        assert b"north" in describe_over_raw_http2(connection)


def test_tls_1_2_is_refused(receiver, authority):
    with tls_connect(receiver, authority, max_version=ssl.TLSVersion.TLSv1_2) as connection:
        assert connection.version() == "TLSv1.2"
        response = describe_over_raw_http2(connection)
    assert b"connect with TLS 1.3" in response
    assert b"north" not in response
    assert receiver.metric("refused_calls_total", reason="CertificateError") == 1


def test_connection_without_client_certificate_is_rejected(receiver, authority):
    assert is_connection_rejected(receiver, authority, None)
    assert not is_connection_rejected(receiver, authority, "north")


# --- Old agents -----------------------------------------------------------------------------------------------


def test_vectors_of_old_agents_without_class_counts_are_merged(receiver, connect, small_base, tmp_path):
    for seed, hospital in enumerate(("north", "south")):
        path = write_random_vector(tmp_path / hospital, small_base, seed=seed)
        info = announce(path, small_base)
        info.ClearField("class_counts")
        assert upload(connect(receiver.address, hospital), path, info).sent
    assert receiver.release().hospitals == ("north", "south")


# --- The deny list --------------------------------------------------------------------------------------------


def test_deny_list_is_reloaded_on_change(start_receiver, small_base, connect, tmp_path, authority):
    denied = tmp_path / "denied"
    denied.write_text("# nobody yet\n")
    receiver = start_receiver(small_base, deny_list=denied)
    client = connect(receiver.address)
    client.describe()
    denied.write_text("north  # left the trial\n")
    with pytest.raises(Denied, match="deny list"):
        client.describe()
    assert connect(receiver.address, "south").describe().hospital == "south"
    serial = parse_certificate((authority / "south.crt").read_bytes()).serial
    write_atomically(denied, f"serial=0{serial.upper()}")  # as openssl prints it
    assert client.describe().hospital == "north"
    with pytest.raises(Denied):
        connect(receiver.address, "south").describe()


@pytest.mark.parametrize("form", ["{}", "sha256:{}", "with colons"])
def test_deny_list_accepts_certificate_fingerprints(start_receiver, small_base, connect, tmp_path, authority, form):
    fingerprint = parse_certificate((authority / "south.crt").read_bytes()).fingerprint
    with_colons = ":".join(re.findall("..", fingerprint.upper()))  # as openssl prints it
    (tmp_path / "denied").write_text(with_colons if form == "with colons" else form.format(fingerprint))
    receiver = start_receiver(small_base, deny_list=tmp_path / "denied")
    with pytest.raises(Denied):
        connect(receiver.address, "south").describe()
    assert connect(receiver.address).describe().hospital == "north"


def test_invalid_deny_list_line_prevents_startup(start_receiver, small_base, tmp_path):
    denied = tmp_path / "denied"
    denied.write_text("south\nsha256 Fingerprint=AB:CD\n")
    with pytest.raises(ConfigError, match="line 2: 'sha256 Fingerprint=AB:CD'"):
        start_receiver(small_base, deny_list=denied)


def test_invalid_deny_list_edit_keeps_previous_denials(start_receiver, small_base, connect, tmp_path):
    denied = tmp_path / "denied"
    denied.write_text("north\n")
    receiver = start_receiver(small_base, deny_list=denied)
    denied.write_text("nörth\n")
    with pytest.raises(Denied):
        connect(receiver.address).describe()
    write_atomically(denied, "\n")
    assert connect(receiver.address).describe().hospital == "north"


def test_partly_written_deny_list_keeps_previous_denials(start_receiver, small_base, connect, tmp_path):
    denied = tmp_path / "denied"
    denied.write_text("north\nsouth\n")
    client = connect(start_receiver(small_base, deny_list=denied).address)
    denied.write_text("south\n")
    with pytest.raises(Denied):
        client.describe()
    os.utime(denied, (0, 0))
    assert client.describe().hospital == "north"


def write_atomically(path: Path, text: str) -> None:
    """Replace a file by renaming, as editors do."""
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def test_missing_deny_list_denies_all_hospitals(start_receiver, small_base, connect, tmp_path):
    receiver = start_receiver(small_base, deny_list=tmp_path / "absent")
    with pytest.raises(Denied, match="cannot read its deny list"):
        connect(receiver.address).describe()


def test_running_upload_is_aborted_when_hospital_is_denied(start_receiver, large_base, connect, tmp_path):
    denied = tmp_path / "denied"
    denied.touch()
    client = connect(start_receiver(large_base, deny_list=denied).address)
    client.describe()
    finished = threading.Event()

    def stalled_stream():
        info = announce(path, large_base)
        yield UploadRequest(open=UploadOpen(vector=info)).SerializeToString()
        with path.open("rb") as file:
            yield serialize_chunk(file.read(CHUNK_BYTES))
        denied.write_text("north")
        finished.wait()  # the stream stalls

    path = write_random_vector(tmp_path / "tau", large_base)
    with pytest.raises(Denied, match="'north' or its certificate is on the deny list"):
        client.send_upload(stalled_stream())
    finished.set()


# --- Downloads ------------------------------------------------------------------------------------------------


def test_describe_lists_policies_with_base_files_and_waiting_reason(receiver, connect, small_base):
    waiting = policy_for_base(small_base).model_copy(update={"status": PolicyStatus(waiting_for="2 hospitals")})
    receiver.registry.save(waiting)
    receiver.publish()
    policy = next(policy for policy in connect(receiver.address).describe().policies if policy.name == "small")
    assert policy.base_digest == small_base.digest
    assert policy.waiting_for == "2 hospitals"
    assert {info.name: info.sha256 for info in policy.base_files} == {
        name: sha256_file(small_base.path / name)
        for name in DISTRIBUTED_FILES  # hospitals do not need the ONNX graph
    }


def test_base_model_files_download_intact(receiver, connect, large_base, tmp_path):
    client = connect(receiver.address)
    policy = next(policy for policy in client.describe().policies if policy.name == "large")
    for info in policy.base_files:
        target = client.fetch(info, tmp_path / info.name, base_digest=policy.base_digest)
        assert target.read_bytes() == (large_base.path / info.name).read_bytes()
    assert receiver.metric("fetched_bytes_total") == sum(info.size for info in policy.base_files)


def test_interrupted_download_is_resumed(receiver, connect, large_base, tmp_path):
    client = connect(receiver.address)
    policy = next(policy for policy in client.describe().policies if policy.name == "large")
    info = next(info for info in policy.base_files if info.name.endswith("tensors"))
    part = tmp_path / f".weights.{info.sha256[:16]}.part"
    part.write_bytes((large_base.path / info.name).read_bytes()[:1000])
    client.fetch(info, tmp_path / "weights", base_digest=large_base.digest)
    assert sha256_file(tmp_path / "weights") == info.sha256
    assert receiver.metric("fetched_bytes_total") == info.size - 1000
    assert not part.exists()


def test_download_with_wrong_checksum_leaves_no_file(receiver, connect, small_base, tmp_path):
    size = (small_base.path / "base.json").stat().st_size
    info = FileInfo(name="base.json", size=size, sha256="0" * 64)
    with pytest.raises(ArtifactError, match="announced was"):
        connect(receiver.address).fetch(info, tmp_path / "target", base_digest=small_base.digest)
    assert not [path for path in tmp_path.iterdir() if "target" in path.name]


@pytest.mark.parametrize("name", ["../../registry.sqlite", "/etc/passwd", "", "base.safetensors/../base.json"])
def test_fetch_rejects_file_names_outside_artifact(receiver, connect, small_base, tmp_path, name):
    info = FileInfo(name=name, size=1, sha256="0" * 64)
    with pytest.raises(NotFound, match="no file"):
        connect(receiver.address).fetch(info, tmp_path / "target", base_digest=small_base.digest)


@pytest.mark.parametrize("digest", ["", "sha256:" + "0" * 64, "../bases"])
def test_fetch_of_unknown_base_model_raises_not_found(receiver, connect, tmp_path, digest):
    with pytest.raises(NotFound):
        connect(receiver.address).fetch(FileInfo(name="base.json", size=1), tmp_path / "x", base_digest=digest)


def test_fetch_rejects_offset_beyond_end_of_file(receiver, connect, small_base):
    client = connect(receiver.address)
    request = FetchRequest(base_digest=small_base.digest, file="base.json", offset=1 << 40)
    with pytest.raises(ProtocolError), client.streaming(client._stub().Fetch(request)) as call:
        list(call)


def test_newest_ready_release_is_served_and_pending_one_is_not(receiver, connect, small_base, tmp_path):
    client = connect(receiver.address)
    with pytest.raises(NotReady, match="no Ready version"):
        client.describe_release("small")
    for number, phase in enumerate(["Ready", "Ready", "Pending"]):
        name = f"small-{number}"
        release = receiver.store.release(name)
        (release / "1").mkdir(parents=True)
        (release / "1" / "model.onnx").write_bytes(b"onnx" + bytes((number,)))
        ready_at = datetime(2031, 1, 3 - number, tzinfo=UTC).isoformat()
        receiver.registry.add(version("small", small_base, phase=phase, name=name, ready_at=ready_at))
    receiver.publish()
    reply = client.describe_release("small")
    assert reply.version == "small-0"
    (info,) = reply.files
    assert info.name == "1/model.onnx"
    assert client.fetch(info, tmp_path / "model", release="small-0").read_bytes() == b"onnx\0"
    with pytest.raises(NotReady):
        client.fetch(info, tmp_path / "other", release="small-2")
    assert next(policy for policy in client.describe().policies if policy.name == "small").ready_version == "small-0"


def test_read_only_client_can_only_fetch_releases(receiver, connect, small_base, tmp_path, caplog):
    caplog.set_level("INFO", logger="aggregator")
    (receiver.store.release("small-1") / "1").mkdir(parents=True)
    (receiver.store.release("small-1") / "1" / "model.onnx").write_bytes(b"onnx")
    receiver.registry.add(version("small", small_base, phase="Ready", name="small-1"))
    receiver.publish()
    reader = connect(receiver.address, "serving", reading=True)
    assert {policy.ready_version for policy in reader.describe().policies} == {"small-1", ""}
    info = next(file for file in reader.describe_release("small").files if file.name == "1/model.onnx")
    assert reader.fetch(info, tmp_path / "model", release="small-1").read_bytes() == b"onnx"
    assert "reader=serving method=Fetch file=1/model.onnx version=small-1" in caplog.text
    assert not reader.poll("small").version, "a read-only client learns only of revoked releases"

    vector_path = write_random_vector(tmp_path / "tau", small_base)
    weights = FileInfo(name="weights.safetensors", size=1, sha256="0" * 64)
    for forbidden in (
        lambda: upload(reader, vector_path, announce(vector_path, small_base)),
        lambda: reader.fetch(weights, tmp_path / "weights", weights_of="small-1"),
        lambda: reader.fetch(weights, tmp_path / "base", base_digest=small_base.digest),
        reader.withdraw,
    ):
        with pytest.raises(Denied, match="may only read releases"):
            forbidden()
    with pytest.raises(CertificateError, match=r"is for spiffe://datavector\.local/reader/serving"):
        connect(receiver.address, "serving")


def test_describe_release_requires_policy_name_if_there_are_several(receiver, connect):
    with pytest.raises(NotFound, match="large, small"):
        connect(receiver.address).describe_release()


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc to see an open file")
def test_release_erased_while_being_described_raises_not_ready(start_receiver, small_base, connect):
    receiver = start_receiver(small_base)
    folder = receiver.store.release("small-1")
    folder.mkdir(parents=True)
    (folder / "a.onnx").touch()
    os.truncate(folder / "a.onnx", 1 << 29)  # the receiver reads this first, for a while
    (folder / "b.onnx").write_bytes(b"onnx")
    ready_at = datetime(2031, 1, 1, tzinfo=UTC).isoformat()
    receiver.registry.add(version("small", small_base, phase="Ready", name="small-1", ready_at=ready_at))
    receiver.publish()
    client = connect(receiver.address)
    with ThreadPoolExecutor(1) as executor:
        pending_call = executor.submit(client.describe_release, "small")
        until(lambda: is_open(folder / "a.onnx"), "the receiver to read the first file")
        (folder / "b.onnx").unlink()
        assert isinstance(pending_call.exception(), NotReady)


def is_open(path):
    """Return whether this process, in which the receiver runs, has the file open."""
    links = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            links.append(descriptor.readlink())
    return path in links


# --- Service --------------------------------------------------------------------------------------------------


def test_concurrent_calls_are_limited_per_hospital(start_receiver, small_base, connect):
    receiver = start_receiver(small_base, calls_per_hospital=2)
    started = threading.Barrier(3)
    release = threading.Event()

    def hold_open(client):
        def messages():
            started.wait()
            release.wait()
            yield b""

        with pytest.raises(ProtocolError):
            client.send_upload(messages())

    with ThreadPoolExecutor(2) as executor:
        futures = [executor.submit(hold_open, connect(receiver.address)) for _ in range(2)]
        started.wait()
        until(lambda: receiver.metric("running_calls", method="Upload") == 2, "both uploads")
        with pytest.raises(QuotaExceeded, match="'north' has 2 calls running"):
            connect(receiver.address).describe()
        assert connect(receiver.address, "south").describe().hospital == "south"
        release.set()
        for future in futures:
            future.result()
    assert connect(receiver.address).describe().hospital == "north"


def test_internal_error_text_is_logged_but_not_sent_to_client(receiver, connect, caplog, monkeypatch):
    def failing():
        raise ValueError("a mistake")

    monkeypatch.setattr(receiver.records, "policies", failing)
    with pytest.raises(InternalError, match="its log has the cause") as caught:
        connect(receiver.address).describe()
    assert "a mistake" not in str(caught.value)
    assert "a mistake" in caplog.text


def test_listen_address_in_use_raises_usage_error(receiver, authority, tmp_path, small_base):
    settings = make_settings(authority, listen=f"127.0.0.1:{receiver.address.rpartition(':')[2]}")
    with (
        pytest.raises(UsageError, match="cannot listen on"),
        serve(make_store(tmp_path / "2", small_base), settings),
    ):
        pass


def test_withdrawal_confirms_any_number_of_expired_vectors(receiver, connect, small_base):
    sent = [SentVector(base_digest=small_base.digest, sha256=f"{number:064x}") for number in range(210)]
    reply = connect(receiver.address).unary("Withdraw", WithdrawRequest(sent=sent), WithdrawReply)
    assert len(reply.vectors) == 210


def test_client_reconnects_after_max_connection_age(start_receiver, small_base, connect):
    receiver = start_receiver(small_base, max_connection_age_seconds=0.2)
    client = connect(receiver.address, patience_seconds=None)
    ended = threading.Event()

    def watch(state):
        if state is grpc.ChannelConnectivity.IDLE:
            ended.set()

    client.describe()
    client._get_channel().subscribe(watch)  # it also reports the current state
    ended.wait()
    assert client.describe().hospital == "north"
