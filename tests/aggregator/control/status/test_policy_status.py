"""Status conditions and messages of policies, versions and vectors."""

from dataclasses import replace
from typing import Any

import pytest

from aggregator.control.planning.input_status import mark_erased, mark_quarantined, with_vector_status
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.status.policy_status import (
    GUARDED,
    build_deny_list_condition,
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
from tests.aggregator.control.states import NORTH, SOUTH, state_of, without_file
from tests.aggregator.samples import BASE, START, at, policy, vector, version
from tests.cluster.kstatus import kstatus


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
def test_policy_without_cohort_protection_reports_exposure(merge_policy, reason, expected_message):
    state = state_of(merge_policy)
    status, actual_reason, message = condition_of(with_policy_status(state, at(1e6)), "Company")
    assert (status, actual_reason) == ("False", reason)
    assert expected_message in message


def test_missing_base_model_comes_with_import_advice():
    state = state_of(policy(base="lite0"), base=None)
    message = with_policy_status(state, START).condition("ModelAvailable").message
    assert message.startswith("base model 'lite0' not found; import it: datavector base import")
    with_other = with_policy_status(replace(state, other_bases=(replace(BASE, name="small"),)), START)
    assert "the store has small; name one of these, or import it" in with_other.status.waiting_for


def condition_of(resource: Any, kind: str) -> tuple[str, str, str]:
    """A condition's status, reason and message."""
    condition = resource.condition(kind)
    return (condition.status, condition.reason, condition.message) if condition.reason else ("", "", "")


READY = version(policy(), NORTH, SOUTH, phase=Phase.READY)
POLICIES = {
    "without hospitals": (state_of(policy()), "Current", "True", "NoReadyVersion"),
    "without its base model": (PolicyState(policy(), None), "Current", "True", "BaseModelMissing"),
    "suspended": (state_of(policy(suspend=True)), "Current", "True", "NoReadyVersion"),
    "with a model": (state_of(policy(), (NORTH, SOUTH), (READY,)), "Current", "True", "VersionReady"),
    "with a wrong setting": (
        state_of(policy(method="none")),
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
    assert condition_of(with_policy_status(state_of(policy()), at(0)), "Described")[:2] == (
        "False",
        "NoPurpose",
    )
    spec = policy().spec.model_copy(update={"about": CardFields(purpose="sorts scans")})
    described = policy().model_copy(update={"spec": spec})
    assert condition_of(with_policy_status(state_of(described), at(0)), "Described")[0] == "True"


def test_invalid_policy_is_stalled_until_fixed():
    invalid = with_policy_status(state_of(policy(method="none")), at(0))
    assert condition_of(invalid, "Stalled")[:2] == ("True", "InvalidMethod")
    fixed = with_policy_status(state_of(invalid.model_copy(update={"spec": policy().spec})), at(5))
    assert condition_of(fixed, "Stalled") == ("", "", "")
    assert condition_of(fixed, "Ready")[0] == "True"


def test_policy_error_has_kstatus_in_progress():
    updated = with_policy_error(policy(), DiskFull("no space left"), at(0))
    assert condition_of(updated, "Ready")[:2] == ("False", "DiskFull")
    assert kstatus(updated.dump()) == "InProgress"


def test_long_error_is_cut_in_the_sentence_and_whole_in_the_condition():
    updated = with_policy_error(policy(), ValueError("x" * 500), at(0))
    assert (len(updated.status.waiting_for), len(updated.condition("Ready").message)) == (120, 500)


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
    without_model = with_policy_status(state_of(policy()), START)
    stopped = with_policy_error(without_model, StoreMissing(tmp_path), START)
    assert with_availability(stopped, None, START).condition("ModelAvailable").reason == "StoreMissing"
