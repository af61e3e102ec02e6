"""Read the rows of a CSV or .xlsx file as the user sees them.

Workbooks are parsed by the library calamine. It does not report hidden rows and columns, returns an error value such as
`#REF!` as an empty cell, and takes the placeholder of an uncalculated formula for its result. This module finds these
in the raw XML. It cannot do so for .xls, .xlsb and .ods files, and therefore refuses them.
"""

import csv
import io
import posixpath
import re
import zipfile
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import ParseError, iterparse

from datavector.data.records import MAX_LABELS_IN_MESSAGE, ManifestOptions
from datavector.errors import UnreadableData
from datavector.utils.fs import UndecodableText, read_text
from datavector.utils.names import MISSING_VALUES, normalize_name, without_zero_decimals
from datavector.utils.paths import is_file

MAX_MANIFEST_BYTES = 128_000_000
MAX_ROWS = 1_000_000
MAX_UNPACKED_BYTES = 8 * MAX_MANIFEST_BYTES  # of a spreadsheet, which is a ZIP file
# calamine takes 32 bytes for each cell up to the last row and column, and aborts the process if that fails.
MAX_SPARSE_CELLS = 10_000_000
MIN_FILLED_SHARE = 0.01  # of the cells of a larger sheet
SNIFF_ROWS = 10  # the top rows, in which the delimiter and the header are detected
ZIP_MAGIC = b"PK\x03\x04"  # .xlsx, .xlsb and .ods
OLE_MAGIC = b"\xd0\xcf\x11\xe0"  # .xls, and any workbook with a password

XML_ATTRIBUTE = re.compile(rb"""([\w.-]+)\s*=\s*(["'])(.*?)\2""", re.DOTALL)  # ignores the namespace prefix
XLSX_SHEET, XLSX_RELATIONSHIP, XLSX_CALCULATION = (
    re.compile(rb"<(?:\w+:)?%b\s[^>]*>" % name) for name in (b"sheet", b"Relationship", b"(?:sheetC|c)alcPr")
)
XLSX_HIDDEN_ROW, XLSX_HIDDEN_COLUMN = (
    re.compile(rb"""<(?:\w+:)?%b\s[^>]*?\bhidden\s*=\s*["'](?:1|true)["'][^>]*>""" % name) for name in (b"row", b"col")
)
XLSX_UNPLACED_CELL = re.compile(rb"<(?:\w+:)?c(?=[\s>])(?![^>]*\br\s*=)")  # such cells begin in column A
XLSX_FILLED_CELL = re.compile(rb"""<(?:\w+:)?c\s[^>]*?\br\s*=\s*["']([A-Z]{1,3})(\d+)["'][^>]*(?<!/)>(?!\s*</)""")
XLSX_ERROR_OR_FORMULA = re.compile(rb"""["']e["']|<(?:\w+:)?f[\s/>]""")
MAX_EXCEL_COLUMNS = 1 << 14
IGNORE_SHEET = "name it in data.ignore_sheets (--ignore-sheet)"

CellRows = list[tuple[int, list[str]]]
"""The non-empty rows, each with its row number and its stripped cell values."""
MergedCells = Sequence[tuple[tuple[int, int], tuple[int, int]]]
"""The first and last cell of each merged range, as zero-based (row, column)."""
CellPosition = tuple[int, int]
"""A cell's row and column, both from 1."""


class ErrorCell(NamedTuple):
    """A cell with an error value, or with a formula that was never calculated. In `Sheet.rows` it may be empty.

    Attributes:
        column_index: its position among the cells of its row in `Sheet.rows`.
        name: such as "D7".
    """

    row_number: int
    column_index: int
    name: str


class _Layout(NamedTuple):
    """What calamine does not report of a sheet."""

    hidden_rows: Set[int]
    hidden_columns: Set[int]
    errors: Sequence[CellPosition]


class Sheet(NamedTuple):
    """A CSV file, or one sheet of a workbook.

    Attributes:
        name: "" if it is the only visible sheet.
        delimiter: "" for a workbook.
        hidden_rows: the numbers of the rows hidden by a filter or by hand.
        hidden_columns: the zero-based indices of the hidden columns.
    """

    name: str
    rows: CellRows
    delimiter: str = ""
    is_hidden: bool = False
    hidden_rows: Set[int] = frozenset()
    hidden_columns: Set[int] = frozenset()
    error_cells: Sequence[ErrorCell] = ()


def require_manifest_size(path: Path) -> None:
    """Raise UnreadableData if a file has more than MAX_MANIFEST_BYTES, which is room for about a million rows."""
    if is_file(path) and (size := path.stat().st_size) > MAX_MANIFEST_BYTES:
        raise UnreadableData(
            f"{path} has {size / 1e6:,.0f} MB, and a manifest may have {MAX_MANIFEST_BYTES / 1e6:.0f}",
            remedy="leave out the columns that are not needed, or give it in parts",
        )


def cell_text(row: Mapping[str, str], column: str) -> str:
    """Return a cell's text; "" if the column does not exist, or the cell holds a missing-value word such as "n/a"."""
    value = row.get(column, "")
    return "" if value.lower() in MISSING_VALUES else without_zero_decimals(value)


def is_error_value(text: str) -> bool:
    """Whether a text is an error value such as `#N/A`, as a spreadsheet writes it into a CSV file."""
    return text.startswith("#") and text.lower() in MISSING_VALUES


def read_sheets(path: Path, options: ManifestOptions) -> list[Sheet]:
    """Read a workbook's sheets, except the ignored ones; or comma-, semicolon- or tab-separated text as one sheet.

    Raises:
        UnreadableData: the file cannot be parsed, or is too large.
    """
    require_manifest_size(path)
    try:
        with path.open("rb") as file:
            magic = file.read(len(ZIP_MAGIC))
        if magic == OLE_MAGIC:
            raise _unsupported_workbook_error(path)
        if magic == ZIP_MAGIC:
            with zipfile.ZipFile(path) as package:
                return [*_read_workbook(path, _XlsxFile(path, package), options.ignore_sheets)]
        text = _read_table_text(path, options.encoding)
        delimiter = _choose_delimiter(text)
        return [Sheet("", _non_empty_rows(_parse_csv(text, delimiter)), delimiter)]
    except (OSError, ValueError, csv.Error, ParseError, zipfile.BadZipFile, zlib.error) as error:
        raise UnreadableData(
            f"{path} cannot be read ({error})", remedy="save it as CSV UTF-8, with the columns that are needed"
        ) from error


def _unsupported_workbook_error(path: Path) -> UnreadableData:
    return UnreadableData(
        f"{path} is in a format that is not read, such as .xls or .ods, or has a password",
        remedy="open it, and save as .xlsx without a password, or as CSV UTF-8",
    )


def _read_table_text(path: Path, encoding: str) -> str:
    try:
        return read_text(path, encoding=encoding, max_bytes=MAX_MANIFEST_BYTES)
    except UndecodableText as error:
        raise UnreadableData(
            f"{path}: {error}",
            remedy="save it as CSV UTF-8 or .xlsx, or name its encoding in data.encoding (--encoding), such as cp1252 "
            "for Excel's plain CSV in Western Europe, or utf-16 for its Unicode text",
        ) from error
    except LookupError as error:
        raise UnreadableData(
            f"{path} cannot be read, because {encoding!r} is no known encoding",
            remedy="give data.encoding (--encoding) a name such as utf-8, cp1252 or utf-16",
        ) from error


def _non_empty_rows(rows: Iterator[tuple[int, list[str]]]) -> CellRows:
    """Return the non-empty rows. Raise ValueError if there are over MAX_ROWS."""
    non_empty = [*islice(((row_number, values) for row_number, values in rows if any(values)), MAX_ROWS + 1)]
    if len(non_empty) > MAX_ROWS:
        raise ValueError(f"it has more than {MAX_ROWS:,} rows")
    return non_empty


def _choose_delimiter(text: str) -> str:
    top_lines = [line for line in text[: 1 << 16].splitlines() if line.strip()][:SNIFF_ROWS]

    def score_delimiter(delimiter: str) -> tuple[int, int]:
        """Return how many top rows the delimiter splits into the same number of columns, and that number."""
        width_counts = Counter(len(row) for row in csv.reader(top_lines, delimiter=delimiter) if len(row) > 1)
        return max(((row_count, width) for width, row_count in width_counts.items()), default=(0, 0))

    return max(",;\t", key=score_delimiter)


def _parse_csv(text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True)
    row_number = 1
    try:
        for values in reader:
            yield reader.line_num, [value.strip() for value in values]
            row_number = reader.line_num + 1
    except csv.Error as error:
        raise ValueError(f"row {row_number}: {error}") from error


def _read_workbook(path: Path, xlsx: _XlsxFile, ignored: Sequence[str]) -> Iterator[Sheet]:
    from python_calamine import CalamineError, SheetTypeEnum, SheetVisibleEnum, load_workbook

    ignored_names = {*map(normalize_name, ignored)}
    try:
        with path.open("rb") as file:  # given a path, calamine would go by its extension
            book = load_workbook(file)
        worksheets = {
            index: sheet for index, sheet in enumerate(book.sheets_metadata) if sheet.typ == SheetTypeEnum.WorkSheet
        }
        visible = [index for index, sheet in worksheets.items() if sheet.visible == SheetVisibleEnum.Visible]
        for sheet_index, metadata in worksheets.items():
            # If there are many sheets, they may be named after patients, so messages use their numbers.
            name = metadata.name if len(worksheets) <= MAX_LABELS_IN_MESSAGE else str(sheet_index + 1)
            if ignored_names & {normalize_name(name), normalize_name(metadata.name)}:
                continue
            layout = xlsx.read_layout(sheet_index, f"{path}, sheet {name!r}")
            sheet = book.get_sheet_by_index(sheet_index, load_merged_cells=True)
            rows = [*map(_format_row, sheet.iter_rows())]
            first_column = (sheet.start or (0, 0))[1]
            _fill_merged(rows, sheet.merged_cell_ranges or (), first_column)
            yield Sheet(
                "" if visible == [sheet_index] else name,
                _non_empty_rows(enumerate(rows, start=1)),
                is_hidden=sheet_index not in visible,
                hidden_rows=layout.hidden_rows,
                hidden_columns={index - first_column for index in layout.hidden_columns},
                error_cells=[
                    ErrorCell(row, column - 1 - first_column, f"{_column_name(column)}{row}")
                    for row, column in layout.errors
                ],
            )
    except CalamineError as error:
        raise ValueError(str(error)) from error
    except LookupError as error:
        raise ValueError("a part of the workbook is missing") from error


def _reject_stray_cells(location: str, cells: Iterable[CellPosition]) -> None:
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
            f"{location} has a stray cell, perhaps a space: it is nearly empty, and reaches to {' and '.join(names)}",
            remedy=f"delete the rows and columns outside the table; if the sheet is irrelevant, {IGNORE_SHEET}",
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


class _XlsxFile:
    """The raw XML of an .xlsx file: a ZIP file, whose parts name each other in `.rels` files (ECMA-376, part 2)."""

    def __init__(self, path: Path, package: zipfile.ZipFile) -> None:
        if sum(part.file_size for part in package.infolist()) > MAX_UNPACKED_BYTES:
            raise ValueError("it is larger than a manifest of a million rows")
        self._package = package
        self._parts = {name.replace("\\", "/").lower(): name for name in package.namelist()}
        names = [name for name in self._parts if posixpath.basename(name) == "workbook.xml"]
        if not names:
            raise _unsupported_workbook_error(path)
        self._folder = posixpath.join("/", posixpath.dirname(names[0]))
        self._workbook = self._read("workbook.xml")

    def _read(self, name: str) -> bytes:
        """Read a part by its name, which is absolute or relative to the workbook's folder."""
        absolute_name = posixpath.normpath(posixpath.join(self._folder, name))
        return self._package.read(self._parts[absolute_name.lstrip("/").lower()])

    def read_layout(self, sheet_index: int, location: str) -> _Layout:
        """Read a sheet's layout. Raise UnreadableData if it has a stray cell, and must not be loaded."""
        sheet = _xml_attributes(XLSX_SHEET.findall(self._workbook)[sheet_index])
        links = map(_xml_attributes, XLSX_RELATIONSHIP.findall(self._read("_rels/workbook.xml.rels")))
        content = self._read({link["Id"]: link["Target"] for link in links}[sheet["id"]])
        cells = ((int(cell[2]), _column_number(cell[1])) for cell in XLSX_FILLED_CELL.finditer(content))
        _reject_stray_cells(location, chain([(1, 1)] if XLSX_UNPLACED_CELL.search(content) else [], cells))
        columns = [_xml_attributes(column) for column in XLSX_HIDDEN_COLUMN.findall(content)]
        hidden_columns = {
            index
            for column in columns
            for index in range(int(column["min"]) - 1, min(int(column["max"]), MAX_EXCEL_COLUMNS))
        }
        hidden_rows = {int(_xml_attributes(row).get("r", 0)) for row in XLSX_HIDDEN_ROW.findall(content)}
        if not XLSX_ERROR_OR_FORMULA.search(content):
            return _Layout(hidden_rows, hidden_columns, [])
        is_calculated = _is_calculated(self._workbook) and _is_calculated(content)
        return _Layout(hidden_rows, hidden_columns, [*_find_errors(content, is_calculated=is_calculated)])


def _is_calculated(content: bytes) -> bool:
    """Whether a workbook or sheet vouches for its formulas' results. Libraries store 0, and ask for a calculation."""
    settings = _xml_attributes(b" ".join(XLSX_CALCULATION.findall(content)))
    is_left_to_reader = settings.get("fullCalcOnLoad") in ("1", "true")
    is_left_to_user = settings.get("calcMode") == "manual" and settings.get("calcOnSave") in ("0", "false")
    return not (is_left_to_reader or is_left_to_user)


def _find_errors(content: bytes, *, is_calculated: bool) -> Iterator[CellPosition]:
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
            if cell.get("t") == "e" or ("f" in parts and not (has_result and is_calculated)):
                yield row_number, column
        element.clear()


def _xml_attributes(tag: bytes) -> dict[str, str]:
    return {name.decode(): value.decode() for name, _, value in XML_ATTRIBUTE.findall(tag)}
