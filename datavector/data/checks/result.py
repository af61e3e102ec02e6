"""Run every check of `datavector check`, decoding each image, and hold the result.

A signature is a compact summary of an image: its hash, thumbnail and histogram.

Tests: tests/datavector/data/checks/test_sample_datasets.py, tests/agent/data/test_dataset_check.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.data.checks.class_counts import DataSummary
from datavector.data.checks.ignored_files_and_headers import check_dicom_headers
from datavector.data.checks.pixels import (
    ImageSignatures,
    check_pixels,
    compute_signatures,
    concatenate_signatures,
    report_decode_failures,
)
from datavector.data.checks.remark_type import Remark, Verdict, compute_verdict
from datavector.data.checks.unlisted_images import check_unlisted_images
from datavector.data.dataset import DecodedImages, ImageDataset
from datavector.data.index.loader import is_image_folder
from datavector.data.input_errors import DecodeFailure, WarningNote
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR, Classes
from datavector.utils.console import ProgressCallback, progress

MAX_DECODED_BYTES = 64 << 20  # the size of the decoded images that are in memory at once


@dataclass(frozen=True)
class DecodeReport:
    """The outcome of decoding all images of a dataset.

    Attributes:
        records: one per decoded image, also for cases, in the order of `signatures`.
        corrupt: the files that failed to decode, with the reasons.
        cases: for case-level labels, the cases with at least one decoded image.
    """

    records: tuple[ImageRecord, ...]
    signatures: ImageSignatures
    corrupt: tuple[DecodeFailure, ...]
    cases: tuple[ImageRecord, ...] = ()


@dataclass(frozen=True)
class CheckResult:
    """The result that `datavector check` prints and renders as a report.

    Attributes:
        summary: the sample counts; None if the dataset could not be indexed.
        decode_report: the outcome of decoding; None if the dataset could not be indexed.
        records: all samples, with the splits given in the data, before any are assigned automatically.
        costs: the time, memory and disk that training needs on this machine; "" if not measured.
        consent: as `ImageDataset.consent`.
    """

    remarks: tuple[Remark, ...]
    summary: DataSummary | None = None
    decode_report: DecodeReport | None = None
    records: Sequence[ImageRecord] = ()
    costs: str = ""
    consent: str = ""

    @property
    def verdict(self) -> Verdict:
        return compute_verdict(self.remarks)


def check_dataset(
    source: Path,
    options: ManifestOptions,
    input: Input,
    *,
    split: Callable[[ImageDataset], ImageDataset],
    max_unusable: float,
    min_patients: int = 1,
) -> CheckResult:
    """Index and decode all images, and run every check.

    Args:
        source: an image folder or a manifest.
        options: how to interpret it. Without classes, every label is accepted.
        input: the input specification with which images are decoded.
        split: assigns the splits as the agent will.
        max_unusable: the fraction of images that may be unusable.
        min_patients: the fewest patients of a class on which the agent trains.
    """
    try:
        dataset = ImageDataset.read(source, options)
    except DataError as error:
        return CheckResult((Remark.from_error(error, "data"),))
    classes = dataset.classes
    split_dataset = split(dataset)
    single_images = replace(
        split_dataset, classes=Classes(split_dataset.observed_classes, max_images=classes.max_images)
    ).split_into_images()
    with progress("opening images") as advance:
        decode_report = _decode_in_batches(single_images, input, advance)
    if classes.is_case_level:
        decoded_refs = {(record.path, record.frame) for record in decode_report.records}
        decode_report = replace(
            decode_report,
            cases=tuple(case for case in split_dataset.records if not decoded_refs.isdisjoint(case.image_refs)),
        )
    summary = split_dataset.summary(min_patients)
    if classes.is_case_level:
        note_kind = "cases"
    elif is_image_folder(source):
        note_kind = "passed over"
    else:
        note_kind = "table"
    remarks = (
        *(Remark("warning" if isinstance(note, WarningNote) else "note", note_kind, note) for note in dataset.notes),
        *check_unlisted_images(source, options, dataset.records),
        *summary.remarks,
        *check_dicom_headers(split_dataset.records),
        *report_decode_failures(single_images.records, decode_report.corrupt, max_unusable, classes),
        *check_pixels(decode_report.records, decode_report.signatures, input, max_unusable, classes),
    )
    if not classes:
        text = "Every label is accepted as a class. Give the aggregator's classes with --classes or --base."
        remarks = (*remarks, Remark("note", "classes", text))
        if not classes.is_multilabel and any(LABEL_SEPARATOR in record.label for record in dataset.records):
            text = (
                f"Labels join several findings with {LABEL_SEPARATOR}: "
                "add --task multilabel if each is present or absent."
            )
            remarks = (*remarks, Remark("warning", "several labels", text))
    return CheckResult(remarks, summary, decode_report, dataset.records, consent=dataset.consent)


def _decode_in_batches(single_images: ImageDataset, input: Input, advance: ProgressCallback) -> DecodeReport:
    """Decode every image, MAX_DECODED_BYTES at a time, and keep only the signatures."""
    batch_size = max(1, MAX_DECODED_BYTES // (3 * input.size**2))
    decoded_records: list[ImageRecord] = []
    signatures: list[ImageSignatures] = []
    corrupt: list[DecodeFailure] = []
    for start in range(0, len(single_images), batch_size):

        def report_progress(done: int, _: int, start: int = start) -> None:
            advance(start + done, len(single_images))

        batch = replace(single_images, records=single_images.records[start : start + batch_size])
        decoded = batch.decode(input, max_corrupt=1, progress=report_progress)
        decoded_records += decoded.records
        corrupt += decoded.corrupt
        signatures.append(compute_signatures(decoded.images.numpy()))
    return DecodeReport(tuple(decoded_records), concatenate_signatures(signatures), tuple(corrupt))


def check_decoded_images(
    sets: Sequence[DecodedImages], classes: Classes, input: Input, *, max_unusable: float, progress: ProgressCallback
) -> list[Remark]:
    """Run the pixel checks of `datavector check` on images that are already decoded.

    Args:
        sets: the decoded splits.
        classes: the base model's classes.
        input: the input specification with which the images were decoded.
        max_unusable: the fraction of images that may be unusable.
    """
    single_images = ImageDataset([record for images in sets for record in images.records], classes).split_into_images()
    signatures = concatenate_signatures([compute_signatures(images.images.numpy(), progress) for images in sets])
    return check_pixels(single_images.records, signatures, input, max_unusable, classes)
