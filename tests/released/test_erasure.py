"""The newest release on a state folder with erasures, whose deadlines it does not know."""

import json

import pytest

from agent.state_folder import StateFolder
from agent.transport.erasure_request import read_erasures
from tests.integration.processes import ROOT
from tests.released.conftest import check_out
from tests.released.deployment import Deployment
from tests.released.test_patient_record import ask, write_manifest

BEFORE_ERASURES = "299b788"  # 0.21.0


@pytest.mark.parametrize("recording_name", [BEFORE_ERASURES])
def test_rollback_opens_a_finished_and_an_open_erasure_and_keeps_both(recorded: Deployment, tmp_path_factory):
    old_code = check_out(BEFORE_ERASURES, tmp_path_factory.mktemp("code"))
    address = recorded.start_aggregator(ROOT, suspend=True).address
    images = recorded.folder / "data/centre"
    ledger = StateFolder(recorded.folder / "centre/state").ledger

    def run(code, *command) -> str:
        return recorded.run_hospital(code, "centre", address, *command).succeed()

    def erase(patient: str, days: int) -> None:
        (images / f"nevus/{patient}.png").unlink()
        write_manifest(images)
        (recorded.folder / "centre/state/roster.json").unlink()  # or the agent would look again after a minute
        run(ROOT, "patient", "erase", patient, f"--within={days}", "--yes")

    write_manifest(images)
    run(ROOT, "agent", "--once")
    erase("nevus05a", 0)
    run(ROOT, "agent", "--once")
    erase("nevus06a", 28)
    before = read_erasures(ledger)
    assert [bool(request.confirmed) for request in before] == [True, False]

    assert "delivered" in run(old_code, "agent", "--once")
    assert "erasure, confirmed" in run(old_code, "agent", "ledger")
    entries = [json.loads(line) for line in run(old_code, "agent", "ledger", "--json").splitlines() if line[:1] == "{"]
    assert len(entries) == len(ledger.entries())
    assert "centre-" in run(old_code, "lineage")
    assert [request.deadline for request in read_erasures(ledger)] == [request.deadline for request in before]

    run(ROOT, "patient", "erase", "nevus06a", "--within=0", "--yes")
    run(ROOT, "agent", "--once")
    records = [ask(recorded, "centre", patient)["erasures"] for patient in ("nevus05a", "nevus06a")]
    assert [record["missing"] for (record,) in records] == [[], []]
