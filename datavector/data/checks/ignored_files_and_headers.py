"""Check a dataset's files: ignored files, previews, and DICOM headers."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from datavector.data.checks.patient_leakage import find_split_leaks
from datavector.data.checks.remark_type import Remark, Severity
from datavector.data.index.dicom_headers import format_kind_counts, read_headers
from datavector.data.index.image_folder import count_ignored_files
from datavector.data.index.patient_ids import Owner, find_owners, find_patient_ids
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.formats import RASTER_EXTENSIONS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, extension
from datavector.data.records import MANIFEST_FILE, ImageRecord, count_record_images
from datavector.data.study_inspection import StudyInspection, inspect_study
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.paths import is_dir, is_file

# A class's patient folders may really be disease subtypes if there are fewer than FEW_PATIENTS_PER_CLASS of them, and
# they have at least MANY_FOLDERS_PER_PATIENT subfolders on average.
FEW_PATIENTS_PER_CLASS = 10
MANY_FOLDERS_PER_PATIENT = 3
IGNORED_FILES_WARNING_RATIO = 0.1  # above this ratio of ignored files to images, the note becomes a warning


def check_files(source: Path, records: Sequence[ImageRecord], classes: Classes = UNNAMED_CLASSES) -> list[Remark]:
    """Report ignored files, suspicious folder levels, and raster images that may be previews of DICOM files.

    Args:
        classes: the model's classes, which decide which extensions are ignored: case-level models, which classify
            several images together, also read volumes and videos.
    """
    remarks = []
    if ignored_counts := Counter(count_ignored_files(source, classes) if is_dir(source) else {}):
        extensions_text = format_list(
            [f"{count:,} {suffix or 'without extension'}" for suffix, count in ignored_counts.most_common()]
        )
        severity: Severity = (
            "warning" if ignored_counts.total() > IGNORED_FILES_WARNING_RATIO * count_record_images(records) else "note"
        )
        remarks.append(Remark(severity, "passed over", f"Files that are not read: {extensions_text}."))
    remarks += _check_folder_levels(records) if is_dir(source) and not is_file(source / MANIFEST_FILE) else []
    files = _distinct_files(records)
    raster_count = sum(extension(path.name) in RASTER_EXTENSIONS for path in files)
    non_raster_count = len(files) - raster_count
    if raster_count and non_raster_count:
        has_only_dicom = not any(extension(path.name) in (*VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS) for path in files)
        kind = "DICOM file" if has_only_dicom else "volume, video or DICOM file"
        text = (
            f"{format_count(non_raster_count, kind)} and {format_count(raster_count, 'other image')} are "
            "mixed. If some are previews or exports of the others, remove them."
        )
        remarks.append(Remark("warning", "mixed files", text))
    return remarks


def _check_folder_levels(records: Sequence[ImageRecord]) -> list[Remark]:
    """Find classes with few patients that have many subfolders: the "patients" may really be subtypes."""
    subfolders: defaultdict[str, defaultdict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for record in records:
        parts = record.path.parts
        if record.group in parts:  # the patient ID is a folder name, unless it came from a DICOM header
            # Add the subfolder directly below the patient's folder, if the file is in one.
            subfolders[record.label][record.group] |= set(parts[parts.index(record.group) + 1 : -1][:1])
    suspicious = {
        label: (len(by_patient), subfolder_count)
        for label, by_patient in subfolders.items()
        if len(by_patient) < FEW_PATIENTS_PER_CLASS
        and (subfolder_count := sum(map(len, by_patient.values()))) >= MANY_FOLDERS_PER_PATIENT * len(by_patient)
    }
    text = "; ".join(
        f"{label} has {patient_count} patients with {subfolder_count} folders"
        for label, (patient_count, subfolder_count) in suspicious.items()
    )
    remedy = (
        "The first folder below a class counts as a patient. If it names a subtype, move the patients' folders up into "
        "that of the class, or give a manifest with a column patient."
    )
    return [Remark("warning", "patients", f"{text}. {remedy}")] if suspicious else []


def check_dicom_headers(records: Sequence[ImageRecord]) -> list[Remark]:
    """Count the patients, studies and series of the DICOM files, and check the records' patients against them.

    This reads every header that is not cached, which takes a while for many files.
    """
    headers = read_headers(_distinct_files(records))
    if not headers:
        return []
    patients = find_patient_ids(headers)
    patient_or_study_ids = find_owners(headers)
    count_phrases = (
        format_count(len({*patients.values()}), "patient") if patients else "unknown patients",
        format_count(len({header.study for header in headers.values()} - {""}), "study", "studies"),
        format_count(len({header.series for header in headers.values()} - {""}), "series", "series"),
    )
    text = (
        f"{format_count(len(headers), 'DICOM file')} of {count_phrases[0]}, {count_phrases[1]} and {count_phrases[2]}."
    )
    if anonymous_count := len(headers) - len(patients):
        text += f" The PatientID of {format_count(anonymous_count, 'file')} is missing or a placeholder."
    inspection = inspect_study(headers)
    return [
        Remark("note", "DICOM", text),
        *_check_header_patients(records, patient_or_study_ids),
        *_check_non_diagnostic(records, headers, inspection),
        *_check_gaps(records, headers, inspection),
    ]


def _check_header_patients(records: Sequence[ImageRecord], owners: Mapping[Path, Owner]) -> list[Remark]:
    """Compare the patients of the records with those in the DICOM headers.

    This finds PatientIDs that occur in several splits, patients with several PatientIDs, and studies without a usable
    PatientID, each of which is treated as a separate patient. `owners` has the hashed PatientID of each file, or else
    its hashed study UID.
    """
    records_by_owner = defaultdict[Owner, list[ImageRecord]](list)
    ids_by_group = defaultdict[str, set[str]](set)
    for record in records:
        if owner := owners.get(record.path):
            records_by_owner[owner].append(record)
            if owner.is_patient and record.group:
                ids_by_group[record.group].add(owner.name)
    remarks = []
    leaks = find_split_leaks(
        person_records
        for person_records in records_by_owner.values()
        if len({record.patient_id for record in person_records}) > 1
    )
    if leaks:
        text = (
            f"By their DICOM headers, {format_count(len(leaks), 'patient has', 'patients have')} images in more than "
            "one split, which makes results look better than they are: give all images of each the same patient in a "
            "manifest (`--write-manifest` writes one), or put them into one folder."
        )
        remarks.append(Remark("warning", "torn patients", text, tuple(leaks)))
    if merged_groups := [names for names in ids_by_group.values() if len(names) > 1]:
        text = (
            f"{format_count(len(merged_groups), 'patient has', 'patients have')} {len(set().union(*merged_groups)):,} "
            "different IDs in DICOM headers. If these are different people, name them in a manifest with a column "
            "patient."
        )
        remarks.append(Remark("note", "patients", text))
    if studies := {owner.name for owner in owners.values() if not owner.is_patient} & {
        record.group for record in records
    }:
        text = (
            f"Only studies tell the patients of {format_count(len(studies), 'study', 'studies')} apart. A patient with "
            "several studies may be in both training and validation: name patients in a manifest with a column "
            "patient, or make a folder for each."
        )
        remarks.append(Remark("warning", "patients", text))
    return remarks


def _check_non_diagnostic(
    records: Sequence[ImageRecord], headers: Mapping[Path, DicomInfo], inspection: StudyInspection
) -> list[Remark]:
    """Find non-diagnostic images, such as scouts (localizers), that are part of the dataset.

    Scouts are included if there is nothing else, or if only the description or the geometry of their series shows what
    they are. Other kinds are included if a manifest lists them, or if their study has no other images.
    """
    # A header's `kind` is empty for an ordinary image.
    kind_by_file = {path: header.kind for path, header in headers.items() if header.kind}
    kind_by_file.update(inspection.non_diagnostic)
    images = (image for record in records for image in record.split_into_images())
    non_diagnostic = [image for image in images if image.path in kind_by_file]
    if not non_diagnostic:
        return []
    kinds = format_kind_counts(kind_by_file[image.path] for image in non_diagnostic)
    text = f"By their DICOM headers, some images are not diagnostic: {kinds}. Remove them if that is true."
    return [Remark("warning", "scouts", text, tuple((record,) for record in non_diagnostic))]


def _check_gaps(
    records: Sequence[ImageRecord], headers: Mapping[Path, DicomInfo], inspection: StudyInspection
) -> list[Remark]:
    """Note the series with gaps among single images. Cases are inspected before they are subsampled."""
    examples = {
        headers[record.path].series: (record,)
        for record in records
        if record.path in inspection.with_gaps and not record.extra_images
    }
    subject = format_count(len(examples), "series has", "series have")
    text = f"{subject} gaps. Unless you chose these slices, the export is incomplete."
    return [Remark("note", "DICOM", text, tuple(examples.values()))] if examples else []


def _distinct_files(records: Sequence[ImageRecord]) -> set[Path]:
    """Return the records' files. Several records may be frames of one file."""
    return {path for record in records for path, _ in record.image_refs}
