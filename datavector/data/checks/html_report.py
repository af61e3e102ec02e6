"""The HTML report of `datavector check --report`: the remarks, with images as the network sees them.

The report shows patient images, so it must stay in the hospital. Its text is in `page.html`.
"""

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
from datavector.data.checks.remark_type import Remark, Severity
from datavector.data.checks.result import CheckResult, DecodeReport
from datavector.data.dataset import ImageDataset
from datavector.data.decode import stored_size
from datavector.data.records import ImageRecord, collect_classes
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.templates import png_data_url, render
from datavector.utils.fs import atomic_write
from datavector.utils.names import display_name

THUMBNAILS_PER_CLASS = 8
EXAMPLES_PER_REMARK = 4
IMAGES_PER_EXAMPLE = 4
MAX_CLASSES_SHOWN = 40
IMAGES_PER_CASE = 6
CASES_PER_CLASS = 4

Thumbnails = Mapping[ImageRecord, NDArray[np.uint8]]
"""Images as the network sees them, uint8 of shape (3, size, size)."""


def write_html_report(path: Path, result: CheckResult, input: Input) -> None:
    """Write the report. Only its owner may read it, because it shows patient images."""
    records = _records_to_show(result)
    classes = collect_classes(records, result.summary.classes if result.summary else UNNAMED_CLASSES)
    # `max_images=1` (one image per sample) decodes each record singly; `max_corrupt=1` tolerates all failures.
    images = ImageDataset(records, Classes(classes, max_images=1)).decode(input, max_corrupt=1)
    thumbnails = dict(zip(images.records, images.images.numpy(), strict=True))
    sizes = (
        list(map(cache(stored_size), (record.path for record in result.decode_report.records)))
        if result.decode_report
        else []
    )
    with atomic_write(path, mode=0o600) as file:
        file.write(_render_report(result, thumbnails, sizes).encode(errors="backslashreplace"))


def _render_report(result: CheckResult, thumbnails: Thumbnails, sizes: Sequence[tuple[int, int]]) -> str:
    """Render the report as HTML.

    Args:
        thumbnails: the pixels of the records that `_records_to_show` returns.
        sizes: the stored width and height of each decoded image.
    """
    summary = result.summary
    decode_report = result.decode_report
    labels = summary.classes[:MAX_CLASSES_SHOWN] if summary else ()
    candidates = _sample_cases(decode_report.cases) if decode_report and decode_report.cases else thumbnails
    samples_by_class = {
        label: [record for record in candidates if label in record.labels][:THUMBNAILS_PER_CLASS] for label in labels
    }
    worst_first = sorted(result.remarks, key=lambda remark: get_args(Severity).index(remark.severity))
    return render(
        Path(__file__).with_name("page.html"),
        checked=result,
        remarks=[
            (remark, _examples(remark, {*thumbnails, *(decode_report.cases if decode_report else ())}))
            for remark in worst_first
        ],
        classes=_class_table_rows(summary, decode_report, sizes) if summary and decode_report else [],
        samples_by_class=samples_by_class,
        thumbnails={record: png_data_url(image) for record, image in thumbnails.items()},
        called=display_name,
        cases=bool(decode_report and decode_report.cases),
        filmstrip=partial(_filmstrip, available=thumbnails),
    )


def _filmstrip(record: ImageRecord, available: Container[ImageRecord]) -> list[ImageRecord]:
    """Return evenly spaced images of a case, from those that are available. A single image represents itself."""
    if record in available:
        return [record]
    images = [image for image in record.split_into_images() if image in available]
    count = min(IMAGES_PER_CASE, len(images))
    # Take the middle of each of `count` equal parts, because the first and last slices are often black.
    return [images[(2 * index + 1) * len(images) // (2 * count)] for index in range(count)]


def _spaced_indices(count: int, limit: int) -> list[int]:
    """Return at most `limit` evenly spaced indices below `count`, including the first and the last."""
    return np.linspace(0, count - 1, min(limit, count)).astype(int).tolist()  # type: ignore[no-any-return]


def _sample_cases(cases: Sequence[ImageRecord]) -> list[ImageRecord]:
    """Sample a few cases of each class."""
    return sorted(
        {
            class_cases[index]
            for class_cases in _group_by_class(cases)
            for index in _spaced_indices(len(class_cases), CASES_PER_CLASS)
        }
    )


def _group_by_class(records: Iterable[ImageRecord]) -> Iterable[list[ImageRecord]]:
    """Group records by class. A multi-label record is in several groups."""
    by_class = defaultdict[str, list[ImageRecord]](list)
    for record in records:
        for label in record.labels:
            by_class[label].append(record)
    return by_class.values()


def _records_to_show(result: CheckResult) -> list[ImageRecord]:
    """Select the records to show: a few for each remark, and a few of each class."""
    records = result.decode_report.records if result.decode_report else ()
    cases = result.decode_report.cases if result.decode_report else ()
    available = {*records, *cases}
    selected = {record for remark in result.remarks for example in _examples(remark, available) for record in example}
    if cases:
        decoded = {*records}
        return sorted({image for case in (*selected, *_sample_cases(cases)) for image in _filmstrip(case, decoded)})
    for images in _group_by_class(records):
        selected |= {
            images[index]
            for index in np.linspace(0, len(images) - 1, min(THUMBNAILS_PER_CLASS, len(images))).astype(int)
        }
    return sorted(selected)


def _examples(remark: Remark, available: Container[ImageRecord]) -> list[list[ImageRecord]]:
    """Return a remark's first examples, restricted to the available images."""
    examples = (
        [record for record in example[:IMAGES_PER_EXAMPLE] if record in available]
        for example in remark.examples[:EXAMPLES_PER_REMARK]
    )
    return [example for example in examples if example]


def _class_table_rows(
    summary: DataSummary, decode_report: DecodeReport, sizes: Sequence[tuple[int, int]]
) -> list[dict[str, Any]]:
    """Describe the largest classes: their samples per split, patients, image sizes and grey-level histogram."""
    indices_by_class: defaultdict[str, list[int]] = defaultdict(list)
    for index, record in enumerate(decode_report.records):
        for label in record.labels:
            indices_by_class[label].append(index)
    split_counts = {
        label: [summary.counts.get(split, {}).get(label, 0) for split in ("train", "val", "test")]
        for label in summary.classes
    }
    rows = []
    for label in sorted(split_counts, key=lambda label: -sum(split_counts[label]))[:MAX_CLASSES_SHOWN]:
        indices = indices_by_class[label]
        sizes_by_area = sorted({sizes[index] for index in indices}, key=math.prod)
        rows.append(
            {
                "label": label,
                "images": split_counts[label],
                "patients": len({decode_report.records[index].patient_id for index in indices} - {""}),
                "pixels": " to ".join(
                    f"{width} x {height}" for width, height in dict.fromkeys(sizes_by_area[:1] + sizes_by_area[-1:])
                ),
                "greys": _mean_histogram(decode_report.signatures.histograms[indices]),
            }
        )
    return rows


def _mean_histogram(histograms: NDArray[np.float32]) -> list[float]:
    """Average the histograms, scale them so that the highest non-black bin is 1, and clip them at 1."""
    if not len(histograms):
        return []
    fractions = histograms.mean(axis=0)
    return np.minimum(fractions / max(float(fractions[1:].max()), 1e-6), 1).tolist()  # type: ignore[no-any-return]
