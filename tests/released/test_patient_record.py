"""`patient show` on the state folders of releases that kept no record of patients."""

import shutil

import pytest

from agent.state_folder import StateFolder
from tests.released.deployment import EVALUATOR, Deployment
from tests.released.recording import extract

pytestmark = pytest.mark.parametrize("recording_name", ["9c8c35c", "d4256ac", "299b788"])  # 0.19.0 to 0.21.0


def test_recorded_hospitals_without_ids_answer_unknown(recorded: Deployment):
    answers = {hospital: recorded.look_up(hospital, "nevus00a") for hospital in ("south", "west", EVALUATOR)}
    assert {answer["verdict"] for answer in answers.values()} == {"unknown"}
    assert all(answer["patient"]["uploads"] for answer in answers.values())
    assert all(upload["confirmed"] for upload in answers["west"]["patient"]["uploads"])
    has_personalised_model = StateFolder(recorded.folder / "south/state").serves_personalised_model
    assert len(answers["south"]["patient"]["personalised_models"]) == has_personalised_model


def test_older_uploads_give_a_true_answer_or_unknown(recorded: Deployment, recording_name: str):
    """Centre has trained on nevus05a, and held nevus00a out."""
    extract(f"additions/{recording_name}", recorded.folder)
    images = recorded.folder / "data/centre"
    shutil.copy(recorded.folder / "data/west/nevus/nevus00a.png", images / "nevus/new.png")
    rows = [row for row in (images / "manifest.csv").read_text().splitlines() if "nevus05a" not in row]
    (images / "manifest.csv").write_text("\n".join([*rows, "nevus/new.png,nevus,new,train"]))
    verdicts = {patient: recorded.look_up("centre", patient)["verdict"] for patient in ("nevus05a", "nevus00a", "new")}
    assert verdicts == {"nevus05a": "used", "nevus00a": "unknown", "new": "unknown"}
