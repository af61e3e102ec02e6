"""Anonymity cohorts, which protect single hospitals against differencing attacks across releases.

Anyone who has two releases can subtract one from the other. If only one hospital joined or left in between, the
difference *reveals* that hospital's vector. Therefore vectors enter and leave releases in *cohorts* (anonymity sets of
hospitals, not groups of patients), so that no linear combination of releases isolates a smaller group.

Every generation counts as a separate release here, because hospitals download the parent models in order to retrain.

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
# An estimate with a higher cosine similarity to a hospital's vector counts as too close. For comparison, the sum of two
# orthogonal vectors of equal length has a cosine of 0.71 to each.
MAX_COSINE = 0.9


def select_releasable(candidates: Cohort, current: Cohort, history: Sequence[Cohort], min_size: int) -> frozenset[str]:
    """Select a generation's vectors for the next release: at most one per hospital, without revealing any hospital.

    If at least `min_size` hospitals have a vector that was never released, every hospital's newest vector is selected.
    That is safe, because no other release contains the new vectors, so subtracting releases cannot separate them. With
    fewer new vectors, the result is the largest safe selection that was found among the already released vectors.

    Args:
        candidates: Each hospital's newest vector, in order of arrival. The latest arrivals are left out first.
        current: The vectors of the latest release that can still be merged. Each of them stays selected until a newer
            vector of its hospital replaces it.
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
    """Whether releasing the vectors `added` would reveal no hospital that past releases have not already revealed."""
    unreleased = set(added).difference(*history)
    # New vectors of two or more hospitals hide each other, because no other release contains any of them.
    if len({added[vector] for vector in unreleased}) > 1:
        return True
    # The same vectors were released before, so only the head is new. Returning here avoids an SVD of all releases.
    if added in history:
        return True
    revealed = revealed_hospitals([*_related_releases(added, history), added])
    return not revealed or revealed <= revealed_hospitals(history)


def find_cohorts(history: Iterable[Cohort]) -> list[Cohort]:
    """Group the released vectors by the releases that contain them.

    The vectors of one group occur in exactly the same releases, so no combination of releases can separate them.
    """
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
    """Return the hospitals whose vectors an attacker can isolate, by scaling, adding and subtracting releases."""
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
    """Return the hospitals with a vector that an attacker can closely approximate by combining releases.

    "Closely" means a cosine similarity above MAX_COSINE. The computation assumes that all vectors are orthogonal and of
    equal length. Real vectors are correlated; docs/privacy.md describes the effect.
    """
    hospitals = {vector: hospital for added in history for vector, hospital in added.items()}
    if not hospitals:
        return set()
    cosines = np.linalg.norm(_row_space(history), axis=0)
    return {hospital for hospital, cosine in zip(hospitals.values(), cosines, strict=True) if cosine > MAX_COSINE}


def _row_space(history: Sequence[Cohort]) -> NDArray[np.float64]:
    """Return an orthonormal basis of all linear combinations of the releases, with shape (rank, vectors).

    Each release is a row with a 1 for every vector that it contains. The row space is what an attacker can compute.
    """
    vectors = dict.fromkeys(vector for added in history for vector in added)
    membership = np.array([[vector in added for vector in vectors] for added in history], dtype=np.float64)
    _, singular_values, right_vectors = np.linalg.svd(membership, full_matrices=False)
    return np.asarray(right_vectors[singular_values > TOLERANCE * singular_values[0]])


def _related_releases(vectors: Iterable[str], history: Sequence[Cohort]) -> list[Cohort]:
    """Return the releases that contain one of `vectors`, or are linked to such a release through shared vectors.

    The other releases cannot help an attacker to isolate these vectors, so the caller can ignore them.
    """
    names = set(vectors)
    while True:
        related = [added for added in history if not names.isdisjoint(added)]
        linked_names = names.union(*related)
        if linked_names == names:
            return related
        names = linked_names


def _replace(current: Cohort, newer: Cohort) -> Cohort:
    """Return `current` with each hospital's vector replaced by its vector in `newer`, and new hospitals added."""
    replaced = set(newer.values())
    return {**{vector: hospital for vector, hospital in current.items() if hospital not in replaced}, **newer}


def _smaller_selections(available: Cohort, cohorts: Iterable[Cohort], min_size: int) -> Iterator[Cohort]:
    """Yield subsets of `available` to try, in case releasing all of it would reveal a hospital.

    That happens when a released vector is gone, as after a withdrawal: the difference to the earlier release would be
    that vector. The first proposal therefore also drops other members of the missing vector's cohort. Each further
    proposal drops a single vector, starting with the latest arrival.
    """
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
    """Whether a selection of already released vectors can be released together.

    It can if the new release lets an attacker isolate no further group of fewer than `min_size` hospitals.
    """
    if len(selection) < min_size:
        return False
    # The selection is safe if it splits a cohort into two parts that are both large enough. In any combination that
    # uses the new release, the two parts have different coefficients, so at least one whole part remains in the result.
    for cohort in cohorts:
        included = {hospital for vector, hospital in cohort.items() if vector in selection}
        excluded = {hospital for vector, hospital in cohort.items() if vector not in selection}
        if min(len(included), len(excluded)) >= min_size:
            return True
    if min_size == 2:
        return reveals_nothing_new(selection, history)
    # For a minimum size above 2, the exact test takes exponential time. To be safe, accept the selection only if its
    # sum can already be computed from past releases, which means that it does not raise their rank.
    return len(_row_space([*history, selection])) == len(_row_space(history))
