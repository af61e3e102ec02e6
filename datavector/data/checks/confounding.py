"""Checks whether what cases show tells their class, such as all gliomas as T2 FLAIR and all others as T1.

A model would learn the kind of picture instead of the finding, and no figure would show it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from datavector.data.records import SERIES, Record
from datavector.errors import DataError
from datavector.labels import MIN_TRAINING_IMAGES, NEGATIVE_PREFIX, Classes
from datavector.utils.console import format_list

DISTANCE = 0.3  # share of a class's cases that have other kinds than those of other classes
DRAWS = 500  # of classes by chance; in none the distance may be as large


def require_same_kinds(records: Sequence[Record], classes: Classes) -> None:
    """Raises DataError if kinds of pictures tell a class, and nobody has chosen them."""
    able = [record for record in records if record.shows]
    if len({record.shows for record in able}) < 2:
        return
    for label in classes.output_names:
        known = [
            record
            for record in able
            if not classes.is_multilabel or {label, NEGATIVE_PREFIX + label} & {*record.labels}
        ]
        has = np.array([label in record.labels for record in known], dtype=bool)
        if _tell([record.shows for record in known], has):
            labels = [
                record.label if not classes.is_multilabel else label if own else NEGATIVE_PREFIX + label
                for record, own in zip(known, has, strict=True)
            ]
            raise DataError(
                f"cases of different classes show different pictures: {_by_label(known, labels)}. A model would learn "
                "that instead of the finding",
                remedy=f"name the series to take below [data.only], such as {SERIES} = 'T1'; several that belong "
                "together are joined by |",
            )


def _tell(kinds: Sequence[str], has: NDArray[np.bool_]) -> bool:
    """True if kinds tell who has a label far better than chance."""
    if min(has.sum(), (~has).sum()) < MIN_TRAINING_IMAGES:
        return False
    kind = np.unique(kinds, return_inverse=True)[1]

    def distance(of: NDArray[np.bool_]) -> float:
        with_it, without = (np.bincount(kind[part], minlength=kind.max() + 1) / part.sum() for part in (of, ~of))
        return float(np.abs(with_it - without).sum() / 2)

    found, random = distance(has), np.random.default_rng(0)
    return found >= DISTANCE and all(distance(random.permutation(has)) < found for _ in range(DRAWS))


def _by_label(records: Sequence[Record], labels: Sequence[str]) -> str:
    found: Mapping[str, Counter[str]] = defaultdict(Counter)
    for record, label in zip(records, labels, strict=True):
        found[label][record.shows] += 1
    return "; ".join(
        f"{label} {format_list([f'{kind} ({count})' for kind, count in kinds.most_common()], 3)}"
        for label, kinds in list(found.items())[:4]
    )
