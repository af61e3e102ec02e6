"""Writes a table as .xlsx. Errors and formulas are stored as LibreOffice 7.4, openpyxl and XlsxWriter store them."""

import zipfile
from pathlib import Path
from typing import NamedTuple
from xml.sax.saxutils import escape

SCHEMAS = "http://schemas.openxmlformats.org"


class SpecialCell(NamedTuple):
    """The end of a cell's XML."""

    xlsx: str


ERROR_VALUE = SpecialCell('t="e"><v>#REF!</v></c>')
FAILED_FORMULA = SpecialCell('t="e"><f aca="false">NA()</f><v>#N/A</v></c>')
NO_RESULT = SpecialCell("><f>NA()</f><v /></c>")
EMPTY_RESULT = SpecialCell('t="str"><f aca="false">T(1)</f><v></v></c>')
ZERO_RESULT = SpecialCell("><f>COUNTIF(Z:Z,C2)</f><v>0</v></c>")


def write_workbook(path: Path, rows, *, calculation: str = "") -> Path:
    """Write one sheet of texts and special cells. `calculation` has the attributes of the workbook's `calcPr`."""
    with zipfile.ZipFile(path, "w") as file:
        for name, content in _xlsx_parts(rows, calculation).items():
            file.writestr(name, content)
    return path


def _xlsx_parts(rows, calculation):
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
        "xl/workbook.xml": f'<workbook {main} xmlns:r="{office}">{sheets}<calcPr {calculation}/></workbook>',
        "xl/sheet.xml": f"<worksheet {main}><sheetData>{data}</sheetData></worksheet>",
    }
