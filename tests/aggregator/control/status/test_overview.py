"""The status overview: why there is no newer model, which hospitals take part, and which versions exist."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from aggregator.control.planning.input_status import mark_quarantined
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.versions import parse_evaluation
from aggregator.control.reconciler import Reconciler
from aggregator.control.status.overview import build_overview, explain_staleness
from aggregator.control.status.policy_status import build_deny_list_condition, with_policy_error, with_policy_status
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.receiver.access_log import LastSeen
from aggregator.resources.version import JOB_FAILED, HeadReport, Phase, VersionGuest
from aggregator.store.files import Store
from aggregator.store.inbox import View
from datavector.errors import DiskFull
from datavector.status.overview import OVERVIEW_FILE, Hospital, Progress, Reason, Version, read_overview
from tests.aggregator.control.states import EAST, NORTH, SOUTH
from tests.aggregator.samples import BASE, SCORE, at, evaluation, policy, vector, version, withdraw

FIRST = version(policy(), NORTH, SOUTH, phase=Phase.READY, evaluation=evaluation(north=False, west=True))
THREE = NORTH, SOUTH, EAST
HELD_BACK = version(policy(), *THREE, phase=Phase.READY, at=9).with_gate_decision("nobody has tried it", now=at(9))
QUARANTINED = mark_quarantined(EAST, "its norm is 100 times the median", at(9))


def state_with(**changes: Any) -> PolicyState:
    """Return a state with a Ready version of north and south, with `changes` applied."""
    return replace(PolicyState(policy(), BASE, (NORTH, SOUTH), (FIRST,)), **changes)


def after_east(phase: Phase, message: str = "") -> PolicyState:
    return state_with(vectors=THREE, versions=(FIRST, version(policy(), *THREE, phase=phase, message=message)))


def after_failed_attempt() -> PolicyState:
    pending = version(policy(), *THREE, phase=Phase.PENDING)
    return state_with(vectors=THREE, versions=(FIRST, pending.with_message(JOB_FAILED, "no memory left", now=at(9))))


REASONS = {
    "no hospital has sent anything new": (state_with(), "good", f"{FIRST.name} is Ready."),
    "the next one will be built soon": (state_with(vectors=THREE), "good", "3 hospitals; merging"),
    "the aggregator waits for hospitals": (
        state_with(policy=policy(min_hospitals=3)),
        "warn",
        "2 of 3 hospitals; waiting",
    ),
    "the next one is being built": (after_east(Phase.PENDING), "good", "is Pending."),
    "the next one could not be built yet": (after_failed_attempt(), "warn", "the last attempt failed: no memory left."),
    "building the next one has failed": (
        after_east(Phase.FAILED, "NaN in a vector"),
        "bad",
        "failed: NaN in a vector.",
    ),
    "the next one is held back": (
        state_with(vectors=THREE, versions=(FIRST, HELD_BACK)),
        "warn",
        f"{HELD_BACK.name} is built, but not served yet: nobody has tried it.",
    ),
    "a quarantined vector needs review": (
        state_with(vectors=(NORTH, SOUTH, QUARANTINED)),
        "warn",
        "100 times the median",
    ),
    "it would reveal a hospital's vector": (
        state_with(vectors=THREE, released={"first": FIRST.added_vectors}),
        "warn",
        "waiting for a cohort: east, until a new vector arrives from 1 other hospital; asked for a top-up",
    ),
    "the store lacks its base model": (state_with(base=None), "bad", "import it: datavector base import"),
    "the policy is suspended": (state_with(policy=policy(suspend=True)), "warn", "Suspended: set suspend to false"),
    "the aggregator's disk is full": (state_with(is_store_full=True), "bad", "enlarge its volume"),
    "an error stops it": (state_with(spec_error="no such method"), "bad", "No such method."),
}


@pytest.mark.parametrize("title", REASONS)
def test_staleness_reason_matches_policy_state(title: str):
    state, kind, text = REASONS[title]
    reason = explain_staleness(with_policy_status(state, at(10)), state, at(10))
    assert (reason.kind, reason.title) == (kind, f"No newer model yet: {title}")
    assert text in reason.text


def test_deny_list_error_takes_precedence_in_staleness_reason():
    unclear = build_deny_list_condition("line 3 is unclear", (), hospitals=())
    reason = explain_staleness(with_policy_status(state_with(), at(10), unclear), state_with(), at(10))
    assert (reason.kind, reason.title) == ("bad", "No newer model yet: the aggregator's deny list must be fixed")
    assert reason.text.startswith("The deny list must be fixed: ")


def test_policy_without_model_reports_no_model_yet():
    state = PolicyState(policy(), BASE, (NORTH,))
    reason = explain_staleness(with_policy_status(state, at(10)), state, at(10))
    assert reason == Reason(
        "warn", "No model yet: the aggregator waits for hospitals", "1 of 2 hospitals; waiting for one more."
    )


def test_staleness_reason_includes_policy_error():
    stopped = with_policy_error(with_policy_status(state_with(), at(10)), DiskFull("no space left"), at(11))
    reason = explain_staleness(stopped, None, at(11))
    assert reason == Reason(
        "bad",
        "No newer model yet: an error stops it",
        f"Stopped by an error: {DiskFull('no space left')}.",
    )


def test_overview_lists_each_hospitals_contribution_or_why_it_has_none():
    withdrawn, _ = withdraw([vector("west")], [], "west", at(7))
    overview = build_overview(View(policies=(policy(),), vectors=(*THREE, *withdrawn), versions=(FIRST,)), {}, at(10))
    assert overview.hospitals == [
        Hospital("east", "", "its newest vector, east-1, is in no model that is served"),
        Hospital("north", "brain: 100 images, 1 vector", ""),
        Hospital("south", "brain: 100 images, 1 vector", ""),
        Hospital("west", "", "1 vector withdrawn"),
    ]


def progress_of(state: PolicyState) -> Progress:
    return build_overview(View(policies=(state.policy,)), {"brain": state}, at(10)).progress["brain"]


def test_expected_members_without_a_contribution_are_missing_with_the_reason():
    members = ("north", "south", "east", "west", "late", "absent", "validator")
    expecting = policy().model_copy(update={"spec": policy().spec.model_copy(update={"expected_members": members})})
    vectors = (NORTH, SOUTH, QUARANTINED, vector("west", withdrawn=True), vector("late"))
    evaluators = {FIRST.name: frozenset({"validator", "west"})}
    progress = progress_of(state_with(policy=expecting, vectors=vectors, evaluators=evaluators))
    assert progress.contributions == {
        "late": "not in a served model yet",
        "north": "100 images",
        "south": "100 images",
        "validator": "evaluation only",
    }
    assert progress.missing == {"east": "vector quarantined", "west": "withdrawn", "absent": ""}
    assert progress.lists_members


def test_policy_without_expected_members_is_stored_as_older_releases_read_it():
    assert "expectedMembers" not in policy().dump()["spec"]
    assert not progress_of(state_with()).lists_members


def test_next_steps_name_who_has_yet_to_evaluate_and_retrain():
    retraining_base = replace(BASE, trained=("blocks",))
    state = state_with(base=retraining_base, evaluators={FIRST.name: frozenset({"north"})})
    assert progress_of(state).next_steps[:2] == [
        f"Yet to evaluate {FIRST.name}: south.",
        "Asked to retrain for generation 1: north, south.",
    ]
    (finished,) = progress_of(state_with(evaluators={FIRST.name: frozenset({"north", "south"})})).next_steps
    assert finished.endswith("no further generation is due.")
    assert progress_of(state_with(versions=())).next_steps == []


def test_reference_set_scores_are_not_plotted():
    unevaluated = version(policy(), *THREE, phase=Phase.READY, evaluation=evaluation())
    overview = build_overview(View(policies=(policy(),), versions=(FIRST, unevaluated)), {}, at(10))
    assert overview.figures == {FIRST.name: (0.85, 0.1)}
    assert overview.test_sets == {FIRST.name: {"north": 50, "west": 50}}


def test_overview_lists_guest_contributions():
    spec = FIRST.spec.model_copy(update={"guests": (VersionGuest(hospital="west", digest="sha256:" + "a" * 64),)})
    with_guest = FIRST.model_copy(update={"spec": spec})
    overview = build_overview(View(policies=(policy(),), vectors=(NORTH, SOUTH), versions=(with_guest,)), {}, at(10))
    assert overview.hospitals[-1] == Hospital("west", "brain: feature statistics as a guest", "")


def test_overview_lists_versions_newest_first_with_scores():
    old = version(policy(), NORTH, phase=Phase.SUPERSEDED, message="a newer one is there")
    view = View(policies=(policy(),), versions=(old, FIRST, HELD_BACK))
    newest, first, last = build_overview(view, {}, at(10)).versions
    assert newest == Version(HELD_BACK.name, "Ready", "2030-01-01 00:00")
    assert (first.name, first.reached) == (FIRST.name, "85.0 % (75 to 95) at 2 hospitals")
    assert (last.phase, last.note) == ("Superseded", "a newer one is there")


def test_overview_shows_plain_accuracy_for_single_class_evaluation():
    one_class_score = {**SCORE, "classes": 1, "balancedAccuracy": None, "balancedMargin": None}
    scores = parse_evaluation(
        {"site": None, "hospitals": {"north": {**one_class_score, "external": True}}, "all": one_class_score}
    )
    ready = version(policy(), NORTH, phase=Phase.READY, evaluation=scores)
    (shown,) = build_overview(View(policies=(policy(),), versions=(ready,)), {}, at(10)).versions
    assert shown.reached == "90.0 % (82 to 98) accuracy at 1 hospital"


def test_reconcile_writes_overview_and_refreshes_heartbeat(tmp_path: Path):
    store = Store(tmp_path)
    with closing(SqliteRegistry(tmp_path / REGISTRY_FILE)) as registry:
        registry.set_policies([policy()])
        reconciler = Reconciler(store, registry, SubprocessJobRunner(tmp_path))
        reconciler.reconcile()
        assert read_overview(tmp_path).reasons["brain"].title == "No model yet: the store lacks its base model"
        os.utime(tmp_path / OVERVIEW_FILE, (0, 0))
        assert read_overview(tmp_path).alive == datetime.fromtimestamp(0, UTC)
        assert read_overview(tmp_path).is_stale
        reconciler.reconcile()
    assert not read_overview(tmp_path).is_stale


def test_forgotten_hospital_is_dropped_from_overview(tmp_path: Path):
    build_overview(View(), {}, at(0)).write(Store(tmp_path).root)
    last_seen = LastSeen(tmp_path / "seen")
    for hospital in ("north", "south"):
        last_seen.record_call(hospital)
    last_seen.forget(["south"])
    assert [entry.name for entry in read_overview(tmp_path).hospitals] == ["north"]


def test_model_with_a_final_head_that_all_have_evaluated_is_called_final():
    final = FIRST.with_phase(Phase.READY, now=at(5), head=HeadReport(kind="hospitals"))

    def title(*evaluators: str) -> str:
        state = state_with(versions=(final,), evaluators={final.name: frozenset(evaluators)})
        return explain_staleness(with_policy_status(state, at(10)), state, at(10)).title

    assert title("north").startswith("No newer model yet")
    assert title("north", "south").startswith("Final model")
