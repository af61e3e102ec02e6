"""Match manifest rows to DICOM studies by date.

A label applies to one study: the patient's other studies may have a different diagnosis.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from datavector.data.index.locate_files import RowTarget
from datavector.data.input_errors import NOT_EXPORTED, Problem
from datavector.data.io.dicom import DicomInfo
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import ImageRef
from datavector.utils.console import format_count

DATE_ORDERS = ("ymd", "dmy", "mdy")  # orders of year, month and day
DICOM_DATE_LENGTH = len("20260131")

UNMATCHED_DATE = Problem(
    "the date is that of none of the patient's several studies, so it is not known which one has the label",
    "write the StudyDate of the DICOM headers in digits, such as 2026-01-31, or name the study in a column "
    "StudyInstanceUID or AccessionNumber; if the label holds for all studies, name the column in data.ignore_columns "
    "(--ignore-column)",
)

Headers = Mapping[Path, DicomInfo]


def narrow_to_dates(
    names: Sequence[str],
    targets: Sequence[RowTarget],
    date_cells: Sequence[str],
    headers: Headers,
    add_note: Callable[[str], None],
) -> list[RowTarget]:
    """Narrow the target of each row that has a patient and a date to the studies of that date.

    The date format that matches the most rows is used. A row without a date is unchanged. If a row's date matches no
    study, the result depends on the other rows:

    - If at least half of the patients have a study on one of their dates, this study is missing: NOT_EXPORTED.
    - Otherwise the dates may be shifted, or those of births or reports. Then a row with several studies gets
      UNMATCHED_DATE, as it also does if its date cannot be parsed, or its studies have none.

    Args:
        names: the patient ID, study ID or folder of each row.
        targets: the images that each row refers to, or the reason why none were found.
        date_cells: the text in each row's date column.
    """
    has_choice = [len(_studies(target, headers)) > 1 for target in targets]
    study_dates = [
        _dates(target, headers) if is_choice else _patient_study_dates(name, target, headers)
        for name, target, is_choice in zip(names, targets, has_choice, strict=True)
    ]
    row_dates = max(
        ([_to_dicom_date(cell, order) for cell in date_cells] for order in DATE_ORDERS),
        key=lambda parsed: sum(date in dates for date, dates in zip(parsed, study_dates, strict=True)),
    )
    patients_with_study_dates = {name for name, dates in zip(names, study_dates, strict=True) if dates}
    matched_patients = {name for name, date, dates in zip(names, row_dates, study_dates, strict=True) if date in dates}
    are_study_dates = 2 * len(matched_patients) >= len(patients_with_study_dates)
    narrowed = list(targets)
    for index, (target, date, dates) in enumerate(zip(targets, row_dates, study_dates, strict=True)):
        if target.problem:
            continue
        if date in dates:
            same_day = [ref for ref in target.image_refs if ref[0] in headers and headers[ref[0]].date == date]
            narrowed[index] = RowTarget(same_day, is_group=True)  # the row stands for several files
        elif are_study_dates and date and dates:
            narrowed[index] = RowTarget(problem=NOT_EXPORTED)
        elif date_cells[index] and has_choice[index]:
            narrowed[index] = RowTarget(problem=UNMATCHED_DATE)
    if skipped_count := len(_all_images(targets) - _all_images(narrowed)):
        add_note(f"{format_count(skipped_count, 'image')} left out, of days that the manifest does not name.")
    if multi_study_count := sum(len(_studies(target, headers)) > 1 for target in narrowed):
        subject = format_count(multi_study_count, "row matches", "rows match")
        add_note(
            f"{subject} several studies each, and the label counts for all of them, also for earlier ones and "
            "follow-ups: name the right ones in a column StudyDate, StudyInstanceUID or AccessionNumber."
        )
    return narrowed


def plausible_date_orders(
    names: Sequence[str], targets: Sequence[RowTarget], date_cells: Sequence[str], headers: Headers
) -> list[str]:
    """Return the date orders that fit the accepted rows best; none if their dates are not those of studies."""
    dated_rows = [
        (name, cell, dates)
        for name, target, cell in zip(names, targets, date_cells, strict=True)
        if cell and (dates := _patient_study_dates(name, target, headers))
    ]
    matches = {
        order: [name for name, cell, dates in dated_rows if _to_dicom_date(cell, order) in dates]
        for order in DATE_ORDERS
    }
    best = max(matches.values(), key=len)
    if 2 * len(set(best)) < len({name for name, _, _ in dated_rows}):
        return []
    return [order for order in DATE_ORDERS if len(matches[order]) == len(best)]


def narrow_refusal_to_date(
    name: str, target: RowTarget, date_cell: str, orders: Sequence[str], headers: Headers
) -> RowTarget:
    """Narrow a patient's row that is not accepted to the images of its day, and those without a date.

    If no study is of that day, the date may be that of a consent form, and all images stay refused.
    """
    days = {_to_dicom_date(date_cell, order) for order in orders}
    if days.isdisjoint(_patient_study_dates(name, target, headers)):
        return target
    day_by_image = {ref: headers[ref[0]].date if ref[0] in headers else "" for ref in target.image_refs}
    return RowTarget([ref for ref, day in day_by_image.items() if day in days or not day], is_group=True)


def _patient_study_dates(name: str, target: RowTarget, headers: Headers) -> set[str]:
    """Return the dates of a patient's studies; an empty set if `name` is a study or folder."""
    target_headers = [headers[path] for path, _ in target.image_refs if path in headers]
    return {header.date for header in target_headers if header.patient in (name, hash_identifier(name))} - {""}


def _dates(target: RowTarget, headers: Headers) -> set[str]:
    return {headers[path].date for path, _ in _all_images([target]) if path in headers} - {""}


def _all_images(targets: Sequence[RowTarget]) -> set[ImageRef]:
    return {image_ref for target in targets for image_ref in target.image_refs}


def _studies(target: RowTarget, headers: Headers) -> set[str]:
    return {headers[path].study for path, _ in target.image_refs if path in headers}


def _to_dicom_date(cell: str, order: str) -> str:
    """Build a DICOM date, such as 20260131, from a cell with numbers in an order such as "dmy".

    The result is "" if a part is missing, or the year has neither 2 nor 4 digits. Eight digits are taken as YYYYMMDD,
    whatever the order. Values are not validated: an impossible date matches no study.
    """
    numbers: list[str] = re.findall(r"\d+", cell)[:3]
    if numbers and len(numbers[0]) == DICOM_DATE_LENGTH:
        return numbers[0]
    year, month, day = (dict(zip(order, numbers, strict=False)).get(part, "") for part in "ymd")
    if len(year) == 2:
        year = f"{'19' if year > '68' else '20'}{year}"  # the same pivot as strptime's %y
    return f"{year}{month:0>2}{day:0>2}" if len(year) == 4 and month and day else ""
