"""A server stops answering without contact to its aggregator, or once the hospital rejects its version, and resumes."""

import shutil
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import tritonclient.grpc

from datavector.apps.serving.model_pool import ModelPool
from datavector.apps.serving.release_watcher import ReleaseWatcher
from datavector.errors import NotReady
from datavector.release import CONFIRMATION_FILE
from datavector.release.personalised import SIGNER_FILE
from datavector.release.rejections import lift_rejection, write_rejection
from datavector.release.states import link_newest_state, new_state
from datavector.utils.fs import replace_symlink, write_json
from tests.datavector.apps.serving.conftest import Server
from tests.datavector.apps.serving.page_requests import form, get
from tests.datavector.apps.serving.test_reconnection import grpc_client
from tests.integration.processes import until

REASON = "the model does clearly worse than chance on glioma"


@pytest.fixture
def folder(make_release: Callable[[str], Path], tmp_path: Path) -> Path:
    """A folder with `brain-1` and `brain-2`, whose link points to the first."""
    for version in ("brain-1", "brain-2"):
        shutil.copytree(make_release(version), tmp_path / "models" / version)
    replace_symlink(tmp_path / "models/current", "brain-1")
    return tmp_path / "models"


def confirm(folder: Path, *, days_ago: float) -> None:
    write_json(folder / CONFIRMATION_FILE, {"confirmed": (datetime.now(UTC) - timedelta(days_ago)).isoformat()})


async def polled(watcher: ReleaseWatcher, models: ModelPool) -> str:
    """Poll, and return the version that answers, or the reason for 503."""
    await watcher.poll(models)
    try:
        return models.find().version
    except NotReady as error:
        assert not models.ready
        return error.message


@pytest.mark.parametrize("cause", ["no contact", "rejection"])
def test_every_route_refuses_with_the_reason_and_resumes(
    serve: Callable[..., Server], folder: Path, image: Path, cause: str
) -> None:
    confirm(folder, days_ago=0)
    server = serve(folder, "--web", "--grpc=127.0.0.1:0")
    body = image.read_bytes()
    assert server.request("/api/v1/predict", body).status == 200

    if cause == "rejection":
        write_rejection(folder, "brain-1", REASON)
        reason = f"this hospital has rejected brain-1: {REASON}"
    else:
        confirm(folder, days_ago=8)
        reason = "the aggregator has not confirmed brain-1 since"
    assert any(reason in line for line in server.process.stdout)
    for path, content in (("/api/v1/predict", body), ("/v2/models/brain/infer", b"{}"), ("/v2/models/brain", None)):
        response = server.request(path, content)
        assert (response.status, reason in response.content["error"]) == (503, True)
    assert [server.request(f"/v2/health/{probe}").status for probe in ("live", "ready")] == [200, 503]
    status, page = get(f"{server.url}/classify", form(image=body))
    assert (status, reason in page) == (503, True)
    assert reason[1:] in get(server.url)[1]
    with (
        grpc_client(server.grpc) as answering_version,
        pytest.raises(tritonclient.grpc.InferenceServerException, match=f"UNAVAILABLE.*{reason}"),
    ):
        answering_version()

    lift_rejection(folder, "brain-1")
    confirm(folder, days_ago=0)
    until(lambda: server.request("/api/v1/predict", body).status == 200, "an answer")


@pytest.mark.parametrize(
    ("days_ago", "max_days", "answers"),
    [(6.9, None, True), (7.1, None, False), (90, 0, True), (8, 30, True), (3, 2, False), (None, None, True)],
)
async def test_only_a_followed_folder_stops_after_seven_days_by_default(
    folder: Path, days_ago: float | None, max_days: float | None, answers: bool
) -> None:
    if days_ago is not None:  # else it is a plain folder, or that of an air-gapped agent
        confirm(folder, days_ago=days_ago)
    models = ModelPool(None if max_days is None else timedelta(max_days))
    assert (await polled(ReleaseWatcher(folder, None), models) == "brain-1") == answers


async def test_damaged_confirmation_counts_as_no_contact(folder: Path) -> None:
    (folder / CONFIRMATION_FILE).write_text("{")
    assert "has not confirmed brain-1 yet" in await polled(ReleaseWatcher(folder, None), ModelPool())


async def test_rejected_successor_ends_service_until_there_is_a_new_version(folder: Path, make_release) -> None:
    watcher, models = ReleaseWatcher(folder, None), ModelPool()
    assert await polled(watcher, models) == "brain-1"
    rejection = f"this hospital has rejected brain-2: {REASON}"
    write_rejection(folder, "brain-2", REASON)
    replace_symlink(folder / "current", "brain-2")
    assert await polled(watcher, models) == rejection
    (folder / "current").unlink()
    assert await polled(watcher, models) == rejection
    assert await polled(ReleaseWatcher(folder, None), ModelPool()) == rejection, "after a restart"
    shutil.copytree(make_release("brain-3"), folder / "brain-3")
    replace_symlink(folder / "current", "brain-3")
    assert await polled(watcher, models) == "brain-3"


async def test_rejection_covers_a_release_folder_that_is_named_directly(folder: Path) -> None:
    write_rejection(folder, "brain-1", REASON)
    assert REASON in await polled(ReleaseWatcher(folder / "brain-1", None), ModelPool())


async def test_rejection_is_read_in_the_agents_folder_and_a_damaged_one_rejects(folder: Path, tmp_path: Path) -> None:
    agent_folder = tmp_path / "state/personalised"
    watcher, models = ReleaseWatcher(folder, None, agent_folder=agent_folder), ModelPool()
    assert await polled(watcher, models) == "brain-1"
    write_rejection(agent_folder, "brain-1", REASON)
    assert REASON in await polled(watcher, models)
    (agent_folder / "rejected/brain-1.json").write_text("{")
    assert "brain-1.json cannot be read" in await polled(watcher, models)
    lift_rejection(agent_folder, "brain-1")
    assert await polled(watcher, models) == "brain-1"


async def test_agents_folder_that_becomes_unreadable_rejects(folder: Path) -> None:
    (folder / SIGNER_FILE).touch()
    watcher, models = ReleaseWatcher(folder, None), ModelPool()
    assert await polled(watcher, models) == "brain-1"
    shutil.rmtree(folder)
    replace_symlink(folder, folder.name)  # a loop, which stops root too
    assert "cannot be read" in await polled(watcher, models)


async def test_ended_release_is_unloaded_if_its_successor_cannot_be_loaded(folder: Path) -> None:
    watcher, models = ReleaseWatcher(folder, None), ModelPool()
    assert await polled(watcher, models) == "brain-1"
    (folder / "brain-2/release.json").write_text("{}")
    replace_symlink(folder / "current", "brain-2")
    assert await polled(watcher, models) == "brain-1"
    shutil.rmtree(folder / "brain-1")
    assert "has ended before its successor could be loaded" in await polled(watcher, models)


async def test_later_state_of_a_release_is_loaded_and_rejected_like_the_first(folder: Path) -> None:
    (folder / SIGNER_FILE).touch()
    with new_state(folder / "brain-1") as state:
        (folder / "brain-1").rename(state)
    link_newest_state(folder / "current", "brain-1")
    watcher, models = ReleaseWatcher(folder, None), ModelPool()
    assert await polled(watcher, models) == "brain-1"
    write_rejection(folder, "brain-1", REASON)
    assert REASON in await polled(watcher, models)
    (folder / "current").unlink()
    assert REASON in await polled(ReleaseWatcher(folder, None), ModelPool())
