"""The index returns every row once, with its image, patient, label and consent, and the reason if it is left out."""

import numpy as np

from datavector.data import Consent, ImageDataset, ManifestOptions, Reason
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest
from tests.files.dicom import write_dicom

BYSTANDERS = [f"other{number}" for number in range(10)]
YES, OBJECTS, EMPTY = Consent


def read(folder, header, rows, others, *files, **options):
    """Return the index's rows, without those of ten patients who consent."""
    text = "\n".join([header, *rows, *map(others.format, BYSTANDERS)])
    path = create_manifest(folder, text, *files, *(f"{name}.png" for name in BYSTANDERS))
    return [row for row in ImageDataset.read(path, ManifestOptions(**options)).rows if row.number < len(rows) + 2]


def test_each_row_of_a_manifest_comes_once(tmp_path):
    expected = {
        "a.png,MEL,7,yes,PA": ("a.png", "007", "x", YES, None),
        "b.png,x,007,yes,LL": ("b.png", "007", "x", YES, Reason.NOT_SELECTED),
        "c.png,x,P2,,PA": ("c.png", "P2", "x", EMPTY, Reason.NO_ANSWER),
        "d.png,unclear,P3,yes,PA": ("d.png", "P3", "unclear", YES, Reason.NO_LABEL),
        "e.png,x,P4,yes,LL": ("e.png", "P4", "x", YES, Reason.OBJECTION),
        "gone.png,x,P4,no,PA": ("", "P4", "x", OBJECTS, Reason.OBJECTION),
        ",,P5,no,": ("", "P5", "", OBJECTS, Reason.OBJECTION),
        ",,P6,yes,PA": ("", "P6", "", YES, Reason.NO_IMAGE),
        "f.png,x,P6,,PA": ("f.png", "P6", "x", EMPTY, None),
        "f_mask.png,x,P6,,PA": ("f_mask.png", "P6", "x", EMPTY, Reason.NOT_DIAGNOSTIC),
    }
    files = [name for name, *_ in expected.values() if name]
    options = {"consent": {"ok": "yes"}, "select": {"view": "PA"}, "labels": {"MEL": "x", "unclear": ""}}
    rows = read(tmp_path, "file,label,patient,ok,view", expected, "{0}.png,y,{0},yes,PA", *files, **options)
    assert [row.number for row in rows] == [*range(2, 12)]
    actual = [(row.record.path.name, row.record.patient, row.record.label, row.consent, row.reason) for row in rows]
    assert actual == [*expected.values()]
    assert [row.cause for row in rows if row.reason is Reason.OBJECTION] == [7, 7, 8]


def test_empty_cell_that_allows_the_use_is_no_yes(tmp_path):
    lines = "a.png,x,P1,yes,", "b.png,x,P2,yes,2026-01-02"
    consent = {"ok": "yes", "out": ""}
    rows = read(tmp_path, "file,label,patient,ok,out", lines, "{0}.png,y,{0},yes,", "a.png", "b.png", consent=consent)
    assert [row.answers for row in rows] == [{"ok": YES, "out": EMPTY}, {"ok": YES, "out": OBJECTS}]


def test_ambiguous_row_that_does_not_object_has_no_image(tmp_path):
    lines = "a.png,x,P1,yes", "a.jpg,x,P2,yes", "a,x,P3,"
    rows = read(tmp_path, "file,label,patient,ok", lines, "{0}.png,y,{0},yes", "a.png", "a.jpg", consent={"ok": "yes"})
    assert [(row.has_image, row.reason) for row in rows] == [(has, Reason.NO_ANSWER) for has in (True, True, False)]


def test_each_file_of_a_folder_comes_once_with_the_patient_of_its_header(tmp_path):
    files = {"x/1": ("12_L", "T1"), "x/2": ("12_L", "T2"), "y/3": ("12_R", "T1"), "z/4": ("12_R", "T1")}
    for name, (patient, series) in files.items():
        tags = {"PatientID": patient, "SeriesDescription": series, "SeriesInstanceUID": f"1.{name[-1]}"}
        study = {"StudyInstanceUID": f"2.{ord(name[0])}", "Modality": "MR"}
        write_dicom(tmp_path / f"{name}.dcm", np.zeros((8, 8), np.uint8), **tags, **study)
    options = ManifestOptions(classes=Classes("xy", max_images=9), labels={"z": ""}, select={"SeriesDescription": "T1"})
    dataset = ImageDataset.read(tmp_path, options)
    assert [row.reason for row in dataset.rows] == [None, Reason.NOT_IN_CASE, None, Reason.NO_LABEL]
    assert len({row.record.patient for row in dataset.rows}) == 1
    assert len({case.group for case in dataset}) == 2


def test_objection_without_an_id_gets_the_patient_of_another_row_for_its_file(tmp_path):
    lines = "gone.png,x,P1,yes", "gone.png,x,,no"
    rows = read(tmp_path, "file,label,patient,ok", lines, "{0}.png,y,{0},yes", consent={"ok": "yes"})
    assert [(row.record.group, row.reason) for row in rows] == 2 * [("P1", Reason.OBJECTION)]
