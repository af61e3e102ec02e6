"""Hospitals that know different findings make one model that knows all of them."""

from __future__ import annotations

import csv
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from tests.integration.conftest import POLICY
from tests.integration.processes import Site

pytestmark = pytest.mark.slow

FINDINGS = ("dark", "red", "spot")
KNOWN = {"own": FINDINGS, "north": ("dark", "red"), "south": ("dark", "spot")}


def draw_findings(folder: Path, known: tuple[str, ...], seed: int) -> None:
    """96 images that show each finding or not, and a table of those that are known."""
    folder.mkdir(parents=True)
    random = np.random.default_rng(seed)
    with (folder / "manifest.csv").open("w") as file:
        table = csv.writer(file)
        table.writerow(["file", "patient", *known])
        for number in range(96):
            there = dict(zip(FINDINGS, random.random(3) < 0.5, strict=True))
            image = np.full((40, 40, 3), 90 if there["dark"] else 200) + random.normal(0, 6, (40, 40, 3))
            image[..., 0] += 50 * there["red"]
            image[15:25, 15:25] = 0 if there["spot"] else image[15:25, 15:25]
            Image.fromarray(image.clip(0, 255).astype(np.uint8)).save(folder / f"{number}.png")
            table.writerow([f"{number}.png", number, *(int(there[each]) for each in known)])


def test_each_hospital_teaches_what_it_knows_and_the_model_says_who_did(new_site: Site):
    site = replace(new_site, data=new_site.folder / "data", base=new_site.folder / "base")
    for seed, (name, known) in enumerate(KNOWN.items()):
        draw_findings(site.data / name, known, seed)
    site.start(
        "base", "create", "--labels", "several", "--architecture", "mobilenet_v3_small", "--size", "32",
        "--name", "tiny", "--images", site.data / "own", "--epochs", "4", "--output", site.base, log="base",
    ).succeed()  # fmt: skip
    aggregator = site.aggregator(POLICY)
    for hospital in ("north", "south"):
        said = site.agent(hospital, aggregator.address, "--once").succeed()
        assert f"The manifest does not annotate {'spot' if hospital == 'north' else 'red'}" in said
    aggregator.wait_for("Ready", "north", "south")
    for hospital in ("north", "south"):
        assert "are in the evaluation" in site.agent(hospital, aggregator.address, "--once").succeed()
    model = aggregator.wait_for("Ready", "north", "south", visits=("north", "south"))

    release = aggregator.store.release(model.name)
    told = json.loads((release / "release.json").read_text())
    assert told["classes"] == list(FINDINGS)
    knows = {name: [any(numbers) for numbers in taught] for name, taught in told["taught"].items()}
    assert knows == {"north": [True, True, False], "south": [True, False, True]}
    assert "ok    parity" in site.start("verify", "--unsigned", release, log="verify").succeed()
    said = site.start("predict", "--unsigned", release, site.data / "own/0.png", log="asked").succeed()
    answer = json.loads(said.splitlines()[-1])
    assert list(answer["probabilities"]) == list(FINDINGS)
    assert set(answer["findings"]) <= set(FINDINGS)
