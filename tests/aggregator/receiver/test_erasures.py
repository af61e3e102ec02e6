"""Scheduled withdrawals over gRPC: when the aggregator carries them out, and what its account says."""

from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from agent.transport.erasure_request import NO_DATE
from agent.transport.upload import upload
from aggregator.control.planning.erasures import HANDOVER
from aggregator.receiver.accounts import ERASURES_IN_ACCOUNT
from aggregator.resources.version import Phase
from aggregator.store.backup import restore, save
from aggregator.store.scheduled_withdrawals import read_scheduled
from aggregator.store.updates import read_agents
from datavector.errors import ArtifactError, NotReady, ProtocolError
from datavector.utils.clock import DAY, utc_now
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import Erasure, Network, SentVector, WithdrawReply, WithdrawRequest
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


@pytest.fixture
def wait(monkeypatch):
    """A function that moves the aggregator's clock on."""
    waits = []
    clock = Mock(now=lambda _: sum(waits, datetime.now(UTC)))
    monkeypatch.setattr("datavector.utils.clock.datetime", clock)
    return waits.append


def request(federation: Federation, within=28 * DAY, *, sender="north", **fields) -> Erasure:
    """Ask for the withdrawal of north's first two vectors, and return the aggregator's copy."""
    vectors = [
        SentVector(base_digest=digest, sha256=sha256) for digest, sha256 in federation.clients["north"].ledger.vectors()
    ]
    times = {"requested": int(utc_now().timestamp()), "deadline": int((utc_now() + within).timestamp())}
    erasure = Erasure(**{"name": "a", "vectors": vectors[:2]} | times | fields)
    return federation.clients[sender].replay_withdrawals([erasure]).account.erasures[0]


def is_withdrawn(federation: Federation) -> bool:
    federation.receiver.reconcile()
    return bool(federation.clients["north"].poll().account.erasures[0].withdrawn)


def replace_model(federation: Federation, old):
    """West's own server stays with the `old` model."""
    upload(federation.clients["north"], *federation.vector("north", Network(last_sequence=2)))
    federation.receiver.reconcile()
    federation.clients["south"].poll()
    federation.receiver.reconcile()
    federation.poll_and_train("west")  # the top-up
    for hospital, parent in {name: federation.start_model(name) for name in HOSPITALS}.items():
        upload(federation.clients[hospital], *federation.vector(hospital, parent))
    federation.receiver.release()
    west = federation.clients["west"]
    last = west.poll(held=[old.name], serves=old.name).version
    west.submit_evaluation(EvaluationReport(version=last), federation.base)
    federation.finish("north", "south")
    new = federation.receiver.release()
    assert new.is_served
    return new


@pytest.mark.parametrize("moves_on", [True, False])
def test_vectors_go_once_clients_and_followers_have_had_time_to_move_on(federation, wait, moves_on):
    receiver = federation.receiver
    old = receiver.release()
    request(federation)
    assert not is_withdrawn(federation)
    assert receiver.registry.policies()[0].status.update.reason == "Erasure"
    new = replace_model(federation, old)
    federation.clients["west"].poll(held=[old.name, new.name], serves=old.name)
    wait(10 * HANDOVER)
    assert not is_withdrawn(federation)
    assert "waits for west to move on" in receiver.registry.policies()[0].condition("ErasuresDone").message
    if moves_on:
        federation.clients["west"].poll(held=[old.name, new.name], serves=new.name)
    else:
        wait(DAY)
    assert not is_withdrawn(federation)
    wait(HANDOVER)
    assert is_withdrawn(federation)
    revoked = {version.name for version in receiver.registry.versions() if version.status.phase is Phase.REVOKED}
    assert old.name in revoked == {*request(federation).revoked_versions}
    assert (receiver.release().name, len(receiver.store.blobs())) == (new.name, 6)


def test_vectors_stay_while_another_policy_serves_them(federation, wait):
    receiver = federation.receiver
    (policy,) = receiver.registry.policies()
    other = policy_for_base(federation.base, generations={"most": 0})
    other = other.model_copy(update={"metadata": other.metadata.model_copy(update={"name": "other"})})
    receiver.registry.set_policies([policy, other])
    served = receiver.release("other")
    receiver.registry.set_policies(
        [policy, other.model_copy(update={"spec": other.spec.model_copy(update={"suspend": True})})]
    )
    receiver.registry.remove(receiver.release())
    request(federation)
    wait(20 * DAY)
    receiver.reconcile()
    assert [erasure.withdrawn_at for erasure in read_scheduled(receiver.store.root)] == [None]
    assert receiver.release("other").name == served.name


def test_receiver_stops_serving_at_the_deadline_without_the_reconciler(federation, wait):
    south = federation.clients["south"]
    request(federation, within=DAY)
    wait(DAY - timedelta(minutes=1))
    version = south.describe_release().version
    wait(timedelta(minutes=1))
    with pytest.raises(NotReady):
        south.describe_release()
    assert south.poll(held=[version]).revoked == [version]


def test_deadline_can_only_be_shortened(federation):
    deadlines = [request(federation, days * DAY).deadline for days in (20, 30, 10, 15)]
    assert [round((deadline - utc_now().timestamp()) / 86400) for deadline in deadlines] == [20, 20, 10, 10]
    assert request(federation, withdrawn=1).withdrawn


def test_aggregator_dates_a_new_request_and_its_repetition_extends_nothing(federation, wait):
    fields = {"requested": 1, "deadline": int(NO_DATE.timestamp())}
    vectors = request(federation, **fields).vectors
    message = Erasure(name="b", vectors=vectors, within=86400, **fields)
    first = federation.clients["north"].replay_withdrawals([message]).account
    wait(DAY / 2)
    assert federation.clients["north"].replay_withdrawals([message]).account.erasures == first.erasures
    assert 0 <= first.now - first.erasures[1].requested < 3600
    assert first.erasures[1].deadline == first.erasures[1].requested + 86400


def test_many_erasures_grow_neither_a_poll_nor_the_ledger_with_their_square(federation):
    north = federation.clients["north"]
    erasures = [
        Erasure(name=f"n{number:03}", within=0, vectors=[SentVector(base_digest=federation.base.digest, sha256=digest)])
        for number in range(3 * ERASURES_IN_ACCOUNT)
        for digest in [f"{number:064}"]
    ]
    polls, ledgers = [], []
    for count in range(ERASURES_IN_ACCOUNT, len(erasures) + 1, ERASURES_IN_ACCOUNT):
        account = north.replay_withdrawals(erasures[:count]).account
        assert sorted(erasure.name for erasure in account.erasures) == [erasure.name for erasure in erasures[:count]]
        polls.append(north.poll().account.ByteSize())
        ledgers.append(north.ledger.path.stat().st_size)
    assert polls[2] == pytest.approx(polls[1], abs=4)
    assert ledgers[2] - ledgers[1] == pytest.approx(ledgers[1] - ledgers[0], rel=0.01)
    recorded = [item["name"] for entry in north.ledger.entries() for item in (entry.payload or {}).get("erasures", ())]
    assert recorded == [erasure.name for erasure in erasures]
    download = north.poll().account.earlier_erasures
    with pytest.raises(ArtifactError):
        federation.clients["south"].fetch(download, north.ledger.path.with_name("stolen"))


def test_repeating_erased_results_does_not_count_as_leaving(federation):
    north = federation.clients["north"]
    served = federation.receiver.release().name
    north.unary("RepeatWithdrawal", WithdrawRequest(results=[served]), WithdrawReply)
    assert read_agents(federation.receiver.store, "small")["north"].evaluation_refusal == ""


def test_preview_does_not_count_an_unevaluated_merge_as_a_substitute(federation):
    served = federation.receiver.release().name
    preview = federation.clients["north"].preview_erasure([], [served], sends_replacement=True)
    assert (preview.revoked_versions, [lost.policy for lost in preview.lost_models]) == ([served], ["small"])


def test_request_lists_no_other_hospitals_vectors(federation):
    served = federation.receiver.release().name
    assert request(federation, 0 * DAY, sender="south").revoked_versions == []
    assert federation.receiver.release().name == served


@pytest.mark.parametrize(
    "fields", [{"name": "../a"}, {"deadline": 2**63}, {"results": ["a/b"]}, {"base_digests": ["a"]}], ids=str
)
def test_invalid_request_is_refused(federation, fields):
    with pytest.raises(ProtocolError, match="an erasure has an invalid"):
        request(federation, **fields)
    assert read_scheduled(federation.receiver.store.root) == []


def test_restore_of_an_older_backup_keeps_the_request(federation, tmp_path):
    root = federation.receiver.store.root
    save(str(tmp_path / "backups"), root, keep_days=30)
    (manifest,) = (tmp_path / "backups/copies").iterdir()
    earlier = datetime.now(UTC) - timedelta(minutes=1)
    manifest.rename(manifest.with_stem(f"{earlier:%Y%m%dT%H%M%SZ}"))
    request(federation)
    save(str(tmp_path / "backups"), root, keep_days=30)
    restore(str(tmp_path / "backups"), tmp_path / "restored", at=earlier, if_empty=True)
    assert read_scheduled(tmp_path / "restored") == read_scheduled(root) != []


def test_account_has_only_the_callers_uploads(federation):
    request(federation)
    south = federation.clients["south"]
    account = south.poll().account
    assert {(vector.base_digest, vector.sha256) for vector in account.vectors} == {*south.ledger.vectors()}
    assert (account.erasures, account.base_digests) == ([], [federation.base.digest])
    described = south.describe().policies[0].account
    described.now = account.now
    assert described == account
