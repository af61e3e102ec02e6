"""An agent's roster and training history, across an upgrade."""

import shutil

import pytest

from agent.catalogue_file import read_catalogue
from agent.consent.answers import Answers
from agent.state_folder import StateFolder
from tests.agent.catalogue.catalogues import read_roster
from tests.released.deployment import EVALUATOR, Command, Deployment
from tests.released.recording import extract

BEFORE_ROSTERS = "6ade160"
BEFORE_PIXEL_DIGESTS = "9c8c35c"
# Those agents knew an image by its absolute path. This one, with which the additions were recorded, fits every folder.
SAME_PATH = "--set=data.path=/proc/self/cwd/data/{}"


@pytest.mark.slow
@pytest.mark.parametrize("recording_name", [BEFORE_PIXEL_DIGESTS])
def test_move_keeps_the_test_split(recorded: Deployment):
    aggregator = recorded.start_aggregator()
    state = StateFolder(recorded.folder / "north/state")

    def run() -> str:
        return recorded.run_hospital("north", aggregator.address, "agent", "--once").succeed()

    def test_split() -> set:
        return {sample.pixels for sample in read_roster(state).samples if sample.split == "test"}

    run()
    before = test_split()
    assert aggregator.process.terminate() == 0
    recorded.upgrade_base()
    aggregator = recorded.start_aggregator()
    for file in recorded.folder.glob("data/centre/*/*0a.png"):
        file.rename(recorded.folder / "data/north" / file.parent.name / f"new-{file.name}")
    (recorded.folder / "data/north/nevus/damaged.png").write_bytes(b"no image")
    assert "delivered: north-" in run()
    assert test_split() >= before != set()
    assert read_catalogue(state).history.whole


@pytest.mark.parametrize("recording_name", [BEFORE_ROSTERS])
@pytest.mark.parametrize("change", ["none", "new image", "objection"])
def test_evaluator_without_a_roster_loses_its_report_only_to_an_objection(recorded: Deployment, change: str):
    extract(f"additions/{BEFORE_ROSTERS}", recorded.folder)
    images = recorded.folder / "data" / EVALUATOR
    address = recorded.start_aggregator().address
    state = StateFolder(recorded.folder / EVALUATOR / "state")
    assert state.page.is_file()
    if change == "new image":
        shutil.copy(recorded.folder / "data/west/nevus/nevus00a.png", images / "nevus/new.png")
    elif change == "objection":
        (images / "nevus/nevus00a.png").unlink()
    recorded.run_hospital(EVALUATOR, address, "agent", "--once", SAME_PATH.format(EVALUATOR)).succeed()
    assert (not state.page.is_file(), Answers(state)._read().closed_entries > 0) == 2 * (change == "objection",)


@pytest.mark.parametrize("recording_name", [BEFORE_PIXEL_DIGESTS])
def test_upgrade_from_row_filters_erases_nobody_by_mistake(recorded: Deployment):
    """Valley has trained under `data.filter`. Its first image has a second row, and one file was always damaged."""
    extract(f"additions/{BEFORE_PIXEL_DIGESTS}", recorded.folder)
    address = recorded.start_aggregator().address
    state = StateFolder(recorded.folder / "valley/state")
    manifest = recorded.folder / "data/valley/manifest.csv"
    manifest.write_text(manifest.read_text().replace("keratosis01a,XC,yes", "keratosis01a,XC,no"))

    def run(*settings: str, command: tuple[str, ...] = ("agent", "--once")) -> Command:
        flags = (f"--set=data.{setting}" for setting in settings)
        return recorded.run_hospital("valley", address, *command, SAME_PATH.format("valley"), *flags)

    def stored_work() -> tuple:
        return {path: path.read_bytes() for path in (state.vector, *state.images.iterdir())}, state.ledger.vectors()

    before = stored_work()
    stopped = run("filter.consent=yes", "filter.modality=XC")
    assert stopped.wait() != 0
    assert "data.filter" in stopped.output
    assert stored_work() == before

    shutil.copytree(state.root, recorded.folder / "stopped")
    assert "deleted from the state folder: 1 image" in run("consent.consent=yes", "select.modality=XC").succeed()

    shutil.rmtree(state.root)
    (recorded.folder / "stopped").rename(state.root)
    run("filter.consent=yes", "filter.modality=XC", command=("withdraw", "--yes")).succeed()
    assert not state.ledger.active_vectors()


@pytest.mark.parametrize("recording_name", ["7a039ed-offline"])
@pytest.mark.parametrize("setting", ["select", "consent"])
def test_hospital_keeps_its_vector_and_report_when_its_row_filter_has_moved(recorded: Deployment, setting: str):
    state = StateFolder(recorded.folder / "south/state")
    assert read_roster(state).data["filter"] == {"modality": "XC"}
    address = recorded.start_aggregator().address
    moved = f"--set=data.{setting}.modality=XC"
    vector = state.vector.read_bytes()
    recorded.run_hospital("south", address, "agent", "--once", moved).succeed()
    assert state.vector.read_bytes() == vector
    assert (state.page.is_file(), Answers(state)._read().closed_entries) == (True, 0)


@pytest.mark.parametrize("recording_name", ["7a039ed"])
def test_agent_erases_local_heads(recorded: Deployment):
    """They hold the features of patients' images."""
    local_heads = recorded.folder / "north/state/local-heads"
    assert any(local_heads.iterdir())
    recorded.run_hospital("north", recorded.start_aggregator().address, "agent", "--once").succeed()
    assert not local_heads.exists()
