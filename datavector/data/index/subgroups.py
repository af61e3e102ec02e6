"""Read subgroup attributes, such as sex, age and device, from a manifest. Metrics are also reported per subgroup."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache

from datavector.data.input_errors import WarningNote
from datavector.data.records import ManifestOptions
from datavector.errors import UsageError
from datavector.utils.console import format_count
from datavector.utils.names import MISSING_VALUES, fold_case, normalize_name

SUBGROUP_COLUMN_ALIASES: Mapping[str, tuple[str, ...]] = {
    "sex": ("sex", "gender", "patient sex", "patient gender", "patientsex", "patientsex dicom"),
    "age": ("age", "patient age", "age approx", "patientage"),
    "device": ("device", "scanner", "camera", "manufacturer"),
}
ORIGIN_COLUMN = re.compile(r"(hospital|site|center|centre|clinic|institution|scanner|fold) ?(id|name|code|number)?")
SEX_ALIASES = {
    "female": ("f", "female", "woman", "w", "weiblich", "femme", "femenino"),
    "male": ("m", "male", "man", "männlich", "maennlich", "homme", "masculino"),
    "other": ("o", "other", "d", "divers", "diverse", "x"),
}
AGE_PATTERN = re.compile(r"(\d+)(?:[.,]\d+)?\s*([a-z]*)", re.IGNORECASE)  # DICOM writes 045Y, and 006M for six months
UNITS_PER_YEAR = {"": 1, "y": 1, "j": 1, "a": 1, "m": 12, "w": 52, "d": 365}  # by first letter; j: Jahre, a: ans
AGE_BANDS = {18: "under 18", 40: "18 to 39", 60: "40 to 59", 80: "60 to 79"}  # by exclusive upper bound
MAX_VALUE_LENGTH = 60  # characters
UNKNOWN_WORDS = {"", "u", "unknown", "unbekannt", *MISSING_VALUES}
READABLE_FORMS = {"sex": "female, male or other", "age": "a number of years"}

Subgroups = Mapping[str, str]
"""A patient's subgroup attributes, such as {"sex": "female"}; "" for unknown ones."""


def find_subgroup_columns(location: str, header: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    """Map each subgroup attribute to its column.

    Args:
        location: the manifest's name for messages.
        names: the requested columns; empty for whichever of sex, age and device the manifest has.
    Raises:
        UsageError: a requested column does not exist.
    """
    header_names = {normalize_name(column): column for column in reversed(header) if column}
    columns = {}
    for name in names or SUBGROUP_COLUMN_ALIASES:
        attribute = next(
            (attribute for attribute, aliases in SUBGROUP_COLUMN_ALIASES.items() if normalize_name(name) in aliases),
            name,
        )
        column = next(
            (
                header_names[alias]
                for alias in (normalize_name(name), *SUBGROUP_COLUMN_ALIASES.get(attribute, ()))
                if alias in header_names
            ),
            "",
        )
        if column:
            columns[attribute] = column
        elif names:
            raise UsageError(
                f"{location} has no column {name!r}",
                remedy=f"give one of its columns: {', '.join(filter(None, header))}",
            )
    return columns


def make_subgroup_reader(
    location: str, header: Sequence[str], names: Sequence[str]
) -> Callable[[Mapping[str, str]], Subgroups]:
    """Return a function that reads the columns of `find_subgroup_columns` from a row."""
    columns = find_subgroup_columns(location, header, names)

    @cache
    def parse_values(values: tuple[str, ...]) -> Subgroups:
        max_length = None if names else MAX_VALUE_LENGTH  # a cut would join values of a column that the user asked for
        cells = zip(columns, values, strict=True)
        return {attribute: _normalize_value(attribute, value)[:max_length] for attribute, value in cells}

    return lambda row: parse_values(tuple([row[column] for column in columns.values()]))


def describe_unread_cells(
    location: str, header: Sequence[str], names: Sequence[str], rows: Sequence[Mapping[str, str]]
) -> Iterator[WarningNote]:
    """Count the filled cells that give no sex or age, such as a code or `>89`. Their meaning is not guessed."""
    for attribute, column in find_subgroup_columns(location, header, names).items():
        cells = Counter(fold_case(row[column]) for row in rows if attribute in READABLE_FORMS)
        unread = [cell for cell in cells.keys() - UNKNOWN_WORDS if not _normalize_value(attribute, cell)]
        if count := sum(cells[cell] for cell in unread):
            yield WarningNote(
                f"{format_count(count, 'cell')} of the column {column!r} cannot be read, so the results by {attribute} "
                f"leave those patients out: write {READABLE_FORMS[attribute]}."
            )


def label_column_candidates(header: Sequence[str], columns: Mapping[str, str], options: ManifestOptions) -> list[str]:
    """Return the columns that may stand for a class or finding. A hospital or a sex does not, even if it is 0 or 1.

    Args:
        columns: maps each standard column to its name in the header.
    """
    attributes = (*options.subgroup_columns, *SUBGROUP_COLUMN_ALIASES["sex"], *SUBGROUP_COLUMN_ALIASES["age"])
    excluded = {*map(normalize_name, attributes), *filter(ORIGIN_COLUMN.fullmatch, map(normalize_name, header))}
    excluded -= {*map(normalize_name, (*options.classes, *options.labels))}
    excluded |= {*map(normalize_name, options.consent)}
    return [name for name in header if name and name not in columns.values() and normalize_name(name) not in excluded]


def _normalize_value(attribute: str, text: str) -> str:
    """Normalize a value to the form that all hospitals share, so that their results can be pooled."""
    if attribute == "sex":
        return next((sex for sex, words in SEX_ALIASES.items() if fold_case(text) in words), "")
    if attribute == "age":
        match = AGE_PATTERN.fullmatch(text.strip())
        if not match or (unit := match[2][:1].lower()) not in UNITS_PER_YEAR:
            return ""
        years = int(match[1]) // UNITS_PER_YEAR[unit]
        return next((name for upper_bound, name in AGE_BANDS.items() if years < upper_bound), "80 or more")
    return " ".join(text.split())
