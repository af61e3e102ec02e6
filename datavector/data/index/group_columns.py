"""Interpret the manifest columns that group images: the patient column and `study`."""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from datavector.data.index.dicom_headers import read_headers
from datavector.data.input_errors import WarningNote
from datavector.data.io.dicom import DicomInfo
from datavector.data.records import ImageRecord
from datavector.utils.console import format_count
from datavector.utils.names import normalize_name

LESION_COLUMNS = {normalize_name("lesion"), normalize_name("lesion_id")}
MIN_WARD_SIZE = 10  # a column `group` with this many patients per value may name hospital wards
MIN_PATIENTS_PER_EXAM_TYPE = 3  # a `study` value that this many patients share is not an identifier


def choose_patient_column(candidates: Mapping[str, Sequence[str]], add_note: Callable[[str], None]) -> str:
    """Choose the patient column: the first candidate, unless it identifies lesions and another one groups them.

    Args:
        candidates: the cells of each possible patient column, in order of priority; "" for an empty cell.
    """
    chosen, *alternatives = candidates
    advice = "If that is wrong, set patient = 'COLUMN' under data.columns."
    for other in alternatives:
        pairs = {pair for pair in zip(candidates[chosen], candidates[other], strict=True) if all(pair)}
        group_count = len({group for _, group in pairs})
        if len(pairs) == group_count:  # each value of the other column has only one value in the chosen column
            continue
        is_ward = normalize_name(other) == "group" and len(pairs) >= group_count * max(group_count, MIN_WARD_SIZE)
        if normalize_name(chosen) in LESION_COLUMNS and not is_ward:
            if normalize_name(other) not in LESION_COLUMNS:
                add_note(f"The column {other!r} names the patients, not {chosen!r}. {advice}")
                return other
        elif is_ward:
            add_note(f"The column {chosen!r} names the patients: {other!r} has few values, as wards do. {advice}")
        elif normalize_name(other) not in LESION_COLUMNS:
            add_note(WarningNote(f"The column {chosen!r} names the patients, and divides those of {other!r}. {advice}"))
    return chosen


def separate_studies(records: Sequence[ImageRecord], add_note: Callable[[str], None]) -> list[ImageRecord]:
    """Use the DICOM study instead of the manifest's `study` where that column names a type of examination.

    Such a value, like "MR Head", has no digit or recurs across patients. A real identifier may join studies on purpose.
    """
    headers = read_headers(record.path for record in records)
    cases = defaultdict[tuple[str, str], list[ImageRecord]](list)
    for record in records:
        # Skip records whose `study` is a folder that contains the file, rather than a manifest value.
        if record.study and not record.path.is_relative_to(record.study):
            cases[record.group, record.study].append(record)
    patient_counts = Counter(study for _, study in cases)
    values_recur = 2 * sum(count for count in patient_counts.values() if count > 1) > len(cases)
    separated = set[tuple[str, str]]()
    joined_count = 0
    unverifiable_count = 0
    for (patient, study), images in cases.items():
        is_text = not any(map(str.isdigit, study))
        case_headers = [
            headers[path] for path in {image.path for image in images} if path in headers and headers[path].study
        ]
        if len({header.study for header in case_headers}) < 2:
            spans_folders = len({image.path.parent for image in images}) > 1
            if not case_headers and is_text and spans_folders and patient_counts[study] >= MIN_PATIENTS_PER_EXAM_TYPE:
                unverifiable_count += 1
        elif (is_text or values_recur) and _are_separate_examinations(case_headers, is_text=is_text):
            separated.add((patient, study))
        else:
            joined_count += 1
    if separated:
        add_note(
            f"The column study names a kind of examination: the studies of {format_count(len(separated), 'patient')} "
            "are told apart by their StudyInstanceUID."
        )
    if joined_count:
        add_note(
            f"{format_count(joined_count, 'case joins', 'cases join')} several DICOM studies, as the column study says."
        )
    if unverifiable_count:
        text = (
            f"The column study may name a kind of examination, and joins several folders in "
            f"{format_count(unverifiable_count, 'case')}: give each study a unique value."
        )
        add_note(WarningNote(text))
    return [
        replace(record, study=headers[record.path].study or record.study)
        if (record.group, record.study) in separated and record.path in headers
        else record
        for record in records
    ]


def _are_separate_examinations(headers: Sequence[DicomInfo], *, is_text: bool) -> bool:
    """Return whether the DICOM studies of a case are separate examinations rather than parts of one."""
    dates = {header.date for header in headers} - {""}
    if len(dates) > 1:
        return True
    modality_by_study = {header.study: header.modality for header in headers}
    if len(modality_by_study) == len(headers):  # some anonymisers give each file a separate study UID
        return is_text and not dates
    # Two studies of one modality are separate examinations; a PET and a CT study may be parts of one.
    return len(set(modality_by_study.values())) < len(modality_by_study)
