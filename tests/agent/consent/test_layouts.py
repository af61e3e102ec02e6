"""The manifests that hospitals bring, against each setting. `check`, the agent and `simulate` use the same images.

Patients A to E have a photograph (XC, image 1) and an ultrasound (US, image 2), but that of E was not exported.
"""

import csv
import os
import re
import shutil

import numpy as np
import pytest

from agent.consent.changed_settings import describe_changed_settings
from agent.data.dataset_check import run_check
from agent.metrics import Metrics
from agent.participant.preparation import adopt_images, preview_images
from agent.runtime import Agent
from agent.settings import Data
from agent.training.preflight import Preflight, log_check, print_check
from datavector.data import ImageDataset
from datavector.errors import DataError
from datavector.wire.v1.exchange_pb2 import PolicyInfo
from datavector_trials.simulation.inputs.partition import Sources, read_partition
from datavector_trials.simulation.options import load_agent_settings
from tests.agent.conftest import make_agent_settings
from tests.datavector.training.samples import CLASSES, colour_base
from tests.files.dicom import write_dicom
from tests.files.workbooks import FAILED_FORMULA, write_workbook

ALL = "A1 A2 B1 B2 C1 C2 D1 D2 E1"
BYSTANDERS = [f"other{number}-" for number in range(50)]
ANSWERS = "A1:yes A2:yes B1:yes B2:no C1:yes C2: D1:no D2:no E1:yes"
LAYOUTS = {  # the columns, and the rows as IMAGE:ANSWER; image 0 is a row with neither file nor label
    "images": ("file,label,patient", ANSWERS),
    "images with IDs in headers": ("file,label", ANSWERS),
    "examinations": ("patient,date,label", f"{ANSWERS} E2:yes"),
    "patients": ("patient,label", "A1:yes A2:yes B1:yes B1:no C1: D1:no E2:yes"),
    "REDCap": ("file,label,patient", "A0:yes A1: A2: B0:yes B1: B2:no C0: C1: C2: D0:no D1: D2: E0:yes E1:"),
}
YES = {"answer": "yes"}
XC = {"modality": "XC"}
NO_FILE = re.compile(r"rows 2, 5, .*: no file is named")  # a patient's own row needs data.consent
# fmt: off
TABLE = [  # the images in use with a row for each image,  examination,         patient,                   and REDCap
    ({},                                            ALL,              ALL,              ALL,                 NO_FILE),
    ({"select": XC},                                "A1 B1 C1 D1 E1", "A1 B1 C1 D1 E1", ALL.removesuffix(" E1"),
                                                                                                    "A1 B1 C1 D1 E1"),
    ({"consent": YES},                              "A1 A2 C1 E1",    "A1 A2 C1 E1",    "A1 A2 E1",     "A1 A2 E1"),
    ({"consent": {"answer": "yes|"}},               *4 * ["A1 A2 C1 C2 E1"]),
    ({"consent": YES, "select": XC},                "A1 C1 E1",       "A1 C1 E1",       "A1 A2",             "A1 E1"),
]
# fmt: on
CELLS = [
    pytest.param(layout, rules, expected, id=f"{layout}-{number}-{'+'.join(rules)}")
    for number, (rules, *cells) in enumerate(TABLE)
    for layout, expected in zip(LAYOUTS, [cells[0], *cells], strict=True)
]


def describe_row(image, answer):
    patient = image[:-1]
    cells = {"patient": patient, "answer": answer}
    if image.endswith("0"):
        return cells
    label = CLASSES[patient in BYSTANDERS[::2]]
    modality = "XC" if image.endswith("1") else "US"
    return cells | {"file": f"{image}.dcm", "label": label, "date": f"2026010{image[-1]}", "modality": modality}


@pytest.fixture(scope="module")
def export(tmp_path_factory):
    """A folder with all images, and a manifest of each layout."""
    folder = tmp_path_factory.mktemp("export")
    random = np.random.default_rng(0)
    for image in (*ALL.split(), *(f"{patient}1" for patient in BYSTANDERS)):
        row = describe_row(image, "")
        pixels = random.integers(0, 255, (8, 8, 3), np.uint8)
        write_dicom(folder / row["file"], pixels, PatientID=row["patient"], StudyDate=row["date"], Modality="XC")
    for layout, (header, answers) in LAYOUTS.items():
        consenting = "{0}0:yes {0}1:" if layout == "REDCap" else "{0}1:yes"
        words = " ".join([answers, *map(consenting.format, BYSTANDERS)]).split()
        columns = [*header.split(","), "modality", "answer"]
        rows = [[describe_row(*word.split(":")).get(column, "") for column in columns] for word in words]
        (folder / f"{layout}.csv").write_text("\n".join(map(",".join, [columns, *rows])))
    return folder


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return colour_base(tmp_path_factory.mktemp("models") / "base")


def settings_for(state, path, **rules):
    return make_agent_settings(state).model_copy(update={"data": Data(path=path, **rules)})


def check(settings, base):
    summary = settings.state / "summary.txt"  # with it, no training is timed
    result = run_check(settings.data, settings.training, base=base.path, summary_file=summary)
    if not result.decode_report:
        (fault,) = result.remarks
        raise DataError(fault.text, remedy="")
    return result.decode_report.records


def preflight(settings, base):
    return preview_images(Agent(settings, None, None), base, PolicyInfo())[0].images


def agent(settings, base):
    return adopt_images(Agent(settings, None, Metrics()), base, PolicyInfo(), scans=False)[0].images


def simulate(settings, base):
    rules = settings.data.model_dump(include={"consent", "select", "encoding", "ignore_columns"})
    shared = load_agent_settings(None, {f"data.{name}": table for name, table in rules.items()})
    shared = shared.model_copy(update={"data": shared.data.model_copy(update={"root": settings.data.root})})
    sources = Sources([settings.data.path], num_hospitals=2, skew=100)
    partition = read_partition(sources, shared.data.manifest_options(base.classes), shared)
    return [record for records in (partition.test, *partition.hospitals.values()) for record in records]


def index(settings, base):
    return ImageDataset.read(settings.data.path, settings.data.manifest_options(base.classes))


def splits_of(program, settings, base):
    return {record.path.stem: record.split or "train" for record in program(settings, base)}


def assert_outcome(programs, settings, base, expected):
    """Assert that each program uses the expected images, or fails with the expected error. Return their splits."""
    if isinstance(expected, re.Pattern):
        for program in programs:
            with pytest.raises(DataError, match=expected):
                program(settings, base)
        return [None] * len(programs)
    results = [splits_of(program, settings, base) for program in programs]
    images = {*expected.split(), *(f"{patient}1" for patient in BYSTANDERS)}
    assert [splits.keys() for splits in results] == [images] * len(programs)
    return results


@pytest.mark.parametrize(("layout", "rules", "expected"), CELLS)
def test_check_agent_and_simulation_use_the_same_images(export, base, tmp_path, layout, rules, expected):
    settings = settings_for(tmp_path, export / f"{layout}.csv", **rules)
    checked, used, _ = assert_outcome((check, agent, simulate), settings, base, expected)
    assert checked == used


def as_workbook(export, layout, path, broken_column):
    """Save a layout's manifest with a further column `notes`, and with an error value in row 3 of one column."""
    header, *rows = csv.reader((export / f"{layout}.csv").read_text().splitlines())
    rows = [[*header, "notes"], *([*row, ""] for row in rows)]
    position = rows[0].index(broken_column)
    rows[2][position] = FAILED_FORMULA
    return write_workbook(path, rows), re.compile(rf"'{broken_column}' has an error value.* in {chr(65 + position)}3;")


@pytest.mark.parametrize(("layout", "rules", "expected"), CELLS)
def test_workbook_gives_the_same_unless_a_column_that_is_read_has_an_error(
    export, base, tmp_path, layout, rules, expected
):
    read_columns = {*LAYOUTS[layout][0].split(","), *(column for rule in rules.values() for column in rule)}
    for column in (*LAYOUTS[layout][0].split(","), "modality", "answer", "notes"):
        path, error = as_workbook(export, layout, tmp_path / "manifest.xlsx", column)
        settings = settings_for(tmp_path, path, root=export, **rules)
        assert_outcome([index], settings, base, error if column in read_columns else expected)


def test_no_program_reads_an_error_value_as_consent(export, base, tmp_path):
    path, error = as_workbook(export, "images", tmp_path / "manifest.xlsx", "answer")
    settings = settings_for(tmp_path, path, root=export, consent={"answer": "yes|"})
    assert_outcome((check, preflight, agent, simulate), settings, base, error)


@pytest.mark.parametrize(
    ("old", "new", "encoding", "error", "remedy"),
    [
        ("modality", "Modalität", "cp1252", "line 1 is not UTF-8", {"encoding": "cp1252"}),
        ("modality", "consent_form", "utf-8", "no setting reads 'consent_form'", {"ignore_columns": ["consent_form"]}),
        ("patient", "lesion", "utf-8", "consent is read for each lesion", None),
    ],
)
def test_all_programs_stop_alike_and_obey_the_remedy(export, base, tmp_path, old, new, encoding, error, remedy):
    path = tmp_path / "manifest.csv"
    path.write_text((export / "images.csv").read_text().replace(old, new), encoding=encoding)
    programs = check, preflight, agent, simulate
    assert_outcome(programs, settings_for(tmp_path, path, root=export, consent=YES), base, re.compile(error))
    if remedy:
        assert_outcome(programs, settings_for(tmp_path, path, root=export, consent=YES, **remedy), base, "A1 A2 C1 E1")


def test_no_program_uses_the_copy_of_an_objectors_image(export, base, tmp_path):
    copy = os.path.relpath(shutil.copy(export / "B1.dcm", tmp_path / "copy.dcm"), export)
    path = tmp_path / "manifest.csv"
    path.write_text(f"{(export / 'images.csv').read_text()}\n{copy},{CLASSES[0]},A,XC,yes")
    settings = settings_for(tmp_path, path, root=export, consent=YES)
    assert_outcome((check, preflight, agent, simulate), settings, base, "C1 E1")


def test_agent_warns_that_a_removed_row_leaves_its_copy(export, base, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("agent.consent.guard.SECOND_LOOK_SECONDS", 0)
    copy = os.path.relpath(shutil.copy(export / "A1.dcm", tmp_path / "copy.dcm"), export)
    header, first, *rows = (export / "images.csv").read_text().splitlines()
    rows.append(f"{copy},{CLASSES[0]},F,XC,yes")
    settings = settings_for(tmp_path, tmp_path / "manifest.csv", root=export, consent=YES)
    for listed in ([first, *rows], rows):
        assert "may still be used" not in caplog.text
        settings.data.path.write_text("\n".join([header, *listed]))
        assert "copy" in splits_of(agent, settings, base)
    assert "1 copy of what was excluded may still be used" in caplog.text


def test_preflight_prints_the_values_for_consent_and_the_log_only_counts_them(export, base, tmp_path, capsys, caplog):
    caplog.set_level("INFO")
    report = preflight(settings_for(tmp_path, export / "images.csv", consent=YES), base).consent
    for reporter in (print_check, log_check):
        Preflight(reporter).check("patients", lambda: report)
    assert "as an objection in 3 rows ('no': 3), " in capsys.readouterr().out
    assert "as an objection in 3 rows, " in caplog.text
    assert "'no'" not in caplog.text


def test_all_hold_out_the_same_patients_of_a_doubled_export(export, base, tmp_path):
    rows = ["file,label,patient"]
    for patient in BYSTANDERS:
        row = describe_row(f"{patient}1", "")
        for name in (patient, f"again-{patient}"):
            rows.append(f"{shutil.copy(export / row['file'], tmp_path / f'{name}.dcm')},{row['label']},{name}")
    (tmp_path / "doubled.csv").write_text("\n".join(rows))
    settings = settings_for(tmp_path, tmp_path / "doubled.csv")
    first, *others = (
        {name for name, split in splits_of(program, settings, base).items() if split == "test"}
        for program in (check, preflight, agent, simulate)
    )
    assert (len(first), others) == (20, 3 * [first])


def test_preflight_counts_what_a_changed_setting_excludes_and_admits(export, base, tmp_path):
    before = settings_for(tmp_path, export / "examinations.csv", select=YES | XC)
    agent(before, base)
    assert not describe_changed_settings(before, base.classes)
    after = settings_for(tmp_path, before.data.path, consent=YES)
    assert describe_changed_settings(after, base.classes).endswith("excludes 1 image, and admits 1")


def test_simulation_obeys_the_variable_for_consent(export, base, tmp_path, monkeypatch):
    monkeypatch.setenv("DATAVECTOR_AGENT_DATA__CONSENT__ANSWER", "yes")
    images = splits_of(simulate, settings_for(tmp_path, export / "images.csv"), base)
    assert images.keys() & {"A1", "B1"} == {"A1"}
