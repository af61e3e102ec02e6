"""Refuse a workbook whose other sheets hold consent, or more of the manifest. Only one sheet is read.

Legends, statistics and lists of choices pass, as does a hidden copy of a table without consent.

Tests: tests/datavector/data/index/test_spreadsheet.py.
"""

from collections.abc import Iterable, Set
from pathlib import Path
from typing import NamedTuple

from datavector.data.index.row_rules import speaks_of_consent
from datavector.data.index.spreadsheet import IGNORE_SHEET, SNIFF_ROWS, Sheet
from datavector.data.patient_identity import id_keys
from datavector.data.records import ManifestOptions
from datavector.errors import DataError
from datavector.utils.names import normalize_name

MAX_WORDS_IN_NAME = 4  # a longer text is a title or an explanation, not a column's name


class Telltales(NamedTuple):
    """What shows that a sheet is about the manifest's patients.

    Attributes:
        id_columns, label_columns: normalized names that such columns may have.
        ids: the manifest's files, studies and patients.
    """

    id_columns: Set[str]
    label_columns: Set[str]
    ids: Set[str]


def reject_unread_sheets(path: Path, sheets: Iterable[Sheet], telltales: Telltales, options: ManifestOptions) -> None:
    """Raise DataError if one of these sheets, which are not read, seems to have consent or labelled images."""
    for sheet in sheets:
        if content := _describe_content(sheet, telltales, options):
            raise DataError(
                f"{path}: the {'hidden ' * sheet.is_hidden}sheet {sheet.name!r} {content}, but only one sheet is read",
                remedy="move its rows into the manifest's sheet (for a list of objectors, see \"A separate list "
                f'of opt-outs" in docs/consent-and-withdrawal.md); if the sheet is irrelevant, {IGNORE_SHEET}',
            )


def _describe_content(sheet: Sheet, telltales: Telltales, options: ManifestOptions) -> str:
    ignored = {"", *map(normalize_name, options.ignore_columns)}
    configured = {*map(normalize_name, options.consent)}
    top_rows = [{*map(normalize_name, cells)} - ignored for _, cells in sheet.rows[:SNIFF_ROWS]]
    headers = [names for names in top_rows[:-1] if names & telltales.id_columns]  # each has a row below it
    title = normalize_name(sheet.name)
    consent_texts = {text for text in {title}.union(*top_rows) if text in configured or speaks_of_consent(text)}
    consent_names = {text for text in consent_texts if len(text.split()) <= MAX_WORDS_IN_NAME}
    has_consent_column = any(consent_names & {title, *names} for names in headers)
    if has_consent_column or (consent_texts and _names_any(sheet, telltales.ids)):
        return "may record objections"
    if not sheet.is_hidden and any(names & telltales.label_columns for names in headers):
        return "has labels too"
    return ""


def _names_any(sheet: Sheet, ids: Set[str]) -> bool:
    keys = {key for text in ids for key in id_keys(text)}
    return any(id_keys(cell) & keys for _, cells in sheet.rows for cell in cells)
