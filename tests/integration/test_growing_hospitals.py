"""Real agents whose images grow, whose state is lost, or whose settings forbid what they are asked for."""

import shutil
from contextlib import ExitStack

import pytest

from agent.catalogue_file import read_catalogue
from agent.state_folder import BACKUP_FILES, StateFolder
from devcluster.ports import free_port
from tests.integration.two_years import TwoYears


@pytest.fixture
def story(tmp_path):
    """North and south are running, and have a finished model under a short pace."""
    port = free_port()

    def start_aggregator(policy):
        policy["trigger"] |= {"minIntervalSeconds": 1}
        story.consortium.aggregator(policy, port=port)

    with ExitStack() as running:
        story = TwoYears(tmp_path, running)
        story.address = f"127.0.0.1:{port}"
        story.store = tmp_path / "aggregator/store"
        story.use_base = start_aggregator
        story.begin()
        yield story


def test_declined_work_delays_no_update_and_is_offered_again(story):
    story._stop("north")
    story._draw(story._images("north") / "train", 4, *story.classes)
    north = story.consortium.agent("north", story.address, privacy={"max_update_norm_ratio": 1e-6})
    story.until(lambda: (update := story.status().update).number == 2 and not update.is_running, "the update's end")
    assert north.terminate() == 0
    assert "not retrained from " in north.output
    assert "declined to evaluate " in north.output
    version = story.status().update.version
    assert (
        f"evaluation of {version}: results for " in story.consortium.agent("north", story.address, "--once").succeed()
    )


def test_running_agent_finds_new_images_when_an_update_begins(story):
    story._stop("north")
    for hospital in ("north", "south"):
        story._draw(story._images(hospital) / "train", 4, *story.classes)
    story._restart("north")
    story.check()
    assert "the images have changed" in story.agents["south"].output


def test_backup_restores_the_vector_and_an_empty_folder_does_no_harm(story):
    consortium = story.consortium
    story._stop("north")
    consortium.run("north", "release", "fetch", "--output", "model").succeed()
    state = StateFolder(consortium.folder / "north/state")
    backup = StateFolder(state.root.rename(consortium.folder / "backup"))
    state.root.mkdir()
    for name in BACKUP_FILES:
        if (backup.root / name).exists():
            shutil.copy(backup.root / name, state.root)
    output = consortium.agent("north", story.address, "--once", privacy={}).succeed()  # the settings of before
    assert "no record of" not in output
    assert state.vector.read_bytes() == backup.vector.read_bytes()

    shutil.rmtree(state.root)
    for path in sorted(story._images("north").glob("train/*/*"))[::2]:
        path.unlink()
    refused = consortium.agent("north", story.address, "--once")
    assert refused.wait() != 0
    assert "no record of" in refused.output
    assert "data.allow_fewer_images" in refused.output
    output = consortium.agent("north", story.address, "--once", "--set", "data.allow_fewer_images=true").succeed()
    assert "with a new seed" in output
    assert not read_catalogue(state).history.whole
