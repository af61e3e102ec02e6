"""Checks the columns of a table that group images: the one that names patients, and `study`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from datavector.data.index.dicom_headers import read_headers
from datavector.data.input_errors import Caution
from datavector.data.io.dicom import Identity
from datavector.data.records import Record
from datavector.utils.console import format_count
from datavector.utils.names import alike

LESION_COLUMNS = {alike("lesion"), alike("lesion_id")}
WARD_SIZE = 10  # lesions, or patients, that a value of a column has on average before it may be a ward
SHARED = 3  # patients with one value of `study`, from which on the value is no identifier


def choose_patient_column(candidates: Mapping[str, Sequence[str]], tell: Callable[[str], None]) -> str:
    """The column that names patients: the first candidate, unless that names lesions and another one joins them.

    Args:
        candidates: the cells of each column with a name for patients, in order of priority; "" where one is empty.
    """
    chosen, *others = candidates
    advice = "If that is wrong, say patient = 'COLUMN' below data.columns."
    for other in others:
        pairs = {pair for pair in zip(candidates[chosen], candidates[other], strict=True) if all(pair)}
        groups = len({group for _, group in pairs})
        if len(pairs) == groups:  # the chosen column divides none of the other's groups
            continue
        is_ward = alike(other) == "group" and len(pairs) >= groups * max(groups, WARD_SIZE)
        if alike(chosen) in LESION_COLUMNS and not is_ward:
            if alike(other) not in LESION_COLUMNS:
                tell(f"The column {other!r} names the patients, not {chosen!r}. {advice}")
                return other
        elif is_ward:
            tell(f"The column {chosen!r} names the patients: {other!r} has few values, as wards do. {advice}")
        elif alike(other) not in LESION_COLUMNS:
            tell(Caution(f"The column {chosen!r} names the patients, and divides those of {other!r}. {advice}"))
    return chosen


def separate_studies(records: Sequence[Record], tell: Callable[[str], None]) -> list[Record]:
    """Give records the study of their DICOM header where a table's `study` names a kind of examination.

    Such a value, as "MR Head", has no digit or recurs among patients. An identifier may join studies on purpose.
    """
    headers = read_headers(record.path for record in records)
    cases = defaultdict[tuple[str, str], list[Record]](list)
    for record in records:
        if record.study and not record.path.is_relative_to(record.study):
            cases[record.group, record.study].append(record)
    patients = Counter(study for _, study in cases)
    recurs = 2 * sum(count for count in patients.values() if count > 1) > len(cases)
    separated, joined, unverifiable = set[tuple[str, str]](), 0, 0
    for (patient, study), images in cases.items():
        is_text = not any(map(str.isdigit, study))
        files = [headers[path] for path in {image.path for image in images} if path in headers and headers[path].study]
        if len({header.study for header in files}) < 2:
            is_spread = len({image.path.parent for image in images}) > 1
            unverifiable += not files and is_text and is_spread and patients[study] >= SHARED
        elif (is_text or recurs) and _are_visits(files, is_text=is_text):
            separated.add((patient, study))
        else:
            joined += 1
    if separated:
        tell(
            f"The column study names a kind of examination: the studies of {format_count(len(separated), 'patient')} are "
            "told apart by their StudyInstanceUID."
        )
    if joined:
        tell(f"{format_count(joined, 'case joins', 'cases join')} several DICOM studies, as the column study says.")
    if unverifiable:
        text = (
            f"The column study may name a kind of examination, and joins several folders in "
            f"{format_count(unverifiable, 'case')}: give each study a value of its own."
        )
        tell(Caution(text))
    return [
        replace(record, study=headers[record.path].study or record.study)
        if (record.group, record.study) in separated and record.path in headers
        else record
        for record in records
    ]


def _are_visits(files: Sequence[Identity], *, is_text: bool) -> bool:
    """True if the DICOM studies of a case are separate examinations, and not parts of one."""
    dates = {header.date for header in files} - {""}
    if len(dates) > 1:
        return True
    studies = {header.study: header.modality for header in files}
    if len(studies) == len(files):  # some anonymisers give each file a study of its own
        return is_text and not dates
    return len(set(studies.values())) < len(studies)
