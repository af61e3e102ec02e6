"""Erasure by replacement over gRPC: the mark, the vectors that are still needed, and the withdrawal of a list."""

from __future__ import annotations

import pytest

from agent.transport.upload import upload
from aggregator.resources.version import Phase
from aggregator.store.files import RESTORED_MARKER
from aggregator.store.marks import read_marks
from datavector.errors import ArtifactError, ProtocolError
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import Network, SentVector, WithdrawReply, WithdrawRequest
from tests.agent.transport.offline_hospital import OfflineHospital
from tests.aggregator.receiver.test_generations import HOSPITALS, Federation, base, start  # noqa: F401  fixtures
from tests.peers.serving import policy_for_base


@pytest.fixture
def federation(start) -> Federation:  # noqa: F811
    """Three hospitals have a model of generation 1."""
    started = start(together=2, max_generations=1)
    started.send(*HOSPITALS)
    started.receiver.release()
    started.retrain(*HOSPITALS)
    started.finish(*HOSPITALS)
    return started


def replacement(federation: Federation, hospital: str, mark: int = 2, sequence: int = 3):
    path, info = federation.vector(hospital, Network(last_sequence=sequence - 1))
    info.erases_through = mark
    return path, info


def needed(federation: Federation, hospital: str, *held: str, serves=None) -> set[tuple[str, str]] | None:
    return PollReply.from_message(federation.clients[hospital].poll("small", held, serves=serves)).needed_vectors


def test_listed_vectors_are_needed_until_clients_and_followers_have_moved_on(federation):
    receiver, north = federation.receiver, federation.clients["north"]
    old = receiver.release()
    listed = set(north.ledger.vectors())
    assert needed(federation, "west", old.name)
    upload(north, *replacement(federation, "north"))
    federation.answer("south", "west")
    receiver.reconcile()
    federation.poll_and_train("south")  # the top-up
    assert "the erasure of north waits for" in receiver.registry.policies()[0].condition("ErasuresDone").message
    assert needed(federation, "north") == listed
    assert federation.start_model("west").version == receiver.release().name, "the vector replaces none in its slot"

    new = federation.retrain(*HOSPITALS)
    assert new.is_served
    assert needed(federation, "west", old.name)
    assert listed < needed(federation, "north")
    for serves in (None, old.name):  # west has evaluated both; an older agent does not say which it serves
        assert needed(federation, "west", old.name, new.name, serves=serves)
        assert listed < needed(federation, "north")
    for serves in ("", new.name):
        assert needed(federation, "west", old.name, new.name, serves=serves)
        assert needed(federation, "north") == set(north.ledger.vectors()) - listed

    sent = [SentVector(base_digest=digest, sha256=sha256) for digest, sha256 in listed]
    reply = north.unary("RepeatWithdrawal", WithdrawRequest(sent=sent), WithdrawReply)
    assert reply.withdraws_results
    assert old.name in reply.revoked_versions
    assert receiver.release().name == new.name
    assert {version.name for version in receiver.registry.versions() if version.status.phase is Phase.REVOKED} == set(
        reply.revoked_versions
    )
    assert len(receiver.store.blobs()) == 6


def test_vector_is_needed_while_another_policy_serves_it(federation):
    receiver = federation.receiver
    other = policy_for_base(federation.base, generations={"most": 0}, trigger={"quietPeriodSeconds": 0})
    other = other.model_copy(update={"metadata": other.metadata.model_copy(update={"name": "other"})})
    receiver.registry.set_policies([other])
    receiver.reconcile()
    first, _ = federation.clients["north"].ledger.vectors()
    assert needed(federation, "north") == {first}


def test_vectors_of_a_model_that_is_withheld_after_a_restore_stay_needed(federation):
    before = needed(federation, "north")
    (federation.receiver.store.root / RESTORED_MARKER).touch()
    assert needed(federation, "north") == before != set()


def test_mark_must_be_below_the_sequence_of_a_first_vector(start):  # noqa: F811
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    path, retrained = federation.vector("north", federation.start_model("north"))
    retrained.erases_through = 1
    for announced in ((path, retrained), replacement(federation, "north", mark=3)):
        with pytest.raises(ProtocolError, match="erasure mark"):
            upload(federation.clients["north"], *announced)
    assert not read_marks(federation.receiver.store)


@pytest.mark.parametrize("top_up_of", [0, 1])
def test_replacement_is_no_top_up_of_a_listed_vector(federation, top_up_of):
    upload(federation.clients["south"], *replacement(federation, "south", mark=0))
    federation.answer("west")
    federation.receiver.reconcile()
    assert federation.clients["north"].poll().HasField("anew"), "it is asked for a top-up"
    path, info = replacement(federation, "north")
    info.top_up_of = top_up_of
    name = upload(federation.clients["north"], path, info).vector
    (vector,) = (vector for vector in federation.receiver.records.vectors() if vector.name == name)
    assert vector.spec.top_up_of is None


def test_store_keeps_the_marks_of_stored_vectors_but_not_those_of_abandoned_uploads(federation):
    north, store = federation.clients["north"], federation.receiver.store
    first = upload(north, *replacement(federation, "north")).vector
    path, info = replacement(federation, "north", sequence=4)
    info.sha256 = "0" * 64
    with pytest.raises(ArtifactError, match="SHA-256"):
        upload(north, path, info)
    assert len(read_marks(store)) == 2
    second = upload(north, *replacement(federation, "north", mark=3, sequence=5)).vector
    assert read_marks(store) == {first: 2, second: 3}


def test_mark_arrives_in_an_offline_bundle(federation, authority, tmp_path):
    south = OfflineHospital(tmp_path, authority, federation.clients["north"])
    south.sync()
    south.round_trip()
    with south.open_client() as client:
        upload(client, *replacement(federation, "south"))
    south.relay()
    assert [*read_marks(federation.receiver.store).values()] == [2]
