"""Finds the studies that the days in a list mean: a diagnosis is of one examination, and follow-ups have others."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from datavector.data.index.locate_files import MeantFiles
from datavector.data.input_errors import ABSENT, Problem
from datavector.data.io.dicom import Identity, hashed
from datavector.data.records import Picture
from datavector.utils.console import format_count

WRITTEN = ("ymd", "dmy", "mdy")  # orders of year, month and day
FULL = len("20260131")

Headers = Mapping[Path, Identity]


def on_days(
    names: Sequence[str],
    places: Sequence[MeantFiles | Problem],
    days: Sequence[str],
    headers: Headers,
    tell: Callable[[str], None],
) -> list[MeantFiles | Problem]:
    """The places of a list's lines. Where a line names a patient and a day, only the studies of that day are left.

    Days count if at least half of the patients were examined on one of theirs: lists also have days of birth, or of
    reports. Of the ways to write a day that one counts that fits the most lines.

    Args:
        names: the patient, study or folder of each line.
    """
    examined = [_examined(name, place, headers) for name, place in zip(names, places, strict=True)]
    numbers = [re.findall(r"\d+", day)[:3] for day in days]
    wanted = max(
        ([_day(each, order) for each in numbers] for order in WRITTEN),
        key=lambda found: sum(day in dates for day, dates in zip(found, examined, strict=True)),
    )
    able = {name for name, dates in zip(names, examined, strict=True) if dates}
    fitting = {name for name, day, dates in zip(names, wanted, examined, strict=True) if day in dates}
    found = list(places)
    if fitting and 2 * len(fitting) >= len(able):
        for at, (place, day, dates) in enumerate(zip(places, wanted, examined, strict=True)):
            if isinstance(place, MeantFiles) and day and dates:
                there = [each for each in place.pictures if each[0] in headers and headers[each[0]].date == day]
                found[at] = MeantFiles(there, many=True) if there else ABSENT
    if left := len(_pictures(places) - _pictures(found)):
        tell(f"{format_count(left, 'picture')} left out, of days that the table does not name.")
    if many := sum(isinstance(place, MeantFiles) and len(_studies(place, headers)) > 1 for place in found):
        said = format_count(many, "line means", "lines mean")
        tell(
            f"{said} several studies each, and the label counts for all of them, also for earlier ones and follow-ups: "
            "name the right ones in a column StudyDate, StudyInstanceUID or AccessionNumber."
        )
    return found


def _examined(name: str, place: MeantFiles | Problem, headers: Headers) -> set[str]:
    """The days on which a patient was examined; none if the name is that of a study or folder."""
    own = [headers[path] for path, _ in place.pictures if path in headers] if isinstance(place, MeantFiles) else []
    return {header.date for header in own if header.patient in (name, hashed(name))} - {""}


def _pictures(places: Sequence[MeantFiles | Problem]) -> set[Picture]:
    return {picture for place in places if isinstance(place, MeantFiles) for picture in place.pictures}


def _studies(place: MeantFiles, headers: Headers) -> set[str]:
    return {headers[path].study for path, _ in place.pictures if path in headers}


def _day(numbers: Sequence[str], order: str) -> str:
    """A day as headers have it, such as 20260131, from its numbers in an order such as "dmy"; "" if it is none."""
    if numbers and len(numbers[0]) == FULL:
        return numbers[0]
    year, month, day = (dict(zip(order, numbers, strict=False)).get(part, "") for part in "ymd")
    if len(year) == 2:
        year = f"{'19' if year > '68' else '20'}{year}"
    return f"{year}{month:0>2}{day:0>2}" if len(year) == 4 and month and day else ""
