"""Check whether the kind of series or the device predicts the class, as when only gliomas have T2 FLAIR.

A model would learn that shortcut instead of the disease, and no metric would reveal it.

Each case uses one series of its study. The kind of a series is its modality, plane and description, such as "MR axial
T2 FLAIR".
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from datavector.data.checks.remark_type import Remark
from datavector.data.records import SERIES_FILTER_KEY, ImageRecord
from datavector.errors import DataError
from datavector.labels import MIN_TRAINING_IMAGES, NEGATIVE_PREFIX, Classes
from datavector.utils.console import format_list
from datavector.utils.names import MISSING_VALUES, fold_case

MIN_TOTAL_VARIATION = 0.3  # distance between the distributions of series kinds, or devices, with and without a label
PERMUTATION_COUNT = 500  # the observed distance must exceed that of every label permutation


def require_no_series_confounding(records: Sequence[ImageRecord], classes: Classes) -> None:
    """Raise DataError if the automatically selected kinds of series predict a class."""
    if counts := _describe_confounding(records, classes, lambda record: record.series_kind):
        raise DataError(
            f"cases of different classes show different kinds of images: {counts}. A model would learn that instead of "
            "the finding",
            remedy=f"name the series to use under [data.select], such as {SERIES_FILTER_KEY} = 'T1'; several that "
            "belong together are joined by |",
        )


def check_device_confounding(records: Sequence[ImageRecord], classes: Classes) -> list[Remark]:
    """Warn if the manifest's devices predict a class."""

    def device(record: ImageRecord) -> str:
        name = fold_case(record.subgroups.get("device", ""))
        return "" if name in MISSING_VALUES else name

    # A patient's images are not independent evidence.
    distinct = {(record.patient, record.labels, device(record)): record for record in records}
    counts = _describe_confounding([*distinct.values()], classes, device)
    text = (
        f"The device gives the class away: {counts}. A model can learn the device instead of the finding, and still "
        "score well. Add images of every class from each device, and compare the results by device."
    )
    return [Remark("warning", "device", text)] if counts else []


def _describe_confounding(
    records: Sequence[ImageRecord], classes: Classes, kind_of: Callable[[ImageRecord], str]
) -> str:
    """List the kinds by label if they predict any class, or return "". Records of the kind "" are ignored."""
    known = [(record, kind) for record in records if (kind := kind_of(record))]
    if len({kind for _, kind in known}) < 2:
        return ""
    for label in classes.output_names:
        competing = {label, NEGATIVE_PREFIX + label} if classes.is_multilabel else set(classes)
        pairs = [(name, kind) for record, kind in known for name in record.labels if name in competing]
        has_label = np.array([name == label for name, _ in pairs], dtype=bool)
        if _kinds_predict_label([kind for _, kind in pairs], has_label):
            return _format_kinds_by_label(sorted(pairs, key=lambda pair: pair[0] != label))
    return ""


def _kinds_predict_label(kinds: Sequence[str], has_label: NDArray[np.bool_]) -> bool:
    """Run a permutation test of whether the kinds predict the label far better than chance."""
    if min(has_label.sum(), (~has_label).sum()) < MIN_TRAINING_IMAGES:
        return False
    kind_indices = np.unique(kinds, return_inverse=True)[1]

    def total_variation(mask: NDArray[np.bool_]) -> float:
        positive, negative = (
            np.bincount(kind_indices[group], minlength=kind_indices.max() + 1) / group.sum() for group in (mask, ~mask)
        )
        return float(np.abs(positive - negative).sum() / 2)

    observed = total_variation(has_label)
    rng = np.random.default_rng(0)
    return observed >= MIN_TOTAL_VARIATION and all(
        total_variation(rng.permutation(has_label)) < observed for _ in range(PERMUTATION_COUNT)
    )


def _format_kinds_by_label(pairs: Sequence[tuple[str, str]]) -> str:
    kinds_by_label: Mapping[str, Counter[str]] = defaultdict(Counter)
    for label, kind in pairs:
        kinds_by_label[label][kind] += 1
    return "; ".join(
        f"{label} {format_list([f'{kind} ({count})' for kind, count in kinds.most_common()], 3)}"
        for label, kinds in list(kinds_by_label.items())[:4]
    )
