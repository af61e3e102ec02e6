"""The summary of `datavector check --summary`, which a hospital can send to the coordinator.

Its only words are the agreed class names and fixed phrases: no text from a manifest, path or header.
Counts are ranges of patients. A sample without a large class enters no count, so subtraction cannot reveal it.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from pathlib import Path

import numpy as np
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.checks.pixels import COLOUR_SAMPLE_SIDE, has_colour
from datavector.data.checks.result import DecodeReport
from datavector.data.decode import read_images, stored_size
from datavector.data.index.dicom_headers import read_headers
from datavector.data.io.dicom import DicomInfo
from datavector.data.records import ImageRecord
from datavector.errors import DataErrorCode, UnreadableData, UsageError
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS
from datavector.labels import Classes
from datavector.utils.console import progress
from datavector.utils.paths import exists, is_file

TITLE = "Patients with readable images of the agreed classes"
SIDE_LIMITS = (1, 64, 128, 224, 512, 1024, 2048)
SIDE_NAMES = (*(f"{low} to {high - 1} px" for low, high in pairwise(SIDE_LIMITS)), f"{SIDE_LIMITS[-1]} px or more")
# DICOM's defined terms for images (PS3.3, C.7.3.1.1.1). A header can hold any text.
MODALITIES = frozenset({
    "BMD", "CFM", "CR", "CT", "DMS", "DX", "ES", "GM", "IO", "IVOCT", "IVUS", "MG", "MR", "NM", "OCT", "OP", "OPT",
    "OT", "PT", "PX", "RF", "RG", "RTIMAGE", "SM", "TG", "US", "XA", "XC",
})  # fmt: skip

Patient = str | Path
"""A patient's ID; without one, the file."""


@dataclass(frozen=True)
class ShareableSummary:
    """What may leave the hospital. It holds no exact count.

    Attributes:
        rows: a property, its value and a range of patients, such as ("modality", "CT", "40 to 44").
        notes: the sentences below the rows.
    """

    rows: Sequence[tuple[str, str, str]]
    notes: Sequence[str]

    def __str__(self) -> str:
        width = max(len(value) for _, value, _ in self.rows)
        lines = (f"  {name:<12}  {value:<{width}}  {patients}" for name, value, patients in self.rows)
        return "\n".join((TITLE, *lines, *self.notes))


def require_summary_options(path: Path, classes: Classes) -> None:
    """Raise UsageError unless the classes are given, and `path` is a new file or an earlier summary."""
    if not classes:
        raise UsageError(
            "--summary needs the agreed classes, because your own labels and folders may name patients",
            remedy="add --classes FILE or --base DIR",
        )
    if is_file(path):
        with path.open("rb") as file:
            if file.read(len(TITLE)) == TITLE.encode():
                return
    if exists(path):
        raise UsageError(f"{path} exists, and is not a summary", remedy="give --summary the name of a new file")


def build_shareable_summary(
    decoded: DecodeReport, classes: Classes, input: Input, min_patients: int
) -> ShareableSummary:
    """Count the patients by class, image size, colour and modality.

    Args:
        classes: the agreed classes, never ones taken from the data. Other labels are left out.
        input: the specification with which the images were decoded.
        min_patients: the setting `privacy.min_class_size`, which can only widen the ranges.
    """
    step = max(min_patients, MIN_CLASS_PATIENTS)
    by_class = _count_patients((record.patient, label) for record in decoded.records for label in record.labels)
    hidden = set(_opposites_of_small_classes(by_class, classes, step))
    rows = [("class", name, "hidden" if name in hidden else _format_range(by_class[name], step)) for name in classes]

    large_classes = {name for name in classes if by_class[name] >= step} - hidden
    images = [
        (record, is_coloured)
        for record, is_coloured in zip(decoded.records, decoded.signatures.is_coloured.tolist(), strict=True)
        if large_classes.intersection(record.labels)
    ]
    for name, counts in _count_image_properties(images, input).items():
        # Sorted by name, as an order by count would tell more than the ranges.
        values = SIDE_NAMES if name == "shorter side" else sorted(counts)
        rows += [(name, value, _format_range(counts[value], step)) for value in values if counts[value] >= step]

    notes = [f"Sizes, colours and modalities leave out classes and values with fewer than {step} patients."]
    samples = decoded.cases or decoded.records
    if any(not sample.group and large_classes.intersection(sample.labels) for sample in samples):
        unit = "case" if classes.is_case_level else "file"
        notes.append(f"Patient IDs are missing: each {unit} without one counts as a patient, so there may be fewer.")
    return ShareableSummary(rows, notes)


def _count_patients(values: Iterable[tuple[Patient, str]]) -> Counter[str]:
    return Counter(value for _, value in set(values))


def _format_range(count: int, step: int) -> str:
    lowest = count - count % step
    return f"{lowest:,} to {lowest + step - 1:,}"


def _opposites_of_small_classes(by_class: Counter[str], classes: Classes, step: int) -> Iterator[str]:
    """Yield a finding's large class if its other class is small. Any other finding gives the sum of the two."""
    if classes.is_multilabel:
        for pair in zip(classes[::2], classes[1::2], strict=True):
            smaller, larger = sorted(pair, key=lambda name: by_class[name])
            if by_class[smaller] < step <= by_class[larger]:
                yield larger


def _count_image_properties(images: Sequence[tuple[ImageRecord, bool]], input: Input) -> dict[str, Counter[str]]:
    """Count the patients by property and value. One of a patient's images of a size and modality gives their colour.

    Args:
        images: each with whether the network's input is coloured.
    """
    headers = read_headers({record.path for record, _ in images})
    read_size = cache(stored_size)
    kinds: set[tuple[Patient, str, str]] = set()
    colours = []
    with progress("summarising images") as advance:
        for done, (record, is_coloured) in enumerate(images, 1):
            header = headers.get(record.path)
            side = min(header.size if header else read_size(record.path))
            kind = (record.patient, SIDE_NAMES[bisect_right(SIDE_LIMITS, side) - 1], _modality(header))
            if kind not in kinds:
                kinds.add(kind)
                is_colour = is_coloured if input.values == "colour" else _is_stored_in_colour(record, input)
                colours.append((record.patient, "colour" if is_colour else "greyscale"))
            advance(done, len(images))
    return {
        "shorter side": _count_patients((patient, size) for patient, size, _ in kinds),
        "pixels": _count_patients(colours),
        "modality": _count_patients((patient, modality) for patient, _, modality in kinds),
    }


def _modality(header: DicomInfo | None) -> str:
    if header is None:
        return "not DICOM"
    return header.modality if header.modality in MODALITIES else "unknown"


def _is_stored_in_colour(record: ImageRecord, input: Input) -> bool:
    """Decode an image again, for a model whose preprocessing removes colour."""
    as_colour = replace(input, values="colour", window=None, percentiles=None)
    (image,) = read_images(record.image_refs, as_colour, min_side=COLOUR_SAMPLE_SIDE)
    if isinstance(image, UnreadableData) and image.code is DataErrorCode.READ_FAILED:
        raise image
    if not isinstance(image, Image.Image):  # the check has decoded it, so it holds raw intensities
        return False
    return has_colour(np.asarray(image).transpose(2, 0, 1))
