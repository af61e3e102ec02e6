"""An objection excludes its patient, however the manifest or the files name that patient."""

import numpy as np
import pytest

from datavector.data import ImageDataset, ManifestOptions
from datavector.data.index import manifest
from datavector.data.index.row_rules import requested_series
from datavector.data.io.dicom import hash_identifier
from datavector.errors import DataError
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest
from tests.datavector.data.index.test_row_filter import CASES, HEADER, also_for_guests, warnings
from tests.files.dicom import write_dicom

BYSTANDERS = [f"other{number}" for number in range(10)]
FILES = ["a.png", "b.png", "c.png", "patient1/a.png", "patient2/c.png"]


@pytest.fixture
def read(tmp_path):
    """Read rows, followed by ten of consenting patients, so that no objection takes a fifth of the images."""

    def read(*rows, header=HEADER, others="{0}.png,y,{0},yes", **options):
        text = "\n".join([header, *rows, *map(others.format, BYSTANDERS)])
        path = create_manifest(tmp_path, text, *FILES, *(f"{name}.png" for name in BYSTANDERS))
        defaults = {"classes": Classes(("x", "y")), "consent": {"consent": "yes"}}
        return ImageDataset.read(path, ManifestOptions(**defaults | options))

    return read


@pytest.fixture
def dicom_files(tmp_path):
    for name, patient in {"a": "012", "b": "12", "c": "13", **{name: name for name in BYSTANDERS}}.items():
        ids = {"PatientID": patient, "AccessionNumber": f"A{name}", "Modality": "DX"}
        write_dicom(tmp_path / f"d/{name}/{name}.dcm", np.zeros((8, 8), np.uint8), **ids)


def kept(dataset):
    names = [record.path.stem for record in dataset]
    assert {*BYSTANDERS} <= {*names}
    return "".join(name for name in names if name not in BYSTANDERS)


@also_for_guests
@pytest.mark.parametrize(
    ("accepted", "refused"), [("P-1", "p 1"), ("0012", "12.0"), ("12", "\uff11\uff12"), ("0", "00"), ("é", "e\u0301")]
)
@pytest.mark.parametrize("file", ["b.png", "gone.png", "a.png", ""])
def test_objection_excludes_the_patient_in_any_spelling(read, accepted, refused, file, strict):
    dataset = read(f"a.png,x,{accepted},yes", f"{file},x,{refused},pending", "c.png,x,P2,Yes", strict=strict)
    assert (kept(dataset), warnings(dataset)) == ("c", [])


@also_for_guests
@pytest.mark.parametrize(
    ("accepted", "refused", "another"), [("P-006", "p 6", "P-060"), ("P.6", "P06", "Q6"), ("1-11", "1-011", "11-01")]
)
def test_objection_ignores_the_leading_zeros_of_each_number_in_an_id(read, accepted, refused, another, strict):
    rows = f"a.png,x,{accepted},yes", f"gone.png,x,{accepted},yes", f",,{refused},no", f"c.png,x,{another},yes"
    assert kept(read(*rows, strict=strict)) == "c"


@also_for_guests
@pytest.mark.parametrize("column", ["reader", "SeriesDescription", "Einwilligung"])
def test_name_of_the_consent_column_makes_no_difference(read, column, strict):
    options = {"header": f"file,label,patient,{column}", "consent": {column: "yes"}, "classes": CASES}
    assert kept(read("a.png,x,P1,yes", "b.png,x,P1,no", strict=strict, **options)) == ""


@also_for_guests
def test_objection_counts_in_a_second_spelling_of_the_column(read, strict):
    options = {"header": f"{HEADER},Consent", "others": "{0}.png,y,{0},yes,yes"}
    assert kept(read("a.png,x,P1,yes,no", strict=strict, **options)) == ""


@also_for_guests
@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ("a.png,x,P1,yes b.png,x,P1,", "a"),
        ("a.png,x,P1,yes a.png,x,P1, b.png,x,P1,yes", "b"),
        (",,P1,yes ,,P1, a.png,x,P1, b.png,x,P2, c.png,x,,", "a"),
        (",,P1,yes a.png,x,P1, b.png,x,P1,no", ""),
        (",,P1,yes ,,P1,no a.png,x,P1,", ""),
        (",,P1, a.png,x,P1,yes", ""),
        (",,1-11,yes a.png,x,11-1,", ""),
    ],
)
def test_empty_cell_inherits_only_the_yes_of_its_patients_own_row(read, rows, expected, strict):
    assert kept(read(*rows.split(), strict=strict)) == expected


@also_for_guests
def test_empty_cell_may_mean_yes_and_an_objectors_files_may_be_gone(read, strict):
    rows = "a.png,x,P1,", "gone.png,x,P1,", ",,P1,2026-01-02", "c.png,x,P2,", ",,P2,"
    options = {"header": "file,label,patient,withdrawn", "others": "{0}.png,y,{0},", "consent": {"withdrawn": ""}}
    assert kept(read(*rows, strict=strict, **options)) == "c"


def test_row_with_a_label_passes_no_yes_on(read):
    one_hot = {"header": "file,x,y,patient,ok", "others": "{0}.png,0,1,{0},1", "consent": {"ok": "1"}}
    assert kept(read(",,,P1,1", "a.png,1,0,P1,", classes=Classes(), **one_hot)) == "a"
    with pytest.raises(DataError, match="row 2: no file is named"):
        read(",1,0,P1,1", "a.png,1,0,P1,", **one_hot)
    with pytest.raises(DataError, match="row 2: no file is named"):
        read(",x,P1,yes", "a.png,x,P1,")


@pytest.mark.usefixtures("dicom_files")
@pytest.mark.parametrize(
    ("patient", "objection"),
    [
        ("", "d/b/b.dcm,x,"),
        ("", "d/b,x,"),
        ("", ",,12"),
        ("", f",,{hash_identifier('012')}"),
        ("", "d/b/b.dcm,x,P1"),
        ("P1", "d/b/b.dcm,x,"),
    ],
)
def test_objectors_are_found_by_dicom_headers(read, patient, objection):
    assert kept(read(f"d/a/a.dcm,x,{patient},yes", "d/c/c.dcm,x,,yes", f"{objection},no")) == "c"


@pytest.mark.usefixtures("dicom_files")
def test_objection_to_one_study_excludes_its_patients_others(read):
    options = {"header": "AccessionNumber,label,consent", "others": "A{},y,yes"}
    assert kept(read("Aa,x,yes", "Ab,x,no", "Ac,x,yes", **options)) == "c"
    rows = "d,x,Aa,yes", "d,x,Ab,no", "d,x,Ac,yes"
    assert kept(read(*rows, header="file,label,study,consent", others="d,y,A{},yes", classes=CASES)) == "c"


def test_case_without_an_id_stands_for_its_patient(read):
    rows = "a.png,x,S1,yes", "b.png,x,S1,no", "c.png,x,S2,yes"
    assert kept(read(*rows, header="file,label,study,consent", classes=CASES)) == "c"


def test_hidden_row_passes_no_yes_on(read, monkeypatch):
    read_sheets = manifest.read_sheets
    monkeypatch.setattr(manifest, "read_sheets", lambda path: [next(read_sheets(path))._replace(hidden_rows={2})])
    with pytest.raises(DataError, match="row 2: hidden"):
        read(",,P1,yes", "a.png,x,P1,")


def test_objectors_are_found_by_folders_and_lesions(read):
    assert kept(read("patient1/a.png,x,,yes", "patient1/gone.png,x,,no", "patient2/c.png,x,,yes")) == "c"
    rows = "a.png,x,L1,yes,", "b.png,x,L1,,P1", "c.png,x,L2,no,P1"
    assert kept(read(*rows, header="file,label,lesion,consent,group")) == ""


@pytest.mark.usefixtures("dicom_files")
@pytest.mark.parametrize("objection", [",,", "gone.dcm,x,", "damaged.dcm,x,", "b.png,x,1.2E+05"])
@also_for_guests
def test_objection_of_an_unknown_patient_is_an_error(read, tmp_path, objection, strict):
    (tmp_path / "damaged.dcm").touch()
    patient = "P1" if strict else ""
    with pytest.raises(DataError, match=r"row 2: .*patient"):
        read(f"{objection},no", f"d/a/a.dcm,x,{patient},yes", f"d/c/c.dcm,x,{patient},yes", strict=strict)


@also_for_guests
def test_objection_that_takes_over_a_fifth_is_an_error_unless_all_its_rows_refuse(read, strict):
    rows = [f"{name}.png,x,unknown,yes" for name in "abc"]
    with pytest.raises(DataError, match=r"row 5: .* over a fifth"):
        read(*rows, "gone.png,x,unknown,no", strict=strict)
    assert kept(read(*rows[:2], "gone.png,x,unknown,no", strict=strict)) == ""
    assert kept(read(*(row.replace("yes", "no") for row in rows), strict=strict)) == ""


def test_without_ids_consent_is_read_for_each_image(read):
    dataset = read("a.png,x,yes", "b.png,x,no", header="file,label,consent", others="{}.png,y,yes")
    assert kept(dataset) == "a"
    assert "for each image, as there are no patient IDs" in dataset.consent
    assert not warnings(dataset)


@pytest.mark.parametrize(
    ("column", "rows"), [("patient", "a.png,x,P1,yes b.png,x,,no"), ("MRN", "patient1,x,7,yes patient2,x,7,no")]
)
def test_objection_without_an_id_warns_if_other_images_have_one(read, column, rows):
    dataset = read(*rows.split(), header=f"file,label,{column},consent")
    (warning,) = warnings(dataset)
    assert kept(dataset) == "a"
    assert all(words in warning for words in ("without a patient ID", "row 3"))


@also_for_guests
def test_line_on_consent_lists_the_unused_columns(read, strict):
    line = read(header=f"{HEADER},opt_out,view", select={"view": ""}, strict=strict).consent
    assert line == "Consent is read for each patient: it is given if 'consent' is 'yes'. Unused columns: 'opt_out'."


@also_for_guests
@pytest.mark.parametrize(("file", "expected"), [("a.png", ""), ("b.png", "a")])
def test_filter_with_both_answers_warns_and_names_the_new_settings(read, file, expected, strict):
    dataset = read("a.png,x,P1,yes", f"{file},x,P1,no", consent={}, filters={"consent": "yes"}, strict=strict)
    (warning,) = warnings(dataset)
    assert kept(dataset) == expected
    assert all(words in warning for words in ("row 3", "'consent'", "data.consent", "data.select"))
    assert "withdraw" not in warning


@also_for_guests
def test_consent_without_its_column_is_an_error(read, strict):
    with pytest.raises(DataError, match="research"):
        read(consent={"research": ""}, strict=strict)


def test_consent_without_a_manifest_is_an_error(write_image, tmp_path):
    write_image("x/a.png")
    with pytest.raises(DataError, match=r"data\.consent on 'ok' cannot be applied"):
        ImageDataset.read(tmp_path, ManifestOptions(consent={"ok": ""}))


def test_selected_series_do_not_widen_those_of_a_filter():
    def series(selected, **filters):
        return requested_series(ManifestOptions(classes=CASES, select={"SeriesDescription": selected}, filters=filters))

    assert (series("T1|T2"), series("T1|T2", SeriesDescription="t2|DWI")) == ("T1|T2", "T2")
    with pytest.raises(DataError, match="different series"):
        series("T1", SeriesDescription="T2")


def test_refusal_without_an_id_takes_the_patient_of_an_unselected_row_for_its_file(read):
    rows = "a.png,x,P1,yes,PA", "b.png,x,P1,yes,LL", "b.png,x,,no,LL", "c.png,x,P2,yes,PA"
    dataset = read(*rows, header=f"{HEADER},view", others="{0}.png,y,{0},yes,PA", select={"view": "PA"})
    assert kept(dataset) == "c"


def test_objection_excludes_the_images_without_an_id_in_the_patients_case(read):
    rows = "a.png,x,P1,yes,S1", "b.png,x,,yes,S1", "c.png,x,P1,no,S2"
    assert kept(read(*rows, header=f"{HEADER},study", others="{0}.png,y,{0},yes,{0}", classes=CASES)) == ""


@pytest.mark.parametrize("refusals", [1, 3])
def test_rows_that_would_inherit_a_yes_count_towards_the_fifth(read, refusals):
    with pytest.raises(DataError, match=r"row 2: .* 5 images .*over a fifth"):
        read(*[",,unknown,no"] * refusals, *(f"{file},x,unknown," for file in FILES))


def test_refusal_without_a_file_that_matches_nobody_is_named(read):
    dataset = read(",,Q1,no", ",,P2,no", ",,P2,no", ",,P3,no", "a.png,x,P1,yes", "b.png,x,P2,yes", "c.png,x,P3,")
    assert kept(dataset) == "a"
    assert any("excludes no further image: row 2." in note for note in dataset.notes)
