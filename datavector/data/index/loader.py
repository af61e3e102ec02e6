"""Index a hospital's images from an image folder or a manifest, and resolve their labels and patients.

Tests: tests/datavector/data/index/test_manifest.py, tests/datavector/data/index/test_image_folder.py.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from pathlib import Path
from typing import NamedTuple

from datavector.data.index.case_grouping import group_into_cases, require_series
from datavector.data.index.consent_report import NO_CONSENT, count_scopes, report_consent
from datavector.data.index.dicom_headers import (
    describe_repeated_positions,
    find_companion_files,
    find_non_diagnostic_files,
    format_kind_counts,
    read_headers,
)
from datavector.data.index.group_columns import separate_studies
from datavector.data.index.image_folder import find_masks, read_folder
from datavector.data.index.label_spelling import Spellings
from datavector.data.index.manifest import ManifestSheet, find_manifest_sheet
from datavector.data.index.manifest_rows import list_rows
from datavector.data.index.multilabel import AddNote, label_folders
from datavector.data.index.patient_ids import identify_patients, set_dicom_persons
from datavector.data.index.refusals import leave_out_copies
from datavector.data.index.row_rules import column_rules, requested_series
from datavector.data.index.rows import IndexRow, Reason, in_use
from datavector.data.input_errors import SkipNote, WarningNote
from datavector.data.io.dicom import SCOUT_KIND, SCREEN_KIND, DicomInfo
from datavector.data.io.formats import RASTER_EXTENSIONS, extension
from datavector.data.records import (
    MANIFEST_EXTENSIONS,
    MANIFEST_FILE,
    MAX_LABELS_IN_MESSAGE,
    OTHER_LABELS_KEY,
    ImageRecord,
    ManifestOptions,
)
from datavector.data.study_inspection import declared_kind
from datavector.errors import DataError, UnreadableData
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.paths import exists, is_dir, is_file

logger = logging.getLogger(__name__)


class Index(NamedTuple):
    """What an image folder or a manifest lists.

    Attributes:
        rows: all, also those that are left out.
        records: the images or cases in use, sorted.
        consent: the report on how consent was read.
        id_units: what the IDs in use stand for, such as "patient" or "lesion"; "image" or "case" if there is none.
        root: the folder that a manifest's column `file` is relative to; None if no such column names the images.
        fault: with `ManifestOptions.defers_fault`, why the labels must not be used; otherwise None.
    """

    rows: Sequence[IndexRow]
    records: list[ImageRecord]
    consent: str
    id_units: Set[str]
    root: Path | None
    fault: DataError | None


def read_index(source: Path, options: ManifestOptions, add_note: AddNote) -> Index:
    """Index an image folder or a manifest. A folder that contains a `manifest.csv` is read through that manifest.

    Args:
        add_note: receives messages about skipped files and about unknown or ignored findings.
    Raises:
        UnreadableData: `source` is missing, unreadable, or neither an image folder nor a manifest.
        DataError: `source` has no images, or lacks a column that a setting names.
    """
    classes = options.classes

    # 1. List the rows. A manifest's have their patients by now, since its objections need them.
    sheet = _read_sheet(source, options, add_note)
    fault = sheet.fault if sheet else None
    if fault and not options.defers_fault:
        raise fault
    if sheet:
        rows = list_rows(sheet, add_note)
        _leave_out(rows, dict.fromkeys(find_masks(_files(rows), add_note), "mask"))
    else:
        rows = read_folder(source, classes, add_note)

    # 2. Leave out those without a label, or without a diagnostic image.
    _apply_labels(source, in_use(rows), options, add_note, in_folders=not sheet)
    headers = read_headers(_files(rows))
    _leave_out_non_diagnostic(source, rows, headers, classes, add_note, in_folders=not sheet)

    # 3. Complete the patients, and the studies.
    set_dicom_persons(in_use(rows), headers)
    placeholder = _placeholder_study(in_use(rows), headers) if classes.is_case_level else ""
    if classes.is_case_level and not sheet:
        _take_header_studies(in_use(rows), headers, placeholder)
    if not sheet:
        identify_patients(rows, in_folders=True, joins=options.joins_ids)
    if placeholder and (not sheet or any(row.record.study in ("", placeholder) for row in in_use(rows))):
        _replace_placeholder_study(in_use(rows), headers, placeholder, add_note)
    if count := len({row.record.joint_id for row in in_use(rows)} - {""}):
        subject = format_count(count, "patient has", "patients have")
        add_note(f"{subject} several IDs, such as 7 and 007, or 12_L and 12_R (data.join_similar_ids).")
    scopes = count_scopes(rows, headers, sheet)
    consent = report_consent(sheet, rows, scopes, add_note) if sheet else NO_CONSENT

    # 4. Take each image once, group the images into cases, and leave out whoever shares one with an objector.
    records = [*{row.image_ref: row.record for row in in_use(rows)}.values()]
    if classes.is_case_level:
        records = _group_cases(rows, records, sheet, options, add_note)
    records = leave_out_copies(source, rows, records, options, add_note)
    root = sheet.root if sheet and sheet.columns["file"] else None
    return Index(rows, sorted(records), consent, {scope.unit for scope in scopes}, root, fault)


def is_image_folder(source: Path) -> bool:
    """Whether the labels come from the names of folders, and not from a manifest."""
    return is_dir(source) and not is_file(source / MANIFEST_FILE)


def manifest_path(source: Path) -> Path:
    """Return the manifest that is read for a file or a folder, if it exists."""
    return source / MANIFEST_FILE if is_dir(source) else source


def _read_sheet(source: Path, options: ManifestOptions, add_note: AddNote) -> ManifestSheet | None:
    """Parse the manifest; None for an image folder."""
    if is_image_folder(source):
        _reject_column_rules(source, options)
        return None
    if is_dir(source) or (source.suffix.lower() in MANIFEST_EXTENSIONS and is_file(source)):
        return find_manifest_sheet(manifest_path(source), options, add_note)
    remedy = "give a folder with one folder per class, or a manifest with the columns file and label"
    if not exists(source):
        raise UnreadableData(f"{source} does not exist", remedy=f"check that its drive is mounted, or {remedy}")
    raise UnreadableData(f"{source} is neither a folder nor a manifest (.csv, .xlsx)", remedy=remedy)


def _reject_column_rules(folder: Path, options: ManifestOptions) -> None:
    """Raise DataError for a setting that needs a manifest. It may stand for consent, so it is never ignored."""
    if rules := [str(rule) for rule in column_rules(options)]:
        raise DataError(
            f"{format_list(rules)} cannot be applied, because {folder} has no {MANIFEST_FILE}",
            remedy="check that the drive is mounted and the export has ended; if the manifest has another name, give "
            "its path in place of the folder's; to check or evaluate a folder that the setting is not meant for, use "
            "a settings file without it",
        )


def _files(rows: Iterable[IndexRow]) -> set[Path]:
    return {row.record.path for row in in_use(rows)}


def _leave_out(rows: Iterable[IndexRow], kinds: Mapping[Path, str]) -> None:
    """Leave out the files that are not diagnostic, each of which has its kind in `kinds`."""
    for row in rows if kinds else ():
        if row.record.path in kinds:
            row.leave_out(Reason.NOT_DIAGNOSTIC, f"{Reason.NOT_DIAGNOSTIC} ({kinds[row.record.path]})")


def _apply_labels(
    source: Path, rows: Sequence[IndexRow], options: ManifestOptions, add_note: AddNote, *, in_folders: bool
) -> None:
    """Turn single labels and the names of folders into classes. A manifest's findings are classes already."""
    is_multilabel = options.classes.is_multilabel
    if in_folders or not is_multilabel:
        counts = Counter({row.image_ref: row.record.label for row in rows}.values())
        classes = label_folders(source, counts, options) if is_multilabel else _map_labels(counts, options, add_note)
        for row in rows:
            if labels := classes[row.record.label]:
                row.change(labels=labels)
            else:
                row.leave_out(Reason.NO_FINDING if is_multilabel else Reason.NO_LABEL)
    if is_multilabel and not in_use(rows):
        raise DataError(f"no image of {source} has a known finding", remedy="mark findings as present or absent")
    if not in_use(rows):
        raise DataError(f"data.labels leaves out every image of {source}", remedy="map one label or more to a class")


def _map_labels(counts: Counter[str], options: ManifestOptions, add_note: AddNote) -> dict[str, tuple[str, ...]]:
    """Return each label's class, or none if `data.labels` maps it to "".

    A label that differs from a class only in its spelling becomes that class. Without known classes, such variants
    become the most frequent one.
    """
    mapping_keys = Spellings(options.labels)
    mapped_labels = {label: options.labels.get(mapping_keys.match(label), label) for label in counts}
    used_keys = {mapping_keys.match(label) for label in counts}
    if (
        unused_keys := {label for label, name in options.labels.items() if not name and label != OTHER_LABELS_KEY}
        - used_keys
    ):
        logger.warning(
            "data.labels leaves out %s, and no image has that label", format_list(sorted(map(repr, unused_keys)))
        )
    if options.classes:
        class_spellings = Spellings(options.classes)
    else:
        class_spellings = Spellings.most_frequent(mapped_labels[label] for label in counts.elements())
    class_by_label = {label: class_spellings.match(name) for label, name in mapped_labels.items()}
    if OTHER_LABELS_KEY in options.labels and options.classes:
        for label, name in class_by_label.items():
            if name not in options.classes and mapping_keys.match(label) not in options.labels:
                class_by_label[label] = options.labels[OTHER_LABELS_KEY]
    has_unknown_labels = options.classes and not {*class_by_label.values()} <= {*options.classes, ""}
    if has_unknown_labels and (idle_keys := options.labels.keys() - used_keys - {"", OTHER_LABELS_KEY}):
        keys = format_list(sorted(map(repr, idle_keys)), MAX_LABELS_IN_MESSAGE)
        advice = "Check their spelling. In Helm's values, put labels such as yes and no in quotes."
        add_note(WarningNote(f"No image has these labels of data.labels: {keys}. {advice}"))
    return {label: (name,) if name else () for label, name in class_by_label.items()}


def _placeholder_study(rows: Sequence[IndexRow], headers: Mapping[Path, DicomInfo]) -> str:
    """Return the study UID that an anonymiser wrote into all files, although their labels or splits differ; else ""."""
    records = [row.record for row in rows if row.record.path in headers]
    studies = {headers[record.path].study for record in records}
    have_several_labels = len({(record.labels, record.split) for record in records}) > 1
    return studies.pop() if len(studies) == 1 and have_several_labels else ""


def _find_previews(files: Set[Path], headers: Mapping[Path, DicomInfo]) -> set[Path]:
    """Find the previews of DICOM files, such as `7.png` or `7.dcm.png` beside `7.dcm`."""
    names = {*headers, *(path.with_suffix("") for path in headers if path.suffix[1:].isalpha())}
    rasters = (path for path in files if names and extension(path.name) in RASTER_EXTENSIONS)
    return {path for path in rasters if path.with_suffix("") in names}


def _find_declared_scouts(files: Set[Path], headers: Mapping[Path, DicomInfo]) -> dict[Path, str]:
    """Find the files whose ImageType says scout or dose screen, each with its kind; none if there is no other image."""
    kinds = {path: declared_kind(header) for path, header in headers.items() if path in files}
    scouts = {path: kind for path, kind in kinds.items() if kind in (SCOUT_KIND, SCREEN_KIND)}
    has_other_images = len(scouts) < len(kinds) or any(extension(path.name) in RASTER_EXTENSIONS for path in files)
    return scouts if has_other_images else {}


def _leave_out_non_diagnostic(
    source: Path,
    rows: Sequence[IndexRow],
    headers: Mapping[Path, DicomInfo],
    classes: Classes,
    add_note: AddNote,
    *,
    in_folders: bool,
) -> None:
    """Leave out reports, scouts and the like. Of a manifest's files, leave out only declared scouts, and previews."""
    if previews := _find_previews(_files(rows), headers):
        _leave_out(rows, dict.fromkeys(previews, "preview"))
        add_note(SkipNote(f"{format_count(len(previews), 'image')} left out, by name the previews of DICOM files."))
    excluded = find_non_diagnostic_files(headers) if in_folders else {}
    if excluded := excluded | _find_declared_scouts(_files(rows) - excluded.keys(), headers):
        _leave_out(rows, excluded)
        kinds = format_kind_counts(excluded.values())
        if not in_use(rows):
            raise DataError(
                f"{source} holds no image to train on, only {kinds}",
                remedy="export the images of these studies, too; to train on such files, list them in a manifest",
            )
        add_note(SkipNote(f"Non-diagnostic DICOM files are skipped: {kinds}."))
    for note in () if classes.is_case_level else describe_repeated_positions(headers):
        add_note(note)
    if in_folders:
        companions = find_companion_files(_files(rows), headers, classes, add_note)
        _leave_out(rows, dict.fromkeys(companions, "preview or mask"))


def _take_header_studies(rows: Sequence[IndexRow], headers: Mapping[Path, DicomInfo], placeholder: str) -> None:
    """Give the files of an image folder the study of their DICOM header, which may span several folders.

    A file with the `placeholder` keeps its folder as the study, if that is a patient's.
    """
    for row in rows:
        study = headers[row.record.path].study if row.record.path in headers else ""
        if study and not (study == placeholder and row.record.group):
            row.change(study="" if study == placeholder else study)


def _replace_placeholder_study(
    rows: Sequence[IndexRow], headers: Mapping[Path, DicomInfo], placeholder: str, add_note: AddNote
) -> None:
    """Let its series stand for the study of a file that has neither a real study nor a patient."""
    add_note("All DICOM files name one study, which is a placeholder: folders, patients or series stand for studies.")
    for row in rows:
        if row.record.path in headers and row.record.study in ("", placeholder) and not row.record.group:
            row.change(study=headers[row.record.path].series)


def _group_cases(
    rows: Sequence[IndexRow],
    records: Sequence[ImageRecord],
    sheet: ManifestSheet | None,
    options: ManifestOptions,
    add_note: AddNote,
) -> list[ImageRecord]:
    """Return the cases of the `records`, and leave out the rows whose images none of them has."""
    series = requested_series(options, sheet.header if sheet else ())
    records = separate_studies(records, add_note) if sheet else records
    cases = group_into_cases(records, options.classes.max_images, add_note, series=series)
    require_series(cases, series)
    chosen = {(path, number) for case in cases for path, frame in case.image_refs for number in (0, frame)}
    for row in rows:
        if row.image_ref not in chosen:
            row.leave_out(Reason.NOT_IN_CASE)
    return cases
