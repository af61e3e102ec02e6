"""The released commits, and for each a deployment that its own code has populated."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from aggregator.resources.version import ModelVersion
from datavector.status.overview import record_heartbeat
from tests.integration.processes import ROOT, Aggregator, until
from tests.released.deployment import POLICY, Deployment
from tests.released.recording import RECORDINGS, populate, unpack
from tests.released.tiny_networks import patch_checkout


def read_commits(*, promised_only: bool) -> list[str]:
    lines = map(str.split, (Path(__file__).parent / "commits.txt").read_text().splitlines())
    return [commit for commit, mark, *_ in lines if commit != "#" and (mark == "*" or not promised_only)]


PROMISED = read_commits(promised_only=True)
COMMITS = {  # those whose code runs
    "ci": [PROMISED[0], *PROMISED[-2:]],
    "promised": PROMISED,
    "all": read_commits(promised_only=False),
}[os.environ.get("RELEASES", "promised")]
RECORDED = sorted({commit[:7] for commit in PROMISED} | {path.name.partition(".")[0] for path in RECORDINGS.glob("*")})
LAST_WITH_CHAINS = "f1e9f8d73f530ef967e6781cd281e4ff56e25824"  # 0.15.0


@dataclass(frozen=True)
class Release:
    """A released commit's code, and the state that it has left on disk, which recording.py describes."""

    checkout: Path
    deployment: Deployment


@pytest.fixture(
    scope="session",
    params=[pytest.param(commit, id=commit[:7], marks=pytest.mark.xdist_group(commit)) for commit in COMMITS],
)
def commit(request: pytest.FixtureRequest) -> str:
    """A released commit. All its tests run on one xdist worker."""
    return request.param


@pytest.fixture(scope="session")
def checkout(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the commit."""
    return check_out(commit, tmp_path_factory.mktemp("code"))


def check_out(commit: str, folder: Path) -> Path:
    with tarfile.open(fileobj=io.BytesIO(git_archive(commit))) as files:
        files.extractall(folder, filter="data")
    patch_checkout(folder)
    return folder


def git_archive(commit: str) -> bytes:
    """Return a commit's files as a tar archive. Unlike a worktree, it needs no cleanup in the clone."""
    archived = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True)
    assert not archived.returncode, f"this clone lacks {commit}: run `git fetch --unshallow`"
    return archived.stdout


@pytest.fixture(scope="session")
def released_state(commit: str, checkout: Path, tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The commit's recording. One that is not promised has none, so its code creates that state now."""
    folder = tmp_path_factory.mktemp("state")
    with ExitStack() as exit_stack:
        deployment = Deployment(folder, folder, exit_stack)
        if commit in PROMISED:
            unpack(commit[:7], folder)
        else:
            populate(checkout, deployment)
    return Release(checkout, deployment)


@pytest.fixture(params=RECORDED)
def recording_name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def recorded(recording_name: str, tmp_path: Path) -> Iterator[Deployment]:
    """A recording, unpacked for one test."""
    unpack(recording_name, tmp_path)
    with ExitStack() as exit_stack:
        yield Deployment(tmp_path, tmp_path, exit_stack)


@contextmanager
def upgraded(release: Release, folder: Path) -> Iterator[tuple[Deployment, Aggregator]]:
    """Run the current aggregator on a copy of a release's store. Every upload triggers a merge, as it did then."""
    with ExitStack() as exit_stack:
        deployment = copy_deployment(release.deployment, folder, exit_stack)
        yield deployment, deployment.start_aggregator(ROOT, trigger={**POLICY["trigger"], "together": 1})


@pytest.fixture
def release(released_state: Release, tmp_path: Path) -> Iterator[Release]:
    """A copy of the released state, for one test."""
    with ExitStack() as exit_stack:
        yield replace(released_state, deployment=copy_deployment(released_state.deployment, tmp_path, exit_stack))


def copy_deployment(deployment: Deployment, folder: Path, exit_stack: ExitStack) -> Deployment:
    copied = shutil.copytree(deployment.folder, folder / "people", symlinks=True)
    record_heartbeat(copied / "site/store")
    return replace(deployment, folder=copied, exit_stack=exit_stack)


def await_version_with(aggregator: Aggregator, hospital: str) -> ModelVersion:
    """Wait for a Ready version that includes this hospital, and return it."""

    def find_version() -> ModelVersion | None:
        ready = (version for version in aggregator.versions().values() if version.status.phase.value == "Ready")
        return next((version for version in ready if hospital in version.hospitals), None)

    return until(find_version, f"a version that includes {hospital}", process=aggregator.process)
