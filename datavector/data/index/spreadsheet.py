"""Reads the lines of a table as people see them, whether it is text or a spreadsheet (Excel, LibreOffice)."""

from __future__ import annotations

import csv
import io
import posixpath
import re
import zipfile
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from datavector.data.records import MOST_LABELS
from datavector.errors import UnreadableData
from datavector.utils.fs import read_text

LARGEST_TABLE = 128_000_000
MOST_LINES = 1_000_000
MOST_UNPACKED = 8 * LARGEST_TABLE  # of a spreadsheet, which is a ZIP file
BEGIN = 10  # lines that tell how columns are separated
ZIP, OLE = b"PK\x03\x04", b"\xd0\xcf\x11\xe0"  # spreadsheets begin so: .xlsx and .ods, and .xls

ATTRIBUTE = re.compile(rb"""([\w.-]+)\s*=\s*(["'])(.*?)\2""", re.DOTALL)  # the prefix of its name is left out
SHEET, LINK = (re.compile(rb"<(?:\w+:)?%b\s[^>]*>" % name) for name in (b"sheet", b"Relationship"))
HIDDEN_ROW, HIDDEN_COLUMN = (
    re.compile(rb"""<(?:\w+:)?%b\s[^>]*?\bhidden\s*=\s*["'](?:1|true)["'][^>]*>""" % name) for name in (b"row", b"col")
)
MOST_COLUMNS = 1 << 14  # that Excel has
ODF_PART = re.compile(rb"<table:(table|table-row|table-cell|covered-table-cell)(?=[\s/>])[^>]*>")
# Of an .xls file ([MS-XLS]): the begin of a sheet, and of a row with its number from 0 on and its flags.
XLS_SHEET = re.compile(rb"\x09\x08.\x00\x00[\x05\x06]\x10\x00", re.DOTALL)
XLS_ROW, XLS_HIDDEN = re.compile(rb"\x08\x02\x10\x00(..).{10}(.)\x01", re.DOTALL), 0x20

Lines = list[tuple[int, list[str]]]
"""Lines that are not empty, with their numbers. Values have no spaces around them."""
MergedCells = Sequence[tuple[tuple[int, int], tuple[int, int]]]
"""The first and last cell of merged ones, each as line and column from 0 on."""


class Sheet(NamedTuple):
    """A table, or a sheet of one.

    Attributes:
        name: "" if there is only one.
        hidden: numbers of lines that a filter or a person has hidden.
        unseen: hidden columns, from 0 on.
    """

    name: str
    lines: Lines
    hidden: Set[int] = frozenset()
    unseen: Set[int] = frozenset()


def refuse_large(path: Path) -> None:
    """Raises UnreadableData if a file has more bytes than a table of a million lines."""
    if path.is_file() and (size := path.stat().st_size) > LARGEST_TABLE:
        raise UnreadableData(
            f"{path} has {size / 1e6:,.0f} MB, and a table may have {LARGEST_TABLE / 1e6:.0f}",
            remedy="leave out the columns that are not needed, or give it in parts",
        )


def read_sheets(path: Path) -> Iterator[Sheet]:
    """The sheets of a spreadsheet that people see, or text whose columns are separated by commas, semicolons or tabs.

    Raises:
        UnreadableData: the file is no table, or too large.
    """
    refuse_large(path)
    try:
        with path.open("rb") as file:
            begin = file.read(len(ZIP))
        if begin in (ZIP, OLE):
            yield from _spreadsheet(path)
        else:
            yield Sheet("", _filled(_text(read_text(path, most=LARGEST_TABLE))))
    except (OSError, ValueError, csv.Error, zipfile.BadZipFile) as error:
        raise UnreadableData(
            f"{path} cannot be read ({error})", remedy="save it as CSV in UTF-8, with the columns that are needed"
        ) from error


def _filled(rows: Iterator[tuple[int, list[str]]]) -> Lines:
    """The lines that are not empty."""
    found = [(line, values) for line, values in islice(rows, MOST_LINES + 1) if any(values)]
    if len(found) > MOST_LINES:
        raise ValueError(f"it has more than {MOST_LINES:,} lines")
    return found


def _text(text: str) -> Iterator[tuple[int, list[str]]]:
    begin = [line for line in text[: 1 << 16].splitlines() if line.strip()][:BEGIN]

    def regular(mark: str) -> tuple[int, int]:
        """The number of lines that `mark` cuts alike, and into how many columns."""
        columns = Counter(len(row) for row in csv.reader(begin, delimiter=mark) if len(row) > 1)
        return max(((lines, count) for count, lines in columns.items()), default=(0, 0))

    reader, line = csv.reader(io.StringIO(text, newline=""), delimiter=max(",;\t", key=regular), strict=True), 1
    try:
        for values in reader:
            yield reader.line_num, [value.strip() for value in values]
            line = reader.line_num + 1
    except csv.Error as error:
        raise ValueError(f"line {line}: {error}") from error


def _spreadsheet(path: Path) -> Iterator[Sheet]:
    from python_calamine import CalamineError, SheetTypeEnum, SheetVisibleEnum, load_workbook

    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as file:
            if sum(part.file_size for part in file.infolist()) > MOST_UNPACKED:
                raise ValueError("it is larger than a table of a million lines")
    try:
        book = load_workbook(path)
        seen = [
            (place, sheet.name)
            for place, sheet in enumerate(book.sheets_metadata)
            if (sheet.typ, sheet.visible) == (SheetTypeEnum.WorkSheet, SheetVisibleEnum.Visible)
        ]
        if not seen:
            raise ValueError("it has no visible sheet")
        for place, name in seen:
            sheet = book.get_sheet_by_index(place)
            hidden, merged, unseen = _layout(path, place)
            rows = [[_written(value) for value in values] for values in islice(sheet.iter_rows(), MOST_LINES + 1)]
            left = (sheet.start or (0, 0))[1]
            _fill_merged(rows, sheet.merged_cell_ranges or merged, left)
            shown = name if len(seen) <= MOST_LABELS else str(place + 1)  # of so many, names may be patients'
            yield Sheet(
                shown if len(seen) > 1 else "", _filled(enumerate(rows, start=1)), hidden, {at - left for at in unseen}
            )
    except CalamineError as error:  # damaged, or behind a password
        raise ValueError(str(error)) from error
    except LookupError as error:
        raise ValueError("its sheets are not where Excel puts them") from error


def _written(value: object) -> str:
    """A cell's value as text: 1 rather than 1.0."""
    return str(int(value) if isinstance(value, float) and value.is_integer() else value).strip()


def _fill_merged(rows: Sequence[list[str]], merged: MergedCells, left: int) -> None:
    """Gives each line the value of a cell that is merged over several: the file has it only in the first.

    Args:
        left: the column with which rows begin.
    """
    for (top, column), (bottom, _) in merged:
        if top < len(rows) and 0 <= column - left < len(rows[top]):
            for row in rows[top + 1 : bottom + 1]:
                row[column - left] = rows[top][column - left]


def _layout(path: Path, place: int) -> tuple[Set[int], MergedCells, Set[int]]:
    """What the library does not tell: a sheet's hidden lines, merged cells of .ods, and hidden columns of .xlsx files.

    Args:
        place: the sheet's, from 0 on, among all sheets of the file.
    """
    if not zipfile.is_zipfile(path):
        sheets = XLS_SHEET.split(path.read_bytes())[1:]  # without sheets of charts, which hardly anybody has
        rows = (row for sheet in sheets[place : place + 1] for row in XLS_ROW.findall(sheet))
        return {int.from_bytes(row, "little") + 1 for row, flags in rows if ord(flags) & XLS_HIDDEN}, (), set()
    with zipfile.ZipFile(path) as file:
        parts = {name.lower(): name for name in file.namelist()}
        if "content.xml" in parts:
            return *_odf_layout(file.read(parts["content.xml"]), place), set()
        sheet = _attributes(SHEET.findall(file.read(parts["xl/workbook.xml"]))[place])
        links = map(_attributes, LINK.findall(file.read(parts["xl/_rels/workbook.xml.rels"])))
        targets = {link["Id"]: link["Target"] for link in links}
        content = file.read(parts[posixpath.join("/xl", targets[sheet["id"]])[1:].lower()])
        columns = [_attributes(column) for column in HIDDEN_COLUMN.findall(content)]
        unseen = {at for each in columns for at in range(int(each["min"]) - 1, min(int(each["max"]), MOST_COLUMNS))}
        return {int(_attributes(row).get("r", 0)) for row in HIDDEN_ROW.findall(content)}, (), unseen


def _odf_layout(content: bytes, place: int) -> tuple[Set[int], MergedCells]:
    hidden, merged = set[int](), list[tuple[tuple[int, int], tuple[int, int]]]()
    sheet, line, following, column = -1, 0, 0, 0  # `following` is the next line
    for tag in ODF_PART.finditer(content):
        kind, given = tag[1], _attributes(tag[0])
        if kind == b"table":
            sheet, following = sheet + 1, 0
        elif sheet != place:
            continue
        elif kind == b"table-row":
            line, column = following, 0
            following += int(given.get("number-rows-repeated", 1))
            if given.get("visibility", "visible") != "visible":
                hidden.update(range(line + 1, min(following, MOST_LINES) + 1))
        else:
            if (over := int(given.get("number-rows-spanned", 1))) > 1:
                merged.append(((line, column), (line + over - 1, column)))
            column += int(given.get("number-columns-repeated", 1))
    return hidden, merged


def _attributes(tag: bytes) -> dict[str, str]:
    return {name.decode(): value.decode() for name, _, value in ATTRIBUTE.findall(tag)}
