"""The planner's promises, which must hold after any history."""

from __future__ import annotations

import os
from collections import Counter
from itertools import combinations

import numpy as np

from aggregator.control.status.policy_status import explain_wait
from tests.aggregator.control.consortium import Consortium

SEEDS = range(int(os.environ.get("HISTORIES", "20")))


def slots(consortium: Consortium, version) -> list[tuple[str, int]]:
    specs = [consortium.aggregator.vectors[name].spec for name in consortium.coefficients(version)]
    return sorted((spec.hospital, spec.generation) for spec in specs)


def assert_equal_weight(consortium: Consortium) -> None:
    for version in consortium.releases.values():
        assert max(Counter(slots(consortium, version)).values()) == 1, "a slot has two vectors"
        by_generation = {
            (consortium.aggregator.vectors[name].spec.generation, coefficient)
            for name, coefficient in consortium.coefficients(version).items()
        }
        assert len(by_generation) == len(dict(by_generation)), "the vectors of a generation differ in weight"


def assert_up_to_date(consortium: Consortium, hospitals: set[str]) -> None:
    """Every slot of these hospitals has their current data, trained from a model with nearly all that is merged."""
    generations = range(consortium.policy.spec.generations.most + 1)
    assert consortium.served
    assert set(slots(consortium, consortium.served)) >= {(name, number) for name in hospitals for number in generations}
    specs = {name: consortium.aggregator.vectors[name].spec for name in consortium.coefficients(consortium.served)}
    merged_data = {consortium.data[name] for name, spec in specs.items() if not spec.start}
    for name, spec in specs.items():
        if spec.hospital in hospitals:
            assert consortium.data[name] == (spec.hospital, consortium.editions[spec.hospital]), "old data remain"
        if spec.hospital in hospitals and spec.start:
            start_data = {
                consortium.data[other] for other in consortium.coefficients(consortium.aggregator.versions[spec.start])
            }
            assert 5 * len(merged_data - start_data) < len(merged_data), "a parent model lacks a fifth"


def assert_no_vector_is_isolated(consortium: Consortium) -> None:
    """Without the columns of too few hospitals, the releases keep their rank: no combination has only those."""
    names = [*consortium.data]
    rows = [consortium.coefficients(version) for version in consortium.releases.values()]
    if not rows:
        return
    matrix = np.array([[row.get(name, 0) for name in names] for row in rows])
    for group in combinations(consortium.agents, consortium.policy.spec.trigger.min_cohort_size - 1):
        others = [consortium.data[name][0] not in group for name in names]
        assert np.linalg.matrix_rank(matrix * others) == np.linalg.matrix_rank(matrix), f"{group} is revealed"


def assert_promises(consortium: Consortium) -> None:
    assert_equal_weight(consortium)
    assert_no_vector_is_isolated(consortium)
    if len(consortium.members) >= consortium.policy.spec.trigger.min_hospitals:
        assert_up_to_date(consortium, consortium.members)
        assert set(consortium.served.hospitals) == consortium.members
        assert ";" not in status(consortium).partition("; missing members")[0], (
            "the status names work that nobody is asked for"
        )
    assert consortium.aggregator.peak_vectors_per_hospital <= 3 * (consortium.policy.spec.generations.most + 1)


def status(consortium: Consortium) -> str:
    return explain_wait(consortium.aggregator.policy_state(consortium.policy), consortium.aggregator.now).message
