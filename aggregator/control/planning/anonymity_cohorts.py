"""Anonymity cohorts, which protect single hospitals against differencing attacks across releases.

Anyone who has two releases can subtract one from the other. If only one hospital joined or left in between, the
difference *reveals* that hospital's vector. Therefore vectors enter and leave releases only in groups of several
hospitals, called *cohorts*. No linear combination of releases may isolate a smaller group. This is the *cohort rule*.

The merged model of each training round (generation) counts as a release here, because hospitals download that model to
retrain from it.

The API's word for a cohort is "company": see the policy's condition `Company` and its field `trigger.together`.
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
    """Select the vectors that the next release may add without revealing any hospital; at most one per hospital.

    If at least `min_size` hospitals have a vector that was never released, every hospital's newest vector is selected.
    That is safe: no other release contains the new vectors, so subtracting releases cannot separate them. With fewer
    new vectors, only already released vectors are considered. Several subsets are tried, and the largest safe one wins.

    Args:
        candidates: Each hospital's newest vector of one generation (training round), in order of arrival. If vectors
            must be left out, the latest arrivals go first.
        current: The latest release's vectors, as far as they can still be merged. Each is used until a newer vector of
            the same hospital replaces it.
        history: The vectors that each past release added. Revoked releases count too, because copies may survive.
        min_size: The anonymity threshold: an attacker must not be able to isolate fewer hospitals than this.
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
    """Whether the vectors `added` can be released without letting an attacker isolate a further hospital's vector.

    `history` has the vectors of each past release. A hospital does not count if those releases already reveal it.
    """
    unreleased = set(added).difference(*history)
    # New vectors of two or more hospitals hide each other, because no other release contains any of them.
    if len({added[vector] for vector in unreleased}) > 1:
        return True
    # A past release added exactly these vectors, so an attacker learns nothing new. Skip the costly SVD.
    if added in history:
        return True
    revealed = revealed_hospitals([*_related_releases(added, history), added])
    return not revealed or revealed <= revealed_hospitals(history)


def find_cohorts(history: Iterable[Cohort]) -> list[Cohort]:
    """Split the released vectors into cohorts: groups of vectors that occur in exactly the same releases.

    No combination of releases can separate the vectors of one group.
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
    # A hospital can be isolated if some combination of the rows is zero in all other hospitals' columns. The rows are
    # orthonormal, so that is the case exactly if the hospital's own columns have a spectral norm of 1.
    return {
        str(name)
        for name in {*column_hospitals}
        if np.linalg.norm(row_space[:, column_hospitals == name], 2) > 1 - TOLERANCE
    }


def estimable_hospitals(history: Sequence[Cohort]) -> set[str]:
    """Return the hospitals whose vector an attacker can closely approximate by combining releases.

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

    For example, a hospital has withdrawn a released vector. If all other vectors were released again, the difference
    between the two releases would be the withdrawn vector.

    The first subset therefore also drops other vectors of the same cohort (the vectors that were always released
    together), so that at least `min_size` are missing. Each further subset is `available` minus one vector, starting
    with the latest arrival.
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

    The new release must not help an attacker to isolate a group of fewer than `min_size` hospitals.
    """
    if len(selection) < min_size:
        return False
    # A cohort is a group of vectors that were always released together. The selection is safe if it includes at least
    # `min_size` hospitals of one cohort, and excludes at least as many. An attacker who uses the new release can then
    # cancel the included part or the excluded part, but never both.
    for cohort in cohorts:
        included = {hospital for vector, hospital in cohort.items() if vector in selection}
        excluded = {hospital for vector, hospital in cohort.items() if vector not in selection}
        if min(len(included), len(excluded)) >= min_size:
            return True
    if min_size == 2:
        return reveals_nothing_new(selection, history)
    # For a minimum size above 2, the exact test takes exponential time, so use a stricter test. Accept the selection
    # only if its sum can already be computed from past releases. In that case, adding it does not raise the rank.
    return len(_row_space([*history, selection])) == len(_row_space(history))
