"""Divides images among the demo's hospitals and the aggregation site: drawn ones, or those of a table."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from datavector.artifacts.reference_images import MIN_REFERENCE_IMAGES
from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.manifest import RecordsWithRows, read_manifest
from datavector.demo.images.synthetic import hospital_name, synthesise
from datavector.errors import UsageError
from datavector.utils.console import ProgressCallback, format_list, print_line
from datavector.utils.cpu_memory import available_cores

RESERVED = ("aggregator", "ca")  # names of other certificates


@dataclass(frozen=True)
class Source:
    """All images of a demo.

    Attributes:
        site: images that the aggregation site may use; may be empty.
        hospitals: images by hospital, in the order in which the hospitals take part. Those of the split "test" only
            try models.
        test: images on which nobody trains.
    """

    classes: tuple[str, ...]
    site: Sequence[ImageRecord]
    hospitals: Mapping[str, Sequence[ImageRecord]]
    test: Sequence[ImageRecord]


def draw_source(folder: Path, *, hospitals: int, images: int, seed: int, progress: ProgressCallback) -> Source:
    """Draws skin lesions into `folder`."""
    manifest = synthesise(
        folder, hospitals=hospitals + 1, images=images, seed=seed, processes=available_cores(), progress=progress
    )
    site = hospital_name(hospitals)  # one more clinic, whose images the site may use
    return from_manifest(manifest, column="hospital", site=site, hospitals=hospitals, images=images, seed=seed)


def from_manifest(path: Path, *, column: str, site: str, hospitals: int, images: int, seed: int) -> Source:
    """Reads a table `file,label,split,<column>`, whose last column names the hospital of each image.

    Prints which hospitals get another name, and which cannot take part.

    Args:
        site: the value in `column` of images that the aggregation site may use; "" for those without a hospital.
        hospitals: at most so many take part, the first by name.
        images: at most so many training images of each are used, and as many test images, drawn by `seed`.
    """
    rows = read_manifest(path, ManifestOptions())
    found = by_column(rows, column)
    drawn = {value: _draw(records, images, seed) for value, records in _by_hospital(rows, column).items()}
    public = [record for record in found.get(site, ()) if record.split != "test"]
    if site and not public:
        message = f"{path}: no image has {site!r} in column {column!r}"
        raise UsageError(message, remedy="give one of its values to --site")
    able, unable = list[str](), list[str]()
    for value, records in drawn.items():
        if value == site:
            continue
        if len(able) < hospitals:
            (able if _can_train(records) else unable).append(value)
    if len(able) < 2:
        raise _wrong_column(path, rows, column)
    test = sorted(record for record, _ in rows if record.split == "test")
    if not test:
        raise UsageError(f"{path} has no test image", remedy="mark some with test in its column split")
    if unable:
        print_line(
            f"left out, as their chosen images are of one class: {format_list(unable)}; --images may choose more"
        )
    names = hospital_names(able)
    if renamed := [f"{name} for {value!r}" for value, name in names.items() if name != value]:
        print_line(f"hospitals are called {', '.join(renamed)}")
    classes = tuple(sorted({record.label for record, _ in rows}))
    known = [replace(record, split="") for record in _draw(public, images, seed)]
    if len(known) < MIN_REFERENCE_IMAGES or not _can_train(known):
        known = []  # no base model can be taught with these
    tried = {value: [record for record in found[value] if record.split == "test"] for value in able}
    own = {names[value]: [*drawn[value], *_draw(tried[value], images, seed)] for value in able}
    return Source(classes, known, own, test)


def hospital_names(values: Iterable[str]) -> dict[str, str]:
    """A name for each value that a certificate may have. `Site A` becomes site-a, or site-a-2 if that is taken."""
    names: dict[str, str] = {}
    for value in sorted(values, key=lambda value: value != _plain(value)):
        name, number = _plain(value), 2
        while name in RESERVED or name in names.values():
            name, number = f"{_plain(value)}-{number}", number + 1
        names[value] = name
    return names


def _plain(value: str) -> str:
    letters = unicodedata.normalize("NFKD", value.casefold()).encode("ascii", "ignore").decode()
    return re.sub("[^a-z0-9]+", "-", letters).strip("-")[:60].strip("-") or "hospital"


def by_column(rows: RecordsWithRows, column: str) -> dict[str, list[ImageRecord]]:
    """Records by their value in a column, "" if they have none; values and records sorted."""
    found: dict[str, list[ImageRecord]] = {}
    for record, row in rows:
        found.setdefault(row.get(column, ""), []).append(record)
    return {value: sorted(found[value]) for value in sorted(found)}


def _by_hospital(rows: RecordsWithRows, column: str) -> dict[str, list[ImageRecord]]:
    """The training images by the value of a column."""
    found = {
        value: [record for record in records if record.split == "train"]
        for value, records in by_column(rows, column).items()
    }
    return {value: records for value, records in found.items() if value and records}


def _can_train(records: Sequence[ImageRecord]) -> bool:
    return len({record.label for record in records}) > 1


def _wrong_column(path: Path, rows: RecordsWithRows, column: str) -> UsageError:
    """The error if a column does not name two hospitals. It suggests columns that do."""
    columns = [name for name in rows[0][1] if name]
    fitting = [name for name in columns if sum(map(_can_train, _by_hospital(rows, name).values())) > 1]
    what = "is missing"
    if column in columns:
        what = "names fewer than two hospitals whose training images are of several classes"
    remedy = "add a column that names the hospital of each training image, and name it with --split-column"
    if column in fitting:
        remedy = "use more images of each with --images"
    elif fitting:
        remedy = f"give --split-column {' or '.join(fitting)}"
    return UsageError(f"{path}: column {column!r} {what}; there are {format_list(columns, 12)}", remedy=remedy)


def _draw(records: Sequence[ImageRecord], images: int, seed: int) -> list[ImageRecord]:
    chosen = np.random.default_rng(seed).permutation(len(records))[:images]
    return sorted(records[index] for index in chosen)
