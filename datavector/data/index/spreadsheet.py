"""Read the rows of a CSV file or spreadsheet (Excel, LibreOffice) as the user sees them.

Spreadsheets are parsed by the library calamine. It does not report hidden rows and columns, and returns an error value
such as `#REF!` as an empty cell. This module finds both in the raw file.
"""

from __future__ import annotations

import csv
import io
import posixpath
import re
import zipfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import cache
from itertools import chain, groupby, islice
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import ParseError, iterparse

from datavector.data.records import MAX_LABELS_IN_MESSAGE
from datavector.errors import UnreadableData
from datavector.utils.fs import read_text_and_guess
from datavector.utils.names import MISSING_VALUES, without_zero_decimals

MAX_MANIFEST_BYTES = 128_000_000
MAX_ROWS = 1_000_000
MAX_UNPACKED_BYTES = 8 * MAX_MANIFEST_BYTES  # of a spreadsheet, which is a ZIP file
# calamine takes 32 bytes for each cell up to the last row and column, and aborts the process if that fails.
MAX_SPARSE_CELLS = 10_000_000
MIN_FILLED_SHARE = 0.01  # of the cells of a larger sheet
SNIFF_ROWS = 10  # the top rows, in which the delimiter and the header are detected
ZIP_MAGIC = b"PK\x03\x04"  # .xlsx and .ods
OLE_MAGIC = b"\xd0\xcf\x11\xe0"  # .xls

XML_ATTRIBUTE = re.compile(rb"""([\w.-]+)\s*=\s*(["'])(.*?)\2""", re.DOTALL)  # ignores the namespace prefix
XLSX_SHEET, XLSX_RELATIONSHIP = (re.compile(rb"<(?:\w+:)?%b\s[^>]*>" % name) for name in (b"sheet", b"Relationship"))
XLSX_HIDDEN_ROW, XLSX_HIDDEN_COLUMN = (
    re.compile(rb"""<(?:\w+:)?%b\s[^>]*?\bhidden\s*=\s*["'](?:1|true)["'][^>]*>""" % name) for name in (b"row", b"col")
)
XLSX_UNPLACED_CELL = re.compile(rb"<(?:\w+:)?c(?=[\s>])(?![^>]*\br\s*=)")  # such cells begin in column A
XLSX_FILLED_CELL = re.compile(rb"""<(?:\w+:)?c\s[^>]*?\br\s*=\s*["']([A-Z]{1,3})(\d+)["'][^>]*(?<!/)>(?!\s*</)""")
XLSX_ERROR_OR_FORMULA = re.compile(rb"""["']e["']|<(?:\w+:)?f[\s/>]""")
MAX_EXCEL_COLUMNS = 1 << 14
MAX_EXCEL_ROWS = 1 << 20
ODF_TABLE_TAG = re.compile(rb"<table:(table|table-row|table-cell|covered-table-cell)(?=[\s/>])[^>]*>")
# What follows the opening tag of a cell: the text of an error value, or nothing.
ODF_ERROR_TEXT = re.compile(rb"\s*<text:p[^>]*>(?:#N/A|#[A-Z/0]+[!?]|Err:\d+)<")
ODF_NO_CONTENT = re.compile(rb"(?<=/>)|\s*</")
# Records of an .xls file ([MS-XLS]): the start of a sheet, and a row with its zero-based index and its flags.
XLS_SHEET = re.compile(rb"\x09\x08.\x00\x00[\x05\x06]\x10\x00", re.DOTALL)
XLS_ROW = re.compile(rb"\x08\x02\x10\x00(..).{10}(.)\x01", re.DOTALL)
XLS_HIDDEN_FLAG = 0x20
# A BoolErr record with an error, or a Formula record whose result is one. The group is its zero-based row and column.
XLS_ERROR = re.compile(
    rb"(?:\x05\x02\x08\x00(?=.{7}\x01)|\x06\x00.[\0-\x1f](?=.{6}\x02.{5}\xff\xff))(...)\x00", re.DOTALL
)

CellRows = list[tuple[int, list[str]]]
"""The non-empty rows, each with its row number and its stripped cell values."""
MergedCells = Sequence[tuple[tuple[int, int], tuple[int, int]]]
"""The first and last cell of each merged range, as zero-based (row, column)."""
CellPosition = tuple[int, int]
"""A cell's row and column, both from 1."""


class ErrorCell(NamedTuple):
    """A cell with an error value, or with a formula whose result is not stored. In `Sheet.rows` it may be empty.

    Attributes:
        column_index: its position among the cells of its row in `Sheet.rows`.
        name: such as "D7".
    """

    row_number: int
    column_index: int
    name: str


class _Layout(NamedTuple):
    """What calamine does not report of a sheet. It does report merged cells where `merged` is None."""

    hidden_rows: Set[int]
    errors: Sequence[CellPosition]
    merged: MergedCells | None = None
    hidden_columns: Set[int] = frozenset()


class Sheet(NamedTuple):
    """A CSV file, or one sheet of a spreadsheet.

    Attributes:
        name: "" if there is only one sheet.
        hidden_rows: the numbers of the rows hidden by a filter or by hand.
        hidden_columns: the zero-based indices of the hidden columns.
        is_encoding_guessed: the file is not Unicode, and was read as Windows-1252.
    """

    name: str
    rows: CellRows
    hidden_rows: Set[int] = frozenset()
    hidden_columns: Set[int] = frozenset()
    is_encoding_guessed: bool = False
    error_cells: Sequence[ErrorCell] = ()


def require_manifest_size(path: Path) -> None:
    """Raise UnreadableData if a file has more than MAX_MANIFEST_BYTES, which is room for about a million rows."""
    if path.is_file() and (size := path.stat().st_size) > MAX_MANIFEST_BYTES:
        raise UnreadableData(
            f"{path} has {size / 1e6:,.0f} MB, and a manifest may have {MAX_MANIFEST_BYTES / 1e6:.0f}",
            remedy="leave out the columns that are not needed, or give it in parts",
        )


def cell_text(row: Mapping[str, str], column: str) -> str:
    """Return a cell's text; "" if the column does not exist, or the cell holds a missing-value word such as "n/a"."""
    value = row.get(column, "")
    return "" if value.lower() in MISSING_VALUES else without_zero_decimals(value)


def read_sheets(path: Path) -> Iterator[Sheet]:
    """Yield the visible sheets of a spreadsheet, or a comma-, semicolon- or tab-separated text file as one sheet.

    Raises:
        UnreadableData: the file cannot be parsed, or is too large.
    """
    require_manifest_size(path)
    try:
        with path.open("rb") as file:
            magic = file.read(len(ZIP_MAGIC))
        if magic in (ZIP_MAGIC, OLE_MAGIC):
            yield from _read_workbook(path)
        else:
            text, is_guessed = read_text_and_guess(path, max_bytes=MAX_MANIFEST_BYTES)
            yield Sheet("", _non_empty_rows(_parse_csv(text)), is_encoding_guessed=is_guessed)
    except (OSError, ValueError, csv.Error, ParseError, zipfile.BadZipFile) as error:
        raise UnreadableData(
            f"{path} cannot be read ({error})", remedy="save it as CSV in UTF-8, with the columns that are needed"
        ) from error


def _non_empty_rows(rows: Iterator[tuple[int, list[str]]]) -> CellRows:
    """Return the non-empty rows. Raise ValueError if there are over MAX_ROWS."""
    non_empty = [*islice(((row_number, values) for row_number, values in rows if any(values)), MAX_ROWS + 1)]
    if len(non_empty) > MAX_ROWS:
        raise ValueError(f"it has more than {MAX_ROWS:,} rows")
    return non_empty


def _parse_csv(text: str) -> Iterator[tuple[int, list[str]]]:
    top_lines = [line for line in text[: 1 << 16].splitlines() if line.strip()][:SNIFF_ROWS]

    def score_delimiter(delimiter: str) -> tuple[int, int]:
        """Return how many top rows the delimiter splits into the same number of columns, and that number."""
        width_counts = Counter(len(row) for row in csv.reader(top_lines, delimiter=delimiter) if len(row) > 1)
        return max(((row_count, width) for width, row_count in width_counts.items()), default=(0, 0))

    reader = csv.reader(io.StringIO(text, newline=""), delimiter=max(",;\t", key=score_delimiter), strict=True)
    row_number = 1
    try:
        for values in reader:
            yield reader.line_num, [value.strip() for value in values]
            row_number = reader.line_num + 1
    except csv.Error as error:
        raise ValueError(f"row {row_number}: {error}") from error


def _read_workbook(path: Path) -> Iterator[Sheet]:
    from python_calamine import CalamineError, SheetTypeEnum, SheetVisibleEnum, load_workbook

    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as file:
            if sum(part.file_size for part in file.infolist()) > MAX_UNPACKED_BYTES:
                raise ValueError("it is larger than a manifest of a million rows")
            if "content.xml" in file.namelist():  # calamine loads all sheets of such a file at once
                for sheet_index, tags in groupby(_odf_tags(file.read("content.xml")), key=lambda tag: tag.sheet):
                    cells = ((tag.rows.stop, tag.column + 1) for tag in tags if "value-type" in tag.attributes)
                    _reject_stray_cells(path, sheet_index, cells)
    try:
        book = load_workbook(path)
        visible = [
            (sheet_index, sheet.name)
            for sheet_index, sheet in enumerate(book.sheets_metadata)
            if (sheet.typ, sheet.visible) == (SheetTypeEnum.WorkSheet, SheetVisibleEnum.Visible)
        ]
        if not visible:
            raise ValueError("it has no visible sheet")
        for sheet_index, name in visible:
            chart_count = sum(sheet.typ != SheetTypeEnum.WorkSheet for sheet in book.sheets_metadata[:sheet_index])
            hidden_rows, errors, merged, hidden_columns = _read_sheet_layout(path, sheet_index, chart_count)
            sheet = book.get_sheet_by_index(sheet_index)
            rows = [*map(_format_row, sheet.iter_rows())]
            first_column = (sheet.start or (0, 0))[1]
            if merged is None:  # calamine 0.12 raises if it is asked about an .ods file
                merged = sheet.merged_cell_ranges or ()
            _fill_merged(rows, merged, first_column)
            # If there are many sheets, they may be named after patients, so messages use their numbers.
            display_name = name if len(visible) <= MAX_LABELS_IN_MESSAGE else str(sheet_index + 1)
            yield Sheet(
                display_name if len(visible) > 1 else "",
                _non_empty_rows(enumerate(rows, start=1)),
                hidden_rows,
                {index - first_column for index in hidden_columns},
                error_cells=[
                    ErrorCell(row, column - 1 - first_column, f"{_column_name(column)}{row}") for row, column in errors
                ],
            )
    except CalamineError as error:  # damaged, or password-protected
        raise ValueError(str(error)) from error
    except LookupError as error:
        raise ValueError("its sheets are not where Excel puts them") from error


def _reject_stray_cells(path: Path, sheet_index: int, cells: Iterable[CellPosition]) -> None:
    """Raise UnreadableData if a sheet is huge and nearly empty. `cells` are its filled ones."""
    count = last_row = last_column = 0
    first_column = MAX_EXCEL_COLUMNS  # the empty columns before it are not loaded
    for row, column in cells:
        count += 1
        first_column = min(first_column, column)
        if row > last_row:
            last_row, lowest = row, (row, column)
        if column > last_column:
            last_column, rightmost = column, (row, column)
    if last_row * (last_column - first_column + 1) > max(MAX_SPARSE_CELLS, count / MIN_FILLED_SHARE):
        names = dict.fromkeys(f"{_column_name(column)}{row}" for row, column in (lowest, rightmost))
        raise UnreadableData(
            f"{path} has a stray cell, perhaps a space: its sheet {sheet_index + 1} is nearly empty, and "
            f"reaches to {' and '.join(names)}",
            remedy="delete the rows and columns outside the table",
        )


def _column_name(number: int) -> str:
    """Return A for 1, and AA for 27."""
    leading, last = divmod(number - 1, 26)
    return (_column_name(leading) if leading else "") + chr(ord("A") + last)


@cache
def _column_number(name: bytes) -> int:
    return sum((letter - ord("A") + 1) * 26**place for place, letter in enumerate(reversed(name)))


def _format_row(values: Sequence[object]) -> list[str]:
    """Format a row's cells. An empty row gets none, because a stray cell can add a million such rows."""
    return [] if values.count("") == len(values) else [*map(_format_cell, values)]


def _format_cell(value: object) -> str:
    """Format a cell's value as text: 1 rather than 1.0."""
    return str(int(value) if isinstance(value, float) and value.is_integer() else value).strip()


def _fill_merged(rows: Sequence[list[str]], merged: MergedCells, first_column: int) -> None:
    """Copy a vertically merged cell's value into each of its rows. The file stores it only in the first.

    Args:
        first_column: the sheet column at which `rows` start.
    """
    for (top, column), (bottom, _) in merged:
        if top < len(rows) and 0 <= column - first_column < len(rows[top]):
            for row in rows[top + 1 : bottom + 1]:
                row.extend([""] * (len(rows[top]) - len(row)))
                row[column - first_column] = rows[top][column - first_column]


def _read_sheet_layout(path: Path, sheet_index: int, chart_count: int) -> _Layout:
    """Read a sheet's hidden rows, error cells, merged cells (.ods only) and hidden columns (.xlsx only).

    Args:
        sheet_index: zero-based, among all sheets of the file.
        chart_count: how many of the sheets before it are no worksheets.
    Raises:
        UnreadableData: an .xlsx sheet has a stray cell, and must not be loaded.
    """
    if not zipfile.is_zipfile(path):
        records = b"".join(XLS_SHEET.split(path.read_bytes())[1 + sheet_index - chart_count :][:1])
        rows = XLS_ROW.findall(records)
        hidden_rows = {int.from_bytes(row, "little") + 1 for row, flags in rows if ord(flags) & XLS_HIDDEN_FLAG}
        errors = [(int.from_bytes(cell[:2], "little") + 1, cell[2] + 1) for cell in XLS_ERROR.findall(records)]
        return _Layout(hidden_rows, errors)
    with zipfile.ZipFile(path) as file:
        parts = {name.lower(): name for name in file.namelist()}
        if "content.xml" in parts:
            return _read_odf_layout(file.read(parts["content.xml"]), sheet_index)
        sheet = _xml_attributes(XLSX_SHEET.findall(file.read(parts["xl/workbook.xml"]))[sheet_index])
        links = map(_xml_attributes, XLSX_RELATIONSHIP.findall(file.read(parts["xl/_rels/workbook.xml.rels"])))
        targets = {link["Id"]: link["Target"] for link in links}
        content = file.read(parts[posixpath.join("/xl", targets[sheet["id"]])[1:].lower()])
        cells = ((int(cell[2]), _column_number(cell[1])) for cell in XLSX_FILLED_CELL.finditer(content))
        _reject_stray_cells(path, sheet_index, chain([(1, 1)] if XLSX_UNPLACED_CELL.search(content) else [], cells))
        columns = [_xml_attributes(column) for column in XLSX_HIDDEN_COLUMN.findall(content)]
        hidden_columns = {
            index
            for column in columns
            for index in range(int(column["min"]) - 1, min(int(column["max"]), MAX_EXCEL_COLUMNS))
        }
        hidden_rows = {int(_xml_attributes(row).get("r", 0)) for row in XLSX_HIDDEN_ROW.findall(content)}
        errors = [*_find_xlsx_errors(content)] if XLSX_ERROR_OR_FORMULA.search(content) else []
        return _Layout(hidden_rows, errors, None, hidden_columns)


def _find_xlsx_errors(content: bytes) -> Iterator[CellPosition]:
    """Yield the cells with an error value or without their formula's result. Only a text can be a stored empty one."""
    row_number = 0
    for _, element in iterparse(io.BytesIO(content)):  # noqa: S314  expat limits entities, and loads no external ones
        if element.tag.rpartition("}")[2] != "row":
            continue
        row_number = int(element.get("r", row_number + 1))
        column = 0
        for cell in element:
            column = _column_number(cell.get("r", "").rstrip("0123456789").encode()) or column + 1
            parts = {part.tag.rpartition("}")[2]: part.text for part in cell}
            has_result = parts.get("v") or "is" in parts or ("v" in parts and cell.get("t") == "str")
            if cell.get("t") == "e" or ("f" in parts and not has_result):
                yield row_number, column
        element.clear()


class _OdfTag(NamedTuple):
    """A row or a cell of an .ods file. Positions are zero-based, and one tag can stand for several equal `rows`."""

    sheet: int
    rows: range
    column: int
    attributes: dict[str, str]
    is_error: bool = False


def _odf_tags(content: bytes) -> Iterator[_OdfTag]:
    sheet = -1
    rows = range(0)
    column = 0
    for tag in ODF_TABLE_TAG.finditer(content):
        attributes = _xml_attributes(tag[0])
        if tag[1] == b"table":
            sheet += 1
            rows = range(0)
        elif tag[1] == b"table-row":
            rows = range(rows.stop, rows.stop + int(attributes.get("number-rows-repeated", 1)))
            column = 0
            yield _OdfTag(sheet, rows, column, attributes)
        else:
            yield _OdfTag(sheet, rows, column, attributes, _is_odf_error(tag, attributes))
            column += int(attributes.get("number-columns-repeated", 1))


def _is_odf_error(tag: re.Match[bytes], attributes: Mapping[str, str]) -> bool:
    """Whether a cell has an error value, or lacks its formula's result. Only LibreOffice gives errors a type."""
    has_value = any(name.endswith("value") for name in attributes)
    is_empty = not has_value and ODF_NO_CONTENT.match(tag.string, tag.end())
    has_failed = "formula" in attributes and (is_empty or ODF_ERROR_TEXT.match(tag.string, tag.end()))
    return bool(has_failed) or b':value-type="error"' in tag[0]


def _read_odf_layout(content: bytes, sheet_index: int) -> _Layout:
    hidden_rows = set[int]()
    errors = list[CellPosition]()
    merged = list[tuple[tuple[int, int], tuple[int, int]]]()
    for sheet, rows, column, attributes, is_error in _odf_tags(content):
        if sheet != sheet_index:
            continue
        if attributes.get("visibility", "visible") != "visible":
            hidden_rows.update(range(rows.start + 1, min(rows.stop, MAX_EXCEL_ROWS) + 1))
        if (row_span := int(attributes.get("number-rows-spanned", 1))) > 1:
            merged.append(((rows.start, column), (rows.start + row_span - 1, column)))
        if is_error:
            width = min(int(attributes.get("number-columns-repeated", 1)), MAX_EXCEL_COLUMNS)
            errors += [(rows.start + 1, column + 1 + offset) for offset in range(width)]
    return _Layout(hidden_rows, errors, merged)


def _xml_attributes(tag: bytes) -> dict[str, str]:
    return {name.decode(): value.decode() for name, _, value in XML_ATTRIBUTE.findall(tag)}
