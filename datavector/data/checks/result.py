"""The result of `datavector check`: every check of a hospital's images, with each of them opened."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.data.checks.class_counts import DataSummary
from datavector.data.checks.files import about_headers
from datavector.data.checks.pixels import Looks, about_pixels, about_unreadable, look_at, together
from datavector.data.checks.remarks import Remark, Verdict, verdict
from datavector.data.dataset import Decoded, Images
from datavector.data.input_errors import Caution, DecodeFailure
from datavector.data.records import Record, Table
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR, Classes
from datavector.utils.console import Progress, progress

DECODED_BYTES = 64 << 20  # bytes of decoded images in memory at once


@dataclass(frozen=True)
class Opened:
    """The images that could be decoded.

    Attributes:
        records: of each image, in the order of `looks`; of cases each picture (`Record.apart`).
        corrupt: the files that could not be decoded, with the reasons.
        cases: those with an image among `records`, if labels are of cases.
    """

    records: tuple[Record, ...]
    looks: Looks
    corrupt: tuple[DecodeFailure, ...]
    cases: tuple[Record, ...] = ()


@dataclass(frozen=True)
class Checked:
    """The result that `datavector check` prints, and shows on its page.

    Attributes:
        summary, opened: None if the images could not even be listed.
        records: all images, with the splits that the data give them.
        costs: time, memory and disk that training takes on this machine; "" if it was not measured.
    """

    remarks: tuple[Remark, ...]
    summary: DataSummary | None = None
    opened: Opened | None = None
    records: Sequence[Record] = ()
    costs: str = ""

    @property
    def verdict(self) -> Verdict:
        return verdict(self.remarks)


def check(source: Path, table: Table, input: Input, *, validation: float, seed: int, allowed: float) -> Checked:
    """Lists and opens all images, and runs every check.

    Args:
        source, table: as for `Images.read`. If the table names no classes, every label is right.
        input: how the images are seen.
        validation, seed: as for `Images.divided`.
        allowed: share of the images that may be unusable.
    """
    try:
        images = Images.read(source, table)
    except DataError as error:
        return Checked((Remark.of(error, "data"),))
    classes, parts = images.classes, images.divided(validation=validation, seed=seed)
    pictures = replace(parts, classes=Classes(parts.present, pictures=classes.pictures)).apart()
    with progress("opening images") as advance:
        opened = _open(pictures, input, advance)
    if classes.is_case_level:
        there = {(one.path, one.frame) for one in opened.records}
        opened = replace(opened, cases=tuple(each for each in parts.records if not there.isdisjoint(each.pictures)))
    summary = parts.summary()
    kind = "cases" if classes.is_case_level else "passed over" if source.is_dir() else "table"
    remarks = (
        *(Remark("warning" if isinstance(note, Caution) else "note", kind, note) for note in images.notes),
        *summary.remarks,
        *about_headers(parts.records),
        *about_unreadable(pictures.records, opened.corrupt, allowed, classes),
        *about_pixels(opened.records, opened.looks, input, allowed, classes),
    )
    if not classes:
        text = "Any label is taken for a class. Give those of the aggregation site: --classes or --base."
        remarks = (*remarks, Remark("note", "classes", text))
        if not classes.is_multilabel and any(LABEL_SEPARATOR in record.label for record in images.records):
            text = (
                f"Labels join several findings with {LABEL_SEPARATOR}: add --labels several, if each is there or not."
            )
            remarks = (*remarks, Remark("warning", "several labels", text))
    return Checked(remarks, summary, opened, images.records)


def _open(pictures: Images, input: Input, advance: Progress) -> Opened:
    """Decodes every picture as the network sees it, DECODED_BYTES bytes at a time, and keeps their looks."""
    step = max(1, DECODED_BYTES // (3 * input.size**2))
    opened: list[Record] = []
    looks: list[Looks] = []
    corrupt: list[DecodeFailure] = []
    for begin in range(0, len(pictures), step):

        def count(done: int, _: int, begin: int = begin) -> None:
            advance(begin + done, len(pictures))

        some = replace(pictures, records=pictures.records[begin : begin + step])
        part = some.decoded(input, max_corrupt=1, progress=count)
        opened += part.records
        corrupt += part.corrupt
        looks.append(look_at(part.images.numpy()))
    return Opened(tuple(opened), together(looks), tuple(corrupt))


def compare(
    sets: Sequence[Decoded], classes: Classes, input: Input, *, allowed: float, progress: Progress
) -> list[Remark]:
    """Finds what is wrong or unusual about decoded images, as `check` does.

    Args:
        classes: the base model's.
        input: how the images were decoded.
        allowed: share of the images that may be unusable.
    """
    pictures = Images([record for images in sets for record in images.records], classes).apart()
    looks = together([look_at(images.images.numpy(), progress) for images in sets])
    return about_pixels(pictures.records, looks, input, allowed, classes)
