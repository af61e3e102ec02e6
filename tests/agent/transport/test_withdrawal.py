"""Previewing or replaying a withdrawal never withdraws a current vector."""

from collections.abc import Callable
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.upload import upload
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import UsageError
from datavector.wire.v1.exchange_pb2 import WithdrawReply, WithdrawRequest
from tests.peers.serving import Serving, announce, write_random_vector

Connect = Callable[..., Client]


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("PreviewWithdrawal", WithdrawRequest()),
        ("RepeatWithdrawal", WithdrawRequest()),
        ("Withdraw", WithdrawRequest(preview=True)),
        ("Withdraw", WithdrawRequest(only_sent=True)),
    ],
)
def test_preview_and_empty_replay_withdraw_nothing_on_current_aggregator(
    receiver: Serving,
    connect: Connect,
    small_base: BaseModelFolder,
    tmp_path: Path,
    method: str,
    request_: WithdrawRequest,
):
    client = connect(receiver.address)
    path = write_random_vector(tmp_path / "tau", small_base)
    upload(client, path, announce(path, small_base))
    client.unary(method, request_, WithdrawReply)
    assert receiver.records.vectors()[0].has_consent


def test_vector_is_refused_under_a_second_name(receiver, connect, small_base, tmp_path):
    path = write_random_vector(tmp_path / "tau", small_base)
    upload(connect(receiver.address, "north"), path, announce(path, small_base))
    with pytest.raises(UsageError, match="under another hospital's name"):
        upload(connect(receiver.address, "south"), path, announce(path, small_base))
    assert [vector.spec.hospital for vector in receiver.records.vectors()] == ["north"]
