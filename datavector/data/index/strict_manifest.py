"""Read a guest's manifest so that every row is interpreted on its own.

    file,label,patient
    a/1.png,melanoma,7

Patient-level differential privacy requires that no patient influences how the others are read: neither who counts as a
patient, nor what a label means. The ordinary reader (`datavector.data.index.manifest`) infers both from all rows.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from itertools import chain, repeat
from pathlib import Path

from datavector.data.index.case_grouping import group_into_cases, require_series
from datavector.data.index.cell_alignment import require_aligned, require_complete
from datavector.data.index.consent_report import report_consent
from datavector.data.index.copies import exclude_copies
from datavector.data.index.dicom_headers import list_usable_images, read_headers
from datavector.data.index.group_columns import separate_studies
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.index.label_spelling import Spellings
from datavector.data.index.locate_files import FileLocator, RowTarget
from datavector.data.index.multilabel import AddNote, NumberedRows
from datavector.data.index.refusals import Refusals
from datavector.data.index.refusing_patients import (
    AcceptedFile,
    RefusingPatients,
    RefusingRow,
    find_objectors_rows,
    spelling_keys,
)
from datavector.data.index.row_rules import (
    JudgedRows,
    column_rules,
    is_data,
    judge_rows,
    reject_unread_consent,
    requested_series,
    visible_header,
)
from datavector.data.index.spreadsheet import read_sheets
from datavector.data.input_errors import UNKNOWN_OBJECTOR, format_rows, raise_row_problems
from datavector.data.records import (
    AMBIGUOUS_PATIENT_SUFFIX,
    OTHER_LABELS_KEY,
    SPLIT_ALIASES,
    ImageRecord,
    ManifestOptions,
)
from datavector.errors import DataError
from datavector.labels import LABEL_SEPARATOR
from datavector.utils.console import format_count, format_list
from datavector.utils.names import MISSING_VALUES, without_zero_decimals

REQUIRED_COLUMNS = ("file", "label", "patient")
OPTIONAL_COLUMNS = ("split", "frame", "study")


def read_strict_manifest(
    path: Path, options: ManifestOptions, add_note: AddNote, tell_consent: AddNote = lambda _: None
) -> list[ImageRecord]:
    """Read the sorted records of a manifest whose rows must not depend on each other.

    Args:
        options: must have the classes. The options for uncertain, blank and annotated findings are ignored, because
            each row lists exactly what is known.
        add_note: receives a message about skipped rows.
        tell_consent: receives the report on how consent was read.
    Raises:
        UnreadableData, DataError: the manifest or one of its rows is ambiguous. The message has the row numbers.
    """
    header, names, rows = _read_csv(path, options)
    root = options.root or path.parent
    rules = column_rules(options, header)
    if not options.allows_unread_consent:
        reject_unread_consent(str(path), header, rules)
    rows = [
        (number, row) for number, row in rows if is_data(row, (names["file"], names["study"], names["patient"]), rules)
    ]
    columns = {"file": names["file"], "label": names["label"], "group": names["patient"]}
    judged = judge_rows(str(path), rows, rules, columns, lambda _: None)
    cells = {number: _standard_cells(row, names) for number, row in rows}
    objectors_rows = find_objectors_rows({number: row["patient"] for number, row in cells.items()}, judged.objections)
    records_by_row = dict[int, list[ImageRecord]]()
    problems = dict[str, list[str]]()
    skipped_count = len(rows) - len(judged.accepted) - len(judged.patient_rows)
    for number, _ in judged.accepted:
        try:
            row_records = _row_records(cells[number], root / cells[number]["file"], options)
        except ValueError as error:
            if number not in objectors_rows:
                problems.setdefault(str(error), []).append(str(number))
            continue
        records_by_row[number] = row_records
        if not row_records:
            skipped_count += 1
    for problem, row_numbers in problems.items():
        raise DataError(
            f"{path}, row {format_rows(row_numbers)}: {problem}",
            remedy="correct the manifest; the header is row 1",
        )
    refusals = _collect_refusals(
        path, records_by_row, judged, cells, objectors_rows, FileLocator(root, options.classes)
    )
    records = [record for number, images in records_by_row.items() for record in refusals.apply(number, images)]
    refusals.report(str(path), add_note, has_images_left=bool(records))
    if not records:
        raise DataError(f"{path} has no usable row", remedy="give a manifest with images outside the test split")
    if skipped_count:
        add_note(f"{format_count(skipped_count, 'row')} left out.")
    used_columns = {"", *names.values(), *(rule.column for rule in rules)}
    unused_columns = [name for name in header if name not in used_columns]
    tell_consent(report_consent(str(path), options, judged, columns, unused_columns, records, refusals, add_note))
    if options.classes.is_case_level:
        patients = defaultdict[str, list[ImageRecord]](list)
        for record in records:
            patients[record.group].append(record)
        series = requested_series(options)
        max_images = options.classes.max_images
        separated = [separate_studies(images, lambda _: None) for images in patients.values()]
        records = [
            case for images in separated for case in group_into_cases(images, max_images, lambda _: None, series=series)
        ]
        require_series(records, series)
    return sorted(exclude_copies(path, records, refusals, options, add_note))


def _standard_cells(row: Mapping[str, str], names: Mapping[str, str]) -> dict[str, str]:
    cells = {standard_name: row.get(header_name, "") for standard_name, header_name in names.items()}
    return {standard_name: "" if value.lower() in MISSING_VALUES else value for standard_name, value in cells.items()}


def _collect_refusals(
    path: Path,
    records_by_row: Mapping[int, Sequence[ImageRecord]],
    judged: JudgedRows,
    cells_by_row: Mapping[int, Mapping[str, str]],
    objectors_rows: Set[int],
    locator: FileLocator,
) -> Refusals:
    """Find the images that each refusal covers. An objection, or one without a file, covers all its patient's.

    Raises:
        DataError: a refusal covers another patient's image. Excluding it would let one patient influence another.
        UnreadableData: an objection names no patient.
    """
    if anonymous := sorted(number for number in judged.objections if not cells_by_row[number]["patient"]):
        raise_row_problems(str(path), {UNKNOWN_OBJECTOR: anonymous})
    refused_rows = {number: cells_by_row[number] for number, _ in judged.refused_with(objectors_rows)}
    files_by_patient = defaultdict[str, set[Path]](set)
    for record in chain.from_iterable(records_by_row.values()):
        files_by_patient[record.group].add(record.path)
    patients = {number: without_zero_decimals(cells["patient"]) for number, cells in refused_rows.items()}
    names = [cells["file"] for cells in refused_rows.values()]
    targets = locator.locate_refusals(names, set().union(*files_by_patient.values()))
    refusals = Refusals(judged)
    rows = []
    for (number, cells), target in zip(refused_rows.items(), targets, strict=True):
        patient_files = files_by_patient[patients[number]]
        covered = target
        if not cells["file"]:
            covered = RowTarget([(file, 0) for file in patient_files], is_group=True)
        elif patients[number] and not locator.find(cells["file"]):  # a missing file is not another patient's namesake
            covered = target._replace(image_refs=[ref for ref in target.image_refs if ref[0] in patient_files])
        if number in judged.broken_rules:
            refusals.add(number, covered, cells["frame"])
        if patients[number]:  # without the file's name, in which a folder could name another patient
            rows.append(RefusingRow(number, patients[number], f"row {number}", "", covered))
    accepted = [AcceptedFile(file, patient) for patient, files in files_by_patient.items() for file in files]
    refusing_patients = RefusingPatients(accepted, rows, judged.objections)
    refusing_patients.require_known(str(path))
    refusals.add_patients(refusing_patients)

    def is_own(refusal: int, record: ImageRecord) -> bool:
        if refusal in judged.objections:
            return bool(spelling_keys(patients[refusal]) & spelling_keys(record.group))
        return patients[refusal] == record.group

    for number, records in records_by_row.items():
        for record in records:
            if other_rows := [row for row in refusals.rows_against(record) if not is_own(row, record)]:
                raise DataError(
                    f"{path}, row {other_rows[0]} fails {judged.broken_rules[other_rows[0]]}, and row {number} lists "
                    "the same image for another patient",
                    remedy="give both rows the same patient, or correct their files; the header is row 1",
                )
    return refusals


def _read_csv(path: Path, options: ManifestOptions) -> tuple[Sequence[str], Mapping[str, str], NumberedRows]:
    """Return the header, each standard column's name in it, and the rows."""
    remedy = "let `datavector check IMAGES --write-manifest images.csv` write the manifest, and check its columns"
    sheets = read_sheets(path, options) if path.suffix.lower() == ".csv" and path.is_file() else []
    if not (sheets and sheets[0].delimiter):
        raise DataError(f"privacy.dp_max_auroc needs a CSV manifest, and {path} is not one", remedy=remedy)
    sheet = sheets[0]
    (_, full_header), *cell_rows = sheet.rows or [(1, [])]
    require_aligned(str(path), full_header, cell_rows, sheet.delimiter)
    require_complete(str(path), full_header, cell_rows, column_rules(options, full_header), sheet.delimiter)
    header = visible_header(full_header, options)
    rows = [(number, dict(zip(header, chain(cells, repeat("")), strict=False))) for number, cells in cell_rows]
    names = {name: options.columns.get(name, name) for name in (*REQUIRED_COLUMNS, *OPTIONAL_COLUMNS)}
    required = [*(names[name] for name in REQUIRED_COLUMNS), *options.columns.values()]
    required += [rule.column for rule in column_rules(options, header)]
    if missing := [name for name in dict.fromkeys(required) if header.count(name) != 1]:
        detail = f", found are {format_list(header, 20)}" if {*required} & {*header} else ""  # it may be a data row
        raise DataError(
            f"{path} needs one column {format_list(missing)}{detail}", remedy=f"{remedy}; data.columns has other names"
        )
    return header, names, rows


def _row_records(cells: Mapping[str, str], path: Path, options: ManifestOptions) -> list[ImageRecord]:
    """Return a row's records; none if the row is in the test split or its label is skipped.

    Raises:
        ValueError: the row is invalid or ambiguous.
    """
    if not cells["file"] or not os.path.exists(path):  # noqa: PTH110  never raises, even for an invalid path
        raise ValueError("there is no such file")
    if not cells["patient"]:
        raise ValueError("the patient is missing")
    if cells["patient"].endswith(AMBIGUOUS_PATIENT_SUFFIX):
        raise ValueError("its patient ends with a question mark: give different people different names, and remove it")
    if cells["split"].lower() not in ("", *SPLIT_ALIASES) or not (cells["frame"] or "0").isdecimal():
        raise ValueError("its split is not train, val or test, or its frame is not a number")
    labels = _parse_labels(cells["label"], options)
    if not labels or SPLIT_ALIASES.get(cells["split"].lower()) == "test":
        return []
    files = [path]
    if path.is_dir():
        if not options.classes.is_case_level:
            raise ValueError("it names a folder")
        candidates = list_candidate_files(path, options.classes)
        files = [*list_usable_images(candidates, read_headers(candidates), options.classes)]
    patient = without_zero_decimals(cells["patient"])
    study = (cells["study"] or str(path)) if options.classes.is_case_level else ""
    return [ImageRecord(file, labels, "train", patient, int(cells["frame"] or 0), study=study) for file in files]


def _parse_labels(text: str, options: ManifestOptions) -> tuple[str, ...]:
    """Map a label cell to classes: one class, or one for each finding that it marks as present or absent."""
    classes = options.classes
    mapping = options.labels
    parts = text.split(LABEL_SEPARATOR) if classes.is_multilabel else [text]
    class_spellings = Spellings(classes)
    mapping_keys = Spellings(mapping)
    mapped = []
    for part in map(str.strip, parts):
        label = class_spellings.match(part)
        unmapped = label if label in classes else mapping.get(OTHER_LABELS_KEY, label)
        mapped.append(mapping.get(part if part in classes else mapping_keys.match(part), unmapped))
    labels = tuple(dict.fromkeys(label for label in mapped if label))
    if any(label not in classes for label in labels):
        raise ValueError("its label is not a class of the model")
    # Classes come in pairs (finding present, finding absent), so `index // 2` identifies the finding.
    if classes.is_multilabel and max(Counter(classes.index(label) // 2 for label in labels).values(), default=0) > 1:
        raise ValueError("it marks a finding as both present and absent")
    return labels
