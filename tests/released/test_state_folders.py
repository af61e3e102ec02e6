"""An agent's roster and training history, across an upgrade and a rollback."""

import json
import re
import shutil

import pytest

from agent.consent.answers import Answers
from agent.consent.roster import Roster
from agent.state_folder import StateFolder
from tests.integration.processes import ROOT
from tests.released.conftest import check_out
from tests.released.deployment import EVALUATOR, Deployment

BEFORE_ROSTERS = "6ade160"
BEFORE_PIXEL_DIGESTS = "9c8c35c"


@pytest.mark.parametrize("recording_name", [BEFORE_PIXEL_DIGESTS])
def test_rollback_keeps_the_vector_and_the_test_split(recorded: Deployment, tmp_path_factory):
    old_code = check_out(BEFORE_PIXEL_DIGESTS, tmp_path_factory.mktemp("code"))
    address = recorded.start_aggregator(ROOT, suspend=True).address
    state = StateFolder(recorded.folder / "north/state")

    def run(code) -> str:
        return recorded.run_hospital(code, "north", address, "agent", "--once").succeed()

    def test_split() -> set:
        return {sample.pixels for sample in Roster.read(state).samples if sample.split == "test"}

    assert "already uploaded" in run(ROOT)
    before = test_split()
    assert "already uploaded" in run(old_code)
    assert "already uploaded" in run(ROOT)
    assert not Answers(state)._read().closed_entries

    run(old_code)
    for file in recorded.folder.glob("data/centre/*/*0a.png"):
        file.rename(recorded.folder / "data/north" / file.parent.name / f"new-{file.name}")
    (recorded.folder / "data/north/nevus/damaged.png").write_bytes(b"no image")
    assert "delivered: north-" in run(old_code)
    assert "already uploaded" in run(ROOT)
    assert test_split() >= before != set()
    assert json.loads(state.training_history.read_bytes())["whole"]


@pytest.mark.parametrize("recording_name", [BEFORE_ROSTERS])
@pytest.mark.parametrize("change", ["none", "new image", "objection"])
def test_evaluator_without_a_roster_loses_its_report_only_to_an_objection(
    recorded: Deployment, tmp_path_factory, change
):
    old_code = check_out(BEFORE_ROSTERS, tmp_path_factory.mktemp("code"))
    images = (recorded.folder / "data/centre").rename(recorded.folder / "data" / EVALUATOR)
    address = recorded.start_aggregator(ROOT, suspend=True).address
    recorded.run_hospital(old_code, EVALUATOR, address, "agent", "--once").succeed()
    state = StateFolder(recorded.folder / EVALUATOR / "state")
    assert state.page.is_file()
    if change == "new image":
        (images / "nevus/new.png").write_bytes((recorded.folder / "data/west/nevus/nevus00a.png").read_bytes())
    elif change == "objection":
        (images / "nevus/nevus00a.png").unlink()
    recorded.run_hospital(ROOT, EVALUATOR, address, "agent", "--once").succeed()
    assert (not state.page.is_file(), Answers(state)._read().closed_entries > 0) == 2 * (change == "objection",)


@pytest.mark.parametrize("recording_name", [BEFORE_PIXEL_DIGESTS])
def test_upgrade_erases_nobody_by_mistake(recorded: Deployment, tmp_path_factory):
    """The first image has a row of another examination too, and one file has always been damaged."""
    folder = recorded.folder / "data/north"
    files = sorted(folder.glob("*/*.png"))
    damaged = folder / "nevus/damaged.png"
    damaged.write_bytes(files[0].read_bytes()[: files[0].stat().st_size // 2])
    rows = [f"{file},{file.parent.name},{file.stem},XC,yes" for file in (*files, damaged)]
    rows.append(rows[0].replace(",XC,", ",US,"))
    address = recorded.start_aggregator(ROOT, suspend=True).address
    state = StateFolder(recorded.folder / "north/state")

    def run(code, *settings, command=("agent", "--once")):
        (folder / "manifest.csv").write_text("\n".join(["file,label,patient,modality,consent", *rows]))
        flags = [f"--set=data.{setting}" for setting in ("filter.consent=yes", *settings)]
        return recorded.run_hospital(code, "north", address, *command, *flags)

    def stored_work():
        return {path: path.read_bytes() for path in (state.roster, state.vector, *state.images.iterdir())}

    run(check_out(BEFORE_PIXEL_DIGESTS, tmp_path_factory.mktemp("code")), "filter.modality=XC").succeed()
    before = stored_work(), state.ledger.vectors()
    rows[1] = rows[1].replace(",yes", ",no")
    for unmoved in ((), ("select.modality=XC",)):
        stopped = run(ROOT, "filter.modality=XC", *unmoved)
        assert stopped.wait() == 1
        assert re.search(r"FAIL.*'modality'.*data\.consent.*data\.select", stopped.log.read_text())
    assert (stored_work(), state.ledger.vectors()) == before

    preflight = ("agent", "--preflight")
    run(ROOT, "filter.modality=XC", "consent.modality=XC", command=preflight).succeed()
    assert "excludes 0 images, and admits 1" in run(ROOT, "select.modality=XC", command=preflight).succeed()
    new = shutil.copy(next(recorded.folder.glob("data/south/nevus/*.png")), folder / "nevus/new.png")
    override = rows.pop()
    rows += [f"{new},nevus,new,{modality},yes" for modality in ("XC", "US")]  # an image that was never used
    assert "overrides row" in run(ROOT, "filter.modality=XC", command=preflight).succeed()
    rows[-2:] = [override]
    shutil.copytree(state.root, recorded.folder / "stopped")
    output = run(ROOT, "select.modality=XC").succeed()
    assert "erased from the state folder: 1 image" in output
    assert "data.filter is read for each image" in output

    shutil.rmtree(state.root)
    (recorded.folder / "stopped").rename(state.root)
    run(ROOT, "filter.modality=XC", command=("withdraw", "--yes")).succeed()
    assert not state.ledger.active_vectors()
