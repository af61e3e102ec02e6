"""Real agents whose images grow, whose state is lost, or whose settings forbid what they are asked for."""

import json
import shutil
from contextlib import ExitStack

import pytest

from agent.state_folder import BACKUP_FILES, StateFolder
from aggregator.store.inbox import View
from devcluster.ports import free_port
from tests.integration.two_years import TwoYears


@pytest.fixture
def story(tmp_path):
    """North and south are running, and have a final model under a short pace."""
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


def wait_for_status(story, text):
    story.until(lambda: text in View.read(story.store).policies[0].status.waiting_for, text)


def test_declined_work_is_named_and_offered_again(story):
    story._stop("north")
    story._draw(story._images("north") / "train", 4, *story.classes)
    story.agents["north"] = story.consortium.agent("north", story.address, privacy={"max_update_norm_ratio": 1e-6})
    wait_for_status(story, "declined to train generation 1: north (privacy.max_update_norm_ratio)")
    wait_for_status(story, "declined to evaluate")
    story._stop("north")
    output = story.consortium.agent("north", story.address, "--once").succeed()
    assert "its sums make" in output
    assert "retraining from" in output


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
    output = consortium.agent("north", story.address, "--once").succeed()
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
    assert json.loads(state.training_history.read_bytes())["whole"] is False
