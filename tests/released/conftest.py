"""The released commits, and for each a deployment that its own code has populated, once per session."""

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

import numpy as np
import pytest
from PIL import Image

from aggregator.resources.version import ModelVersion
from tests.integration.processes import ROOT, Aggregator, until
from tests.released.deployment import EPOCHS, POLICY, Deployment, stored_resources


def read_runs() -> dict[str, list[str]]:
    """Return the commits that get a run of all tests, each with the later ones that share it; see commits.txt."""
    runs: dict[str, list[str]] = {}
    for line in (Path(__file__).parent / "commits.txt").read_text().splitlines():
        commit, mark, *_ = line.split()
        if commit == "#":
            continue
        if mark == "*" or os.environ.get("RELEASES") != "promised":
            runs[commit] = []
        elif mark == "+":
            runs[[*runs][-1]].append(commit)
    return runs


COMMITS = read_runs()
LAST_WITH_CHAINS = "f1e9f8d73f530ef967e6781cd281e4ff56e25824"  # 0.15.0
HOSPITALS = ("north", "south", "west", "east", "centre")
COLOURS = {"keratosis": (150, 110, 70), "nevus": (190, 130, 120)}


class VersionFailed(Exception):
    """A model version has reached the phase Failed."""


@dataclass(frozen=True)
class Release:
    """A released commit's code, and the state that it has left on disk.

    Attributes:
        checkout: the commit's files.
        deployment: the aggregator has a model of north and south, which both have evaluated. West has withdrawn, east
            was stopped during training, and centre has not started. The folder `release` is south's download.
    """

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


@pytest.fixture(scope="session")
def checkouts(commit: str, checkout: Path, tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """That checkout, and one of each commit that shares its run."""
    return [checkout, *(check_out(other, tmp_path_factory.mktemp(f"code-{other[:7]}-")) for other in COMMITS[commit])]


def check_out(commit: str, folder: Path) -> Path:
    with tarfile.open(fileobj=io.BytesIO(git_archive(commit))) as files:
        files.extractall(folder, filter="data")
    return folder


def git_archive(commit: str) -> bytes:
    """Return a commit's files as a tar archive. Unlike a worktree, it needs no cleanup in the clone."""
    git = ["git", "-C", str(ROOT)]
    if subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True).returncode:
        fetched = subprocess.run([*git, "fetch", "--quiet", "--depth=1", "origin", commit], capture_output=True)
        if fetched.returncode:
            pytest.skip(f"this clone lacks {commit}, and cannot fetch it: {fetched.stderr.decode().strip()}")
    return subprocess.run([*git, "archive", commit], capture_output=True, check=True).stdout


@pytest.fixture(scope="session")
def released_state(checkout: Path, tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The state that the released code creates. Tries three times: rounding can make 609bb02 reject its own model."""
    for last_try in (False, False, True):
        with ExitStack() as exit_stack:
            deployment = Deployment(tmp_path_factory.mktemp("shared"), tmp_path_factory.mktemp("people"), exit_stack)
            try:
                populate(checkout, deployment)
            except VersionFailed:
                if last_try:
                    raise
            else:
                return Release(checkout, deployment)
    raise AssertionError("the last try returns or raises")


@pytest.fixture(scope="session")
def current_aggregator(
    released_state: Release, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Deployment, Aggregator]]:
    """An `upgraded` aggregator that several tests share, in any order."""
    with upgraded(released_state, tmp_path_factory.mktemp("today")) as running:
        yield running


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
    copied = shutil.copytree(deployment.folder, folder / "people")
    return replace(deployment, folder=copied, exit_stack=exit_stack)


def await_version_with(aggregator: Aggregator, hospital: str) -> ModelVersion:
    """Wait for a Ready version that includes this hospital, and return it."""

    def find_version() -> ModelVersion | None:
        ready = (version for version in aggregator.versions().values() if version.status.phase.value == "Ready")
        return next((version for version in ready if hospital in version.hospitals), None)

    return until(find_version, f"a version that includes {hospital}", process=aggregator.process)


def populate(checkout: Path, deployment: Deployment) -> None:
    """Run the released code to create the state that `Release` describes."""
    shared = deployment.shared
    for seed, hospital in enumerate(HOSPITALS):
        write_synthetic_images(shared / "data" / hospital, seed)
    (shared / "classes.txt").write_text("\n".join(COLOURS))
    base = deployment.start(
        checkout, "base", "create", "--architecture", "mobilenet_v3_small", "--size", "32", "--name", "tiny",
        "--classes", shared / "classes.txt", "--output", shared / "base", log="base",
    )  # fmt: skip
    deployment.start(checkout, "certs", "init", "--output", shared / "certs", log="certs").succeed()
    for hospital in HOSPITALS:
        command = ("certs", "issue", "--authority", shared / "certs", "--hospital", hospital)
        deployment.start(checkout, *command, log="certs").succeed()
    base.succeed()

    aggregator = deployment.start_aggregator(checkout)
    stopped = deployment.run_hospital(checkout, "east", aggregator.address, "agent")
    stopped.wait_for("epoch 1 of")
    stopped.terminate()
    assert f"epoch {EPOCHS['east']} of" not in stopped.output
    deployment.run_hospital(checkout, "west", aggregator.address, "agent", "--once").succeed()
    deployment.withdraw(checkout, "west", aggregator.address)

    agents = [
        deployment.run_hospital(checkout, hospital, aggregator.address, "agent") for hospital in ("north", "south")
    ]
    until(
        lambda: has_evaluated_version(deployment),
        "a model that both hospitals have evaluated",
        process=aggregator.process,
    )
    for agent in agents:
        assert agent.terminate() == 0, agent.output
    deployment.run_hospital(
        checkout, "south", aggregator.address, "release", "fetch", "--output", deployment.folder / "release"
    ).succeed()
    assert aggregator.process.terminate() == 0, aggregator.process.output


def has_evaluated_version(deployment: Deployment) -> bool:
    """Whether both hospitals have evaluated a Ready version. Releases without `spec.visits` always wait for both."""
    phases = [(resource.get("status", {}).get("phase"), resource) for resource in stored_resources(deployment)]
    if failed := [resource["status"] for phase, resource in phases if phase == "Failed"]:
        raise VersionFailed(failed)
    ready = [resource["spec"] for phase, resource in phases if phase == "Ready"]
    return any("visits" not in spec or len(spec["visits"]) == 2 for spec in ready)


def write_synthetic_images(folder: Path, seed: int) -> None:
    """Write 24 images of 40 x 40 pixels, in one folder per class."""
    random = np.random.default_rng(seed)
    for label, colour in COLOURS.items():
        (folder / label).mkdir(parents=True)
        for number in range(12):
            noisy = colour + random.normal(0, 20, (40, 40, 3))
            Image.fromarray(noisy.clip(0, 255).astype(np.uint8)).save(folder / label / f"{number:02}.png")
