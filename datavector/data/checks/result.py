"""Run every check of `datavector check`, decoding each image, and hold the result."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.data.checks.class_counts import DataSummary
from datavector.data.checks.files import check_dicom_headers
from datavector.data.checks.pixels import (
    ImageSignatures,
    about_unreadable,
    check_pixels,
    compute_signatures,
    concatenate_signatures,
)
from datavector.data.checks.remarks import Remark, Verdict, compute_verdict
from datavector.data.dataset import Decoded, Images
from datavector.data.input_errors import DecodeFailure, WarningNote
from datavector.data.records import Record, Table
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR, Classes
from datavector.utils.console import Progress, progress

MAX_DECODED_BYTES = 64 << 20  # of decoded images in memory at once


@dataclass(frozen=True)
class DecodeReport:
    """The outcome of decoding all images of a dataset.

    Attributes:
        records: one per decoded image, also for cases, in the order of `signatures`.
        corrupt: the files that failed to decode, with the reasons.
        cases: for case-level labels, the cases with at least one decoded image.
    """

    records: tuple[Record, ...]
    signatures: ImageSignatures
    corrupt: tuple[DecodeFailure, ...]
    cases: tuple[Record, ...] = ()


@dataclass(frozen=True)
class Checked:
    """The result that `datavector check` prints and renders as a report.

    Attributes:
        summary: the sample counts; None if the dataset could not be indexed.
        opened: the outcome of decoding; None if the dataset could not be indexed.
        records: all samples, with only the splits that the data specifies.
        costs: the time, memory and disk that training needs on this machine; "" if not measured.
    """

    remarks: tuple[Remark, ...]
    summary: DataSummary | None = None
    opened: DecodeReport | None = None
    records: Sequence[Record] = ()
    costs: str = ""

    @property
    def verdict(self) -> Verdict:
        return compute_verdict(self.remarks)


def check(source: Path, options: Table, input: Input, *, validation: float, seed: int, allowed: float) -> Checked:
    """Index and decode all images, and run every check.

    Args:
        source: an image folder or a manifest.
        options: how to interpret it. Without classes, every label is accepted.
        input: the input specification with which images are decoded.
        validation: the fraction of the training images to hold out.
        seed: the seed of the validation split.
        allowed: the fraction of images that may be unusable.
    """
    try:
        dataset = Images.read(source, options)
    except DataError as error:
        return Checked((Remark.from_error(error, "data"),))
    classes = dataset.classes
    split_dataset = dataset.divided(validation=validation, seed=seed)
    single_images = replace(split_dataset, classes=Classes(split_dataset.present, pictures=classes.pictures)).apart()
    with progress("opening images") as advance:
        opened = _decode_in_batches(single_images, input, advance)
    if classes.is_case_level:
        decoded_refs = {(record.path, record.frame) for record in opened.records}
        opened = replace(
            opened, cases=tuple(case for case in split_dataset.records if not decoded_refs.isdisjoint(case.pictures))
        )
    summary = split_dataset.summary()
    if classes.is_case_level:
        kind = "cases"
    elif source.is_dir():
        kind = "passed over"
    else:
        kind = "table"
    remarks = (
        *(Remark("warning" if isinstance(note, WarningNote) else "note", kind, note) for note in dataset.notes),
        *summary.remarks,
        *check_dicom_headers(split_dataset.records),
        *about_unreadable(single_images.records, opened.corrupt, allowed, classes),
        *check_pixels(opened.records, opened.signatures, input, allowed, classes),
    )
    if not classes:
        text = "Every label is accepted as a class. Give the aggregator's classes with --classes or --base."
        remarks = (*remarks, Remark("note", "classes", text))
        if not classes.is_multilabel and any(LABEL_SEPARATOR in record.label for record in dataset.records):
            text = (
                f"Labels join several findings with {LABEL_SEPARATOR}: "
                "add --labels multilabel if each is present or absent."
            )
            remarks = (*remarks, Remark("warning", "several labels", text))
    return Checked(remarks, summary, opened, dataset.records)


def _decode_in_batches(single_images: Images, input: Input, advance: Progress) -> DecodeReport:
    """Decode every image, MAX_DECODED_BYTES at a time, and keep only the signatures."""
    batch_size = max(1, MAX_DECODED_BYTES // (3 * input.size**2))
    decoded_records: list[Record] = []
    signatures: list[ImageSignatures] = []
    corrupt: list[DecodeFailure] = []
    for start in range(0, len(single_images), batch_size):

        def report_progress(done: int, _: int, start: int = start) -> None:
            advance(start + done, len(single_images))

        batch = replace(single_images, records=single_images.records[start : start + batch_size])
        decoded = batch.decoded(input, max_corrupt=1, progress=report_progress)
        decoded_records += decoded.records
        corrupt += decoded.corrupt
        signatures.append(compute_signatures(decoded.images.numpy()))
    return DecodeReport(tuple(decoded_records), concatenate_signatures(signatures), tuple(corrupt))


def compare(
    sets: Sequence[Decoded], classes: Classes, input: Input, *, allowed: float, progress: Progress
) -> list[Remark]:
    """Run the pixel checks of `datavector check` on images that are already decoded.

    Args:
        sets: the decoded splits.
        classes: the base model's classes.
        input: the input specification with which the images were decoded.
        allowed: the fraction of images that may be unusable.
    """
    single_images = Images([record for images in sets for record in images.records], classes).apart()
    signatures = concatenate_signatures([compute_signatures(images.images.numpy(), progress) for images in sets])
    return check_pixels(single_images.records, signatures, input, allowed, classes)
