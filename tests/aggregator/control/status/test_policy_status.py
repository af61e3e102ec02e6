"""Status conditions and messages of policies, versions and vectors."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from aggregator.control.planning.actions import WakeAt
from aggregator.control.planning.input_status import mark_erased, mark_quarantined, with_vector_status
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.versions import plan_versions
from aggregator.control.status.policy_status import (
    GUARDED,
    WaitCause,
    build_deny_list_condition,
    explain_wait,
    with_availability,
    with_policy_error,
    with_policy_status,
)
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase
from aggregator.store.deny_list import parse_deny_list
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import DiskFull, StoreMissing
from datavector.release.card_fields import CardFields
from tests.aggregator.control.states import EAST, NORTH, SOUTH, without_file
from tests.aggregator.samples import BASE, START, at, policy, vector, version
from tests.cluster.kstatus import kstatus


def test_status_reports_missing_hospitals_below_minimum():
    state = PolicyState(policy(min_hospitals=2), BASE, (NORTH,))
    assert plan_versions(state, at(1e6)) == []
    assert explain_wait(state, at(1e6)).message == "1 of 2 hospitals; waiting for one more"
    with_names = "1 of 2 hospitals; waiting for one more; east, west connected, but sent nothing yet"
    assert explain_wait(replace(state, silent_hospitals=("east", "west")), at(1e6)).message == with_names


def test_status_names_hospitals_awaiting_cohort_or_asked_to_retrain():
    first = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    joined = PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (first,), released={"first": first.added_vectors})
    expected_message = "waiting for a cohort: east, until a new vector arrives from 1 other hospital"
    top_up = "asked for a top-up of generation 0, as far as the cohort needs one: any of north, south"
    assert explain_wait(joined, at(1e6)).message == f"{first.name} is Ready; {expected_message}; {top_up}"
    updated = with_policy_status(joined, at(1e6))
    status, reason, message = condition_of(updated, "Company")
    assert (updated.status.alone, status, reason) == (("east",), "True", "Kept")
    assert message.startswith("waiting for a cohort: east; a withdrawal of one of these hospitals would leave no model")
    all_three = version(policy(), NORTH, SOUTH, EAST, phase=Phase.READY)
    vectors = (vector("north", withdrawn=True), SOUTH, EAST)
    after_withdrawal = PolicyState(policy(), BASE, vectors, released={"every": all_three.added_vectors})
    assert plan_versions(after_withdrawal, at(1e6)) == []
    assert explain_wait(after_withdrawal, at(1e6)) == (
        WaitCause.COHORT,
        "a model built now would reveal single hospitals' vectors; "
        "asked for new vectors: east, south, as the old ones would reveal a withdrawn vector",
        False,
    )
    assert with_policy_status(after_withdrawal, at(1e6)).status.parted == ("east", "south")


def test_cohort_condition_names_revealed_and_indispensable_hospitals():
    first = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    second = version(policy(), NORTH, SOUTH, EAST, phase=Phase.READY, at=20)
    released = {"first": first.added_vectors, "second": second.added_vectors}
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (first, second), released=released)
    status, reason, message = condition_of(with_policy_status(state, at(1e6)), "Company")
    assert (status, reason) == ("False", "GivenAway")
    assert "can compute the vectors of these hospitals: east; " in message
    assert message.endswith("until others have sent new vectors: north, south"), "without east the first one is left"


def test_nothing_is_merged_during_grace_period_after_outage():
    no_version = PolicyState(policy(quiet=0), BASE, (NORTH, SOUTH), replay_grace_until=at(200))
    pending_version = replace(no_version, versions=(version(policy(quiet=0), NORTH, SOUTH),))
    expected_message = "after an outage, hospitals have until 00:03:20Z to replay withdrawals"
    for state in (no_version, pending_version):
        assert plan_versions(state, at(100)) == [WakeAt(at(200))]
        assert explain_wait(state, at(100)).message.endswith(expected_message)
        assert plan_versions(state, at(200)) != [WakeAt(at(200))]
        assert expected_message not in explain_wait(state, at(200)).message
    assert "merging at 2030-" in explain_wait(no_version, at(100)).message


@pytest.mark.parametrize(
    ("merge_policy", "reason", "expected_message"),
    [
        (
            policy(method="krum"),
            "Method",
            "with this method each version is a single hospital's unchanged vector; anyone",
        ),
        (
            policy(method="median"),
            "Method",
            "with this method each version contains elements of individual hospitals' vectors; any",
        ),
        (policy(together=1), "NotAsked", "can compute single hospitals' vectors, as trigger.together is 1"),
        (policy(min_hospitals=1), "NotAsked", "can compute single hospitals' vectors, as trigger.minHospitals is 1"),
    ],
)
def test_policy_without_cohort_protection_merges_and_reports_exposure(merge_policy, reason, expected_message):
    first = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=20)
    state = PolicyState(merge_policy, BASE, (NORTH, SOUTH, EAST), (first,), released={"first": first.added_vectors})
    assert state.desired_version.hospitals == ("east", "north", "south")
    status, actual_reason, message = condition_of(with_policy_status(state, at(1e6)), "Company")
    assert (status, actual_reason) == ("False", reason)
    assert expected_message in message


def test_missing_base_model_blocks_merging_with_import_advice():
    state = PolicyState(policy(base="lite0"), None, (NORTH, SOUTH))
    assert plan_versions(state, at(1e6)) == []
    assert explain_wait(state, at(0)).message.startswith(
        "base model 'lite0' not found; import it: datavector base import"
    )
    message = explain_wait(replace(state, other_bases=(replace(BASE, name="small"),)), at(0)).message
    assert "the store has small; name one of these, or import it" in message


def test_wait_message_follows_merge_from_scheduled_to_ready():
    state = PolicyState(policy(quiet=60), BASE, (NORTH, SOUTH))
    assert explain_wait(state, START).message == "2 hospitals; merging at 2030-01-01 00:01:10Z unless another arrives"
    assert explain_wait(state, at(70)).message == "2 hospitals; merging now"
    pending = version(policy(), NORTH, SOUTH)
    assert explain_wait(replace(state, versions=(pending,)), at(70)).message == f"{pending.name} is Pending"
    for reason, prefix in {"Unschedulable": "", "PodFailed": "the last attempt failed: "}.items():
        stuck = pending.with_message(reason, "no room", now=at(70))
        assert (
            explain_wait(replace(state, versions=(stuck,)), at(70)).message
            == f"{pending.name} is Pending; {prefix}no room"
        )
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    assert explain_wait(replace(state, versions=(ready,)), at(70)).message == f"{ready.name} is Ready"


def condition_of(resource: Any, kind: str) -> tuple[str, str, str]:
    """A condition's status, reason and message."""
    condition = resource.condition(kind)
    return (condition.status, condition.reason, condition.message) if condition.reason else ("", "", "")


READY = version(policy(), NORTH, SOUTH, phase=Phase.READY)
POLICIES = {
    "without hospitals": (PolicyState(policy(), BASE), "Current", "True", "NoReadyVersion"),
    "without its base model": (PolicyState(policy(), None), "Current", "True", "BaseModelMissing"),
    "suspended": (PolicyState(policy(suspend=True), BASE), "Current", "True", "NoReadyVersion"),
    "with a model": (PolicyState(policy(), BASE, (NORTH, SOUTH), (READY,)), "Current", "True", "VersionReady"),
    "with a wrong setting": (
        PolicyState(policy(), BASE, spec_error="no such method"),
        "Failed",
        "False",
        "NoReadyVersion",
    ),
}


@pytest.mark.parametrize(("state", "expected_kstatus", "ready", "model_reason"), POLICIES.values(), ids=POLICIES)
def test_policy_ready_condition_is_separate_from_model_available(
    state: PolicyState, expected_kstatus: str, ready: str, model_reason: str
):
    updated = with_policy_status(state, at(0))
    assert kstatus(updated.dump()) == expected_kstatus
    assert condition_of(updated, "Ready")[0] == ready
    assert condition_of(updated, "ModelAvailable")[1] == model_reason
    assert with_policy_status(replace(state, policy=updated), at(9)) is updated


def test_described_condition_requires_a_purpose():
    assert condition_of(with_policy_status(PolicyState(policy(), BASE), at(0)), "Described")[:2] == (
        "False",
        "NoPurpose",
    )
    spec = policy().spec.model_copy(update={"about": CardFields(purpose="sorts scans")})
    described = policy().model_copy(update={"spec": spec})
    assert condition_of(with_policy_status(PolicyState(described, BASE), at(0)), "Described")[0] == "True"


def test_invalid_policy_is_stalled_until_fixed():
    invalid = with_policy_status(PolicyState(policy(), BASE, spec_error="no such method"), at(0))
    assert condition_of(invalid, "Stalled") == ("True", "InvalidMethod", "no such method")
    fixed = with_policy_status(PolicyState(invalid, BASE), at(5))
    assert condition_of(fixed, "Stalled") == ("", "", "")
    assert condition_of(fixed, "Ready")[0] == "True"


def test_policy_error_has_kstatus_in_progress():
    updated = with_policy_error(policy(), DiskFull("no space left"), at(0))
    assert condition_of(updated, "Ready")[:2] == ("False", "DiskFull")
    assert kstatus(updated.dump()) == "InProgress"


def test_policy_is_in_progress_until_newest_generation_is_observed():
    def with_generation(resource: MergePolicy, generation: int) -> MergePolicy:
        return resource.model_copy(update={"metadata": resource.metadata.model_copy(update={"generation": generation})})

    observed = with_policy_status(PolicyState(with_generation(policy(), 1), BASE), at(0))
    assert (observed.status.observed_generation, kstatus(observed.dump())) == (1, "Current")
    assert kstatus(with_generation(observed, 2).dump()) == "InProgress"


@pytest.mark.parametrize(
    ("phase", "expected_kstatus"),
    [
        (Phase.PENDING, "InProgress"),
        (Phase.READY, "Current"),
        (Phase.SUPERSEDED, "Failed"),
        (Phase.FAILED, "Failed"),
        (Phase.REVOKED, "Failed"),
    ],
)
def test_version_phase_maps_to_kstatus(phase: Phase, expected_kstatus: str):
    assert kstatus(version(policy(), NORTH, SOUTH, phase=phase).dump()) == expected_kstatus


QUARANTINED = mark_quarantined(NORTH, "its norm is 100 times the median", at(0))
ACCEPTED = QUARANTINED.model_copy(update={"spec": QUARANTINED.spec.model_copy(update={"accepted": True})})
VECTORS: dict[str, tuple[DataVector, BaseModelFolder | None, int | None, str, str]] = {
    "merged, or to be merged": (NORTH, BASE, 1000, "Stored", "Current"),
    "without its file": (without_file(NORTH), BASE, None, "FileMissing", "InProgress"),
    "without its base model": (without_file(NORTH), None, None, "BaseModelMissing", "InProgress"),
    "of another size": (without_file(NORTH), BASE, 7, "WrongSize", "Failed"),
    "quarantined": (QUARANTINED, BASE, 1000, "Quarantined", "Failed"),
    "accepted": (ACCEPTED, BASE, 1000, "Stored", "Current"),
    "withdrawn": (vector("north", withdrawn=True), BASE, 1000, "Withdrawn", "Failed"),
    "replaced": (mark_erased(NORTH, at(0)), BASE, None, "Replaced", "Failed"),
}


@pytest.mark.parametrize(("data_vector", "base", "size", "reason", "expected_kstatus"), VECTORS.values(), ids=VECTORS)
def test_vector_ready_condition_gives_reason_and_kstatus(
    data_vector: DataVector, base: BaseModelFolder | None, size: int | None, reason: str, expected_kstatus: str
):
    updated = with_vector_status(data_vector, base, size, None, at(5))
    assert condition_of(updated, "Ready")[:2] == ("True" if expected_kstatus == "Current" else "False", reason)
    assert kstatus(updated.dump()) == expected_kstatus
    assert with_vector_status(updated, base, size, None, at(9)) is updated


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("north", ""),
        (
            "norht, north-0bf6b437c6",
            "no hospital called norht, north-0bf6b437c6 is known: is it a read-only client, or misspelt?",
        ),
        ("serial=4f2a9c1b77 4f2a9c1b78 " + "ab" * 32, ""),
    ],
    ids=["a name", "misspelt names", "certificates"],
)
def test_deny_list_condition_warns_of_unknown_hospital_names(text, unknown):
    status, _, message = build_deny_list_condition("", parse_deny_list(text).entries, hospitals={"north", "south"})[
        GUARDED
    ]
    assert (status, message.partition("; ")[2]) == ("True", unknown)


def test_missing_store_is_the_reason_even_if_its_releases_vanished_first(tmp_path):
    without_model = with_policy_status(PolicyState(policy(), BASE), START)
    stopped = with_policy_error(without_model, StoreMissing(tmp_path), START)
    assert with_availability(stopped, None, START).condition("ModelAvailable").reason == "StoreMissing"
