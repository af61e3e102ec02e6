from pathlib import Path

import pytest

from datavector.data import ImageDataset, ImageRecord
from datavector.data.checks.confounding import require_no_series_confounding
from datavector.errors import DataError
from datavector.labels import Classes, multilabel_classes


def make_cases(*kinds: tuple[str, str, int]) -> list[ImageRecord]:
    """Return cases for each (label, series kind, count)."""
    return [
        ImageRecord(Path(f"{label}-{kind}-{number}"), (label,), series_kind=kind)
        for label, kind, count in kinds
        for number in range(count)
    ]


def test_series_kind_that_predicts_class_is_rejected() -> None:
    cases = make_cases(
        ("glioma", "MR axial FLAIR", 12), ("meningioma", "MR axial T1", 11), ("meningioma", "MR axial T2", 1)
    )
    with pytest.raises(
        DataError, match=r"glioma MR axial FLAIR \(12\); meningioma MR axial T1 \(11\), MR axial T2 \(1\)"
    ):
        require_no_series_confounding(cases, Classes(("glioma", "meningioma"), max_images=8))


def test_series_confounding_is_detected_for_rare_class() -> None:
    with pytest.raises(DataError, match="cases of different classes show different kinds of images"):
        require_no_series_confounding(
            make_cases(("normal", "CT", 200), ("tumour", "CT contrast", 10)),
            Classes(("normal", "tumour"), max_images=8),
        )


def test_series_confounding_is_detected_for_multilabel_finding() -> None:
    classes = Classes(("no oedema", "oedema"), is_multilabel=True, max_images=8)
    with pytest.raises(DataError, match="cases of different classes show different kinds of images"):
        require_no_series_confounding(make_cases(("no oedema", "CT", 12), ("oedema", "MR", 12)), classes)


@pytest.mark.parametrize(
    "cases",
    [
        make_cases(("a", "T1", 12), ("b", "T1", 12)),
        make_cases(("a", "T1", 6), ("a", "T2", 6), ("b", "T1", 7), ("b", "T2", 5)),
        make_cases(("a", "T1", 2), ("b", "T2", 2)),  # may be chance
        make_cases(("a", "T1", 90), ("b", "T1", 8), ("b", "T2", 2)),
        make_cases(("a", "", 12), ("b", "", 12)),  # the images were selected by hand
    ],
)
def test_unconfounded_or_inconclusive_series_kinds_are_accepted(cases: list[ImageRecord]) -> None:
    require_no_series_confounding(cases, Classes("ab", max_images=8))


@pytest.mark.parametrize("classes", [Classes(("covid", "normal")), multilabel_classes(["covid"])])
@pytest.mark.parametrize(
    ("devices", "patients", "severities"),
    [("ab", 80, ["warning"]), ("aabb", 80, []), ("aA", 80, []), (("a", "n/a"), 80, []), ("ab", 4, [])],
)
def test_device_that_predicts_class_gives_a_warning(classes, devices, patients, severities):
    records = [
        ImageRecord(
            Path(f"{number}.png"),
            (classes[number % 2],),
            group=f"p{number % patients}",
            subgroups={"device": devices[number % len(devices)]},
        )
        for number in range(80)
    ]
    remarks = ImageDataset(records, classes).summary().remarks
    assert [remark.severity for remark in remarks if remark.kind == "device"] == severities
