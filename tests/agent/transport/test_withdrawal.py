"""Previewing or replaying a withdrawal never withdraws a current vector, with an aggregator of any release."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.upload import upload
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import OtherVersion, UsageError
from datavector.wire.v1.exchange_pb2 import WithdrawReply, WithdrawRequest
from tests.agent.transport.old_aggregator import OldAggregator
from tests.peers.serving import Serving, announce, write_random_vector

Connect = Callable[..., Client]


@pytest.fixture
def start_old_aggregator(authority: Path) -> Iterator[Callable[..., OldAggregator]]:
    aggregators: list[OldAggregator] = []

    def start(*, reads_fields: bool) -> OldAggregator:
        aggregators.append(OldAggregator(authority, reads_fields=reads_fields))
        return aggregators[-1]

    yield start
    for aggregator in aggregators:
        aggregator.server.stop(None)


def with_past_withdrawal(client: Client) -> Client:
    """Record in the client's ledger that the hospital has withdrawn a vector and rejoined."""
    with client.ledger.sending("announcement", to="a site", base="sha256:a", payload={"sha256": "1"}):
        pass
    client.ledger.decide("withdrawal")
    client.ledger.decide("rejoin")
    return client


def test_preview_and_replay_are_not_sent_to_aggregator_that_would_ignore_flags(start_old_aggregator, connect):
    aggregator = start_old_aggregator(reads_fields=False)
    client = with_past_withdrawal(connect(aggregator.address))
    with pytest.raises(OtherVersion, match="older version of DataVector, which can neither preview"):
        client.withdraw(preview=True)
    with pytest.raises(OtherVersion, match="nor replay"):
        client.replay_withdrawals()
    assert aggregator.withdrawals == []
    assert client.withdraw().vectors == ["north-1"]


def test_preview_and_replay_use_flags_of_withdraw_on_older_aggregator(start_old_aggregator, connect):
    aggregator = start_old_aggregator(reads_fields=True)
    client = with_past_withdrawal(connect(aggregator.address))
    assert client.withdraw(preview=True).vectors == ["north-1"]
    client.replay_withdrawals()
    preview, replay = aggregator.withdrawals
    assert (preview.preview, preview.only_sent) == (True, False)
    assert (replay.preview, replay.only_sent, replay.sent[0].sha256) == (False, True, "1")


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
