"""Whatever some hospitals or strangers do, the receiver is open for the others, and nothing of it grows without end."""

from __future__ import annotations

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
from tests.serving import Serving, announce, write_random_vector

Hold = Callable[..., None]


@pytest.fixture
def hold(authority: Path) -> Iterator[Hold]:
    """Begins calls that send their headers and then nothing: `hold(receiver, "south", connections=3, calls=16)`."""
    files = ("ca.crt", "{}.key", "{}.crt")
    silence, held = Event(), []  # a call that nobody keeps is cancelled
    with ExitStack() as stack:
        stack.callback(silence.set)

        def say_nothing() -> Iterator[bytes]:
            silence.wait()
            yield from ()

        def begin(receiver: Serving, hospital: str, *, connections: int = 1, calls: int = 1) -> None:
            texts = ((authority / file.format(hospital)).read_bytes() for file in files)
            credentials = grpc.ssl_channel_credentials(*texts)
            for number in range(connections):
                options = [("grpc.use_local_subchannel_pool", 1), ("own", number)]
                channel = stack.enter_context(grpc.secure_channel(receiver.address, credentials, options))
                grpc.channel_ready_future(channel).result(60)
                for _ in range(calls):
                    held.append(channel.stream_unary("/datavector.v1.Exchange/Describe").future(say_nothing()))

        yield begin


def running(receiver: Serving, method: str = "Describe") -> float:
    return receiver.metric("running_calls", method=method)


def refused(receiver: Serving, kind: str) -> float:
    return receiver.metric("refused_calls_total", reason=kind)


def test_a_denied_hospital_holds_no_place(start_receiver, small_base, connect, hold, tmp_path):
    (tmp_path / "denied").write_text("south")
    receiver = start_receiver(small_base, calls=4, deny_list=tmp_path / "denied")
    hold(receiver, "south", connections=2, calls=8)
    until(lambda: refused(receiver, "Denied") == 16, "the end of its calls")
    assert connect(receiver.address).describe().hospital == "north"


@pytest.mark.slow
def test_silent_calls_take_places_of_their_hospital_alone_and_end(start_receiver, small_base, connect, hold):
    receiver = start_receiver(small_base, calls=4, calls_per_hospital=2, idle_timeout_seconds=5)
    hold(receiver, "south", connections=3, calls=2)
    until(lambda: refused(receiver, "QuotaExceeded") == 4, "the end of those over its quota")
    assert connect(receiver.address).describe().hospital == "north"
    until(lambda: refused(receiver, "TryAgain") == 2, "the end of the silent ones")
    assert connect(receiver.address, "south").describe().hospital == "south"


def test_a_full_receiver_is_tried_again_and_has_room_for_withdrawals(
    start_receiver, small_base, connect, hold, tmp_path
):
    receiver = start_receiver(small_base, calls=2)
    path = write_random_vector(tmp_path / "tau", small_base)
    upload(connect(receiver.address), path, announce(path, small_base))
    hold(receiver, "south", calls=2)
    until(lambda: running(receiver) == 2, "a full receiver")
    with pytest.raises(TryAgain, match="busy with other hospitals"):
        connect(receiver.address).describe()
    assert len(connect(receiver.address).withdraw().vectors) == 1


@pytest.mark.slow
def test_a_connection_without_a_handshake_is_ended(receiver):
    host, port = receiver.address.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection, suppress(ConnectionResetError):
        assert connection.recv(1) == b""


def test_a_hospital_that_keeps_calling_is_put_off_and_fills_no_log(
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
    assert 60 <= caplog.text.count("outcome=") <= 120, "60 in a minute, of which the test may see two"
    assert 'more="suppressed for up to a minute"' in caplog.text


def test_a_name_of_a_megabyte_is_no_line_of_a_megabyte(receiver, connect, caplog):
    caplog.set_level(logging.INFO, logger="aggregator")
    with pytest.raises(NotReady):
        connect(receiver.address).describe_release("x" * (1 << 20))
    assert len(caplog.text) < 2000


def test_announcing_and_withdrawing_leaves_no_more_than_two_records(receiver, connect, small_base, tmp_path):
    client: Client = connect(receiver.address)
    for seed in range(5):
        path = write_random_vector(tmp_path / "tau", small_base, seed=seed)
        client.begin_upload(announce(path, small_base))
        assert len(client.withdraw().vectors) >= 1
    left = [path for path in receiver.store.root.rglob("*") if path.is_file() and path.name.endswith("json")]
    assert len([path for path in left if "uploads" in path.parts or "withdrawn" in path.parts]) <= 2


def test_a_site_that_sends_without_end_fills_no_disk(receiver, connect, small_base, tmp_path):
    announced = FileInfo(name="base.safetensors", size=1000, sha256="0" * 64)
    with pytest.raises(ProtocolError, match=r"sends more of .* than the 1000 bytes it announced"):
        connect(receiver.address).fetch(announced, tmp_path / "out" / "base", base_digest=small_base.digest)
    assert sum(path.stat().st_size for path in (tmp_path / "out").iterdir()) <= 1000


def test_what_a_site_says_steers_no_terminal_and_looks_like_no_other_line():
    error = error_from_status(
        grpc.StatusCode.ABORTED, "", [("datavector-error", "TryAgain"), (MESSAGE_TRAILER, b"a\x1b[2J\ndelivered")]
    )
    assert error.message == "a [2J delivered"
