"""A class or finding that is too rare to train on, from training to prediction."""

import json

import numpy as np
import pytest
from PIL import Image

import datavector
from aggregator.store.files import Store
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2
from tests.files.graph_cache import write_graph_cached

COLOURS = {"amyloid": (60, 200, 60), "blue": (60, 60, 200), "red": (200, 60, 60)}  # the rare class comes first


def write_manifest(folder, seed, pictures, **counts):
    rng = np.random.default_rng(seed)
    lines = ["file,label,patient,study"]
    for label, count in counts.items():
        for number in range(count):
            case = f"{label}-{seed}-{number}"
            (folder / case).mkdir(parents=True)
            for picture in range(pictures):
                pixels = (rng.normal(0, 25, (8, 8, 3)) + COLOURS[label]).clip(0, 255).astype(np.uint8)
                Image.fromarray(pixels).resize((42, 42)).save(folder / case / f"{picture}.png")
                lines.append(f"{case}/{picture}.png,{label},{case},{case}")
    (folder / "manifest.csv").write_text("\n".join(lines))
    return folder / "manifest.csv"


@pytest.mark.parametrize("has_reference_set", [False, True], ids=["no reference set", "reference set"])
@pytest.mark.parametrize("pictures", [1, 2], ids=["images", "cases"])
@pytest.mark.parametrize("labels", ["multiclass", "multilabel"])
def test_other_classes_are_released_and_the_rare_one_is_named(
    tmp_path, monkeypatch, labels, pictures, has_reference_set
):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached)
    north, south, test = (
        write_manifest(tmp_path / name, seed, pictures, amyloid=2, blue=count, red=count)
        for seed, (name, count) in enumerate({"north": 24, "south": 24, "test": 5}.items())
    )
    reference = write_manifest(tmp_path / "reference", 9, pictures, blue=12, red=12) if has_reference_set else None
    result = datavector.simulate(
        [north, south], test=test, reference_images=reference, output=tmp_path / "out", rows="merged", epochs=2,
        task=labels, images_per_case=pictures, architecture=ARCHITECTURE, weights="random", size=42,
        settings={"data.assessed_findings": [*COLOURS]} if labels == "multilabel" else {},
    )  # fmt: skip
    assert result.merged.model == "Merged, generation 1"
    assert any("never predicts amyloid" in note for note in result.notes)

    store = Store(tmp_path / "out/work/stores/default")
    cases = sorted(test.parent.glob("*-*"))
    for release in map(store.release, store.releases()):
        assert json.loads((release / "release.json").read_bytes())["untrained"] == ["amyloid"]
        for page in ("MODEL_CARD.md", "report.html"):
            assert "never predicts amyloid" in (release / page).read_text()
        predictions = predict(release, cases if pictures > 1 else [case / "0.png" for case in cases])
        for case, prediction in zip(cases, predictions, strict=True):
            assert prediction["untrained"] == ["amyloid"]
            assert prediction["probabilities"]["amyloid"] < 1e-6
            if (label := case.name.partition("-")[0]) != "amyloid":
                assert max(prediction["probabilities"], key=prediction["probabilities"].get) == label
