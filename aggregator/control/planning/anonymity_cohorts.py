"""Anonymity cohorts, which protect single hospitals against differencing attacks across releases.

Anyone who has two releases can subtract one from the other. If only one hospital joined or left in between, the
difference *reveals* that hospital's vector. Therefore vectors enter and leave releases in *cohorts* (anonymity sets of
hospitals, not groups of patients), so that no linear combination of releases isolates a smaller group.

Each generation of a release counts as a release of its own, because hospitals download its parent model too.

The API calls this "company": see the policy's condition `Company` and its field `trigger.together`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

Cohort = Mapping[str, str]
"""Vectors that are added to a model together, as {vector name: hospital}."""

TOLERANCE = 1e-9  # relative rounding error of the SVD
MAX_COSINE = 0.9  # one sum of two vectors has 0.71 to each


def select_releasable(candidates: Cohort, current: Cohort, history: Sequence[Cohort], min_size: int) -> frozenset[str]:
    """Select the vectors of a generation's next release: one per hospital, as many and as new as cohorts allow.

    Unreleased vectors from `min_size` hospitals make any selection safe: they occur in no other release, so every
    combination that uses this one contains all of them. With fewer, only released vectors are selected.

    Args:
        candidates: Each hospital's newest vector, in order of arrival. The latest arrivals are left out first.
        current: The vectors of the latest release that can still be merged. Each stays until it is replaced.
        history: The vectors that each past release added. Revoked releases count too, because copies may survive.
        min_size: The minimum number of hospitals in a cohort.
    """
    released_names = {vector for added in history for vector in added}
    released = {vector: hospital for vector, hospital in candidates.items() if vector in released_names}
    if len(candidates) - len(released) >= min_size:
        return frozenset(_replace(current, candidates))
    available = _replace(current, released)
    if not available or available in history:
        return frozenset(available)
    history = _related_releases(available, history)
    cohorts = find_cohorts(history)
    selections = [available, current, *_smaller_selections(available, cohorts, min_size)]
    for selection in sorted(selections, key=len, reverse=True):
        if _is_safe(selection, history, cohorts, min_size):
            return frozenset(selection)
    return frozenset()


def reveals_nothing_new(added: Cohort, history: Sequence[Cohort]) -> bool:
    """Whether releasing `added` reveals no hospital beyond those that the past releases have revealed."""
    unreleased = set(added).difference(*history)
    if len({added[vector] for vector in unreleased}) > 1:  # see `select_releasable`
        return True
    if added in history:  # a new head; this spares a decomposition of all releases
        return True
    revealed = revealed_hospitals([*_related_releases(added, history), added])
    return not revealed or revealed <= revealed_hospitals(history)


def find_cohorts(history: Iterable[Cohort]) -> list[Cohort]:
    """Partition the released vectors into groups that occur in exactly the same releases."""
    releases_by_vector = defaultdict[str, set[int]](set)
    hospitals: dict[str, str] = {}
    for index, added in enumerate(history):
        hospitals |= added
        for vector in added:
            releases_by_vector[vector].add(index)
    cohorts = defaultdict[frozenset[int], dict[str, str]](dict)
    for vector, indices in releases_by_vector.items():
        cohorts[frozenset(indices)][vector] = hospitals[vector]
    return [*cohorts.values()]


def revealed_hospitals(history: Sequence[Cohort]) -> set[str]:
    """Return the hospitals for which some linear combination of the releases involves only that hospital's vectors."""
    hospitals = {vector: hospital for added in history for vector, hospital in added.items()}
    if not hospitals:
        return set()
    row_space = _row_space(history)
    column_hospitals = np.array([*hospitals.values()])
    # The rows are orthonormal, so the spectral norm of a hospital's columns is 1 if and only if some combination in
    # the row space is zero in all other hospitals' columns.
    return {
        str(name)
        for name in {*column_hospitals}
        if np.linalg.norm(row_space[:, column_hospitals == name], 2) > 1 - TOLERANCE
    }


def estimable_hospitals(history: Sequence[Cohort]) -> set[str]:
    """Return the hospitals with a vector to which a combination of the releases has a cosine above MAX_COSINE.

    This assumes orthogonal vectors of equal length. Real ones are correlated: see docs/privacy.md.
    """
    hospitals = {vector: hospital for added in history for vector, hospital in added.items()}
    if not hospitals:
        return set()
    cosines = np.linalg.norm(_row_space(history), axis=0)
    return {hospital for hospital, cosine in zip(hospitals.values(), cosines, strict=True) if cosine > MAX_COSINE}


def _row_space(history: Sequence[Cohort]) -> NDArray[np.float64]:
    """Return an orthonormal basis of the combinations that an attacker can compute, shape (rank, vectors)."""
    vectors = dict.fromkeys(vector for added in history for vector in added)
    membership = np.array([[vector in added for vector in vectors] for added in history], dtype=np.float64)
    _, singular_values, right_vectors = np.linalg.svd(membership, full_matrices=False)
    return np.asarray(right_vectors[singular_values > TOLERANCE * singular_values[0]])


def _related_releases(vectors: Iterable[str], history: Sequence[Cohort]) -> list[Cohort]:
    """Return the releases that are linked to `vectors` by shared vectors. Other releases say nothing about them."""
    names = set(vectors)
    while True:
        related = [added for added in history if not names.isdisjoint(added)]
        linked_names = names.union(*related)
        if linked_names == names:
            return related
        names = linked_names


def _replace(current: Cohort, newer: Cohort) -> Cohort:
    """Return the `newer` vectors, and the `current` ones of all other hospitals."""
    replaced = set(newer.values())
    return {**{vector: hospital for vector, hospital in current.items() if hospital not in replaced}, **newer}


def _smaller_selections(available: Cohort, cohorts: Iterable[Cohort], min_size: int) -> Iterator[Cohort]:
    """Propose who leaves with a missing vector: members of its cohort, or else any one vector, the latest first."""
    remaining: dict[str, str] = {}
    for cohort in cohorts:
        members = [vector for vector in available if vector in cohort]
        if len(members) < len(cohort):
            members = members[: max(len(cohort) - min_size, 0)]
        if len(members) >= min_size:
            remaining |= {vector: cohort[vector] for vector in members}
    yield remaining
    for omitted in reversed([*available]):
        yield {vector: hospital for vector, hospital in available.items() if vector != omitted}


def _is_safe(selection: Cohort, history: Sequence[Cohort], cohorts: Iterable[Cohort], min_size: int) -> bool:
    """Whether another sum of released vectors lets an attacker isolate no further group below `min_size` hospitals."""
    if len(selection) < min_size:
        return False
    # If it splits a cohort, the two parts have different coefficients in any new combination, so one part remains.
    for cohort in cohorts:
        included = {hospital for vector, hospital in cohort.items() if vector in selection}
        excluded = {hospital for vector, hospital in cohort.items() if vector not in selection}
        if min(len(included), len(excluded)) >= min_size:
            return True
    if min_size == 2:
        return reveals_nothing_new(selection, history)
    # For larger groups, the exact test takes exponential time. Accept only a sum that can be computed already.
    return len(_row_space([*history, selection])) == len(_row_space(history))
