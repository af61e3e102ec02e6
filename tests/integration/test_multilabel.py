"""Hospitals that annotate different findings train one multi-label model for all of them."""

import csv
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
from PIL import Image

from aggregator.resources.update import StepName
from tests.datavector.inference.raw_predictions import probabilities_of
from tests.integration.conftest import POLICY
from tests.integration.processes import Consortium

FINDINGS = ("dark", "red", "spot")
ANNOTATED = {"own": FINDINGS, "north": ("dark", "red"), "south": ("dark", "spot")}


def draw_findings(folder: Path, annotated: tuple[str, ...], seed: int) -> None:
    """Write 96 images with random findings, and a manifest with only the annotated ones."""
    folder.mkdir(parents=True)
    random = np.random.default_rng(seed)
    with (folder / "manifest.csv").open("w") as file:
        writer = csv.writer(file)
        writer.writerow(["file", "patient", *annotated])
        for number in range(96):
            is_present = dict(zip(FINDINGS, random.random(3) < 0.5, strict=True))
            image = np.full((40, 40, 3), 90 if is_present["dark"] else 200) + random.normal(0, 6, (40, 40, 3))
            image[..., 0] += 50 * is_present["red"]
            image[15:25, 15:25] = 0 if is_present["spot"] else image[15:25, 15:25]
            Image.fromarray(image.clip(0, 255).astype(np.uint8)).save(folder / f"{number}.png")
            writer.writerow([f"{number}.png", number, *(int(is_present[finding]) for finding in annotated)])


def test_partially_annotated_hospitals_merge_into_one_multilabel_model(new_consortium: Consortium):
    consortium = replace(new_consortium, data=new_consortium.folder / "data", base=new_consortium.folder / "base")
    for seed, (name, annotated) in enumerate(ANNOTATED.items()):
        draw_findings(consortium.data / name, annotated, seed)
    consortium.start(
        "base", "create", "--task", "multilabel", "--architecture", "mobilenet_v3_small", "--size", "32",
        "--name", "tiny", "--images", consortium.data / "own", "--weights", "random", "--output", consortium.base,
        log="base",
    ).succeed()  # fmt: skip
    aggregator = consortium.aggregator(POLICY)
    for hospital in ("north", "south"):
        output = consortium.agent(hospital, aggregator.address, "--once").succeed()
        assert f"The manifest does not annotate {'spot' if hospital == 'north' else 'red'}" in output
    aggregator.wait_for_step(StepName.EVALUATING)
    for hospital in ("north", "south"):
        assert "results for " in consortium.agent(hospital, aggregator.address, "--once").succeed()

    release = aggregator.store.release(aggregator.wait_for_step(StepName.ENDED).version)
    description = json.loads((release / "release.json").read_text())
    assert description["classes"] == list(FINDINGS)
    trained_findings = {
        name: [any(counts) for counts in counts_by_finding] for name, counts_by_finding in description["taught"].items()
    }
    assert trained_findings == {"north": [True, True, False], "south": [True, False, True]}
    assert "ok    parity" in consortium.start("verify", "--unsigned", release, log="verify").succeed()
    output = consortium.start("predict", "--unsigned", release, consortium.data / "own/0.png", log="asked").succeed()
    prediction = json.loads(output.splitlines()[-1])
    assert set(probabilities_of(prediction)) == set(FINDINGS)
    assert prediction["model"]["task"] == "multilabel"
