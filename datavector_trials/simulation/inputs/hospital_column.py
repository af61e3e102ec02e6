"""Read the hospital column of a manifest as a person would: `North` and `north`, or `1` and `1.0`, are one hospital."""

from collections import Counter, defaultdict
from collections.abc import Iterable

from datavector.data import ImageRecord
from datavector.utils.console import format_count, format_list
from datavector.utils.names import MISSING_VALUES, fold_case, normalize_label

HOSPITAL_COLUMN = "hospital"


def hospital_cell(record: ImageRecord) -> str:
    """The hospital of a record that was read with the hospital column as its only subgroup column."""
    return next(iter(record.subgroups.values()), "")


def hospital_key(value: str) -> str:
    """Return what all spellings of a hospital have in common; "" for an empty cell, such as NA."""
    return "" if fold_case(value) in MISSING_VALUES else normalize_label(value)


def group_by_hospital(records: Iterable[ImageRecord]) -> tuple[dict[str, list[ImageRecord]], list[str]]:
    """Group records under their hospital's most frequent spelling, or under "" if they name none.

    Returns:
        The groups, and notes on the values that were joined or read as empty.
    """
    by_key: defaultdict[str, list[ImageRecord]] = defaultdict(list)
    for record in records:
        by_key[hospital_key(hospital_cell(record))].append(record)
    groups = {}
    notes = []
    for key, members in by_key.items():
        counts = Counter(filter(None, map(hospital_cell, members)))
        spellings = sorted(counts, key=lambda value: (-counts[value], len(value), value))
        groups[spellings[0] if key else ""] = members
        quoted = format_list([*map(repr, spellings)])
        if key and len(spellings) > 1:
            notes.append(f"the spellings {quoted} count as one hospital")
        elif spellings and not key:
            notes.append(f"{quoted} counts as no hospital, in {format_count(counts.total(), 'row')}")
    return groups, notes
