"""Differencing attacks: no combination of releases reveals a single hospital's vector, unless the policy allows it."""

from __future__ import annotations

import hashlib
from datetime import timedelta
from functools import cache

import numpy as np
import pytest

from aggregator.control.planning.anonymity_cohorts import revealed_hospitals, select_releasable
from aggregator.resources.version import ModelVersion, newest_ready
from tests.aggregator.control.simulation import Aggregator
from tests.aggregator.samples import policy

VECTOR_SIZE = 1000  # random vectors of this size are nearly orthogonal


def vectors(names: str) -> dict[str, str]:
    """Vectors with their hospitals: "a b2" for the first one of a, and the second one of b."""
    return {name: name[0] for name in names.split()}


@pytest.mark.parametrize(
    ("released", "candidates", "served", "expected"),
    [
        ([], "a b", "", "a b"),
        (["a b"], "a b c", "a b", "a b"),
        (["a b"], "a b c d", "a b", "a b c d"),
        (["a b c"], "b c", "", ""),
        (["a b", "a b c d"], "b c d", "", "c d"),
        (["a b c d"], "b c d", "", "b c"),
        (["a b c d e"], "b c d e", "", "b c d"),
        (["a b c"], "a2 b c", "a b c", "a b c"),
        (["a b c"], "a2 b2 c", "a b c", "a2 b2 c"),
        (["a b c d"], "a2 b2 c d", "a b c d", "a2 b2 c d"),
        (["a b"], "b c a2", "a b", "a2 b c"),
        (["a b", "a2 b c"], "b a2", "", ""),
        (["a b c d", "a2 b c d e"], "b c d a2", "", "b c a2"),
    ],
    ids=[
        "first release of two",
        "one that joins waits",
        "two join",
        "of three that entered together, two can never be without the third",
        "the cohort of a withdrawn hospital leaves",
        "of four, the last leaves with the withdrawn one",
        "of five, the last leaves with the withdrawn one",
        "a new vector waits, and the one before stays",
        "two of three are replaced together",
        "two are replaced together",
        "a top-up replaces its own slot",
        "a top-up cannot stay when the hospital that it hid withdraws",
        "or another leaves too, but not the one whose old vector that would reveal",
    ],
)
def test_select_releasable_adds_and_removes_vectors_only_in_cohorts(released, candidates, served, expected):
    before = [vectors(names) for names in released]
    assert select_releasable(vectors(candidates), vectors(served), before, 2) == vectors(expected).keys()


def test_select_releasable_respects_cohort_size_of_three():
    assert select_releasable(vectors("a b c d e"), {}, [vectors("a b c")], 3) == vectors("a b c").keys()
    assert select_releasable(vectors("a b c d e f"), {}, [vectors("a b c")], 3) == vectors("a b c d e f").keys()


def test_already_revealed_hospitals_stay_in_models_and_no_others_are_revealed():
    nested = [vectors("a b"), vectors("a b c"), vectors("a b c d")]
    assert revealed_hospitals(nested) == {"c", "d"}
    assert select_releasable(vectors("a b c d"), {}, nested, 2) == vectors("a b c d").keys()
    assert select_releasable(vectors("a b d"), {}, nested, 2) == vectors("a b d").keys(), "c was already revealed"
    replaced = [vectors("a b"), vectors("a2 b"), vectors("a2 b c d")]
    assert revealed_hospitals(replaced) == {"a"}, "the difference of its vectors is revealed"
    assert select_releasable(vectors("a2 c d"), {}, replaced, 2) == vectors("c d").keys(), "else b could be computed"


# --- Whole histories ------------------------------------------------------------------------------------------


class History:
    """An aggregator after 40 random events of five hospitals, which join, retrain, add images, withdraw and rejoin.

    Attributes:
        max_cosine: the highest cosine between the span of all releases and the span of one hospital's vectors.
        max_vector_cosine: the same for a single vector.
        longest_wait: the most connections of other hospitals after which a first vector still waited for a cohort.
        missing: hospitals that are not in the model once every member has connected twice.
    """

    def __init__(self, seed: int, together: int) -> None:
        rng = np.random.default_rng(seed)
        merge_policy = policy(quiet=0, max_wait=0, method="mean", generations=1, together=together)
        self.aggregator, members, waits = Aggregator(policies=(merge_policy,)), set[str](), dict[str, int]()
        self.longest_wait, self._released = 0, dict[str, np.ndarray]()
        for _ in range(40):
            hospital = f"h{rng.integers(5)}"
            if hospital in members and rng.random() < 0.08:
                self._apply("withdraw", hospital)
                members.remove(hospital)
            else:
                has_new_data = hospital not in members or rng.random() < 0.05
                self._apply("arrive" if has_new_data else "retrain", hospital)
                members.add(hospital)
                waits = {name: count + (name != hospital) for name, count in waits.items()}
            waits = {
                name: waits.get(name, 0)
                for name in self.aggregator.policy_state(merge_policy).table.generations[0].waiting
            }
            self.longest_wait = max([self.longest_wait, *waits.values()])
        for hospital in 2 * sorted(members):
            self._apply("retrain", hospital)
        newest = newest_ready(self.aggregator.versions.values())
        self.missing = members - {*(newest.hospitals if newest else ())} if len(members) > 1 else set()
        computable = _basis([*self._released.values()])
        hospital_bases = [
            _basis(
                [
                    random_vector(data_vector.name)
                    for data_vector in self.aggregator.vectors.values()
                    if data_vector.spec.hospital == name
                ]
            )
            for name in {data_vector.spec.hospital for data_vector in self.aggregator.vectors.values()}
        ]
        self.max_cosine = max(np.linalg.norm(computable @ basis.T, 2) for basis in hospital_bases)
        directions = [_basis([random_vector(name)]) for name in self.aggregator.vectors]
        self.max_vector_cosine = max(np.linalg.norm(computable @ direction.T) for direction in directions)

    def _apply(self, event: str, hospital: str) -> None:
        apply_and_settle(self.aggregator, event, hospital)
        for version in self.aggregator.versions.values():
            if version.status.ready_at:
                self._released.setdefault(version.name, self._weights(version))

    def _weights(self, version: ModelVersion) -> np.ndarray:
        """The weights of a version, less those of the base model."""
        start = version.spec.start
        share = len({*version.added_vectors.values()}) / len(version.hospitals)
        added = share * np.mean([random_vector(name) for name in version.added_vectors], axis=0)
        return added + self._weights(self.aggregator.versions[start]) if start else added


@cache
def random_vector(vector: str) -> np.ndarray:
    return np.random.default_rng(list(hashlib.sha256(vector.encode()).digest())).normal(size=VECTOR_SIZE)


def _basis(rows: list[np.ndarray]) -> np.ndarray:
    """An orthonormal basis of all that can be computed from rows by least squares."""
    _, singular_values, right_vectors = np.linalg.svd(np.array(rows), full_matrices=False)
    return right_vectors[singular_values > 1e-8 * singular_values[0]]


def test_random_histories_reveal_no_hospital_and_delay_none():
    histories = [History(seed, together=2) for seed in range(30)]
    # In one sum of two, each has 0.71. Averaging gives more, without a bound: these hold only for such short histories.
    vector_cosines = [history.max_vector_cosine for history in histories]
    hospital_cosines = [history.max_cosine for history in histories]
    assert max(vector_cosines) < 0.95
    assert np.median(vector_cosines) < 0.87
    assert max(hospital_cosines) < 0.99
    assert np.median(hospital_cosines) < 0.95
    assert [seed for seed, history in enumerate(histories) if history.longest_wait or history.missing] == []


WITH_COHORTS, NO_COHORTS = (
    {"quiet": 0, "max_wait": 0, "method": "mean", "together": cohort_size} for cohort_size in (2, 1)
)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([NO_COHORTS], [WITH_COHORTS]),
        ([NO_COHORTS | {"generations": 0}], [WITH_COHORTS | {"generations": 0}]),
        ([WITH_COHORTS | {"min_hospitals": 3}], [WITH_COHORTS | {"min_hospitals": 3, "together": 3}]),
        ([WITH_COHORTS, WITH_COHORTS], [WITH_COHORTS, WITH_COHORTS]),
        ([WITH_COHORTS, WITH_COHORTS | {"generations": 0}], [WITH_COHORTS, WITH_COHORTS | {"generations": 0}]),
    ],
    ids=["an upgrade", "an upgrade without generations", "larger cohorts", "two policies", "two different policies"],
)
def test_policy_changes_and_parallel_policies_reveal_no_further_hospital(before, after, seed):
    rng = np.random.default_rng(seed)
    members = set[str]()
    aggregator = Aggregator(policies=[policy(f"p{number}", **options) for number, options in enumerate(before)])
    already_revealed = set[str]()
    for step in range(40):
        if step == 12:
            aggregator.policies, already_revealed = (
                [policy(f"p{number}", **options) for number, options in enumerate(after)],
                revealed(aggregator),
            )
        hospital = f"h{rng.integers(5)}"
        leaves = hospital in members and rng.random() < 0.1
        has_new_data = hospital not in members or rng.random() < 0.15
        apply_and_settle(aggregator, "withdraw" if leaves else "arrive" if has_new_data else "retrain", hospital)
        (members.discard if leaves else members.add)(hospital)
    assert revealed(aggregator) <= already_revealed


def revealed(aggregator: Aggregator) -> set[str]:
    return revealed_hospitals([*aggregator.files.released.values()])


def apply_and_settle(aggregator: Aggregator, event: str, hospital: str) -> None:
    """Apply an event, advance the clock by an hour, and run all jobs that follow."""
    aggregator.handle((event, hospital))
    aggregator.now += timedelta(hours=1)
    aggregator.settle()
    for _ in range(50):
        if not aggregator.jobs.started:
            return
        aggregator.handle(("finish", 0))
        aggregator.settle()
    raise AssertionError("the planner keeps creating versions")


def test_differencing_attack_recovers_single_hospitals_without_cohorts():
    assert min(History(seed, together=1).max_cosine for seed in range(4)) > 0.9999
