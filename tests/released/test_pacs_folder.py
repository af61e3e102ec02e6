"""A DICOM listener's folder, across an upgrade."""

import pytest

from devcluster.ports import free_port
from tests.datavector.apps.pacs.pacs import Pacs, expire_quiet_period, spooled_files
from tests.integration.processes import until
from tests.released.deployment import Deployment, json_lines


@pytest.mark.parametrize("recording_name", ["7a039ed-cases"])
def test_listener_keeps_its_results_knows_the_old_study_and_answers_the_waiting_one(recorded: Deployment):
    pacs = Pacs(free_port())
    pacs.open()
    recorded.exit_stack.callback(pacs.close)
    listener, settings = recorded.start_listener(pacs.port)
    assert pacs.send(settings, sorted(recorded.folder.glob("data/studies/1.2.3/*.dcm")))
    until(lambda: expire_quiet_period(settings) or not spooled_files(settings), "both studies", process=listener)
    assert sorted((result.StudyInstanceUID, result.Modality) for result in pacs.results()) == [
        ("1.2.4", "OT"), ("1.2.4", "SR"),
    ]  # fmt: skip
    *earlier, new = json_lines(recorded.start("results", "pacs.toml", log="results").succeed())
    assert earlier == json_lines((recorded.folder / "results.jsonl").read_text()) != []
    assert new["study"] == "1.2.4"
