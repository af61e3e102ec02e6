"""Traits of patients, such as sex, age and device, which a table may have. Figures are given by them, too."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache

from datavector.errors import UsageError
from datavector.utils.names import alike, plain

TRAITS: Mapping[str, tuple[str, ...]] = {  # and the names that tables give them
    "sex": ("sex", "gender", "patient sex", "patient gender", "patientsex", "patientsex dicom"),
    "age": ("age", "patient age", "age approx", "patientage"),
    "device": ("device", "scanner", "camera", "manufacturer"),
}
SEXES = {
    "female": ("f", "female", "woman", "w", "weiblich", "femme", "femenino"),
    "male": ("m", "male", "man", "männlich", "maennlich", "homme", "masculino"),
    "other": ("o", "other", "d", "divers", "diverse", "x"),
}
YEARS = re.compile(r"(\d+)(?:[.,]\d+)?\s*([a-z]*)", re.IGNORECASE)  # DICOM writes 045Y, and 006M for six months
IN_A_YEAR = {"": 1, "y": 1, "j": 1, "a": 1, "m": 12, "w": 52, "d": 365}  # by the unit's first letter
AGES = {18: "under 18", 40: "18 to 39", 60: "40 to 59", 80: "60 to 79"}  # each up to, not including, its number
LONGEST_VALUE = 60  # characters of a value

Traits = Mapping[str, str]
"""The values of a patient's traits, such as {"sex": "female"}; "" for unknown ones."""


def find_traits(where: str, header: Sequence[str], names: Sequence[str]) -> Callable[[Mapping[str, str]], Traits]:
    """Finds a table's columns of traits, and returns the function that gives the traits of a line.

    Args:
        where: the table, for messages.
        names: columns of the table; empty for those of TRAITS that it has.
    Raises:
        UsageError: the table has no such column.
    """
    there = {alike(column): column for column in reversed(header) if column}
    columns = {}
    for name in names or TRAITS:
        trait = next((trait for trait, known in TRAITS.items() if alike(name) in known), name)
        column = next((there[each] for each in (alike(name), *TRAITS.get(trait, ())) if each in there), "")
        if column:
            columns[trait] = column
        elif names:
            raise UsageError(
                f"{where} has no column {name!r}", remedy=f"give one of its columns: {', '.join(filter(None, header))}"
            )

    @cache
    def traits(values: tuple[str, ...]) -> Traits:
        return {trait: _value(trait, value) for trait, value in zip(columns, values, strict=True)}

    return lambda row: traits(tuple([row[column] for column in columns.values()]))


def _value(trait: str, text: str) -> str:
    """A value in the form that all hospitals share, so that they can be added up."""
    if trait == "sex":
        return next((sex for sex, words in SEXES.items() if plain(text) in words), "")
    if trait == "age":
        found = YEARS.fullmatch(text.strip())
        if not found or (unit := found[2][:1].lower()) not in IN_A_YEAR:
            return ""
        years = int(found[1]) // IN_A_YEAR[unit]
        return next((name for most, name in AGES.items() if years < most), "80 or more")
    return " ".join(text.split())[:LONGEST_VALUE]
