from __future__ import annotations

from pathlib import Path

import pytest

from datavector.data import ImageRecord
from datavector.data.checks.confounding import require_no_series_confounding
from datavector.errors import DataError
from datavector.labels import Classes


def cases(*kinds: tuple[str, str, int]) -> list[ImageRecord]:
    """Cases by label, kind of pictures and number."""
    return [
        ImageRecord(Path(f"{label}-{kind}-{number}"), (label,), series_kind=kind)
        for label, kind, count in kinds
        for number in range(count)
    ]


def test_kinds_of_pictures_that_tell_the_classes_are_a_fault() -> None:
    found = cases(("glioma", "MR axial FLAIR", 12), ("meningioma", "MR axial T1", 11), ("meningioma", "MR axial T2", 1))
    with pytest.raises(
        DataError, match=r"glioma MR axial FLAIR \(12\); meningioma MR axial T1 \(11\), MR axial T2 \(1\)"
    ):
        require_no_series_confounding(found, Classes(("glioma", "meningioma"), pictures=8))


def test_a_rare_class_counts_as_much_as_a_common_one() -> None:
    with pytest.raises(DataError, match="cases of different classes show different kinds of images"):
        require_no_series_confounding(
            cases(("normal", "CT", 200), ("tumour", "CT contrast", 10)), Classes(("normal", "tumour"), pictures=8)
        )


def test_findings_are_looked_at_one_by_one() -> None:
    classes = Classes(("no oedema", "oedema"), is_multilabel=True, pictures=8)
    with pytest.raises(DataError, match="cases of different classes show different kinds of images"):
        require_no_series_confounding(cases(("no oedema", "CT", 12), ("oedema", "MR", 12)), classes)


@pytest.mark.parametrize(
    "found",
    [
        cases(("a", "T1", 12), ("b", "T1", 12)),
        cases(("a", "T1", 6), ("a", "T2", 6), ("b", "T1", 7), ("b", "T2", 5)),
        cases(("a", "T1", 2), ("b", "T2", 2)),  # may be chance
        cases(("a", "T1", 90), ("b", "T1", 8), ("b", "T2", 2)),
        cases(("a", "", 12), ("b", "", 12)),  # somebody has chosen them
    ],
)
def test_other_kinds_are_none(found: list[ImageRecord]) -> None:
    require_no_series_confounding(found, Classes("ab", pictures=8))
