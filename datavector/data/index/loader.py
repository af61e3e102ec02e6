"""Index a hospital's images from an image folder or a manifest, and resolve their labels and patients.

Tests: tests/datavector/data/index/test_manifest.py, tests/datavector/data/index/test_image_folder.py.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path
from unicodedata import normalize

from datavector.data.index.case_grouping import group_into_cases, require_series
from datavector.data.index.consent_report import NO_CONSENT, report_consent
from datavector.data.index.copies import exclude_copies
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
from datavector.data.index.manifest import find_manifest_sheet, read_sheet
from datavector.data.index.multilabel import AddNote, label_folders
from datavector.data.index.patient_ids import assign_patients, with_dicom_persons
from datavector.data.index.row_rules import column_rules, requested_series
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

DEFAULT_OPTIONS = ManifestOptions()  # standard column names, no label mapping


def read_records(
    source: Path,
    options: ManifestOptions = DEFAULT_OPTIONS,
    add_note: AddNote = logger.info,
    tell_consent: AddNote = logger.debug,
) -> list[ImageRecord]:
    """Index an image folder or a manifest, and return the sorted records: one per image, or one per case.

    A folder that contains a `manifest.csv` is read through that manifest. A label that differs from a class only in
    its spelling becomes that class; without known classes, such variants become the most frequent one.
    DICOM files are grouped by the patient in their header, unless the manifest names the patient.

    Args:
        add_note: receives messages about skipped files and about unknown or ignored findings.
        tell_consent: receives the report on how consent was read.
    Raises:
        UnreadableData: `source` is missing, unreadable, or neither an image folder nor a manifest.
        DataError: `source` has no images, or lacks a column that a setting names.
    """
    in_folders = is_image_folder(source)
    header: Sequence[str] = ()
    if in_folders:
        _reject_column_rules(source, options)
        records = read_folder(source, options.classes, add_note)
    elif is_dir(source) or (source.suffix.lower() in MANIFEST_EXTENSIONS and is_file(source)):
        path = manifest_path(source)
        sheet = find_manifest_sheet(path, options, add_note)
        rows, refusals = read_sheet(path, sheet, options, add_note)
        masks = find_masks([record.path for record, _ in rows], add_note)
        records = [record for record, _ in rows if record.path not in masks]
        header = sheet.header
    else:
        remedy = "give a folder with one folder per class, or a manifest with the columns file and label"
        if not exists(source):
            raise UnreadableData(f"{source} does not exist", remedy=f"check that its drive is mounted, or {remedy}")
        raise UnreadableData(f"{source} is neither a folder nor a manifest (.csv, .xlsx)", remedy=remedy)
    if not options.classes.is_multilabel:
        records = _map_labels(records, options, add_note)
    elif in_folders:
        records = label_folders(source, records, options)
    records = _apply_dicom_headers(
        source, list(map(_normalize_patient, records)), add_note, options.classes, in_folders=in_folders
    )
    if not records and options.classes.is_multilabel:
        raise DataError(f"no image of {source} has a known finding", remedy="mark findings as present or absent")
    if not records:
        raise DataError(f"data.labels leaves out every image of {source}", remedy="map one label or more to a class")
    if in_folders:
        tell_consent(NO_CONSENT)
    else:
        unused_columns = sheet.unused_columns(options)
        tell_consent(
            report_consent(
                sheet.location, options, sheet.rows, sheet.columns, unused_columns, records, refusals, add_note
            )
        )
    if options.classes.is_case_level:
        series = requested_series(options, header)
        if not in_folders:
            records = separate_studies(records, add_note)
        records = group_into_cases(records, options.classes.max_images, add_note, series=series)
        require_series(records, series)
    return sorted(records if in_folders else exclude_copies(path, records, refusals, options, add_note))


def is_image_folder(source: Path) -> bool:
    """Whether the labels come from the names of folders, and not from a manifest."""
    return is_dir(source) and not is_file(source / MANIFEST_FILE)


def manifest_path(source: Path) -> Path:
    """Return the manifest that is read for a file or a folder, if it exists."""
    return source / MANIFEST_FILE if is_dir(source) else source


def _reject_column_rules(folder: Path, options: ManifestOptions) -> None:
    """Raise DataError for a setting that needs a manifest. It may stand for consent, so it is never ignored."""
    if rules := [str(rule) for rule in column_rules(options)]:
        raise DataError(
            f"{format_list(rules)} cannot be applied, because {folder} has no {MANIFEST_FILE}",
            remedy="check that the drive is mounted and the export has ended; if the manifest has another name, give "
            "its path in place of the folder's; to check or evaluate a folder that the setting is not meant for, use "
            "a settings file without it",
        )


def _map_labels(records: Sequence[ImageRecord], options: ManifestOptions, add_note: AddNote) -> list[ImageRecord]:
    """Apply the label mapping and the classes' spelling, and drop the records that are mapped to ""."""
    counts = Counter(record.label for record in records)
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
    return [
        record
        if record.label == class_by_label[record.label]
        else replace(record, labels=(class_by_label[record.label],))
        for record in records
        if class_by_label[record.label]
    ]


def _normalize_patient(record: ImageRecord) -> ImageRecord:
    """Apply Unicode normalization to the patient ID, so that differently typed accents and digits compare equal."""
    return record if record.group.isascii() else replace(record, group=normalize("NFKC", record.group))


def _with_header_study(record: ImageRecord, headers: Mapping[Path, DicomInfo], placeholder: str) -> ImageRecord:
    """Give a record the study of its DICOM header, which may span several folders.

    `placeholder` is a study UID that an anonymiser wrote into all files, or "". A record with that UID keeps its folder
    as the study if it has a patient, and otherwise gets no study.
    """
    study = headers[record.path].study if record.path in headers else ""
    if study and study == placeholder:
        return record if record.group else replace(record, study="")
    return replace(record, study=study) if study else record


def _placeholder_study(records: Sequence[ImageRecord], headers: Mapping[Path, DicomInfo]) -> str:
    """Return the study UID that an anonymiser wrote into all files, although their labels or splits differ; else ""."""
    dicom_records = [record for record in records if record.path in headers]
    studies = {headers[record.path].study for record in dicom_records}
    return (
        studies.pop()
        if len(studies) == 1 and len({(record.labels, record.split) for record in dicom_records}) > 1
        else ""
    )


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


def _apply_dicom_headers(
    source: Path, records: list[ImageRecord], add_note: AddNote, classes: Classes, *, in_folders: bool
) -> list[ImageRecord]:
    """Refine the patients from DICOM headers, and drop non-diagnostic files: of a manifest's, scouts and previews.

    Args:
        classes: for case-level labels, records from folders also get the study of their header.
        in_folders: whether the records come from an image folder, so that their groups are folder names.
    """
    headers = read_headers(record.path for record in records)
    files = {record.path for record in records}
    if previews := _find_previews(files, headers):
        records = [record for record in records if record.path not in previews]
        add_note(SkipNote(f"{format_count(len(previews), 'image')} left out, by name the previews of DICOM files."))
    excluded = find_non_diagnostic_files(headers) if in_folders else {}
    excluded |= _find_declared_scouts(files - previews - excluded.keys(), headers)
    if excluded:
        kinds = format_kind_counts(excluded.values())
        records = [record for record in records if record.path not in excluded]
        if not records:
            raise DataError(
                f"{source} holds no image to train on, only {kinds}",
                remedy="export the images of these studies, too; to train on such files, list them in a manifest",
            )
        add_note(SkipNote(f"Non-diagnostic DICOM files are skipped: {kinds}."))
    records = with_dicom_persons(records, headers)
    if not in_folders and all(record.group for record in records):
        return records
    for note in () if classes.is_case_level else describe_repeated_positions(headers):
        add_note(note)
    placeholder = _placeholder_study(records, headers) if classes.is_case_level else ""
    if in_folders and classes.is_case_level:
        companion_files = find_companion_files([record.path for record in records], headers, classes, add_note)
        records = [record for record in records if record.path not in companion_files]
        records = [_with_header_study(record, headers, placeholder) for record in records]
    records = assign_patients(records, headers, in_folders=in_folders)
    without_study = {record.path for record in records if record.path in headers and record.study in ("", placeholder)}
    if not (placeholder and (in_folders or without_study)):
        return records
    add_note("All DICOM files name one study, which is a placeholder: folders, patients or series stand for studies.")
    return [
        replace(record, study=headers[record.path].series)
        if record.path in without_study and not record.group
        else record
        for record in records
    ]
