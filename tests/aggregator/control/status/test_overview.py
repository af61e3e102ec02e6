"""The status overview: why there is no newer model, which hospitals take part, and which versions exist."""

import os
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from aggregator.control.planning.input_status import mark_quarantined
from aggregator.control.planning.versions import parse_evaluation
from aggregator.control.reconciler import Reconciler
from aggregator.control.status.overview import build_overview
from aggregator.control.status.policy_status import build_deny_list_condition
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.receiver.access_log import LastSeen
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import TrainingRequest, UpdateStatus
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from aggregator.store.inbox import View
from datavector.status.overview import OVERVIEW_FILE, Hospital, Progress, Reason, Version, format_time, read_overview
from tests.aggregator.samples import BASE, SCORE, at, evaluation, policy, vector, version, withdraw

NORTH, SOUTH, EAST = vector("north"), vector("south", at=10), vector("east", at=500)
FIRST = version(policy(), NORTH, SOUTH, phase=Phase.READY, evaluation=evaluation(north=False, west=True))
THREE = NORTH, SOUTH, EAST
HELD_BACK = version(policy(), *THREE, phase=Phase.READY, at=9).with_gate_decision("nobody has tried it", now=at(9))
QUARANTINED = mark_quarantined(EAST, "its norm is 100 times the median", at(9))


def with_update(step: str, **fields: Any) -> MergePolicy:
    update = UpdateStatus(number=2, reason="NewData", started_at=at(0), step=step, step_started_at=at(0), **fields)
    return policy().with_status(update=update, waiting_for="The sentence")


def summary(merge_policy: MergePolicy, *versions: ModelVersion) -> Reason:
    return build_overview(View(policies=(merge_policy,), versions=versions), {}).reasons["brain"]


IDLE = with_update("Ended", outcome="Served")
FULL = IDLE.with_status({"StoreHasRoom": ("False", "DiskFull", "enlarge its volume")}, at(9))


@pytest.mark.parametrize(
    ("merge_policy", "versions", "kind", "title"),
    [
        (with_update("Collecting"), (), "warn", "No model yet"),
        (
            with_update("Retraining"),
            (FIRST.with_status(is_interim=True),),
            "warn",
            "Interim model: its update is still running",
        ),
        (IDLE, (FIRST,), "good", "Finished model"),
        (with_update("Collecting"), (FIRST,), "good", "An update is under way"),
        (with_update("Collecting", missing_vectors=1), (FIRST,), "warn", "An update is under way"),
        (with_update("Ended", outcome="HeldBack"), (FIRST, HELD_BACK), "warn", "Finished model"),
        (with_update("Ended", outcome="Failed"), (FIRST,), "bad", "Finished model"),
        (FULL, (FIRST,), "bad", "Finished model"),
    ],
)
def test_summary_has_the_sentence_and_says_what_kind_of_model_is_served(merge_policy, versions, kind, title):
    assert summary(merge_policy, *versions) == Reason(kind, title, "The sentence.")


def test_summary_tells_clients_to_stop_using_a_revoked_model():
    _, (revoked,) = withdraw([NORTH], [FIRST], "north", at(7))
    text = f"{FIRST.name} was revoked: north-1 was withdrawn. Its copies must no longer be used. The sentence."
    assert summary(with_update("Collecting"), revoked) == Reason("bad", "No model is served", text)


def test_overview_lists_each_hospitals_contribution_or_why_it_has_none():
    withdrawn, _ = withdraw([vector("west")], [], "west", at(7))
    overview = build_overview(View(policies=(policy(),), vectors=(*THREE, *withdrawn), versions=(FIRST,)), {})
    assert overview.hospitals == [
        Hospital("east", "", "its newest vector, east-1, is in no model that is served"),
        Hospital("north", "brain: 100 images", ""),
        Hospital("south", "brain: 100 images", ""),
        Hospital("west", "brain: evaluation only", "1 vector withdrawn"),
    ]


def progress_of(merge_policy: MergePolicy, *vectors, versions=(FIRST,), base=BASE) -> Progress:
    view = View(policies=(merge_policy,), vectors=vectors, versions=versions)
    return build_overview(view, {base.digest: base}).progress["brain"]


def test_expected_members_without_a_contribution_are_missing_with_the_reason():
    members = ("north", "south", "east", "west", "late", "absent", "left")
    expecting = policy().model_copy(update={"spec": policy().spec.model_copy(update={"expected_members": members})})
    progress = progress_of(expecting, NORTH, SOUTH, QUARANTINED, vector("left", withdrawn=True), vector("late"))
    assert progress.contributions == {
        "late": "not in a served model yet",
        "north": "100 images",
        "south": "100 images",
        "west": "evaluation only",
    }
    assert progress.missing == {"east": "vector quarantined", "left": "withdrawn", "absent": ""}
    assert progress.lists_members
    assert not progress_of(policy()).lists_members


def test_contributors_are_missing_while_the_update_awaits_them():
    retraining = with_update("Retraining", awaited_hospitals=("south",))
    assert progress_of(retraining, NORTH, SOUTH).missing.keys() == {"south"}
    request = TrainingRequest(generation=0, candidates={"north": 1, "south": 1}, top_ups=2)
    topping_up = with_update("Collecting").with_status(training=request)
    assert progress_of(topping_up, NORTH, SOUTH).missing.keys() == {"north", "south"}


def test_revoked_version_is_dated_by_its_revocation():
    _, versions = withdraw([NORTH], [FIRST], "north", at(900))
    (row,) = build_overview(View(versions=tuple(versions)), {}).versions
    assert row.since == format_time(at(900)) != format_time(FIRST.status.ready_at)


def test_hospitals_of_the_old_base_model_are_missing_until_they_have_moved():
    successor = replace(BASE, digest="sha256:" + "c" * 64)
    progress = progress_of(policy(base=successor.digest), vector("north", base=successor.digest), base=successor)
    assert progress.missing == {"south": "not moved to the new base model yet"}


def test_details_name_all_awaited_hospitals_and_problems_but_nobody_on_the_deny_list():
    conditions = {
        "AgentsWorking": ("False", "AgentsFailing", "trying again after a failure: south"),
        **build_deny_list_condition("line 3, 'wset', is unclear", (), hospitals=()),
    }
    retraining = with_update("Retraining", awaited_hospitals=("north", "south"), message="update 2 began")
    assert progress_of(retraining.with_status(conditions, at(9))).next_steps == [
        "Update 2 began.",
        "Waiting for north, south.",
        "Trying again after a failure: south.",
    ]


def test_reference_set_scores_are_not_plotted():
    unevaluated = version(policy(), *THREE, phase=Phase.READY, evaluation=evaluation())
    overview = build_overview(View(policies=(policy(),), versions=(FIRST, unevaluated)), {})
    assert overview.figures == {FIRST.name: (0.85, 0.1)}
    assert overview.test_sets == {FIRST.name: {"north": 50, "west": 50}}


def test_overview_lists_versions_newest_first_with_scores():
    old = version(policy(), NORTH, phase=Phase.SUPERSEDED, message="a newer one is there")
    view = View(policies=(policy(),), versions=(old, FIRST, HELD_BACK))
    newest, first, last = build_overview(view, {}).versions
    assert newest == Version(HELD_BACK.name, "Ready", "2030-01-01 00:00")
    assert (first.name, first.reached) == (FIRST.name, "85.0 % (75 to 95) at 2 hospitals")
    assert (last.phase, last.note) == ("Superseded", "a newer one is there")


def test_overview_shows_plain_accuracy_for_single_class_evaluation():
    one_class_score = {**SCORE, "classes": 1, "balancedAccuracy": None, "balancedMargin": None}
    scores = parse_evaluation(
        {"site": None, "hospitals": {"north": {**one_class_score, "external": True}}, "all": one_class_score}
    )
    ready = version(policy(), NORTH, phase=Phase.READY, evaluation=scores)
    (shown,) = build_overview(View(policies=(policy(),), versions=(ready,)), {}).versions
    assert shown.reached == "90.0 % (82 to 98) accuracy at 1 hospital"


def test_reconcile_writes_overview_and_refreshes_heartbeat(tmp_path: Path):
    store = Store(tmp_path)
    with closing(SqliteRegistry(tmp_path / REGISTRY_FILE)) as registry:
        registry.set_policies([policy()])
        reconciler = Reconciler(store, registry, SubprocessJobRunner(tmp_path))
        reconciler.reconcile()
        assert read_overview(tmp_path).reasons["brain"].kind == "bad", "the store lacks its base model"
        os.utime(tmp_path / OVERVIEW_FILE, (0, 0))
        assert read_overview(tmp_path).alive == datetime.fromtimestamp(0, UTC)
        assert read_overview(tmp_path).is_stale
        reconciler.reconcile()
    assert not read_overview(tmp_path).is_stale


def test_forgotten_hospital_is_dropped_from_overview(tmp_path: Path):
    build_overview(View(), {}).write(Store(tmp_path).root)
    last_seen = LastSeen(tmp_path / "seen")
    for hospital in ("north", "south"):
        last_seen.record_call(hospital)
    last_seen.forget(["south"])
    assert [entry.name for entry in read_overview(tmp_path).hospitals] == ["north"]
