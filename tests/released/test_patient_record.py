"""`patient show` on the state folders of earlier releases, and the newest release on a folder with today's record."""

import json
import shutil

import pytest

from agent.state_folder import StateFolder
from tests.integration.processes import ROOT
from tests.released.conftest import check_out
from tests.released.deployment import EVALUATOR, Deployment

BEFORE_THE_RECORD = ["9c8c35c", "d4256ac", "299b788"]  # 0.19.0 to 0.21.0


def ask(recorded: Deployment, hospital: str, patient: str) -> dict:
    output = recorded.run_hospital(ROOT, hospital, "localhost:1", "patient", "show", patient, "--json").succeed()
    return json.loads(output.splitlines()[-1])


def write_manifest(folder, *, without: str = "") -> None:
    rows = [f"{file},{file.parent.name},{file.stem}" for file in sorted(folder.glob("*/*.png")) if file.stem != without]
    (folder / "manifest.csv").write_text("\n".join(["file,label,patient", *rows]))


@pytest.mark.parametrize("recording_name", BEFORE_THE_RECORD)
def test_recorded_hospitals_without_ids_answer_unknown(recorded: Deployment):
    answers = {hospital: ask(recorded, hospital, "nevus00a") for hospital in ("south", "west", EVALUATOR)}
    assert {answer["verdict"] for answer in answers.values()} == {"unknown"}
    assert all(answer["patient"]["uploads"] for answer in answers.values())
    assert all(upload["confirmed"] for upload in answers["west"]["patient"]["uploads"])
    has_personalised_model = StateFolder(recorded.folder / "south/state").serves_personalised_model
    assert len(answers["south"]["patient"]["personalised_models"]) == has_personalised_model


@pytest.mark.parametrize("recording_name", BEFORE_THE_RECORD)
def test_older_uploads_give_a_true_answer_or_unknown(recorded: Deployment, recording_name, tmp_path_factory):
    old_code = check_out(recording_name, tmp_path_factory.mktemp("code"))
    address = recorded.start_aggregator(ROOT, suspend=True).address
    images = recorded.folder / "data/centre"
    write_manifest(images)
    manifest = images / "manifest.csv"
    header, *rows = manifest.read_text().splitlines()
    splits = [f"{row},{'test' if row.endswith(('0a', '1a', '2a')) else 'train'}" for row in rows]
    manifest.write_text("\n".join([f"{header},split", *splits]))
    recorded.run_hospital(old_code, "centre", address, "agent", "--once").succeed()

    new = shutil.copy(recorded.folder / "data/west/nevus/nevus00a.png", images / "nevus/new.png")
    remaining = [row for row in splits if "nevus05a" not in row]
    manifest.write_text("\n".join([f"{header},split", *remaining, f"{new},nevus,new,train"]))
    verdicts = {patient: ask(recorded, "centre", patient)["verdict"] for patient in ("nevus05a", "nevus00a", "new")}
    assert verdicts == {"nevus05a": "used", "nevus00a": "unknown", "new": "unknown"}


@pytest.mark.parametrize("recording_name", BEFORE_THE_RECORD[-1:])
def test_rollback_keeps_the_record_and_its_uploads_are_unknown(recorded: Deployment, recording_name, tmp_path_factory):
    old_code = check_out(recording_name, tmp_path_factory.mktemp("code"))
    address = recorded.start_aggregator(ROOT, suspend=True).address
    images = recorded.folder / "data/centre"
    write_manifest(images, without="nevus05a")
    recorded.run_hospital(ROOT, "centre", address, "agent", "--once").succeed()
    assert ask(recorded, "centre", "nevus05a")["verdict"] == "never seen"
    assert "already uploaded" in recorded.run_hospital(old_code, "centre", address, "agent", "--once").succeed()
    assert ask(recorded, "centre", "nevus06a")["verdict"] == "used"

    write_manifest(images)
    assert "delivered" in recorded.run_hospital(old_code, "centre", address, "agent", "--once", seed=1).succeed()
    assert ask(recorded, "centre", "nevus05a")["verdict"] in ("used", "unknown")
    assert ask(recorded, "centre", "nobody")["verdict"] == "unknown"
