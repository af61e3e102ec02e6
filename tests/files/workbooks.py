"""Writes a table as .xlsx, .ods or .xls. Errors and formulas are stored as LibreOffice 7.4 and openpyxl store them."""

import struct
import zipfile
from pathlib import Path
from typing import NamedTuple
from xml.sax.saxutils import escape

SUFFIXES = (".xlsx", ".ods", ".xls")
SCHEMAS = "http://schemas.openxmlformats.org"
SECTOR = 512
END_OF_CHAIN, FAT_SECTOR, FREE = -2, -3, -1


class SpecialCell(NamedTuple):
    """The end of a cell's XML in .xlsx and .ods; and in .xls its record's type, and what follows position and style."""

    xlsx: str
    ods: str
    xls: tuple[int, bytes] | None = None


def _xls_formula(kind: int, error: int = 0) -> tuple[int, bytes]:
    return 0x0006, struct.pack("<BxB3xHHIH2B", kind, error, 0xFFFF, 0, 0, 2, 0x1C, 0x2A)


ERROR_VALUE = SpecialCell(
    't="e"><v>#REF!</v></c>',
    'table:formula="of:=#REF!" office:value-type="float" office:value="0"><text:p>#REF!</text:p></table:table-cell>',
    (0x0205, b"\x17\x01"),
)
FAILED_FORMULA = SpecialCell(
    't="e"><f aca="false">NA()</f><v>#N/A</v></c>',
    'table:formula="of:=NA()" office:value-type="string" office:string-value="" calcext:value-type="error">'
    "<text:p>#NV</text:p></table:table-cell>",
    _xls_formula(2, 0x2A),
)
NO_RESULT = SpecialCell("><f>NA()</f><v /></c>", 'table:formula="of:=NA()"/>')
EMPTY_RESULT = SpecialCell(
    't="str"><f aca="false">T(1)</f><v></v></c>',
    'table:formula="of:=T(1)"><text:p/></table:table-cell>',
    _xls_formula(3),
)


def write_workbook(path: Path, rows) -> Path:
    """Write one sheet of texts and special cells, in the format of the path's suffix."""
    if path.suffix == ".xls":
        path.write_bytes(_compound_file(_xls_stream(rows)))
        return path
    with zipfile.ZipFile(path, "w") as file:
        for name, content in (_ods_parts if path.suffix == ".ods" else _xlsx_parts)(rows).items():
            file.writestr(name, content)
    return path


def _xlsx_parts(rows):
    def cell(place, value):
        content = f't="inlineStr"><is><t>{escape(value)}</t></is></c>' if isinstance(value, str) else value.xlsx
        return f'<c r="{place}" {content}' if value else ""

    def link(kind, target):
        relationship = f'<Relationship Id="r1" Type="{office}/{kind}" Target="{target}"/>'
        return f'<Relationships xmlns="{SCHEMAS}/package/2006/relationships">{relationship}</Relationships>'

    office = f"{SCHEMAS}/officeDocument/2006/relationships"
    main = f'xmlns="{SCHEMAS}/spreadsheetml/2006/main"'
    data = "".join(
        f'<row r="{number}">{"".join(cell(f"{chr(65 + at)}{number}", value) for at, value in enumerate(row))}</row>'
        for number, row in enumerate(rows, 1)
    )
    sheets = '<sheets><sheet name="a" sheetId="1" r:id="r1"/></sheets>'
    return {
        "_rels/.rels": link("officeDocument", "xl/workbook.xml"),
        "xl/_rels/workbook.xml.rels": link("worksheet", "sheet.xml"),
        "xl/workbook.xml": f'<workbook {main} xmlns:r="{office}">{sheets}</workbook>',
        "xl/sheet.xml": f"<worksheet {main}><sheetData>{data}</sheetData></worksheet>",
    }


def _ods_parts(rows):
    def cell(value):
        if not isinstance(value, str):
            return f"<table:table-cell {value.ods}"
        content = f' office:value-type="string"><text:p>{escape(value)}</text:p></table:table-cell>'
        return f"<table:table-cell{content if value else '/>'}"

    names = ("office", "table", "text", "calcext")
    namespaces = " ".join(f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in names)
    data = "".join(f"<table:table-row>{''.join(map(cell, row))}</table:table-row>" for row in rows)
    body = f'<office:spreadsheet><table:table table:name="a">{data}</table:table></office:spreadsheet>'
    return {
        "mimetype": "application/vnd.oasis.opendocument.spreadsheet",
        "META-INF/manifest.xml": "<manifest/>",
        "content.xml": f"<office:document-content {namespaces}><office:body>{body}</office:body>"
        "</office:document-content>",
    }


def _xls_stream(rows):
    def record(kind, data=b""):
        return struct.pack("<HH", kind, len(data)) + data

    def substream(kind, records):
        return record(0x0809, struct.pack("<HH12x", 0x0600, kind)) + records + record(0x000A)

    def cell(row, column, value):
        is_text = isinstance(value, str)
        kind, data = (0x0204, struct.pack("<HB", len(value), 1) + value.encode("utf-16-le")) if is_text else value.xls
        return record(kind, struct.pack("<3H", row, column, 0) + data) if value else b""

    def workbook(sheet_offset):
        return substream(0x05, record(0x0085, struct.pack("<I2xBB1s", sheet_offset, 1, 0, b"a")))

    cells = (cell(row, column, value) for row, values in enumerate(rows) for column, value in enumerate(values))
    return workbook(len(workbook(0))) + substream(0x10, b"".join(cells))


def _compound_file(stream):
    """Wrap up to 60 kB in an OLE file: a header, the allocation table, the directory, and the stream `Workbook`."""

    def entry(name, kind, child, start, size):
        text = f"{name}\0".encode("utf-16-le")
        return struct.pack("<64sHBB3i36xiQ", text, len(text), kind, 1, FREE, FREE, child, start, size)

    count = max(8, -(-len(stream) // SECTOR))  # a shorter stream would belong into the mini stream
    fields = (0x3E, 3, 0xFFFE, 9, 6, 1, 1, 4096, END_OF_CHAIN, 0, END_OF_CHAIN, 0, 0)
    header = struct.pack("<8s16x5H10x2i4x6i", bytes.fromhex("d0cf11e0a1b11ae1"), *fields)
    table = struct.pack(f"<{count + 2}i", FAT_SECTOR, END_OF_CHAIN, *range(3, count + 2), END_OF_CHAIN)
    directory = entry("Root Entry", 5, 1, END_OF_CHAIN, 0) + entry("Workbook", 2, FREE, 2, count * SECTOR)
    start = header.ljust(SECTOR, b"\xff") + table.ljust(SECTOR, b"\xff") + directory.ljust(SECTOR, b"\0")
    return start + stream.ljust(count * SECTOR, b"\0")
