"""A row without an answer for `data.consent` excludes its images, whatever other rows say."""

import numpy as np
import pytest

from datavector.data import ImageDataset, ManifestOptions
from datavector.data.index import dicom_headers
from datavector.data.input_errors import WarningNote
from datavector.errors import DataError
from datavector.labels import Classes, multilabel_classes
from tests.files.dicom import write_dicom

CASES = Classes(("x", "y"), max_images=9)
DEFAULTS = {"classes": Classes(("x", "y")), "consent": {"consent": "yes"}}
HEADER = "file,label,patient,consent"
ACCEPTED = ("p/a.png,x,P1,yes", "q/c.png,y,P2,yes")


@pytest.fixture
def read(tmp_path, write_image):
    for name in ("p/a.png", "p/b.png", "q/c.png"):
        write_image(name)

    def read(*lines, **options):
        (tmp_path / "rows.csv").write_text("\n".join(lines))
        return ImageDataset.read(tmp_path / "rows.csv", ManifestOptions(**DEFAULTS | options))

    return read


@pytest.fixture
def studies(tmp_path):
    """Studies 1 and 2 of patient 0123456, on 1 February and 2 January, and study 3 of patient 8."""
    for number, patient, date in ((1, "0123456", "20260201"), (2, "0123456", "20260102"), (3, "8", "20260320")):
        ids = {"PatientID": patient, "StudyInstanceUID": f"1.{number}", "AccessionNumber": f"50{number}"}
        write_dicom(tmp_path / f"d/{number}.dcm", np.zeros((8, 8), np.uint8), StudyDate=date, Modality="DX", **ids)


def kept(dataset):
    return " ".join(f"{path.stem}{frame or ''}" for record in dataset for path, frame in record.image_refs)


def warnings(dataset):
    return [note for note in dataset.notes if isinstance(note, WarningNote)]


@pytest.mark.parametrize(
    "name",
    ["p/a.png", "P\\A.PNG", "./p/a", "q/../p/a.png", "{}/p/a.png", "D:\\e\\p\\a.png", "a.png", "link/a.png", "p/", ""],
)
def test_refusal_wins_in_any_spelling(read, tmp_path, name):
    (tmp_path / "link").symlink_to("p")
    dataset = read(HEADER, *ACCEPTED, f"{name.format(tmp_path)},,P1,")
    assert kept(dataset) == "c"
    (warning,) = warnings(dataset)
    assert "row 4 overrides row 2" in warning
    assert "P1" not in warning


@pytest.mark.parametrize("name", ["p/b.png", "gone/a.png", "rows.csv", "", "a", "/", "n" * 300 + "/a.png"])
def test_invalid_or_unrelated_refusal_changes_nothing(read, name):
    dataset = read(HEADER, *ACCEPTED, f"{name},nonsense,,")
    assert kept(dataset) == "a c"
    assert not warnings(dataset)


@pytest.mark.parametrize(
    ("accepted", "refused", "expected"),
    [
        ("p q", "p/a.png", "b c"),
        ("p q", "a", "a b c"),
        ("a b c", "p/a.png b", "c"),
        ("p/../q/c.png", "p", "c"),
        ("D:/e/p/a.png D:/e/q/c.png", "D:/e/p E:/1.png E:/2.png E:/3.png", "c"),
        ("D:/e/p/a.png D:/e/q/c.png", "D:/e/gone/p/a.png", "a c"),
    ],
)
def test_accepted_rows_alone_decide_how_paths_resolve(read, tmp_path, accepted, refused, expected):
    rows = [f"{name},x,P1,yes" for name in accepted.split()] + [f"{name},x,P1," for name in refused.split()]
    assert kept(read(HEADER, *rows, root=tmp_path)) == expected


def test_ambiguous_name_excludes_every_match(read, write_image):
    write_image("p/a.jpg")
    assert kept(read(HEADER, *ACCEPTED, "p/a.jpg,x,P1,yes", "p/a,x,P1,")) == "c"


@pytest.mark.parametrize(
    ("accepted", "refused", "expected"), [(1, 2, "a1 c"), (1, 1, "c"), (1, "", "c"), ("", 2, "c"), (1, "two", "c")]
)
def test_only_different_frames_do_not_conflict(read, accepted, refused, expected):
    rows = f"p/a.png,x,P1,,{refused}", f"p/a.png,x,P1,yes,{accepted}", "q/c.png,y,P2,yes,"
    assert kept(read(f"{HEADER},frame", *rows)) == expected


@pytest.mark.usefixtures("studies")
@pytest.mark.parametrize(
    ("column", "accepted", "refused", "expected"),
    [
        ("PatientID", "0123456 8", "0123456", "3"),
        ("PatientID", "0123456 8", "123456.0", "3"),
        ("PatientID", "0123456 8", "1.23E+05", "3"),
        ("PatientID", "0123456 8", "501 502 503", "1 2 3"),
        ("AccessionNumber", "501 502 503", "502", "1 3"),
        ("StudyInstanceUID", "1.1 1.2 1.3", "1.2", "1 3"),
        ("study", "501 502 503", "1.2", "1 3"),
    ],
)
def test_refusal_wins_in_a_list_of_ids(read, column, accepted, refused, expected):
    rows = [f"{name},x,yes" for name in accepted.split()] + [f"{name},," for name in refused.split()]
    dataset = read(f"{column},label,consent", *rows)
    assert kept(dataset) == expected
    assert len(warnings(dataset)) == (expected != "1 2 3")


@pytest.mark.usefixtures("studies")
@pytest.mark.parametrize(
    ("accepted", "other_patient", "refused", "expected"),
    [
        pytest.param("1.2.2026", "20.3.2026", "2.1.2026", "1 3", id="another study"),
        pytest.param("2/1/2026", "3/20/2026", "2/1/2026", "3", id="the same study"),
        pytest.param("1.2.2026", "20.3.2026", "9.9.2026", "3", id="no study"),
        pytest.param("1.2.2026", "20.3.2026", "", "3", id="no date"),
        pytest.param("", "", "2026-01-02", "1 3", id="only the refusal is dated"),
        pytest.param("", "", "2.1.2026", "3", id="ambiguous order"),
        pytest.param("", "2025-05-05", "2026-01-02", "3", id="form signed on the day of a study"),
    ],
)
def test_only_a_study_date_limits_a_refusal(read, accepted, other_patient, refused, expected):
    rows = f"0123456,x,yes,{accepted}", f"8,y,yes,{other_patient}", f"0123456,x,,{refused}"
    assert kept(read("PatientID,label,consent,date", *rows)) == expected


@pytest.mark.usefixtures("studies")
@pytest.mark.parametrize("accepted", ["d", "d/1.dcm"])
@pytest.mark.parametrize(("study", "expected"), [("1.2", "1 c"), ("501", "c"), ("1.9", "c"), ("", "c")])
def test_only_a_study_in_the_folder_limits_its_refusal(read, accepted, study, expected):
    rows = f"{accepted},x,P1,yes,1.1", "q,y,P2,yes,", f"d,x,P1,,{study}"
    assert kept(read(f"{HEADER},study", *rows, classes=CASES)) == expected


def test_case_keeps_its_other_images(read):
    assert kept(read(HEADER, "p,x,P1,yes", "p/a.png,x,P1,", classes=CASES)) == "b"


@pytest.mark.usefixtures("studies")
def test_files_of_refused_paths_are_not_opened(read, monkeypatch):
    monkeypatch.delattr(dicom_headers, "read_dicom_info")
    assert kept(read(HEADER, *ACCEPTED, "d,x,P3,", "d/1.dcm,x,P3,", classes=CASES)) == "a c"


@pytest.mark.parametrize(("column", "columns"), [("reader", {}), ("rad_id", {}), ("Arzt", {"reader": "Arzt"})])
def test_selected_reader_chooses_a_row_but_hides_no_refusal(read, column, columns):
    rows = "p/a.png,x,P1,yes,R1", "p/a.png,y,P1,,R2", "q/c.png,x|no y,P2,yes,R1", "q/c.png,y,P2,yes,R2"
    options = {"select": {column: "R1"}, "classes": multilabel_classes(("x", "y"))}
    (record,) = read(f"{HEADER},{column}", *rows, columns=columns, **options)
    assert (record.path.stem, record.label) == ("c", "x|no y")


def test_error_for_a_missing_column_for_consent_names_the_setting(read):
    with pytest.raises(DataError, match=r"'consent' is missing, found are .*Patient Consent") as error:
        read("file,label,patient,Patient Consent", *ACCEPTED)
    assert "data.consent" in error.value.remedy


def test_warning_is_bounded(read):
    (warning,) = warnings(read(HEADER, *ACCEPTED * 500, "p,x,P1,"))
    assert len(warning) < 400


def test_excluding_every_image_is_an_error_that_names_the_rows(read):
    with pytest.raises(DataError, match=r"no image left.*row 3 overrides row 2"):
        read(HEADER, ACCEPTED[0], ".,x,P1,")
