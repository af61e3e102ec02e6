"""Spreadsheet manifests (.xlsx, .xls, .ods): hidden sheets, rows and columns, and merged cells."""

from __future__ import annotations

import base64
import re
import zipfile
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from xml.sax.saxutils import escape

import pytest

from datavector.data import ManifestOptions
from datavector.data.index.loader import read_records
from datavector.errors import UnreadableData
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest
from tests.files.workbooks import EMPTY_RESULT, ERROR_VALUE, FAILED_FORMULA, NO_RESULT, SUFFIXES, write_workbook

SCHEMAS = "http://schemas.openxmlformats.org"
ROWS = [["file", "patient", "label"], ["1.png", "P1", "x"], ["2.png", None, "x"], ["3.png", "P2", "y"]]
Rows = Sequence[Sequence[object]]
XLS = (  # ROWS in an .xls file, from B3 on, with P1 merged over its rows, and the last row hidden; b85 of zlib
    "c-rk)O=uHA6#iy^l1AG!t*y`sB^0b$i;&iXmo_SB4`PX46cIEvtAvImgdD6Ft2IYK@T7Pt^x~!J#UB*Wn+Kty2SE^0#givN!9$w$"
    "y|<f~Xbuh3(#n2e-n@A;-_Fl_GdtNgiyg(e2fa)917pxpwgd3h*c7Eer4Rzu+cv9}yoHkOVM8I%LXPyAc-r>b&pu>-FG0h7<0VPp"
    "6Q$G0Vj`2a!fS|wGKRR~F^npMVo$>zN<s9<xH?6i6S+m?J!$()<bJVS7dc98i|P~>qZ5Ps+&Dg|^-Eolq{1WNd=N_n-FU@ueEEiQ"
    "+L}0!OU6^{v!c&v#XQJ!<5t?r#ZyIekqhVX!wv)AD|_`t*t4&#U4iUB>+Svq_M4gk%)maYI1meTyq0vw!SMn%W3P`@9hp?3gd=1C"
    "Hc=wZ`DDr>w`b$|q?OK_Kq@|Ir6`Z=$)+z*kX$5vn03lWIH%~24O7K5D-nK-v-d-Fd%sO~L@UVz+C}e>eG#J5y>$26+oO}Q=ozuh"
    "$a(L)6}Iy<VB-oih#Zs_KB?uJK`HMRc~zdeP4r%oT@=lf55&4%<?yVuxhAy()X#|EU35o{zLWIA*JF?S3ZJ99NM9IVy41DsK01ef"
    "TE+zN`8SIpHKcCeVmygfa^;>MA4T^3b(XYfA;}Hc?yIjI%e3^)dN7=lMkQ4(>F!!FTW`SDg{`~obzujpC1x8g+i1WxgiYSWbDFIo"
    "Y|X8y<(f6zu*)@t>vQ`uh3l`Dn9aWYLM4tiLuNLnb>bmUhfdSqSiQJG!?>x(MvEI+Gc;N=4<0;t@ZiCNhxG!!z4Fb)xvxTQk9?o="
    "yWe$|DV4p?B>ydrBSXJD{VhF&H03!=Hx)lyVXDfr)CxJ3?}dyL)O!w7n3Qo$H66cnA6K>WSuruRdRwU3{>#mb^B?#B3l<aqvj"
)


def write_xlsx(
    path: Path,
    rows: Rows,
    *,
    hidden: Collection[int] = (),
    merged: Sequence[str] = (),
    columns: Collection[int] = (),
    before: Mapping[str, Rows] | None = None,
    state: str = "visible",
) -> Path:
    """Write a minimal .xlsx file.

    Args:
        hidden: numbers of hidden rows, from 1.
        merged: ranges of cells, such as B2:B3.
        columns: numbers of hidden columns, from 1.
        before: sheets that precede the one with `rows`, by name. Their visibility is `state`.
    """

    def cell(value: object) -> str:
        if isinstance(value, str):
            return f'<c t="inlineStr"><is><t>{escape(value)}</t></is></c>'
        return "<c/>" if value is None else f"<c><v>{value}</v></c>"

    def sheet(rows: Rows, hidden: Collection[int] = (), merged: Sequence[str] = ()) -> str:
        lines = "".join(
            f'<row r="{at}" hidden="{int(at in hidden)}">{"".join(map(cell, row))}</row>'
            for at, row in enumerate(rows, 1)
            if row
        )
        ranges = "".join(f'<mergeCell ref="{cell_range}"/>' for cell_range in merged)
        hidden_columns = "".join(f'<col min="{at}" max="{at}" hidden="1"/>' for at in columns)
        return (
            f"<cols>{hidden_columns}</cols>" * bool(columns)
            + f"<sheetData>{lines}</sheetData>"
            + f"<mergeCells>{ranges}</mergeCells>" * bool(merged)
        )

    main = f'xmlns="{SCHEMAS}/spreadsheetml/2006/main"'
    office = f"{SCHEMAS}/officeDocument/2006/relationships"
    sheets = {name: sheet(rows) for name, rows in (before or {}).items()} | {"Bilder": sheet(rows, hidden, merged)}
    links = f'<Relationships xmlns="{SCHEMAS}/package/2006/relationships">{{}}</Relationships>'
    link = f'<Relationship Id="r{{}}" Type="{office}/{{}}" Target="{{}}"/>'
    with zipfile.ZipFile(path, "w") as file:
        file.writestr("_rels/.rels", links.format(link.format(0, "officeDocument", "xl/workbook.xml")))
        # The sheet files are numbered in reverse, since only the relationships map sheets to files.
        targets = [f"worksheets/sheet{len(sheets) - at}.xml" for at in range(len(sheets))]
        sheet_links = "".join(link.format(at, "worksheet", target) for at, target in enumerate(targets))
        file.writestr("xl/_rels/workbook.xml.rels", links.format(sheet_links))
        sheet_entries = "".join(
            f'<sheet name="{name}" sheetId="{at + 1}" state="{"visible" if name == "Bilder" else state}" r:id="r{at}"/>'
            for at, name in enumerate(sheets)
        )
        file.writestr(
            "xl/workbook.xml", f'<workbook {main} xmlns:r="{office}"><sheets>{sheet_entries}</sheets></workbook>'
        )
        for target, content in zip(targets, sheets.values(), strict=True):
            file.writestr(f"xl/{target}", f"<worksheet {main}>{content}</worksheet>")
    return path


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The path for a spreadsheet, in a folder with the images 1.png to 3.png."""
    return create_manifest(tmp_path, "", "1.png", "2.png", "3.png").with_name("Befunde.xlsx")


def test_xlsx_is_read_as_manifest_and_damaged_xlsx_is_rejected(path: Path) -> None:
    write_xlsx(path, [[], ["Bild", "label", "frame"], [1, "x", 1.0], [2, "Müller", None]])
    records = read_records(path, ManifestOptions(columns={"file": "Bild"}))
    assert [(record.path.name, record.label, record.frame) for record in records] == [
        ("1.png", "x", 1),
        ("2.png", "Müller", 0),
    ]
    write_xlsx(path, [[], [], ["file", "label"], ["1", "x"], ["lost", "x"]])
    with pytest.raises(UnreadableData, match="row 5: the file does not exist"):
        read_records(path)
    content = path.read_bytes()
    for damaged in (content[:300], content.replace(b"PK\1\2", b"\0\0\0\0", 1)):
        path.write_bytes(damaged)
        with pytest.raises(UnreadableData, match="cannot be read"):
            read_records(path)


def test_merged_cell_applies_to_all_its_rows(path: Path) -> None:
    write_xlsx(path, [["Studien 2026"], *ROWS], merged=["A1:C1", "B3:B4"])
    assert [record.group for record in read_records(path)] == ["P1", "P1", "P2"]


def test_two_row_header_with_merged_cells_is_read(path: Path) -> None:
    rows = [["file", "patient", "class", None], [None, None, "x", "y"], ["1.png", "P1", 1, 0], ["2.png", "P2", 0, 1]]
    write_xlsx(path, rows, merged=["A1:A2", "B1:B2", "C1:D1"])
    assert [(record.label, record.group) for record in read_records(path)] == [("x", "P1"), ("y", "P2")]


def test_hidden_row_that_fails_the_filter_excludes_its_image(path: Path) -> None:
    rows = [["file", "label", "consent"], ["1.png", "x", "yes"], ["2.png", "y", "yes"], ["1.png", None, "no"]]
    write_xlsx(path, rows, hidden=[4])
    (record,) = read_records(path, ManifestOptions(filters={"consent": "yes"}))
    assert record.path.name == "2.png"


def test_hidden_rows_are_rejected_unless_filter_excludes_them(path: Path) -> None:
    rows = [[*row, sure] for row, sure in zip(ROWS, ["sure", "yes", "yes", "no"], strict=True)]
    write_xlsx(path, [["title"], *rows], hidden=[1, 5])
    with pytest.raises(
        UnreadableData, match=r"row 5: hidden, by a filter or by hand; save the visible rows as a new sheet"
    ):
        read_records(path)
    assert len(read_records(path, ManifestOptions(filters={"sure": "yes"}))) == 2


def test_visible_column_takes_precedence_over_hidden_column_of_same_name(path: Path) -> None:
    rows = [["file", "label", "label", "patient"], ["1.png", "old", "x", "P1"], ["2.png", "old", "y", "P2"]]
    records = read_records(write_xlsx(path, rows, columns=(2, 4)))
    assert [(record.label, record.group) for record in records] == [("x", "P1"), ("y", "P2")]


def test_hidden_sheet_is_ignored(path: Path) -> None:
    old = [["file", "label"], ["1.png", "wrong"]]
    for state in ("hidden", "veryHidden"):
        write_xlsx(path, ROWS, before={"old": old}, state=state)
        notes = list[str]()
        assert [record.label for record in read_records(path, add_note=notes.append)] == ["x", "x", "y"]
        assert notes == []
    write_xlsx(path, ROWS, before={"2025": old})
    assert [record.label for record in read_records(path, add_note=notes.append)] == ["wrong"]
    assert notes == ["Of several sheets '2025' is read."]


def test_sheet_name_is_replaced_by_number_in_note_when_there_are_many_sheets(path: Path) -> None:
    write_xlsx(path, ROWS, before={f"Jane Doe {number}": [["a"]] for number in range(20)})
    notes = list[str]()
    read_records(path, add_note=notes.append)
    assert notes == ["Of several sheets '21' is read."]


def test_legend_sheet_before_manifest_sheet_is_skipped(path: Path) -> None:
    legend = [["column", "meaning"], ["file", "name of the image"], ["label", "diagnosis"]]
    write_xlsx(path, ROWS, before={"Legende": legend, "empty": []})
    notes = list[str]()
    assert len(read_records(path, add_note=notes.append)) == 3
    assert notes == ["Of several sheets 'Bilder' is read."]
    write_xlsx(path, ROWS, before={"Legende": legend[:2]})
    assert len(read_records(path)) == 3
    write_xlsx(path, [["a", "b"]], before={"Legende": legend})
    with pytest.raises(UnreadableData, match=r"sheet 'Legende', row 1: column 'label' is missing"):
        read_records(path)


def test_xls_merged_cells_are_expanded_and_hidden_rows_rejected(path: Path) -> None:
    path = path.with_suffix(".xls")
    path.write_bytes(zlib.decompress(base64.b85decode(XLS)))
    with pytest.raises(UnreadableData, match="row 6: hidden"):
        read_records(path)
    assert [record.group for record in read_records(path, ManifestOptions(filters={"label": "x"}))] == ["P1", "P1"]


def test_ods_merged_cells_are_expanded_and_hidden_rows_rejected(path: Path) -> None:
    def row(*cells: str, attributes: str = "") -> str:
        return f"<table:table-row{attributes}>{''.join(cells)}</table:table-row>"

    def cell(text: str, attributes: str = "") -> str:
        return f'<table:table-cell office:value-type="string"{attributes}><text:p>{text}</text:p></table:table-cell>'

    names = ("office", "table", "text")
    namespaces = " ".join(f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in names)
    rows = [
        row(*map(cell, ("file", "patient", "label"))),
        row(cell("1.png"), cell("P1", ' table:number-rows-spanned="2"'), cell("x")),
        row(cell("2.png"), "<table:covered-table-cell/>", cell("x")),
        row(*map(cell, ("3.png", "P2", "y"))),
    ]
    path = path.with_suffix(".ods")

    def write(*rows: str) -> None:
        table = f'<table:table table:name="a">{"".join(rows)}</table:table>'
        with zipfile.ZipFile(path, "w") as file:
            file.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
            file.writestr("META-INF/manifest.xml", "<manifest/>")
            body = f"<office:body><office:spreadsheet>{table}</office:spreadsheet></office:body>"
            file.writestr("content.xml", f"<office:document-content {namespaces}>{body}</office:document-content>")

    write(*rows)
    assert [record.group for record in read_records(path)] == ["P1", "P1", "P2"]
    write(*rows[:3], rows[3].replace("row>", 'row table:visibility="filter">', 1))
    with pytest.raises(UnreadableData, match="row 4: hidden"):
        read_records(path)


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
def test_row_limit_is_enforced_even_after_blank_row(tmp_path, monkeypatch, suffix):
    monkeypatch.setattr("datavector.data.index.spreadsheet.MAX_ROWS", 3)
    rows = [ROWS[0], ["", "", ""], *([name, "P1", "x"] for name in ("1.png", "2.png", "3.png"))]
    path = tmp_path / f"long{suffix}"
    if suffix == ".csv":
        path.write_text("\n".join(map(",".join, rows)), encoding="utf-8")
    else:
        write_xlsx(path, rows)
    with pytest.raises(UnreadableData, match="more than 3 rows"):
        read_records(path)


def write_with_stray_space(path: Path, column: str, row: int) -> Path:
    stray = f'<row r="{row}"><c r="{column}{row}" t="inlineStr"><is><t xml:space="preserve"> </t></is></c></row>'
    with zipfile.ZipFile(write_xlsx(path.with_name("clean.xlsx"), ROWS)) as clean, zipfile.ZipFile(path, "w") as file:
        for name in clean.namelist():
            file.writestr(name, clean.read(name).decode().replace("</sheetData>", f"{stray}</sheetData>"))
    return path


@pytest.mark.parametrize("cell", [("A", 1048576), ("XFD", 9)])
def test_empty_rows_and_columns_before_a_stray_space_do_not_count(path: Path, cell) -> None:
    assert len(read_records(write_with_stray_space(path, *cell), ManifestOptions())) == 3


@pytest.mark.parametrize(("column", "row"), [("XFD", 3000), ("Z", 1048576), ("XFD", 1048576)])
def test_stray_cell_that_would_fill_the_memory_is_named(path: Path, column, row) -> None:
    with pytest.raises(UnreadableData, match=f"sheet 1 is nearly empty, and reaches to {column}{row};"):
        read_records(write_with_stray_space(path, column, row), ManifestOptions())


def test_list_far_to_the_right_of_another_sheet_is_no_stray_cell(path: Path) -> None:
    far_cell = '<sheetData><row r="1000"><c r="XFD1000" t="inlineStr"><is><t>choice</t></is></c></row></sheetData>'
    plain = write_xlsx(path.with_name("plain.xlsx"), ROWS, before={"Lists": [["choice"]]})
    with zipfile.ZipFile(plain) as source, zipfile.ZipFile(path, "w") as file:
        for name in source.namelist():
            content = source.read(name).decode()
            file.writestr(name, re.sub("<sheetData>.*choice.*</sheetData>", far_cell, content))
    assert b"XFD1000" in path.read_bytes()
    assert len(read_records(path, ManifestOptions())) == 3


def test_stray_cell_of_an_ods_file_is_named(path: Path) -> None:
    with zipfile.ZipFile(path.with_suffix(".ods"), "w") as file:
        file.writestr(
            "content.xml",
            '<table:table><table:table-row><table:table-cell office:value-type="string"/></table:table-row>'
            '<table:table-row table:number-rows-repeated="2998"/><table:table-row>'
            '<table:table-cell table:number-columns-repeated="16383"/><table:table-cell office:value-type="string"/>',
        )
    with pytest.raises(UnreadableData, match="reaches to XFD3000;"):
        read_records(path.with_suffix(".ods"), ManifestOptions())


def write_errors(path: Path, error: object, column: str) -> Path:
    """Write a table from B2 on, with `error` in row 4 of `column`."""
    header = ["file", "patient", "withdrawn", "x", "y", "age", "date", "notes"]
    first, second = ["1.png", "P1", "no", "1", "0", "40", "", ""], ["2.png", "P2", "", "0", "1", "50", "", ""]
    rows = [header, first, [error if name == column else cell for name, cell in zip(header, second, strict=True)]]
    return write_workbook(path, [[ERROR_VALUE], *(["", *row] for row in rows)])


ALLOWS_EMPTY = ManifestOptions(consent={"withdrawn": "|no"}, classes=Classes(("x", "y")))
ERRORS = [(suffix, ERROR_VALUE) for suffix in SUFFIXES] + [(suffix, FAILED_FORMULA) for suffix in SUFFIXES]
ERRORS += [(".xlsx", NO_RESULT), (".ods", NO_RESULT)]


@pytest.mark.parametrize(("suffix", "error"), ERRORS)
@pytest.mark.parametrize(
    ("column", "cell"), [("file", "B4"), ("patient", "C4"), ("withdrawn", "D4"), ("y", "F4"), ("age", "G4")]
)
def test_error_in_a_column_that_is_read_names_its_cell(path: Path, suffix, error, column, cell) -> None:
    with pytest.raises(UnreadableData, match=rf"column '{column}' has an error value.* in {cell};.*IFERROR"):
        read_records(write_errors(path.with_suffix(suffix), error, column), ALLOWS_EMPTY)


@pytest.mark.parametrize(("suffix", "error"), ERRORS)
@pytest.mark.parametrize("column", ["notes", "date"])
def test_error_in_another_column_is_ignored(path: Path, suffix, error, column) -> None:
    assert len(read_records(write_errors(path.with_suffix(suffix), error, column), ALLOWS_EMPTY)) == 2


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_stored_empty_result_is_empty(path: Path, suffix) -> None:
    write_errors(path := path.with_suffix(suffix), EMPTY_RESULT, "withdrawn")
    assert len(read_records(path, ALLOWS_EMPTY)) == 2
    assert len(read_records(path, replace(ALLOWS_EMPTY, consent={"withdrawn": "no"}))) == 1


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_row_with_nothing_but_errors_is_not_skipped(path: Path, suffix) -> None:
    rows = [["file", "label", "patient", "withdrawn"], ["1.png", "x", "P1", ""], ["", "", FAILED_FORMULA, ""]]
    with pytest.raises(UnreadableData, match="in C3;"):
        read_records(write_workbook(path.with_suffix(suffix), rows), ALLOWS_EMPTY)
