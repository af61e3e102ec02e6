"""The page of `datavector check --page`: the remarks, and images as the network sees them.

The page shows patients' images, so it is for their hospital alone. Its words are in `page.html`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, get_args

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.data.checks.class_counts import DataSummary
from datavector.data.checks.remarks import Remark, Weight
from datavector.data.checks.result import Checked, Opened
from datavector.data.dataset import Images
from datavector.data.decode import stored_size
from datavector.data.records import Record, classes_of
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.templates import data_address, render
from datavector.utils.fs import atomic_write
from datavector.utils.names import called

THUMBS = 8  # thumbnails of a class
EXAMPLES, OF_EACH = 4, 4  # examples that a remark shows, and images of each example
CLASSES_SHOWN = 40
STRIP, CASES = 6, 4  # pictures of a case, and cases of a class

Thumbnails = Mapping[Record, NDArray[np.uint8]]
"""Images as the network sees them, uint8 of shape (3, size, size)."""


def write_page(path: Path, checked: Checked, input: Input) -> None:
    """Writes the page. Only its owner may read it, because it shows images."""
    records = _pictured(checked)
    classes = classes_of(records, checked.summary.classes if checked.summary else UNNAMED_CLASSES)
    images = Images(records, Classes(classes, pictures=1)).decoded(input, max_corrupt=1)
    pictures = dict(zip(images.records, images.images.numpy(), strict=True))
    sizes = list(map(cache(stored_size), (record.path for record in checked.opened.records))) if checked.opened else []
    with atomic_write(path, mode=0o600) as file:
        file.write(_page(checked, pictures, sizes).encode(errors="backslashreplace"))


def _page(checked: Checked, pictures: Thumbnails, sizes: Sequence[tuple[int, int]]) -> str:
    """The whole page, as HTML.

    Args:
        pictures: the images of the records that `_pictured` returns.
        sizes: width and height of each opened image, as in its file.
    """
    summary, opened = checked.summary, checked.opened
    labels = summary.classes[:CLASSES_SHOWN] if summary else ()
    shown = _cases_by_class(opened.cases) if opened and opened.cases else pictures
    seen = {label: [record for record in shown if label in record.labels][:THUMBS] for label in labels}
    worst_first = sorted(checked.remarks, key=lambda remark: get_args(Weight).index(remark.weight))
    return render(
        Path(__file__).with_name("page.html"),
        checked=checked,
        remarks=[(remark, _examples(remark, {*pictures, *(opened.cases if opened else ())})) for remark in worst_first],
        classes=_by_class(summary, opened, sizes) if summary and opened else [],
        seen=seen,
        pictures={record: data_address(image) for record, image in pictures.items()},
        called=called,
        cases=bool(opened and opened.cases),
        strip=partial(_strip, among=pictures),
    )


def _strip(record: Record, among: Container[Record]) -> list[Record]:
    """The pictures that stand for a case, in their order, of those that are in `among`. An image stands for itself."""
    if record in among:
        return [record]
    pictures = [picture for picture in record.apart() if picture in among]
    count = min(STRIP, len(pictures))
    return [pictures[(2 * at + 1) * len(pictures) // (2 * count)] for at in range(count)]  # the ends are often black


def _evenly(count: int, most: int) -> list[int]:
    """At most so many places, with the first and the last."""
    return np.linspace(0, count - 1, min(most, count)).astype(int).tolist()  # type: ignore[no-any-return]


def _cases_by_class(cases: Sequence[Record]) -> list[Record]:
    """Some cases of each class."""
    return sorted({own[at] for own in _of_each_class(cases) for at in _evenly(len(own), CASES)})


def _of_each_class(records: Iterable[Record]) -> Iterable[list[Record]]:
    """The records of each class. One with several labels is in each of them."""
    by_class = defaultdict[str, list[Record]](list)
    for record in records:
        for label in record.labels:
            by_class[label].append(record)
    return by_class.values()


def _pictured(checked: Checked) -> list[Record]:
    """The records whose images the page shows: some of each remark, and some of each class."""
    records = checked.opened.records if checked.opened else ()
    cases = checked.opened.cases if checked.opened else ()
    among = {*records, *cases}
    found = {record for remark in checked.remarks for example in _examples(remark, among) for record in example}
    if cases:
        opened = {*records}
        return sorted({picture for case in (*found, *_cases_by_class(cases)) for picture in _strip(case, opened)})
    for images in _of_each_class(records):
        found |= {images[place] for place in np.linspace(0, len(images) - 1, min(THUMBS, len(images))).astype(int)}
    return sorted(found)


def _examples(remark: Remark, among: Container[Record]) -> list[list[Record]]:
    """The first examples of a remark, with only those images that are in `among`."""
    examples = ([record for record in example[:OF_EACH] if record in among] for example in remark.examples[:EXAMPLES])
    return [example for example in examples if example]


def _by_class(summary: DataSummary, opened: Opened, sizes: Sequence[tuple[int, int]]) -> list[dict[str, Any]]:
    """The classes with the most images: the images of each by split, its patients, image sizes and grey values."""
    places: defaultdict[str, list[int]] = defaultdict(list)
    for place, record in enumerate(opened.records):
        for label in record.labels:
            places[label].append(place)
    images = {
        label: [summary.counts.get(split, {}).get(label, 0) for split in ("train", "val", "test")]
        for label in summary.classes
    }
    found = []
    for label in sorted(images, key=lambda label: -sum(images[label]))[:CLASSES_SHOWN]:
        own = places[label]
        areas = sorted({sizes[place] for place in own}, key=math.prod)
        found.append(
            {
                "label": label,
                "images": images[label],
                "patients": len({opened.records[place].group for place in own} - {""}),
                "pixels": " to ".join(f"{width} x {height}" for width, height in dict.fromkeys(areas[:1] + areas[-1:])),
                "greys": _histogram(opened.looks.greys[own]),
            }
        )
    return found


def _histogram(greys: NDArray[np.float32]) -> list[float]:
    """The mean share of each grey value, relative to the highest share of a value other than black. At most 1."""
    if not len(greys):
        return []
    shares = greys.mean(axis=0)
    return np.minimum(shares / max(float(shares[1:].max()), 1e-6), 1).tolist()  # type: ignore[no-any-return]
