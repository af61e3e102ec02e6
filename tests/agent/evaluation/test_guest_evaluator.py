"""A guest's differentially private (DP) queries: what is uploaded, and the privacy budget over all queries."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from google.protobuf.json_format import ParseDict

from agent.consent.answers import Answers
from agent.evaluation.guest_evaluator import GuestEvaluator
from agent.ledger_report import describe_guarantee
from agent.participant.preparation import preview_images
from agent.runtime import Agent
from agent.settings import PrivacySettings
from agent.state_folder import StateFolder
from agent.training import preflight
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind, Ledger
from agent.transport.privacy_budget import PrivacyBudget, spent_mu
from aggregator.receiver.guest_queries import FINAL_BACKBONE_AGE, GuestQueries
from aggregator.receiver.metrics import Metrics
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from aggregator.store.private_statistics import GuestStore
from datavector.data import DecodedImages
from datavector.errors import AlreadyWithdrawn, DataError, DataVectorError, Unreachable, UsageError
from datavector.head.differential_privacy import auroc_from_mu
from datavector.head.private_statistics import ClippingFrame
from datavector.wire.names import EvaluationReport
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import PolicyInfo
from tests.agent.conftest import BACKBONE_ID, VERSION, AggregatorWithVector, make_agent_settings

BUDGET = PrivacyBudget(0.7, 4)


@pytest.fixture
def client(aggregator: AggregatorWithVector, connect: Callable[..., Client]) -> Client:
    """The client of south, which is a guest. The release is built from north's vector."""
    aggregator.release(dimensions=3)
    GuestStore(aggregator.receiver.store.root).save_clipping(BACKBONE_ID, ClippingFrame(np.zeros(3), 5.0))
    return connect(aggregator.receiver.address, "south")


@pytest.fixture
def guest(client: Client, aggregator: AggregatorWithVector, train_set: DecodedImages) -> GuestEvaluator:
    patients = tuple(replace(record, group=f"patient {index}") for index, record in enumerate(train_set.records))
    return GuestEvaluator(
        answers=Answers(StateFolder(client.ledger.path.parent)),
        budget=BUDGET,
        client=client,
        ledger=client.ledger,
        base=aggregator.base,
        load_images=lambda: replace(train_set, records=patients),
        report_progress=lambda show, done, total: show(done, total),
        device=torch.device("cpu"),
    )


def poll_releases(guest: GuestEvaluator, folder: Path) -> str:
    """Poll once, and return the agent's log message, or "nothing new" if the aggregator requests nothing."""
    offer = PollReply.from_message(guest.client.poll(as_guest=True))
    return (guest.skip_reason(offer) or guest.evaluate(offer, folder)) if offer.version else "nothing new"


def publish_new_backbone(aggregator: AggregatorWithVector, number: int) -> None:
    """Publish a newer version with another backbone."""
    store, (first, *_) = aggregator.receiver.store, aggregator.receiver.records.versions()
    backbone_id = f"{number}" * 64
    spec = first.spec.model_copy(update={"backbone_id": backbone_id, "inputs_hash": backbone_id})
    resource = {"metadata": {"name": f"newer-{number}"}, "spec": spec.model_dump(mode="json", by_alias=True)}
    status = {"phase": "Ready", "readyAt": f"2026-12-{10 + number}T00:00:00Z"}
    aggregator.receiver.registry.add(ModelVersion.parse({**resource, "status": status}))
    aggregator.receiver.publish()
    store.version(f"newer-{number}").mkdir(exist_ok=True)
    store.weights(f"newer-{number}").write_bytes(store.weights(VERSION).read_bytes())
    store.save_projection(backbone_id, store.load_projection(BACKBONE_ID))
    GuestStore(store.root).save_clipping(backbone_id, ClippingFrame(np.zeros(3), 5.0))


@pytest.fixture
def no_daily_limit(monkeypatch):
    """Make every earlier query look more than a day old."""
    monkeypatch.setattr("agent.transport.disclosure_ledger.is_within_last_day", lambda _: False)


def test_guest_report_is_named_by_the_bytes_that_arrived(guest, aggregator, tmp_path):
    poll_releases(guest, tmp_path)
    publish_new_backbone(aggregator, 1)
    report = ParseDict(guest.ledger.entries()[0].payload, EvaluationReport())
    reordered = (
        EvaluationReport(guest=report.guest).SerializeToString()
        + EvaluationReport(version="newer-1").SerializeToString()
    )
    guest.client._get_channel().unary_unary("/datavector.v1.Exchange/CompleteVisit")(reordered)
    queries = GuestStore(aggregator.receiver.store.root).queries("south")
    assert queries[-1].sha256 == hashlib.sha256(reordered).hexdigest()


def test_guest_uploads_only_noisy_feature_statistics(guest, aggregator, tmp_path):
    assert "privacy budget: 3 of 4 DP queries left" in poll_releases(guest, tmp_path)
    sending, sent = guest.ledger.entries()
    assert (sending.state, sending.payload.keys(), sending.bytes < 200) == ("sending", {"version", "guest"}, True)
    assert (sent.state, sent.sha256) == ("sent", sending.sha256)
    guest_store = GuestStore(aggregator.receiver.store.root)
    report = ParseDict(sending.payload, EvaluationReport())
    (stored,) = guest_store.read(BACKBONE_ID, {"south": f"sha256:{sending.sha256}"}).by_hospital.values()
    assert stored.counts.tolist() == list(report.guest.counts)
    assert stored.sums.ravel().tolist() == list(report.guest.sums)
    assert poll_releases(guest, tmp_path) == "nothing new"
    assert not list(tmp_path.glob("weights*"))


def test_statistics_of_all_patients_equal_sum_of_single_patient_statistics(guest, tmp_path, monkeypatch):
    monkeypatch.setattr("datavector.head.differential_privacy.sample_discrete_gaussian", lambda _: 0)
    offer = PollReply.from_message(guest.client.poll(as_guest=True))
    images = guest.load_images()

    def summed(first: int, last: int) -> np.ndarray:
        part = replace(images, images=images.images[first:last], labels=images.labels[first:last])
        part = replace(part, records=images.records[first:last])
        return replace(guest, load_images=lambda: part)._compute_statistics(offer, tmp_path / "weights").sums

    np.testing.assert_array_equal(summed(0, 26), sum(summed(index, index + 1) for index in range(26)))


def test_all_queries_together_stay_within_privacy_budget(guest, aggregator, tmp_path, no_daily_limit):
    for number in range(1, 6):
        message = poll_releases(guest, tmp_path)
        assert ("privacy budget:" if number < 5 else "the privacy budget is spent") in message
        publish_new_backbone(aggregator, number)
    assert auroc_from_mu(spent_mu(guest.ledger.entries())) == pytest.approx(0.7, abs=1e-4)
    assert "with an AUROC above 0.70, whatever else they know (epsilon 3.11," in describe_guarantee(
        guest.ledger.entries()
    )
    assert PrivacyBudget(0.6, 4).remaining_queries(guest.ledger.entries()) == 0


def test_guest_answers_one_query_per_day(guest, aggregator, tmp_path):
    poll_releases(guest, tmp_path)
    publish_new_backbone(aggregator, 1)
    assert poll_releases(guest, tmp_path) == "newer-1 is evaluated later: a guest answers one DP query a day"


def test_report_is_resent_unchanged_after_lost_reply(guest, aggregator, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(guest.client, "submit_evaluation", lossy_send := _send_and_lose_reply(guest.client))
        with pytest.raises(Unreachable):
            poll_releases(guest, tmp_path)
    assert lossy_send.reached
    GuestStore(aggregator.receiver.store.root).erase("south", _ContainsEverything())  # as if it had not arrived
    assert "3 of 4 DP queries" in poll_releases(guest, tmp_path)
    assert len({entry.sha256 for entry in guest.ledger.entries()}) == 1


def test_spent_budget_survives_loss_of_state_folder(guest, aggregator, tmp_path, no_daily_limit):
    poll_releases(guest, tmp_path)
    publish_new_backbone(aggregator, 1)
    reinstalled = replace(guest, ledger=Ledger(tmp_path / "new" / "ledger.jsonl"))
    reinstalled.client.ledger = reinstalled.ledger
    (policy,) = reinstalled.client.describe().policies
    assert (
        preflight.check_guarantee(PrivacySettings(dp_max_auroc=0.7), reinstalled.ledger, policy)
        == "AUROC 0.7, 3 of 4 DP queries left"
    )
    assert "privacy budget: 2 of 4 DP queries left" in poll_releases(reinstalled, tmp_path)


@pytest.mark.parametrize("content", ["", '[["sha256:', "[[1]]", "null"])
def test_corrupt_query_log_blocks_guest_but_not_its_withdrawal(guest, aggregator, tmp_path, content):
    poll_releases(guest, tmp_path)
    store = aggregator.receiver.store.root
    log = store / "looks" / "south.json"
    log.write_text(content)
    with pytest.raises(DataVectorError, match=r"looks/south\.json .* is damaged"):
        guest.client.describe()
    guest.client.withdraw()
    assert GuestStore(store).guests(BACKBONE_ID) == {}
    assert log.read_text() == content


def test_withdrawn_statistics_are_erased_and_cannot_be_resent(guest, aggregator, tmp_path):
    poll_releases(guest, tmp_path)
    report = ParseDict(guest.ledger.entries()[0].payload, EvaluationReport())
    assert len(guest.client.withdraw().vectors) == 1
    assert not list(aggregator.receiver.store.root.glob("visits/*/guests/*"))
    with pytest.raises(AlreadyWithdrawn):
        guest.client.submit_evaluation(report, aggregator.base)


def test_guest_status_ends_only_with_explicit_rejoin(guest, aggregator, tmp_path):
    policy = PolicyInfo(base_digest=aggregator.base.digest)
    assert not preflight.was_guest(guest.ledger, policy)
    BUDGET.record(guest.ledger)
    poll_releases(guest, tmp_path)
    assert preflight.was_guest(guest.ledger, policy)
    (remote_policy,) = guest.client.describe().policies
    assert preflight.was_guest(Ledger(tmp_path / "new" / "ledger.jsonl"), remote_policy), (
        "the aggregator has a record of the queries"
    )
    with pytest.raises(UsageError, match=r"privacy\.dp_max_auroc is now unset"):
        preflight.check_guarantee(PrivacySettings(), guest.ledger, policy)
    guest.ledger.decide(EntryKind.REJOIN)
    assert not preflight.was_guest(guest.ledger, remote_policy)
    with guest.ledger.sending("vector", to="site"):
        pass
    assert describe_guarantee(guest.ledger.entries()).startswith(
        "Apart from lines 5, which have no guarantee: from what"
    )


def test_guarantee_excludes_evaluation_logged_without_payload_by_older_agent(guest, tmp_path):
    ledger = guest.ledger
    with ledger.sending(EntryKind.EVALUATION, to="site"):  # older agents did not record the payload
        pass
    with ledger.sending(EntryKind.EVALUATION, to="site", payload={"version": "a", "refusal": "no images"}):
        pass
    with ledger.sending(EntryKind.WITHDRAWAL_PREVIEW, to="site"):
        pass
    poll_releases(guest, tmp_path)
    assert describe_guarantee(ledger.entries()).startswith("Apart from lines 1, which have no guarantee: from what")


def test_guarantee_stricter_than_spent_budget_is_rejected(guest, aggregator, tmp_path):
    poll_releases(guest, tmp_path)
    with pytest.raises(UsageError, match=r"already allow 0\.603"):
        preflight.check_guarantee(
            PrivacySettings(dp_max_auroc=0.6), guest.ledger, PolicyInfo(base_digest=aggregator.base.digest)
        )


def test_guest_query_is_due_at_final_generation_or_after_backbone_ages(client, aggregator):
    records, (version,) = aggregator.receiver.records, aggregator.receiver.records.versions()
    queries = GuestQueries(aggregator.receiver.store, records, Metrics(), lambda: None)
    assert queries.is_query_due("south", version, 0)
    assert not queries.is_query_due("south", version, 1)
    older = version.status.model_copy(update={"ready_at": utc_now() - FINAL_BACKBONE_AGE - timedelta(minutes=1)})
    records.versions = lambda: [version.model_copy(update={"status": older})]
    assert queries.is_query_due("south", version, 1)
    assert not queries.is_query_due("north", version, 1), "north has uploaded a vector"


def test_no_guest_query_for_deleted_policy(client, aggregator):
    registry = aggregator.receiver.registry
    (policy,) = registry.policies()
    assert client.poll(policy.name, as_guest=True).version
    registry.remove(policy)
    aggregator.receiver.publish()
    assert not client.poll(policy.name, as_guest=True).version


def test_guest_uploads_nothing_to_aggregator_without_guest_support(guest, aggregator):
    offer = guest.client.poll()  # an older aggregator sends guests the ordinary offer
    assert offer.version
    assert "nothing leaves" in guest.skip_reason(PollReply.from_message(offer))


def test_preflight_rejects_guarantee_with_active_vector_or_without_manifest(aggregator, records, tmp_path):
    settings: Any = PrivacySettings(dp_max_auroc=0.7)
    policy = PolicyInfo(base_digest=aggregator.base.digest)
    with pytest.raises(UsageError, match="would not cover it; withdraw it first"):
        preflight.check_guarantee(settings, aggregator.client.ledger, policy)
    ledger = Ledger(tmp_path / "ledger.jsonl")
    assert preflight.check_guarantee(settings, ledger, policy) == "AUROC 0.7, 4 of 4 DP queries left"
    assert "it does not cover vectors" in preflight.check_guarantee(settings, ledger, PolicyInfo(last_sequence=1))
    guest_settings = make_agent_settings(tmp_path / "state", tmp_path / "data").model_copy(update={"privacy": settings})
    preflight.check_state(guest_settings)
    with pytest.raises(DataError, match=r"privacy\.dp_max_auroc needs a CSV manifest, and .*data is not one"):
        preview_images(Agent(guest_settings, None, None), aggregator.base, PolicyInfo())


class _ContainsEverything:
    def __contains__(self, _: object) -> bool:
        return True


def _send_and_lose_reply(client: Client) -> Any:
    """Return a `submit_evaluation` that sends the report and then loses the reply."""
    send = client.submit_evaluation

    def send_and_fail(*args: object) -> None:
        send(*args)
        send_and_fail.reached = True
        raise Unreachable("cut", remedy="try again")

    send_and_fail.reached = False
    return send_and_fail
