"""The one verdict on a dataset. `datavector check` prints it, and any fault in it stops all other work on the data.

`check_dataset` is for the command, and `check_decoded_images` for the agent, `base create` and `simulate`. Faults come
from the index, from `ImageDataset.summary` and from `_check_images`, which both of them run.

A signature is a compact summary of an image: its hash, thumbnail and histogram.

Tests: tests/datavector/data/checks/test_sample_datasets.py, tests/agent/data/test_dataset_check.py.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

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
from datavector.data.checks.remark_type import Remark, Verdict, compute_verdict, raise_for_faults
from datavector.data.checks.unlisted_images import check_unlisted_images
from datavector.data.dataset import DecodedImages, ImageDataset
from datavector.data.index.loader import is_image_folder
from datavector.data.input_errors import DecodeFailure, WarningNote
from datavector.data.parallel_decode import iter_decoded
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.errors import DataError, UnreadableData
from datavector.labels import LABEL_SEPARATOR, Classes
from datavector.utils.console import ProgressCallback, progress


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

    @classmethod
    def of(
        cls, sets: Sequence[DecodedImages], classes: Classes, progress: ProgressCallback = lambda *_: None
    ) -> DecodeReport:
        """Describe images that are already decoded, without their `cases`."""
        images = ImageDataset([record for part in sets for record in part.records], classes).split_into_images()
        signatures = concatenate_signatures([compute_signatures(part.images.numpy(), progress) for part in sets])
        return cls(tuple(images), signatures, tuple(failure for part in sets for failure in part.corrupt))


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
    trains: bool = True,
    is_for_agent: bool = False,
) -> CheckResult:
    """Index and decode all images, and run every check.

    Args:
        source: an image folder or a manifest.
        options: how to interpret it. Without classes, every label is accepted.
        input: the input specification with which images are decoded.
        split: assigns the splits as the agent will.
        max_unusable: the fraction of images that may be unusable.
        min_patients: the fewest patients of a class on which the agent trains.
        trains: False if the hospital only evaluates.
        is_for_agent: whether `options` are an agent's, for which it is a fault that no image has a patient ID.
    """
    try:
        dataset = ImageDataset.read(source, options)
    except DataError as error:
        return CheckResult((Remark.from_error(error, "data"),))
    classes = dataset.classes
    split_dataset = split(dataset)
    with progress("opening images") as advance:
        decode_report = _decode_signatures(split_dataset.split_into_images().records, input, advance)
    if classes.is_case_level:
        decoded_refs = {(record.path, record.frame) for record in decode_report.records}
        decode_report = replace(
            decode_report,
            cases=tuple(case for case in split_dataset.records if not decoded_refs.isdisjoint(case.image_refs)),
        )
    summary = split_dataset.summary(min_patients, trains=trains)
    if classes.is_case_level:
        note_kind = "cases"
    elif is_image_folder(source):
        note_kind = "passed over"
    else:
        note_kind = "table"
    remarks = (
        *(Remark("warning" if isinstance(note, WarningNote) else "note", note_kind, note) for note in dataset.notes),
        *(Remark("note", "splits", note) for note in split_dataset.notes[len(dataset.notes) :]),
        *check_unlisted_images(dataset),
        *summary.remarks,
        *check_dicom_headers(split_dataset.records),
        *_check_images(split_dataset, decode_report, input, max_unusable),
    )
    try:
        if is_for_agent:
            dataset.require_usable()
    except DataError as error:
        remarks = (*remarks, Remark.from_error(error, "no patients"))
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


def check_decoded_images(
    dataset: ImageDataset,
    sets: Sequence[DecodedImages],
    input: Input,
    *,
    max_unusable: float,
    progress: ProgressCallback = lambda *_: None,
) -> list[Remark]:
    """Raise DataError if `datavector check` would fail. Otherwise return its remarks on the decoded images.

    Args:
        dataset: with its splits. Without a training split, it is judged as a test set.
        sets: all its images, decoded with `input`.
        max_unusable: the fraction of images that may be unusable.
    """
    dataset.summary(trains=bool(dataset.subset("train"))).raise_for_faults()
    report = DecodeReport.of(sets, dataset.classes, progress)
    dataset.require_few_failures(report.corrupt, max_unusable)  # it tells a missing drive from damaged files
    remarks = _check_images(dataset, report, input, max_unusable)
    raise_for_faults(remarks)
    return remarks


def _check_images(dataset: ImageDataset, report: DecodeReport, input: Input, max_unusable: float) -> list[Remark]:
    return [
        *report_decode_failures(dataset.split_into_images().records, report.corrupt, max_unusable, dataset.classes),
        *check_pixels(report.records, report.signatures, input, max_unusable, dataset.classes),
    ]


def _decode_signatures(records: Sequence[ImageRecord], input: Input, advance: ProgressCallback) -> DecodeReport:
    """Decode every image, without torch, and keep only the signatures."""
    decoded: list[ImageRecord] = []
    corrupt: list[DecodeFailure] = []
    shape = (3, input.size, input.size)
    signatures = [compute_signatures(np.zeros((0, *shape), np.uint8))]
    images = iter_decoded([(record.path, record.frame) for record in records], input)
    for done, (record, image) in enumerate(zip(records, images, strict=True), 1):
        if isinstance(image, UnreadableData):
            corrupt.append(DecodeFailure.from_error(record.path, image))
        else:
            decoded.append(record)
            signatures.append(compute_signatures(image[None]))
        advance(done, len(records))
    return DecodeReport(tuple(decoded), concatenate_signatures(signatures), tuple(corrupt))
