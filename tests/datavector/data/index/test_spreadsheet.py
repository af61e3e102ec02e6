"""Workbooks as manifests: other sheets, hidden rows and columns, merged cells, and formulas."""

import io
import re
import zipfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from xml.sax.saxutils import escape

import numpy as np
import pytest

from datavector.data import ManifestOptions
from datavector.errors import DataError, UnreadableData
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest, read_records
from tests.files.dicom import write_dicom
from tests.files.workbooks import EMPTY_RESULT, ERROR_VALUE, FAILED_FORMULA, NO_RESULT, ZERO_RESULT, write_workbook

SCHEMAS = "http://schemas.openxmlformats.org"
ROWS = [["file", "patient", "label"], ["1.png", "P1", "x"], ["2.png", None, "x"], ["3.png", "P2", "y"]]
Rows = Sequence[Sequence[object]]


def write_xlsx(
    path: Path,
    rows: Rows,
    *,
    hidden: Collection[int] = (),
    merged: Sequence[str] = (),
    columns: Collection[int] = (),
    before: Mapping[str, Rows] | None = None,
    after: Mapping[str, Rows] | None = None,
    state: str = "visible",
) -> Path:
    """Write a minimal .xlsx file.

    Args:
        hidden: numbers of hidden rows, from 1.
        merged: ranges of cells, such as B2:B3.
        columns: numbers of hidden columns, from 1.
        before, after: the sheets around the one with `rows`, by name. Their visibility is `state`.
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
    sheets |= {name: sheet(rows) for name, rows in (after or {}).items()}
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


def test_hidden_row_without_an_answer_excludes_its_image(path: Path) -> None:
    rows = [["file", "label", "consent"], ["1.png", "x", "yes"], ["2.png", "y", "yes"], ["1.png", None, None]]
    write_xlsx(path, rows, hidden=[4])
    (record,) = read_records(path, ManifestOptions(consent={"consent": "yes"}))
    assert record.path.name == "2.png"


def test_hidden_rows_are_rejected_unless_they_are_not_selected(path: Path) -> None:
    rows = [[*row, sure] for row, sure in zip(ROWS, ["sure", "yes", "yes", "no"], strict=True)]
    write_xlsx(path, [["title"], *rows], hidden=[1, 5])
    with pytest.raises(
        UnreadableData, match=r"row 5: hidden, by a filter or by hand; save the visible rows as a new sheet"
    ):
        read_records(path)
    assert len(read_records(path, ManifestOptions(select={"sure": "yes"}))) == 2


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


@pytest.mark.parametrize("suffix", [".xls", ".ods", ".xlsx", ".csv"])
@pytest.mark.parametrize("start", [bytes.fromhex("d0cf11e0a1b11ae1"), b""], ids=["xls with a theme", "ods"])
def test_other_workbook_formats_are_refused_by_their_content(path: Path, start, suffix) -> None:
    package = io.BytesIO()
    with zipfile.ZipFile(package, "w") as file:
        file.writestr("content.xml", "<document/>")
    path.with_suffix(suffix).write_bytes(start + package.getvalue())
    with pytest.raises(UnreadableData, match=r"save as \.xlsx"):
        read_records(path.with_suffix(suffix))


def test_xlsx_under_another_extension_is_read(path: Path) -> None:
    assert len(read_records(write_xlsx(path.with_suffix(".xls"), ROWS))) == 3


@pytest.mark.parametrize(("old", "new"), [("/", "\\"), ("xl/", "")], ids=["backslashes", "no folder"])
def test_parts_are_found_where_other_programs_put_them(path: Path, old, new) -> None:
    usual = write_xlsx(path.with_name("usual.xlsx"), ROWS, hidden=[4])
    with zipfile.ZipFile(usual) as source, zipfile.ZipFile(path, "w") as file:
        for name in source.namelist():
            file.writestr(name.replace(old, new), source.read(name).replace(b"xl/", b"xl/" if new else b""))
    with pytest.raises(UnreadableData, match="row 4: hidden"):
        read_records(path)


WITH_CONSENT = [["file", "patient", "label", "ok"], ["1.png", "P1", "x", "yes"], ["2.png", "P2", "y", "yes"]]
CONSENT = ManifestOptions(consent={"ok": "yes"})


@pytest.mark.parametrize("is_later", [False, True])
@pytest.mark.parametrize(
    ("name", "rows", "content"),
    [
        ("2025", [["label", "Extra", "File"], ["x", "", "3.png"]], "has labels too"),
        ("2025", [["Title"], ["patient", "OK"], ["P8", "yes"], ["P9", "no"]], "may record objections"),
        ("2025", [["MRN", "Widerspruch"], ["p-01", "ja"]], "may record objections"),
        ("2025", [["Patients who have withdrawn from the study"], ["P1"]], "may record objections"),
        ("2025", [["patient", "status"], ["P1", "withdrawn"]], "may record objections"),
        *(
            (name, [["P1"]], "may record objections")
            for name in ("Opt-outs", "Withdrawals 2025", "Patient withdrawals", "Refused patients", "Objectors")
        ),
    ],
)
def test_other_sheet_with_consent_or_labels_is_an_error_unless_ignored(path: Path, name, rows, content, is_later):
    write_xlsx(path, WITH_CONSENT, **{"after" if is_later else "before": {name: rows}})
    with pytest.raises(DataError, match=rf"sheet '{name}' {content}.*data\.ignore_sheets"):
        read_records(path, CONSENT)
    assert len(read_records(path, replace(CONSENT, ignore_sheets=[name]))) == 2


def test_refusal_on_a_hidden_sheet_is_an_error(path: Path) -> None:
    write_xlsx(path, WITH_CONSENT, after={"old": [WITH_CONSENT[0], ["", "P1", "", "no"]]}, state="hidden")
    with pytest.raises(DataError, match="hidden sheet 'old' may record objections"):
        read_records(path, CONSENT)


@pytest.mark.parametrize(
    "rows",
    [
        [["column", "meaning"], ["patient", "the ID under which consent is recorded"], ["consent", "yes or no"], ["a"]],
        [["label", "count"], ["x", 1], ["y", 1]],
        [["patient", "age"], ["P1", 50]],
        WITH_CONSENT[:1],
    ],
    ids=["legend", "statistics", "demographics", "template"],
)
def test_other_sheet_without_consent_and_labels_is_harmless(path: Path, rows) -> None:
    assert len(read_records(write_xlsx(path, WITH_CONSENT, after={"Other": rows}), CONSENT)) == 2


def test_ignoring_every_sheet_is_an_error(path: Path) -> None:
    with pytest.raises(UnreadableData, match="has no sheet to read"):
        read_records(write_xlsx(path, ROWS), ManifestOptions(ignore_sheets=["bilder"]))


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
    with pytest.raises(
        UnreadableData, match=f"sheet 'Bilder' has a stray .* nearly empty, and reaches to {column}{row};"
    ):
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


def write_errors(path: Path, error: object, column: str) -> Path:
    """Write a table from B2 on, with `error` in row 4 of `column`."""
    header = ["file", "patient", "withdrawn", "x", "y", "age", "date", "notes"]
    first, second = ["1.png", "P1", "no", "1", "0", "40", "", ""], ["2.png", "P2", "", "0", "1", "50", "", ""]
    rows = [header, first, [error if name == column else cell for name, cell in zip(header, second, strict=True)]]
    return write_workbook(path, [[ERROR_VALUE], *(["", *row] for row in rows)])


ALLOWS_EMPTY = ManifestOptions(consent={"withdrawn": "|no"}, classes=Classes(("x", "y")))
ERRORS = [ERROR_VALUE, FAILED_FORMULA, NO_RESULT]


@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize(
    ("column", "cell"), [("file", "B4"), ("patient", "C4"), ("withdrawn", "D4"), ("y", "F4"), ("age", "G4")]
)
def test_error_in_a_column_that_is_read_names_its_cell(path: Path, error, column, cell) -> None:
    with pytest.raises(UnreadableData, match=rf"column '{column}' has an error value.* in {cell};.*IFERROR"):
        read_records(write_errors(path, error, column), ALLOWS_EMPTY)


@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("column", ["notes", "date"])
def test_error_in_another_column_is_ignored(path: Path, error, column) -> None:
    assert len(read_records(write_errors(path, error, column), ALLOWS_EMPTY)) == 2


def test_error_in_a_date_that_chooses_among_a_folders_studies_names_its_cell(path: Path) -> None:
    for day in "12":
        write_dicom(path.parent / f"d/{day}.dcm", np.zeros((8, 8), np.uint8), StudyDate=f"2026010{day}", Modality="DX")
    with pytest.raises(UnreadableData, match="column 'date' has an error value"):
        read_records(write_workbook(path, [["file", "label", "date"], ["d", "x", ERROR_VALUE]]))


def test_stored_empty_result_is_empty(path: Path) -> None:
    write_errors(path, EMPTY_RESULT, "withdrawn")
    assert len(read_records(path, ALLOWS_EMPTY)) == 2
    assert len(read_records(path, replace(ALLOWS_EMPTY, consent={"withdrawn": "no"}))) == 1


@pytest.mark.parametrize("calculation", ['fullCalcOnLoad="1"', 'calcMode="manual" calcOnSave="0"'])
@pytest.mark.parametrize(("cells", "cell"), [((ZERO_RESULT, "0"), "C2"), (("0", ZERO_RESULT), "D2")])
def test_result_that_was_never_calculated_is_an_error(path: Path, calculation, cells, cell) -> None:
    rows = [["file", "patient", "label", "opt_out"], ["1.png", "P1", *cells]]
    options = ManifestOptions(consent={"opt_out": "0"})
    assert len(read_records(write_workbook(path, rows, calculation='calcMode="manual"'), options)) == 1
    with pytest.raises(UnreadableData, match=f"never calculated, in {cell};"):
        read_records(write_workbook(path, rows, calculation=calculation), options)


def test_error_below_the_table_counts_only_in_place_of_an_id(path: Path) -> None:
    rows = [["file", "label", "patient", "withdrawn"], ["1.png", "x", "P1", ""]]
    assert len(read_records(write_workbook(path, [*rows, ["", FAILED_FORMULA, "", FAILED_FORMULA]]), ALLOWS_EMPTY)) == 1
    with pytest.raises(UnreadableData, match="in C3;"):
        read_records(write_workbook(path, [*rows, ["", "", FAILED_FORMULA, ""]]), ALLOWS_EMPTY)
