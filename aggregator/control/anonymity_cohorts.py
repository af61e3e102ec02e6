"""Company: vectors enter releases with those of other hospitals, and stay with them.

Whoever has two releases can subtract one from the other. If a single hospital came or went in between, what is left is
its vector. Therefore a release has either all vectors of a company or none, and a company has several hospitals. So
each release follows from the sums of whole companies, and nobody can compute anything of fewer hospitals from it, nor
from all releases together.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

import numpy as np

Company = Mapping[str, str]
"""Hospitals by vector: the vectors that were, or are to be, added to a network together."""


def in_company(wanted: Company, latest: Collection[str], released: Sequence[Company], least: int) -> frozenset[str]:
    """The vectors that the next release may add, so that it gives no hospital away: as many of `wanted` as possible.

    Older software kept no company, and policies may be told to keep none, or fewer. Vectors that were parted so are in
    the next release as long as that gives nobody away who was not before: what is given away cannot be taken back.

    Args:
        wanted: the newest vector of each hospital, oldest first. The newest ones stay out first.
        latest: the vectors of the newest release that can still be merged. Replaced ones stay if the company would be
            too small without them.
        released: what each release so far has added, those that were revoked included: copies stay with people.
        least: hospitals of a company.
    """
    found, parted, known, groups = set[str](), set[str](), dict[str, str](), companies(released)
    for company in groups:
        known |= company
        there = [vector for vector in wanted if vector in company]
        if _count(company, company) >= least:
            found |= _staying(company, there, latest, least)
        else:
            parted.update(there)
    new = {vector: hospital for vector, hospital in wanted.items() if vector not in known}
    if _count(new, new) >= least:
        found |= new.keys()
    if all(_count(company, company) >= least for company in groups):
        return frozenset(found)
    able = [vector for vector in wanted if vector in parted]
    choices = [found.union(able[:count]) for count in range(len(able), -1, -1)]
    hospitals = {**known, **wanted}
    for choice in (*choices, set(latest)):
        if is_harmless({vector: hospitals[vector] for vector in choice}, released):
            return frozenset(choice)
    return frozenset()


def is_harmless(added: Company, released: Sequence[Company]) -> bool:
    """True if a further release gives nobody away who was not given away before."""
    return given_away([*released, added]) <= given_away(released)


def companies(released: Iterable[Company]) -> list[Company]:
    """The vectors that no release has ever parted."""
    seen, hospitals = defaultdict[str, set[int]](set), dict[str, str]()
    for number, added in enumerate(released):
        hospitals |= added
        for vector in added:
            seen[vector].add(number)
    groups = defaultdict[frozenset[int], dict[str, str]](dict)
    for vector, numbers in seen.items():
        groups[frozenset(numbers)][vector] = hospitals[vector]
    return [*groups.values()]


def given_away(released: Sequence[Company]) -> set[str]:
    """The hospitals of which something can be computed exactly, by whoever has all these releases."""
    hospitals = {vector: hospital for added in released for vector, hospital in added.items()}
    if not hospitals:
        return set()
    rows = np.array([[vector in added for vector in hospitals] for added in released], dtype=np.float64)
    _, strengths, directions = np.linalg.svd(rows, full_matrices=False)
    computable, owner = directions[strengths > 1e-9 * strengths[0]], np.array([*hospitals.values()])
    # A direction that lies in one hospital's vectors alone keeps its whole length there.
    return {str(name) for name in {*owner} if np.linalg.norm(computable[:, owner == name], 2) > 1 - 1e-9}


def _staying(company: Company, wanted: list[str], latest: Collection[str], least: int) -> set[str]:
    """The vectors of a company that the next release may have. It may part a company into two that are large enough."""
    left_out = [vector for vector in company if vector not in wanted]
    if not wanted or not left_out or min(_count(company, wanted), _count(company, left_out)) >= least:
        return set(wanted)
    if all(vector in latest for vector in left_out):
        return set(company)
    while wanted and _count(company, left_out) < least:
        left_out.append(wanted.pop())
    return set(wanted) if _count(company, wanted) >= least else set()


def _count(company: Company, vectors: Iterable[str]) -> int:
    """The number of hospitals of some of a company's vectors."""
    return len({company[vector] for vector in vectors})
