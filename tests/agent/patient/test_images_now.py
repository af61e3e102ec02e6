"""`patient show` lists a patient's images in each layout, with the reason for each that is left out."""

import io
import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.catalogue.roster_state import Trained
from agent.catalogue_file import editing_catalogue
from agent.metrics import Metrics
from agent.participant.preparation import adopt_images
from agent.patient.answer import PatientLookup, Verdict
from agent.patient.show import read_ids, show_patients
from agent.runtime import Agent
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.data import Reason
from datavector.errors import UsageError
from datavector.wire.v1.exchange_pb2 import PolicyInfo
from tests.agent.conftest import make_agent_settings
from tests.datavector.training.samples import CLASSES, colour_base
from tests.files.dicom import write_dicom

LABEL = CLASSES[0]
IN_USE = "in the"
CONSENT = {"consent": {"answer": "yes"}}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return colour_base(tmp_path_factory.mktemp("models") / "base")


@pytest.fixture
def export(tmp_path):
    """Patient P-007 has images 1 and 2, of two days. Each of thirty others has image 1."""
    random = np.random.default_rng(0)
    (tmp_path / "export").mkdir()
    for patient, day in [("P-007", 1), ("P-007", 2), *((f"other{number}", 1) for number in range(30))]:
        pixels = random.integers(0, 255, (8, 8, 3), np.uint8)
        file = tmp_path / f"export/{patient}-{day}.dcm"
        write_dicom(file, pixels, PatientID=patient, StudyDate=f"2026010{day}", Modality="XC")
    return tmp_path / "export"


def write_manifest(export, header, *rows):
    def cells(number):
        patient = f"other{number}"
        row = {"file": f"{patient}-1.dcm", "label": CLASSES[number % 2], "patient": patient, "date": "20260101"}
        return ",".join((row | {"answer": "yes", "view": "front"})[name] for name in header.split(","))

    (export / "manifest.csv").write_text("\n".join([header, *rows, *map(cells, range(30))]))


def start_agent(export, base, **data):
    settings = make_agent_settings(export.with_name("state"))
    settings = settings.model_copy(update={"data": Data(path=export, **data)})
    shutil.copytree(base.path, StateFolder(settings.state).base(base.digest))
    adopt_images(Agent(settings, None, Metrics()), base, PolicyInfo(), scans=False)
    return settings


def statuses(finding):
    return {Path(image.file).stem.removeprefix("P-007-"): image.status for image in finding.images}


OBJECTION = "left out: row 3 fails data.consent on 'answer', with 'no'"
# fmt: off
CASES = {  # the columns, the rows of P-007, the settings, and the beginning of each image's status
    "objection": ("file,patient,answer,label", ["P-007-1.dcm,P-007,yes", "P-007-2.dcm,P-007,no"], CONSENT,
                  {"1": OBJECTION, "2": OBJECTION}),
    "IDs in headers": ("file,answer,label", ["P-007-1.dcm,yes", "P-007-2.dcm,no"], CONSENT,
                       {"1": OBJECTION, "2": OBJECTION}),
    "no answer": ("file,patient,answer,label", ["P-007-1.dcm,P-007,yes", "P-007-2.dcm,P-007,"], CONSENT,
                  {"1": IN_USE, "2": "left out: row 3 fails data.consent on 'answer', with ''"}),
    "selection": ("file,patient,view,label", ["P-007-1.dcm,P-007,side", "P-007-2.dcm,P-007,front"],
                  {"select": {"view": "front"}}, {"1": "left out: row 2 fails data.select on 'view'", "2": IN_USE}),
    "examinations": ("patient,date,view,label", ["P-007,20260101,front", "P-007,20260102,side"],
                     {"select": {"view": "front"}}, {"1": IN_USE, "2": "left out: row 3 fails data.select"}),
    "examination without a row": ("patient,date,label", ["P-007,20260101"], {},
                                  {"1": IN_USE, "2": "left out: no row names its day"}),
    "deleted file": ("file,patient,answer,label", ["P-007-1.dcm,P-007,yes", "gone.dcm,P-007,no"], CONSENT,
                     {"1": OBJECTION, "": OBJECTION}),
}
# fmt: on


@pytest.mark.parametrize(("header", "rows", "data", "expected"), CASES.values(), ids=CASES)
def test_each_image_has_its_split_or_its_reason(export, base, header, rows, data, expected):
    write_manifest(export, header, *(f"{row},{LABEL}" for row in rows))
    answer = PatientLookup(start_agent(export, base, **data)).answer("P-007")
    actual = statuses(answer.patient)
    assert {name: status[: len(expected[name])] for name, status in actual.items()} == expected
    assert (answer.verdict, answer.other_spellings) == (Verdict.NOT_USED, [])


def test_objection_in_a_row_of_its_own_is_the_reason(export, base):
    write_manifest(export, "file,patient,answer,label", f"P-007-1.dcm,P-007,,{LABEL}", ",P-007,no,")
    answer = PatientLookup(start_agent(export, base, **CONSENT)).answer("P-007")
    assert statuses(answer.patient)["1"] == OBJECTION


def test_copy_of_an_objectors_image_is_left_out_for_that_reason(export, base):
    shutil.copy(export / "P-007-1.dcm", export / "copy.dcm")
    rows = (f"{row},{LABEL}" for row in ("P-007-1.dcm,P-007,yes", "P-007-2.dcm,P-007,yes", "copy.dcm,objector,no"))
    write_manifest(export, "file,patient,answer,label", *rows)
    actual = statuses(PatientLookup(start_agent(export, base, **CONSENT)).answer("P-007").patient)
    assert actual == dict.fromkeys("12", f"left out: {Reason.COPY}")


@pytest.mark.parametrize(("column", "columns"), [("lesion_id", {}), ("Naevus", {"lesion": "Naevus"})])
def test_ids_of_lesions_leave_a_patient_unknown(export, base, column, columns):
    write_manifest(export, "file,patient,label")
    manifest = export / "manifest.csv"
    manifest.write_text(manifest.read_text().replace("patient", column))
    answer = PatientLookup(start_agent(export, base, columns=columns)).answer("P-007")
    assert answer.verdict is Verdict.UNKNOWN
    assert answer.doubts == ["the IDs stand for lesions, and a patient may have several"]


def test_folder_has_skipped_labels_and_new_images(export, base):
    for number, file in enumerate(sorted(export.iterdir())):
        label = "unclear" if file.stem == "P-007-2" else CLASSES[number % 2]
        (export / label).mkdir(exist_ok=True)
        file.rename(export / label / file.name)
    settings = start_agent(export, base, labels={"unclear": ""})
    write_dicom(export / LABEL / "P-007-3.dcm", np.ones((8, 8, 3), np.uint8), PatientID="P-007", Modality="XC")
    lookup = PatientLookup(settings)
    actual = statuses(lookup.answer("P-007").patient)
    assert actual.pop("1").startswith(IN_USE)
    assert actual == {
        "2": "left out: data.labels leaves out its label",
        "3": "waits: the agent has not begun to work with it",
    }
    other = lookup.answer("p 007")
    assert (other.verdict, other.patient.images) == (Verdict.NEVER_SEEN, [])
    assert other.other_spellings == [lookup.answer("P-007").patient]


def test_folders_of_patients_need_no_headers(tmp_path, base):
    for number in range(30):
        folder = tmp_path / "export" / CLASSES[number % 2] / f"patient {number}"
        folder.mkdir(parents=True)
        Image.new("RGB", (8, 8), (number, 0, 0)).save(folder / "left.png")
    (image,) = PatientLookup(start_agent(tmp_path / "export", base)).answer("patient 7").patient.images
    assert image.file.endswith("patient 7/left.png")


def test_unreadable_data_give_unknown_with_the_reason(export, base):
    write_manifest(export, "file,patient,label")
    settings = start_agent(export, base)
    (export / "manifest.csv").unlink()
    answer = PatientLookup(settings).answer("other1")
    assert (answer.verdict, answer.is_seen) == (Verdict.UNKNOWN, True)
    assert "has no manifest.csv" in answer.doubts[0]


def test_empty_state_folder_gives_unknown(export):
    export.with_name("state").mkdir()
    answer = PatientLookup(make_agent_settings(export.with_name("state"), export)).answer("other1")
    assert answer.verdict is Verdict.UNKNOWN


def test_json_has_no_warning_and_text_has_no_control_character(export, base, capsys):
    write_manifest(export, "file,patient,label")
    settings = start_agent(export, base)
    StateFolder(settings.state).announcement.write_text("damaged")
    with editing_catalogue(StateFolder(settings.state)) as catalogue:
        catalogue.roster = catalogue.roster._replace(state=Trained("0"))
    capsys.readouterr()
    show_patients(settings, ["other1", "nobody"], as_json=True)
    assert [json.loads(line)["verdict"] for line in capsys.readouterr().out.splitlines()] == ["not used", "never seen"]
    show_patients(settings, ["\x1b[2J"], as_json=False)
    assert "\x1b" not in capsys.readouterr().out


def test_ids_are_read_from_standard_input(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("\ufeffp 1\r\n\n Müller \n".encode())))
    assert read_ids("-") == ["p 1", "Müller"]


@pytest.mark.parametrize("content", [b"", b"\n \n", b"M\xfcller"])
def test_input_without_a_readable_id_is_refused(monkeypatch, content):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
    with pytest.raises(UsageError):
        read_ids("-")
