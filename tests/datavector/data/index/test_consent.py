"""An objection excludes its patient, however the manifest or the files name that patient."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.data import ImageDataset, ManifestOptions
from datavector.data.image_identity import ANY_INPUT, KnownFiles
from datavector.data.index import manifest
from datavector.data.index.row_rules import UnreadConsent
from datavector.data.patient_identity import hash_identifier
from datavector.errors import DataError
from datavector.labels import Classes
from datavector.utils import names
from tests.datavector.data.index.manifests import create_manifest
from tests.datavector.data.index.test_refusals import CASES, HEADER, warnings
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
    patients = {"a": "012", "b": "12", "c": "13", **{name: name for name in BYSTANDERS}}
    for colour, (name, patient) in enumerate(patients.items()):
        ids = {"PatientID": patient, "AccessionNumber": f"A{name}", "Modality": "DX"}
        write_dicom(tmp_path / f"d/{name}/{name}.dcm", np.full((8, 8), colour, np.uint8), **ids)


def kept(dataset):
    stems = [record.path.stem for record in dataset]
    assert {*BYSTANDERS} <= {*stems}
    return "".join(name for name in stems if name not in BYSTANDERS)


@pytest.mark.parametrize(
    ("accepted", "refused"), [("P-1", "p 1"), ("0012", "12.0"), ("12", "\uff11\uff12"), ("0", "00"), ("é", "e\u0301")]
)
@pytest.mark.parametrize("file", ["b.png", "gone.png", "a.png", ""])
def test_objection_excludes_the_patient_in_any_spelling(read, accepted, refused, file):
    dataset = read(f"a.png,x,{accepted},yes", f"{file},x,{refused},pending", "c.png,x,P2,Yes")
    assert (kept(dataset), warnings(dataset)) == ("c", [])


@pytest.mark.parametrize(
    ("accepted", "refused", "another"), [("P-006", "p 6", "P-060"), ("P.6", "P06", "Q6"), ("1-11", "1-011", "11-01")]
)
def test_objection_ignores_the_leading_zeros_of_each_number_in_an_id(read, accepted, refused, another):
    rows = f"a.png,x,{accepted},yes", f"gone.png,x,{accepted},yes", f",,{refused},no", f"c.png,x,{another},yes"
    assert kept(read(*rows)) == "c"


@pytest.mark.parametrize(("joins_ids", "expected"), [(True, "c"), (False, "ac")])
@pytest.mark.parametrize(("accepted", "refused"), [("12_R", "12_L"), ("12 right", "012"), ("007", "7")])
def test_objection_reaches_the_other_side_unless_joining_is_off(read, accepted, refused, joins_ids, expected):
    rows = f"a.png,x,{accepted},yes", f"b.png,x,{refused},no", "c.png,x,13_R,yes"
    assert kept(read(*rows, joins_ids=joins_ids)) == expected


@pytest.mark.usefixtures("dicom_files")
@pytest.mark.parametrize("placeholder", ["unknown", "ANONYMOUS", "xxx"])
def test_objector_under_a_placeholder_is_found_by_the_header_or_is_an_error(read, placeholder):
    rows = "d/a/a.dcm,x,P1,yes", f"d/b/b.dcm,x,{placeholder},no", f"d/c/c.dcm,x,{placeholder},yes"
    assert kept(read(*rows, others="d/{0}/{0}.dcm,y,{0},yes")) == "c"
    with pytest.raises(DataError, match="row 2: a patient objects, but cannot be found"):
        read(f"b.png,x,{placeholder},no")


@pytest.mark.parametrize("column", ["reader", "SeriesDescription", "Einwilligung"])
def test_name_of_the_consent_column_makes_no_difference(read, column):
    options = {"header": f"file,label,patient,{column}", "consent": {column: "yes"}, "classes": CASES}
    assert kept(read("a.png,x,P1,yes", "b.png,x,P1,no", **options)) == ""


def test_objection_counts_in_a_second_spelling_of_the_column(read):
    options = {"header": f"{HEADER},Consent", "others": "{0}.png,y,{0},yes,yes"}
    assert kept(read("a.png,x,P1,yes,no", **options)) == ""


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
def test_empty_cell_inherits_only_the_yes_of_its_patients_own_row(read, rows, expected):
    assert kept(read(*rows.split())) == expected


def test_empty_cell_may_mean_yes_and_an_objectors_files_may_be_gone(read):
    rows = "a.png,x,P1,", "gone.png,x,P1,", ",,P1,2026-01-02", "c.png,x,P2,", ",,P2,"
    options = {"header": "file,label,patient,withdrawn", "others": "{0}.png,y,{0},", "consent": {"withdrawn": ""}}
    assert kept(read(*rows, **options)) == "c"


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
    rows = f"d/a/a.dcm,x,{patient},yes", "d/c/c.dcm,x,,yes", f"{objection},no"
    assert kept(read(*rows, others="d/{0}/{0}.dcm,y,{0},yes")) == "c"


@pytest.mark.usefixtures("dicom_files")
def test_objection_to_one_study_excludes_its_patients_others(read):
    options = {"header": "AccessionNumber,label,consent", "others": "A{},y,yes"}
    assert kept(read("Aa,x,yes", "Ab,x,no", "Ac,x,yes", **options)) == "c"
    rows = "d,x,Aa,yes", "d,x,Ab,no", "d,x,Ac,yes"
    assert kept(read(*rows, header="file,label,study,consent", others="d,y,A{},yes", classes=CASES)) == "c"


def test_hidden_row_passes_no_yes_on(read, monkeypatch):
    read_sheets = manifest.read_sheets
    monkeypatch.setattr(
        manifest, "read_sheets", lambda *arguments: [read_sheets(*arguments)[0]._replace(hidden_rows={2})]
    )
    with pytest.raises(DataError, match="row 2: hidden"):
        read(",,P1,yes", "a.png,x,P1,")


def test_objectors_are_found_by_their_lesions(read):
    rows = "a.png,x,L1,yes,", "b.png,x,L1,,P1", "c.png,x,L2,no,P1"
    options = {"header": "file,label,lesion,consent,group", "others": "{0}.png,y,{0},yes,{0}"}
    assert kept(read(*rows, **options)) == ""
    with pytest.raises(DataError, match="row 5: a patient objects, but cannot be found"):
        read(*rows[:2], "c.png,x,L2,yes,P1", "gone.png,x,L3,no,", **options)


@pytest.mark.usefixtures("dicom_files")
@pytest.mark.parametrize("objection", [",,", "gone.dcm,x,", "damaged.dcm,x,", "b.png,x,1.2E+05"])
def test_objection_of_an_unknown_patient_is_an_error(read, tmp_path, objection):
    (tmp_path / "damaged.dcm").touch()
    with pytest.raises(DataError, match=r"row 2: .*patient"):
        read(f"{objection},no", "d/a/a.dcm,x,,yes", "d/c/c.dcm,x,,yes")


def test_objection_that_takes_over_a_fifth_is_an_error_unless_all_its_rows_refuse(read):
    rows = [f"{name}.png,x,0,yes" for name in "abc"]
    with pytest.raises(DataError, match=r"row 5: .* over a fifth"):
        read(*rows, "gone.png,x,0,no")
    assert kept(read(*rows[:2], "gone.png,x,0,no")) == ""
    assert kept(read(*(row.replace("yes", "no") for row in rows))) == ""


def test_images_need_no_ids_until_a_patient_objects(read):
    options = {"header": "file,label,consent", "others": "{}.png,y,yes"}
    dataset = read("a.png,x,yes", "b.png,x,", **options)
    assert (kept(dataset), warnings(dataset)) == ("a", [])
    assert "for each image, as there are no patient IDs" in dataset.consent
    with pytest.raises(DataError, match="row 3: a patient objects, but cannot be found"):
        read("a.png,x,yes", "b.png,x,no", **options)


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        ("a.png,x,P1,yes b.png,x,,no", "row 3: a patient objects, but cannot be found"),
        ("a.png,x,,yes b.png,x,P1,no", "row 2: the image has no patient ID"),
        ("patient1/a.png,x,,yes patient1/gone.png,x,,no", "row 3: a patient objects"),
    ],
)
def test_objection_that_may_miss_an_image_is_an_error(read, rows, problem):
    with pytest.raises(DataError, match=problem):
        read(*rows.split())


def test_line_on_consent_lists_the_unused_columns(read):
    line = read(header=f"{HEADER},research,view", select={"view": ""}).consent
    assert line.endswith("\nUnused columns: 'research'.")


def test_consent_without_its_column_is_an_error(read):
    with pytest.raises(DataError, match="research"):
        read(consent={"research": ""})


def test_consent_without_a_manifest_is_an_error(write_image, tmp_path):
    write_image("x/a.png")
    with pytest.raises(DataError, match=r"data\.consent on 'ok' cannot be applied"):
        ImageDataset.read(tmp_path, ManifestOptions(consent={"ok": ""}))


def test_refusal_without_an_id_takes_the_patient_of_an_unselected_row_for_its_file(read):
    rows = "a.png,x,P1,yes,PA", "b.png,x,P1,yes,LL", "b.png,x,,no,LL", "c.png,x,P2,yes,PA"
    dataset = read(*rows, header=f"{HEADER},view", others="{0}.png,y,{0},yes,PA", select={"view": "PA"})
    assert kept(dataset) == "c"


def test_case_with_an_image_without_an_id_is_an_error(read):
    rows = "a.png,x,P1,yes,S1", "b.png,x,,yes,S1", "c.png,x,P1,no,S2"
    with pytest.raises(DataError, match="consent is read for each case"):
        read(*rows, header=f"{HEADER},study", others="{0}.png,y,{0},yes,{0}", classes=CASES)


@pytest.mark.parametrize("refusals", [1, 3])
def test_rows_that_would_inherit_a_yes_count_towards_the_fifth(read, refusals):
    with pytest.raises(DataError, match=r"row 2: .* 5 images .*over a fifth"):
        read(*[",,0,no"] * refusals, *(f"{file},x,0," for file in FILES))


def test_refusal_without_a_file_that_matches_nobody_is_named(read):
    dataset = read(",,Q1,no", ",,P2,no", ",,P2,no", ",,P3,no", "a.png,x,P1,yes", "b.png,x,P2,yes", "c.png,x,P3,")
    assert kept(dataset) == "a"
    assert any("1 objection matches no image: row 2." in note for note in dataset.notes)


# --- The report


def test_report_counts_each_value_and_its_summary_quotes_none(read):
    rows = "a.png,x,P1,Y", "b.png,x,P2,no", "c.png,x,P3,", ",,P4,Yes", "patient1/a.png,x,P4,", ",,P5,no"
    dataset = read(*rows)
    assert dataset.consent.splitlines() == [
        "Consent is read for each patient, by the column 'patient': it is given if 'consent' is 'yes'.",
        "'consent' is read as consent in 11 rows ('yes': 10, 'Yes': 1), as the consent of the patient's own row in "
        "1 row (empty: 1), as an objection in 3 rows ('no': 2, 'Y': 1), as no answer in 1 row (empty: 1).",
        "3 objections, of which 2 match an image.",
    ]
    assert "as an objection in 3 rows, as no answer in 1 row." in dataset.consent.summary
    (warning,) = warnings(dataset)
    assert warning.startswith("1 row counts as an objection")
    assert "'Y'" not in " ".join([dataset.consent.summary, *dataset.notes])


@pytest.mark.parametrize(("yes", "answer", "warns"), [("|no", "FALSE", True), ("|no", "yes", False), ("1", "ja", True)])
def test_objection_in_another_word_for_consent_causes_a_warning(read, yes, answer, warns):
    dataset = read(f"a.png,x,P1,{answer}", others=f"{{0}}.png,y,{{0}},{yes.split('|')[0]}", consent={"consent": yes})
    assert (kept(dataset), bool(warnings(dataset))) == ("", warns)


def test_report_shows_few_values_of_a_shifted_column_and_no_long_one(read):
    rows = [f"a.png,x,P1,Doe {number}" for number in range(40)] + 3 * ["a.png,x,P1,Jane Doe of 12 High Street"]
    report = read(*rows).consent
    assert (report.count("Doe"), report.summary.count("Doe")) == (6, 0)
    assert "35 other values: 37" in report


@pytest.mark.usefixtures("dicom_files")
@pytest.mark.parametrize(
    ("header", "others", "options", "scope"),
    [
        ("file,lesion_id", "{0}.png,{0}", {}, "lesion, by the column 'lesion_id'"),
        (
            "file,Fallnummer",
            "{0}.png,{0}",
            {"columns": {"patient": "Fallnummer"}},
            "patient, by the column 'Fallnummer'",
        ),
        ("file,Case", "{0}.png,{0}", {"columns": {"patient": "Case"}}, "patient, by the column 'Case'"),
        ("file,MRN", "{0}.png,{0}", {"columns": {"patient": "MRN"}}, "patient, by the column 'MRN'"),
        ("file,study_id", "{0}.png,{0}", {"columns": {"patient": "study_id"}}, "patient, by the column 'study_id'"),
        ("file,lesion,group", "{0}.png,{0},{0}", {"columns": {"patient": "group"}}, "patient, by the column 'group'"),
        ("file,study", "{0}.png,{0}", {"classes": CASES}, "case, by the column 'study'"),
        ("file", "d/{0}/{0}.dcm", {}, "patient, by the DICOM PatientID"),
        ("AccessionNumber", "A{0}", {}, "patient, by the DICOM PatientID"),
        ("file", "photos/{0}", {}, "folder, by its name"),
        ("Auftrag", "photos/{0}", {"columns": {"study": "Auftrag"}}, "examination, by the column 'Auftrag'"),
        ("file,Naevus", "{0}.png,{0}", {"columns": {"lesion": "Naevus"}}, "lesion, by the column 'Naevus'"),
    ],
)
def test_report_names_what_stands_for_a_patient_and_less_is_an_error(read, tmp_path, header, others, options, scope):
    create_manifest(tmp_path, "", *(f"photos/{name}/{name}.png" for name in BYSTANDERS))
    options = {"header": f"{header},label,consent", "others": f"{others},y,yes", **options}
    if scope.startswith("patient"):
        assert read(**options).consent.startswith(f"Consent is read for each {scope}")
    else:
        with pytest.raises(DataError, match=f"consent is read for each {scope}.*data.columns.patient"):
            read(**options)


def test_report_counts_the_images_without_a_patient_apart(read):
    report = read("a.png,x,,yes").consent
    assert "column 'patient' (10 images), and for each image, as there are no patient IDs (1 image):" in report


@pytest.mark.usefixtures("dicom_files")
@pytest.mark.parametrize(
    ("header", "others", "objection", "options"),
    [
        ("file,patient", "{0}.png,{0}", ",{}", {}),
        ("file,patient", "d/{0}/{0}.dcm,", ",{}", {}),
        ("patient", "{0}", "{}", {}),
        ("patient", "{0}", "{}", {"classes": CASES}),
    ],
)
def test_ten_objections_without_any_match_cause_a_warning(read, header, others, objection, options):
    def read_objections(*patients):
        rows = [f"{objection.format(patient)},,no" for patient in patients]
        return read(*rows, header=f"{header},label,consent", others=f"{others},y,yes", **options)

    strangers = [f"999 {number}" for number in range(10)]
    (warning,) = warnings(read_objections(*strangers))
    assert warning.startswith("10 objections, of which 0 match an image")
    assert not warnings(read_objections(*strangers[:9]))
    dataset = read_objections(*strangers, "other1", "other1")
    assert (len(dataset), warnings(dataset)) == (9, [])
    assert "12 objections, of which 2 match an image" in dataset.consent


@pytest.mark.parametrize(
    "column",
    [
        *("consent_withdrawn", "Date consent withdrawn", "OptOut", "Widerspruch", "Refused", "WithdrawnDate"),
        *("WITHDRAWNFLAG", "withdrawal_date", "date_of_withdrawal", "refusal_date", "patient_refused", "revoked_at"),
    ],
)
def test_unread_column_beside_a_configured_one_is_an_error_unless_ignored(read, column):
    options = {"header": f"{HEADER},{column},consent_date,withdrawal_time"}
    with pytest.raises(UnreadConsent, match=f"no setting reads {column!r} as consent.*data.consent.*ignore_columns"):
        read("a.png,x,P1,yes", **options)
    assert kept(read("a.png,x,P1,yes", ignore_columns=[column.upper()], **options)) == "a"


def test_selected_column_that_speaks_of_consent_is_to_be_renamed(read):
    with pytest.raises(UnreadConsent, match=r"rename it, also in data\.select"):
        read("a.png,x,P1,yes,3", header=f"{HEADER},consent_form_version", select={"consent_form_version": "3"})
    assert len(read("a.png,x,P1,yes,3", header=f"{HEADER},form_version", select={"form_version": "3"})) == 1


@pytest.mark.parametrize("answer", ["yes", "no", ""])
@pytest.mark.parametrize("select", [{}, {"consent": "yes|no|"}])
def test_unread_column_is_an_error_whatever_its_values(read, answer, select):
    with pytest.raises(UnreadConsent):
        read(others=f"{{0}}.png,y,{{0}},{answer}", consent={}, select=select)


def test_column_for_consent_cannot_be_ignored_too(read):
    with pytest.raises(DataError, match=r"data\.consent reads the column 'consent', which is declared irrelevant"):
        read(ignore_columns=["Consent"])


@pytest.mark.parametrize("row", [",,,yes", ",x,,", "NA,NA,NA,yes", ",#N/A,,#N/A"])
def test_row_without_file_and_patient_is_no_data(read, row):
    assert kept(read("a.png,x,P1,yes", row)) == "a"


@pytest.mark.parametrize("row", ["#REF!,x,,yes,", ",x,#N/A,yes,", ",x,,yes,S1", ",,,no,"])
def test_row_with_an_error_value_a_study_or_an_objection_is_data(read, row):
    with pytest.raises(DataError, match="row 2: "):
        read(row, header=f"{HEADER},study")


def test_finding_that_may_continue_the_row_above_is_an_error(read):
    with pytest.raises(DataError, match="row 3: no file is named"):
        read("a.png,x,P1,yes", ",y,,yes", classes=Classes(is_multilabel=True))


def test_error_for_a_value_that_no_row_has_lists_the_values_but_not_in_a_log(read, monkeypatch):
    monkeypatch.setattr(names, "_labels_are_redacted", False)
    with pytest.raises(DataError, match=r"is 'WAHR' \(the rows in question have 'yes': 10, 'Doe': 1\)"):
        read("a.png,x,P1,Doe", consent={"consent": "WAHR"})
    names.redact_labels()
    with pytest.raises(DataError, match="`datavector check` lists its values") as error:
        read("a.png,x,P1,Doe", consent={"consent": "WAHR"})
    assert "Doe" not in str(error.value)


# --- Copies


@pytest.fixture
def copies(tmp_path):
    """The DICOM files a and b have the same pixels, as have those of six bystanders."""
    colours = {"a": 1, "b": 1, "c": 2, "e": 3} | {name: max(15, number + 10) for number, name in enumerate(BYSTANDERS)}
    for name, colour in colours.items():
        write_dicom(tmp_path / f"d/{name}.dcm", colour * np.eye(8, dtype=np.uint8), PatientID=name, Modality="DX")


@pytest.mark.usefixtures("copies")
@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ("d/a.dcm,x,P1,no,PA", ""),
        ("d/a,x,P1,no,PA", ""),
        ("d/a.dcm,x,,no,PA", ""),
        ("d/a.dcm,x,P1,yes,PA d/e.dcm,x,p-1,no,PA", ""),
        ("d/a.dcm,x,P1,,PA ,,P1,no,", ""),
        ("d/a,x,P1,yes,LL ,,P1,no,", ""),
        ("d/a.dcm,x,,,PA ,,a,no,", ""),
        ("d/a.dcm,x,P1,,PA", "bc"),
        ("d/a.dcm,x,P1,yes,LL", "bc"),
        ("d/e.dcm,x,P1,no,PA", "bc"),
    ],
)
def test_objection_excludes_the_patient_who_has_a_copy(read, rows, expected):
    options = {"header": f"{HEADER},view", "others": "{0}.png,y,{0},yes,PA", "select": {"view": "PA"}}
    dataset = read("d/b.dcm,x,P2,yes,PA", "d/c.dcm,x,P2,yes,PA", *rows.split(), **options)
    assert kept(dataset) == expected
    assert any("row 2 (objection in row" in warning for warning in warnings(dataset)) == (not expected)


@pytest.mark.usefixtures("copies")
def test_copy_is_found_in_a_list_of_patients(read):
    assert kept(read("a,x,no", "b,x,yes", "c,x,yes", header="patient,label,consent", others="{},y,yes")) == "c"


@pytest.mark.parametrize(("pattern", "expected"), [(np.eye(8), ""), (np.ones((8, 8)), "b")])
def test_copy_excludes_its_whole_case_unless_it_is_blank(read, tmp_path, pattern, expected):
    for name, colour in {"p/a": 1, "q/b": 1, "q/c": 2}.items():
        create_manifest(tmp_path, "", f"{name}.png")
        Image.fromarray((colour * pattern).astype(np.uint8)).save(tmp_path / f"{name}.png")
    assert kept(read("p,x,P1,no", "q,x,P2,yes", classes=CASES)) == expected


@pytest.mark.usefixtures("copies")
@pytest.mark.parametrize(("sharing", "left"), [(5, 5), (6, 9)])
def test_image_of_more_than_five_patients_has_no_copies(read, tmp_path, sharing, left):
    for name in BYSTANDERS[sharing:6]:
        shutil.copy(tmp_path / "d/c.dcm", tmp_path / f"d/{name}.dcm")
    assert len(read(",,other0,no", others="d/{0}.dcm,y,{0},yes")) == left


@pytest.mark.usefixtures("copies")
@pytest.mark.parametrize("spoil", [Path.unlink, lambda path: path.write_bytes(path.read_bytes()[:-9])])
def test_agent_remembers_the_copy_of_a_file_that_is_deleted_or_damaged(read, tmp_path, spoil):
    def look(answer):
        files = KnownFiles.load(tmp_path / "files.json")
        dataset = read(f"d/a.dcm,x,P1,{answer}", "d/b.dcm,x,P2,yes", digest_files=files.digest_files)
        dataset.identified(ANY_INPUT, files)
        files.forget_others()
        return kept(dataset)

    assert look("yes") == "ab"
    spoil(tmp_path / "d/a.dcm")
    assert [look("no"), look("no")] == ["", ""]


@pytest.mark.usefixtures("copies")
def test_image_that_had_the_name_of_a_refused_file_is_no_copy(read, tmp_path):
    files = KnownFiles.load(tmp_path / "files.json")
    read("d/a.dcm,x,P1,yes").identified(ANY_INPUT, files)
    (tmp_path / "d/a.dcm").rename(tmp_path / "d/e.dcm")
    for _ in range(2):
        files = KnownFiles.load(tmp_path / "files.json")
        dataset = read("d/e.dcm,x,P1,yes", "d/a.dcm,x,P2,no", digest_files=files.digest_files)
        assert kept(dataset.identified(ANY_INPUT, files)) == "e"
