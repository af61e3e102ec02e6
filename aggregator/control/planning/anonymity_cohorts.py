"""Prevents differencing attacks, which recover one hospital's vector (weight delta) by comparing released models.

Anyone who has two releases can subtract one from the other. If only one hospital joined or left in between, the
difference *reveals* that hospital's vector. Therefore vectors enter and leave releases only in groups of several
hospitals, called *cohorts*. No linear combination of releases may isolate a smaller group. This is the *cohort rule*.

An intermediate merged model counts as a release too, because hospitals download it to retrain from it.

The Kubernetes resources call a cohort "company", as in the MergePolicy's condition `Company`. The policy's field
`trigger.together` sets the minimum size of a cohort.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

Cohort = Mapping[str, str]
"""Vectors that are added to a model together, as {vector name: hospital}."""

TOLERANCE = 1e-9  # relative rounding error of the SVD
# An attacker's estimate of a hospital's vector counts as a leak if its cosine similarity to that vector exceeds this.
# For comparison, the sum of two orthogonal vectors of equal length has a cosine of 0.71 to each.
MAX_COSINE = 0.9


def select_releasable(candidates: Cohort, current: Cohort, history: Sequence[Cohort], min_size: int) -> frozenset[str]:
    """Return the names of the vectors to merge next, such that comparing released models reveals no hospital's vector.

    A candidate is *new* if no released model contains it. If at least `min_size` candidates are new, they hide each
    other, and all candidates are selected. If fewer are new, those must wait. Several subsets of the already released
    vectors are then tried, and the largest safe one is returned. The result has at most one vector per hospital.

    Args:
        candidates: Each hospital's newest vector for one training round, in order of arrival. If some must be left out,
            the earlier arrivals are preferred.
        current: The still usable vectors of the latest released model. A hospital keeps its vector from `current` until
            its candidate is selected.
        history: For each model released so far, the vectors that it added to its starting model. Revoked models count
            too, because copies may survive.
        min_size: An attacker must not be able to isolate the sum of fewer hospitals' vectors than this.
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
    """Whether a model that adds the vectors `added` can be released without revealing a hospital that is still hidden.

    A hospital is revealed if an attacker can compute its vector by combining released models. It is still hidden if the
    earlier models alone do not reveal it. `history` lists the vectors that each earlier model added.
    """
    unreleased = set(added).difference(*history)
    # Safe if the never-released vectors come from two or more hospitals: an attacker can compute only their sum.
    if len({added[vector] for vector in unreleased}) > 1:
        return True
    # An earlier model added exactly these vectors, so an attacker learns nothing new. Skip the costly check below.
    if added in history:
        return True
    revealed = revealed_hospitals([*_related_releases(added, history), added])
    return not revealed or revealed <= revealed_hospitals(history)


def find_cohorts(history: Iterable[Cohort]) -> list[Cohort]:
    """Group the vectors in `history` into cohorts: sets of vectors that occur in exactly the same released models.

    By adding and subtracting those models, an attacker can at best get a cohort's sum, and never a part of it.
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
    """Return the hospitals whose vectors an attacker can isolate by a linear combination of the released models.

    `history` has one entry per released model: the vectors that it added, as {vector name: hospital}.
    """
    hospitals = {vector: hospital for added in history for vector, hospital in added.items()}
    if not hospitals:
        return set()
    row_space = _row_space(history)
    column_hospitals = np.array([*hospitals.values()])
    # `row_space` has one column per vector, and its rows span the sums of vectors that an attacker can compute. A
    # hospital is revealed if such a sum is zero in all other hospitals' columns. Because the rows are orthonormal, this
    # holds exactly if the hospital's own columns have a spectral norm of 1.
    return {
        str(name)
        for name in {*column_hospitals}
        if np.linalg.norm(row_space[:, column_hospitals == name], 2) > 1 - TOLERANCE
    }


def estimable_hospitals(history: Sequence[Cohort]) -> set[str]:
    """Return the hospitals whose vector an attacker can closely approximate by combining the models in `history`.

    "Closely" means a cosine similarity above MAX_COSINE. The computation assumes that all vectors are orthogonal and of
    equal length. Real vectors are correlated; docs/privacy.md describes the effect.
    """
    hospitals = {vector: hospital for added in history for vector, hospital in added.items()}
    if not hospitals:
        return set()
    cosines = np.linalg.norm(_row_space(history), axis=0)
    return {hospital for hospital, cosine in zip(hospitals.values(), cosines, strict=True) if cosine > MAX_COSINE}


def _row_space(history: Sequence[Cohort]) -> NDArray[np.float64]:
    """Return an orthonormal basis of the sums of vectors that an attacker can compute from the released models.

    This is the row space of `membership`, which has a row per model in `history` and a column per vector. An entry is 1
    if that model added that vector. The result has shape (rank, number of vectors).
    """
    vectors = dict.fromkeys(vector for added in history for vector in added)
    membership = np.array([[vector in added for vector in vectors] for added in history], dtype=np.float64)
    _, singular_values, right_vectors = np.linalg.svd(membership, full_matrices=False)
    return np.asarray(right_vectors[singular_values > TOLERANCE * singular_values[0]])


def _related_releases(vectors: Iterable[str], history: Sequence[Cohort]) -> list[Cohort]:
    """Return the released models in `history` that could help an attacker to isolate one of `vectors`.

    These are the models that contain one of `vectors` and, transitively, all models that share a vector with those.
    """
    names = set(vectors)
    while True:
        related = [added for added in history if not names.isdisjoint(added)]
        linked_names = names.union(*related)
        if linked_names == names:
            return related
        names = linked_names


def _replace(current: Cohort, newer: Cohort) -> Cohort:
    """Combine two {vector name: hospital} mappings. If a hospital is in both, keep only its vector from `newer`."""
    replaced = set(newer.values())
    return {**{vector: hospital for vector, hospital in current.items() if hospital not in replaced}, **newer}


def _smaller_selections(available: Cohort, cohorts: Iterable[Cohort], min_size: int) -> Iterator[Cohort]:
    """Yield subsets of `available` to try, in case releasing all of it would reveal a hospital's vector.

    For example, a model with vectors A, B, C and D was released, and A is then withdrawn. A model with B, C and D would
    reveal A by subtraction. A model with only B and C reveals just the sum A + D.

    The first subset applies this idea to each of `cohorts` (groups of vectors that were always released together). If a
    group has lost a vector, more are dropped, until at least `min_size` are missing. A group with fewer than `min_size`
    vectors left is dropped entirely.

    Each further subset is `available` minus one vector, starting with the last.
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
    """Whether a new model can safely be built from `selection`, whose vectors were all in earlier released models.

    Safe means that comparing it with the earlier models (`history`) isolates no group of under `min_size` hospitals.
    """
    if len(selection) < min_size:
        return False
    # Each `cohort` is a group of vectors that earlier models contained either all or none of. Suppose the selection
    # includes at least `min_size` hospitals of a cohort, and excludes at least `min_size`. Subtracting an earlier model
    # changes the weights of both parts equally, so they never both reach zero. Any combination that uses the new model
    # therefore contains the vectors of at least `min_size` hospitals.
    for cohort in cohorts:
        included = {hospital for vector, hospital in cohort.items() if vector in selection}
        excluded = {hospital for vector, hospital in cohort.items() if vector not in selection}
        if min(len(included), len(excluded)) >= min_size:
            return True
    if min_size == 2:
        return reveals_nothing_new(selection, history)
    # For `min_size` above 2, an exact test takes exponential time, so be conservative. Accept the selection only if its
    # sum is already a linear combination of the models in `history`, that is, if it does not raise the rank.
    return len(_row_space([*history, selection])) == len(_row_space(history))
