"""The manifest that `datavector check --write-manifest` writes: one row per image or case, with the remarks about it.

`datavector.data.index.manifest` reads it back. To correct labels or exclude images, users edit it and give it to the
agent in place of the folder. The columns that are not read back are there for filtering in a spreadsheet.

The column `found` holds the remarks.

Tests: tests/datavector/data/checks/test_sample_datasets.py, tests/datavector/utils/test_csv_text.py.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Set
from pathlib import Path

from datavector.data.checks.patient_leakage import find_reused_patient_numbers
from datavector.data.checks.result import CheckResult
from datavector.data.decode import count_images
from datavector.data.index.case_grouping import group_into_cases
from datavector.data.index.dicom_headers import find_non_diagnostic_files, list_usable_images, read_headers
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.index.loader import manifest_path
from datavector.data.index.patient_ids import find_owners
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.formats import RASTER_EXTENSIONS, extension
from datavector.data.records import MANIFEST_EXTENSIONS, MANIFEST_FILE, ImageRecord, ImageRef
from datavector.errors import UsageError
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.csv_text import write_table
from datavector.utils.names import short_id
from datavector.utils.paths import is_dir, is_file

REPORT_COLUMNS = (
    "file", "label", "patient", "split", "frame", "found", "image", "header_patient", "series", "slice", "side",
)  # fmt: skip


def require_writable_report_path(path: Path, source: Path, classes: Classes) -> None:
    """Raise UsageError unless `path` is a new CSV file, or an earlier report that is not read and loses no column."""
    if path.suffix.lower() in MANIFEST_EXTENSIONS and path.suffix.lower() not in (".csv", ".txt"):
        raise UsageError(
            f"--write-manifest writes a CSV file, and {path.name} has another extension",
            remedy=f"call it {path.with_suffix('.csv').name}: Excel opens that, too",
        )
    if not is_file(path):
        return
    remedy = "give the file another name; to read a manifest, name it without --write-manifest"
    manifest = manifest_path(source)
    if is_file(manifest) and path.samefile(manifest):
        raise UsageError(f"--write-manifest would replace {path}, the manifest that is being checked", remedy=remedy)
    with path.open(encoding="utf-8-sig", errors="replace") as file:
        header = next((line for line in file if line.strip()), "")
    columns = {*header.strip().split(",")}
    is_earlier_report = "found" in columns and columns <= {*_report_columns(classes)}
    if header and not is_earlier_report:
        raise UsageError(
            f"--write-manifest writes a manifest, and {path} already exists with other content", remedy=remedy
        )


def _report_columns(classes: Classes) -> tuple[str, ...]:
    return (*REPORT_COLUMNS[:3], "study", *REPORT_COLUMNS[3:]) if classes.is_case_level else REPORT_COLUMNS


def write_csv_report(path: Path, result: CheckResult, source: Path, classes: Classes = UNNAMED_CLASSES) -> None:
    """Write the manifest as CSV. Only its owner may read it, because it contains file names.

    For case-level labels, a column `study` says which images belong together.

    Args:
        source: the image folder or manifest that was checked. An unlabelled folder is listed with empty labels, and
            its DICOM files with a hash of their patient, or of their study if the header has no patient.
        classes: the base model's classes.
    """
    columns = _report_columns(classes)
    if classes.is_case_level:
        rows = _case_rows(result, source, classes)
    else:
        rows = _labelled_rows(result) if result.records else _unlabelled_rows(source)
    write_table(path, [columns, *(map(row.get, columns) for row in rows)], bom="always")


def _case_rows(result: CheckResult, source: Path, classes: Classes) -> Iterator[dict[str, object]]:
    """Yield one row per case, or one per image of the case.

    Images are listed singly if a manifest grouped them, or if their folder also holds other cases that only the file
    names distinguish.
    """
    remarks_by_image = _collect_remarks(result)
    records = result.records or _unlabelled_cases(source, classes)
    ambiguous_patients = find_reused_patient_numbers(records)
    headers = read_headers(path for record in records for path, _ in record.image_refs)
    in_folders = is_dir(source) and not is_file(source / MANIFEST_FILE)
    cases_per_folder = Counter(
        folder for record in records for folder in {parent for path, _ in record.image_refs for parent in path.parents}
    )
    for record in records:
        image_refs = record.image_refs
        files = {path for path, _ in record.image_refs}
        common_path = record.path if len(files) == 1 else Path(os.path.commonpath(files))
        has_dicom_study = record.path in headers and headers[record.path].study == record.study
        if in_folders and (len(files) == 1 or has_dicom_study or cases_per_folder[common_path] == 1):
            image_refs = ((common_path, 0),)
        for path, frame in image_refs:
            yield {
                "label": record.label,
                "patient": _patient_cell(record, ambiguous_patients),
                "study": record.study or record.path.absolute(),
                "split": record.split,
                "frame": frame or "",
                "found": "; ".join(
                    dict.fromkeys(text for image_ref in record.image_refs for text in remarks_by_image[image_ref])
                ),
                **_file_cells(record.path, headers),
                "file": path.absolute(),
                "slice": "",
                "side": headers[path].side if path in headers else "",
            }


def _unlabelled_cases(source: Path, classes: Classes) -> list[ImageRecord]:
    """Group the files of an unlabelled folder into cases."""
    files = list_candidate_files(source, classes)
    headers = read_headers(files)
    patient_or_study_ids = find_owners(headers)
    studies = {path: header.study for path, header in headers.items() if header.study}
    if len({*studies.values()}) == 1:  # one study UID in all files is a placeholder, so use the folders
        studies.clear()
    return group_into_cases(
        [
            ImageRecord(
                path,
                (),
                group=patient_or_study_ids[path].name if path in patient_or_study_ids else "",
                frame=frame,
                study=studies.get(path, str(path.parent.absolute())),
            )
            for path, image_refs in list_usable_images(files, headers, classes).items()
            for _, frame in image_refs
        ],
        classes.max_images,
        lambda _: None,
    )


def _patient_cell(record: ImageRecord, ambiguous_patients: Set[str]) -> str:
    """Return the patient ID, with a question mark if it may stand for several people."""
    return f"{record.group}?" if record.group in ambiguous_patients else record.group


def _collect_remarks(result: CheckResult) -> Mapping[ImageRef, list[str]]:
    """Collect the remark texts for each image. Those about a case are attached to its first image."""
    remarks_by_image: defaultdict[ImageRef, list[str]] = defaultdict(list)
    for remark in result.remarks:
        for number, example in enumerate(remark.examples, start=1):
            text = f"{remark.kind} {number}" if len(example) > 1 else f"{remark.kind}: {remark.text}"
            for record in example:
                remarks_by_image[record.path, record.frame].append(text)
    return remarks_by_image


def _labelled_rows(result: CheckResult) -> Iterator[dict[str, object]]:
    remarks_by_image = _collect_remarks(result)
    headers = read_headers(record.path for record in result.records)
    unreadable = {failure.path for failure in result.decode_report.corrupt} if result.decode_report else set()
    ambiguous_patients = find_reused_patient_numbers(result.records)
    for record in result.records:
        # A multi-frame file without a frame number is unreadable. List its frames, so that the user can pick one.
        list_all_frames = not record.frame and record.path in unreadable
        for frame in _frame_numbers(record.path, headers) if list_all_frames else [record.frame]:
            yield {
                "label": record.label,
                "patient": _patient_cell(record, ambiguous_patients),
                "split": record.split,
                "frame": frame or "",
                "found": "; ".join(remarks_by_image[record.path, record.frame]),
                **_file_cells(record.path, headers),
            }


def _unlabelled_rows(source: Path) -> Iterator[dict[str, object]]:
    files = list_candidate_files(source)
    headers = read_headers(files)
    patient_or_study_ids = find_owners(headers)
    excluded = find_non_diagnostic_files(headers)
    is_single_study = len({header.study for header in headers.values()}) == 1  # and so one patient
    for path in files:
        if path not in excluded and (path in headers or extension(path.name) in RASTER_EXTENSIONS):
            patient = patient_or_study_ids[path].name if path in patient_or_study_ids else ""
            if is_single_study and path in headers:
                patient = headers[path].patient
            for frame in _frame_numbers(path, headers):
                yield {"patient": patient, "frame": frame or "", **_file_cells(path, headers)}


def _file_cells(path: Path, headers: Mapping[Path, DicomInfo]) -> dict[str, object]:
    """Return the cells for a file: its path, the ID that messages use for it, and its DICOM fields."""
    cells: dict[str, object] = {"file": path.absolute(), "image": short_id(path)}
    if header := headers.get(path):
        cells |= {
            "header_patient": header.patient,
            "series": header.description,
            "slice": header.instance_number,
            "side": header.side,
        }
    return cells


def _frame_numbers(path: Path, headers: Mapping[Path, DicomInfo]) -> list[int]:
    """Return a file's frame numbers, starting at 1; [0] for a single-frame file."""
    count = headers[path].frames if path in headers else count_images(path)
    return list(range(1, count + 1)) if count > 1 else [0]
