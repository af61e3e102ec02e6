"""The released commits, and for each of them a site with hospitals that its own code made: once for all tests."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from aggregator.resources.version import ModelVersion
from tests.integration.processes import ROOT, Aggregator, until
from tests.released.sites import EPOCHS, POLICY, Place, stored

COMMITS = dict(
    line.split(maxsplit=1)
    for line in (Path(__file__).parent / "commits.txt").read_text().splitlines()
    if not line.startswith("#") and (" * " in line or os.environ.get("RELEASES") != "promised")
)
HOSPITALS = ("north", "south", "west", "east", "centre")
COLOURS = {"keratosis": (150, 110, 70), "nevus": (190, 130, 120)}


class Unlucky(Exception):
    """A version has failed for good."""


@dataclass(frozen=True)
class Release:
    """A released commit's code, and what people who run it have.

    Attributes:
        code: a checkout.
        place: the site has a model of north and south, which have visited it; west has withdrawn; east was stopped in
            the middle of its training; centre has done nothing yet. `release` is the model as south fetched it.
    """

    code: Path
    place: Place


@pytest.fixture(
    scope="session",
    params=[pytest.param(commit, id=commit[:7], marks=pytest.mark.xdist_group(commit)) for commit in COMMITS],
)
def commit(request: pytest.FixtureRequest) -> str:
    """A released commit. One worker has all its tests."""
    return request.param


@pytest.fixture(scope="session")
def code(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the commit."""
    folder = tmp_path_factory.mktemp("code")
    with tarfile.open(fileobj=io.BytesIO(archive(commit))) as files:
        files.extractall(folder, filter="data")
    return folder


def archive(commit: str) -> bytes:
    """A commit's files as a tar archive. Unlike a worktree it leaves no trace in the clone that one must remove."""
    git = ["git", "-C", str(ROOT)]
    if subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True).returncode:
        fetched = subprocess.run([*git, "fetch", "--quiet", "--depth=1", "origin", commit], capture_output=True)
        if fetched.returncode:
            pytest.skip(f"this clone lacks {commit}, and cannot fetch it: {fetched.stderr.decode().strip()}")
    return subprocess.run([*git, "archive", commit], capture_output=True, check=True).stdout


@pytest.fixture(scope="session")
def made(code: Path, tmp_path_factory: pytest.TempPathFactory) -> Release:
    """What the released code has made, in up to three tries: unlucky rounding makes 609bb02 refuse its own model."""
    for last_try in (False, False, True):
        with ExitStack() as running:
            place = Place(tmp_path_factory.mktemp("shared"), tmp_path_factory.mktemp("people"), running)
            try:
                make(code, place)
            except Unlucky:
                if last_try:
                    raise
            else:
                return Release(code, place)
    raise AssertionError("the last try returns or raises")


@pytest.fixture(scope="session")
def today(made: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Place, Aggregator]]:
    """Today's site, on a copy of the store that the released one has left. All tests share it, in any order.

    Each vector makes a model at once, as at released sites.
    """
    with ExitStack() as running:
        place = copy(made.place, tmp_path_factory.mktemp("today"), running)
        yield place, place.site(ROOT, trigger={**POLICY["trigger"], "together": 1})


@pytest.fixture
def release(made: Release, tmp_path: Path) -> Iterator[Release]:
    """A copy of what the released code has made, for one test."""
    with ExitStack() as running:
        yield replace(made, place=copy(made.place, tmp_path, running))


def copy(place: Place, folder: Path, running: ExitStack) -> Place:
    copied = shutil.copytree(place.folder, folder / "people")
    return replace(place, folder=copied, running=running)


def includes(site: Aggregator, hospital: str) -> ModelVersion:
    """A model of today's site that this hospital is in, once there is one."""

    def look() -> ModelVersion | None:
        ready = (version for version in site.versions().values() if version.status.phase.value == "Ready")
        return next((version for version in ready if hospital in version.hospitals), None)

    return until(look, f"a model that {hospital} is in", process=site.process)


def make(code: Path, place: Place) -> None:
    """Has the released code do all that `Release` tells of."""
    shared = place.shared
    for seed, hospital in enumerate(HOSPITALS):
        draw_images(shared / "data" / hospital, seed)
    (shared / "classes.txt").write_text("\n".join(COLOURS))
    base = place.start(
        code, "base", "create", "--architecture", "mobilenet_v3_small", "--size", "32", "--name", "tiny",
        "--classes", shared / "classes.txt", "--output", shared / "base", log="base",
    )  # fmt: skip
    place.start(code, "certs", "init", "--output", shared / "certs", log="certs").succeed()
    for hospital in HOSPITALS:
        command = ("certs", "issue", "--authority", shared / "certs", "--hospital", hospital)
        place.start(code, *command, log="certs").succeed()
    base.succeed()

    site = place.site(code)
    stopped = place.hospital(code, "east", site.address, "agent")
    stopped.wait_for("epoch 1 of")
    stopped.terminate()
    assert f"epoch {EPOCHS['east']} of" not in stopped.output
    place.hospital(code, "west", site.address, "agent", "--once").succeed()
    place.withdraw(code, "west", site.address)

    staying = [place.hospital(code, hospital, site.address, "agent") for hospital in ("north", "south")]
    until(lambda: is_made(place), "a model that both hospitals have visited", process=site.process)
    for agent in staying:
        assert agent.terminate() == 0, agent.output
    place.hospital(code, "south", site.address, "release", "fetch", "--output", place.folder / "release").succeed()
    assert site.process.terminate() == 0, site.process.output


def is_made(place: Place) -> bool:
    """True if there is a model that both hospitals have visited. Versions that list no visits need them all."""
    phases = [(known.get("status", {}).get("phase"), known) for known in stored(place)]
    if failed := [known["status"] for phase, known in phases if phase == "Failed"]:
        raise Unlucky(failed)
    ready = [known["spec"] for phase, known in phases if phase == "Ready"]
    return any("visits" not in spec or len(spec["visits"]) == 2 for spec in ready)


def draw_images(folder: Path, seed: int) -> None:
    """24 images of two colours, 40 x 40 pixels: a folder for each class."""
    random = np.random.default_rng(seed)
    for label, colour in COLOURS.items():
        (folder / label).mkdir(parents=True)
        for number in range(12):
            noisy = colour + random.normal(0, 20, (40, 40, 3))
            Image.fromarray(noisy.clip(0, 255).astype(np.uint8)).save(folder / label / f"{number:02}.png")
