"""The receiver stays available under load from some clients, and its logs and records stay bounded."""

import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event

import grpc
import pytest

from agent.transport.client import Client
from agent.transport.upload import upload
from datavector.errors import Denied, NotReady, ProtocolError, TryAgain
from datavector.wire.error_status import MESSAGE_TRAILER, error_from_status
from datavector.wire.v1.exchange_pb2 import FileInfo
from tests.integration.processes import until
from tests.peers.serving import Serving, announce, write_random_vector

OpenIdleCalls = Callable[..., None]


@pytest.fixture
def open_idle_calls(authority: Path) -> Iterator[OpenIdleCalls]:
    """Return a function that starts calls which send their headers and no message."""
    files = ("ca.crt", "{}.key", "{}.crt")
    finished, calls_in_flight = Event(), []  # an unreferenced call is cancelled
    with ExitStack() as stack:
        stack.callback(finished.set)

        def no_messages() -> Iterator[bytes]:
            finished.wait()
            yield from ()

        def begin(receiver: Serving, hospital: str, *, connections: int = 1, calls: int = 1) -> None:
            pem_contents = ((authority / file.format(hospital)).read_bytes() for file in files)
            credentials = grpc.ssl_channel_credentials(*pem_contents)
            for number in range(connections):
                options = [("grpc.use_local_subchannel_pool", 1), ("own", number)]
                channel = stack.enter_context(grpc.secure_channel(receiver.address, credentials, options))
                grpc.channel_ready_future(channel).result(60)
                for _ in range(calls):
                    calls_in_flight.append(
                        channel.stream_unary("/datavector.v1.Exchange/Describe").future(no_messages())
                    )

        yield begin


def running_calls(receiver: Serving, method: str = "Describe") -> float:
    return receiver.metric("running_calls", method=method)


def refused_calls(receiver: Serving, kind: str) -> float:
    return receiver.metric("refused_calls_total", reason=kind)


def test_denied_hospital_occupies_no_call_slots(start_receiver, small_base, connect, open_idle_calls, tmp_path):
    (tmp_path / "denied").write_text("south")
    receiver = start_receiver(small_base, calls=4, deny_list=tmp_path / "denied")
    open_idle_calls(receiver, "south", connections=2, calls=8)
    until(lambda: refused_calls(receiver, "Denied") == 16, "the end of its calls")
    assert connect(receiver.address).describe().hospital == "north"


def test_idle_calls_are_limited_per_hospital_and_time_out(start_receiver, small_base, connect, open_idle_calls):
    receiver = start_receiver(small_base, calls=4, calls_per_hospital=2, idle_timeout_seconds=5)
    open_idle_calls(receiver, "south", connections=3, calls=2)
    until(lambda: refused_calls(receiver, "QuotaExceeded") == 4, "the end of those over its quota")
    assert connect(receiver.address).describe().hospital == "north"
    until(lambda: refused_calls(receiver, "TryAgain") == 2, "the end of the silent ones")
    assert connect(receiver.address, "south").describe().hospital == "south"


def test_saturated_receiver_asks_to_retry_but_accepts_withdrawals(
    start_receiver, small_base, connect, open_idle_calls, tmp_path
):
    receiver = start_receiver(small_base, calls=2)
    path = write_random_vector(tmp_path / "tau", small_base)
    upload(connect(receiver.address), path, announce(path, small_base))
    open_idle_calls(receiver, "south", calls=2)
    until(lambda: running_calls(receiver) == 2, "a full receiver")
    with pytest.raises(TryAgain, match="busy with other hospitals"):
        connect(receiver.address).describe()
    assert len(connect(receiver.address).withdraw().vectors) == 1


def test_connection_without_tls_handshake_is_closed(receiver):
    host, port = receiver.address.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection, suppress(ConnectionResetError):
        assert connection.recv(1) == b""


def test_frequent_caller_is_rate_limited_and_its_log_lines_are_capped(
    start_receiver, small_base, connect, caplog, tmp_path
):
    caplog.set_level(logging.INFO, logger="aggregator")
    receiver = start_receiver(small_base, calls_per_minute=10, deny_list=tmp_path / "denied")
    (tmp_path / "denied").touch()
    client = connect(receiver.address)
    for _ in range(10):
        client.describe()
    with pytest.raises(TryAgain, match="limit of 10 calls per minute"):
        client.describe()
    assert connect(receiver.address, "south").describe().hospital == "south"
    (tmp_path / "denied").write_text("north")
    for _ in range(300):
        with pytest.raises(Denied):
            client.describe()
    assert 60 <= caplog.text.count("outcome=") <= 120, "60 per minute, and the test may span two minutes"
    assert 'more="suppressed for up to a minute"' in caplog.text


def test_aggregators_own_servers_get_half_of_the_call_slots(start_receiver, small_base, connect, open_idle_calls):
    receiver = start_receiver(small_base, serving_reader="serving", calls=6, calls_per_hospital=1, calls_per_minute=1)
    open_idle_calls(receiver, "serving", connections=5)
    until(lambda: (refused_calls(receiver, "QuotaExceeded"), running_calls(receiver)) == (2, 3), "three running calls")
    assert connect(receiver.address).describe().hospital == "north"


@pytest.mark.parametrize("caller", ["serving", "north"])
def test_rate_limit_stays_for_other_readers_and_a_hospital_of_the_same_name(
    start_receiver, small_base, connect, caller
):
    receiver = start_receiver(small_base, serving_reader="north", calls_per_minute=1)
    client = connect(receiver.address, caller, reading=True)
    client.describe()
    with pytest.raises(TryAgain, match="calls per minute"):
        client.describe()


def test_oversized_policy_name_is_truncated_in_log(receiver, connect, caplog):
    caplog.set_level(logging.INFO, logger="aggregator")
    with pytest.raises(NotReady):
        connect(receiver.address).describe_release("x" * (1 << 20))
    assert len(caplog.text) < 2000


def test_repeated_announce_and_withdraw_leaves_at_most_two_records(receiver, connect, small_base, tmp_path):
    client: Client = connect(receiver.address)
    for seed in range(5):
        path = write_random_vector(tmp_path / "tau", small_base, seed=seed)
        client.begin_upload(announce(path, small_base))
        client.ledger.decide("withdrawal", payload={"name": str(seed)})
        assert len(client.withdraw().vectors) >= 1
        client.ledger.decide("rejoin")
        client.replay_withdrawals()
    records = [path for path in receiver.store.root.rglob("*") if path.is_file() and path.name.endswith("json")]
    assert len([path for path in records if "uploads" in path.parts or "withdrawn" in path.parts]) <= 2


def test_download_longer_than_announced_is_aborted(receiver, connect, small_base, tmp_path):
    announced = FileInfo(name="base.safetensors", size=1000, sha256="0" * 64)
    with pytest.raises(ProtocolError, match=r"sends more of .* than the 1000 bytes it announced"):
        connect(receiver.address).fetch(announced, tmp_path / "out" / "base", base_digest=small_base.digest)
    assert sum(path.stat().st_size for path in (tmp_path / "out").iterdir()) <= 1000


def test_control_characters_in_aggregator_error_become_spaces():
    error = error_from_status(
        grpc.StatusCode.ABORTED, "", [("datavector-error", "TryAgain"), (MESSAGE_TRAILER, b"a\x1b[2J\ndelivered")]
    )
    assert error.message == "a [2J delivered"
