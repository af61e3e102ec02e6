import csv
import json
import shutil

import numpy as np
import pytest

import datavector
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.local_layers import write_vector_for_upload
from datavector.artifacts.vector import write_vector
from datavector.errors import DataError, UsageError
from datavector.release.predict import predict
from datavector.simulation.federation import Federation
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2
from tests.integration.conftest import draw_images

pytestmark = pytest.mark.slow

HOSPITALS = ("north", "south")
SMALL = {"architecture": ARCHITECTURE, "weights": "random", "size": 42, "epochs": 1}


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    for seed, name in enumerate((*HOSPITALS, "test", "aggregator")):
        draw_images(folder / name, seed=seed, images=30 if name in HOSPITALS else 12)
    return folder


@pytest.fixture
def simulate(images, tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)

    def run(data=tuple(images / name for name in HOSPITALS), **options):
        return datavector.simulate(data, **{"test": images / "test", "output": tmp_path / "out", **SMALL, **options})

    return run


def test_the_table_has_every_row_and_the_release_predicts_as_its_row_says(simulate, images, tmp_path):
    result = simulate(aggregator_images=str(images / "aggregator"))
    kinds = ["base", "alone", "alone", "sum", "merged", "merged", "zero", "random", "pooled"]
    assert [row.kind for row in result.rows] == kinds

    files = sorted((images / "test").rglob("*.png"))
    labels = [prediction["label"] for prediction in predict(result.release, files)]
    accuracy = np.mean([label == file.parent.name for label, file in zip(labels, files, strict=True)])
    assert result.merged.accuracy.value == pytest.approx(accuracy)

    saved = json.loads((tmp_path / "out/results.json").read_bytes())
    best = max(result[f"{name} alone"].accuracy.value for name in HOSPITALS)
    assert saved["rows"][5]["minus_best_hospital"]["accuracy"]["value"] == pytest.approx(accuracy - best, abs=1e-5)
    assert (tmp_path / "out/results.txt").read_text(encoding="utf-8") == f"{result}\n"
    assert (tmp_path / "out/results.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(("older_agents", "is_merged"), [(("north",), False), (HOSPITALS, True)])
def test_last_blocks_are_merged_only_if_all_agents_are_older_ones(
    simulate, images, tmp_path, monkeypatch, older_agents, is_merged
):
    def upload(path, base, tuned):
        return (write_vector if path.name.startswith(older_agents) else write_vector_for_upload)(path, base, tuned)

    monkeypatch.setattr("datavector.simulation.federation.write_vector_for_upload", upload)
    simulate(aggregator_images=images / "aggregator", rows=["merged"], generations=0)
    (folder,) = (path.parent for path in (tmp_path / "out").glob("*/stores"))
    base = BaseModel.load(folder / "base")
    store = Store(folder / "stores/default")
    with base.open() as pretrained, base.open_weights(store.weights(min(store.versions()))) as merged:
        names = [f"encoder.layers.encoder_layer_{block}.mlp.3.weight" for block in (1, 2)]
        assert [not np.array_equal(merged.read(name), pretrained.read(name)) for name in names] == [True, is_merged]


def test_an_interrupted_simulation_resumes_and_other_inputs_are_refused(simulate, tmp_path, monkeypatch):
    train = Federation.train

    def interrupt_at_south(federation, name, *arguments):
        if name == "south":
            raise KeyboardInterrupt
        return train(federation, name, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Federation, "train", interrupt_at_south)
        with pytest.raises(KeyboardInterrupt):
            simulate(rows="alone")
    vectors = tmp_path / "out/work/vectors"
    written = (vectors / "north.0.safetensors").stat().st_mtime_ns

    result = simulate(rows=["alone", "merged"], generations=0)
    assert [row.model for row in result.rows] == ["north alone", "south alone", "Merged, generation 0"]
    assert sorted(path.name for path in vectors.iterdir()) == ["north.0.safetensors", "south.0.safetensors"]
    assert (vectors / "north.0.safetensors").stat().st_mtime_ns == written
    with pytest.raises(UsageError, match="differs in: settings"):
        simulate(rows="alone", epochs=2)


def test_notes_name_copies_of_the_aggregators_images_a_hospital_that_cannot_train_and_capped_generations(
    simulate, images, tmp_path
):
    shutil.copytree(images / "test", tmp_path / "copies")
    draw_images(tmp_path / "tiny", seed=9, images=4)
    data = [images / "north", tmp_path / "tiny"]
    copies, untrained, capped = simulate(data, aggregator_images=tmp_path / "copies", rows="base", generations=5).notes
    assert copies.startswith("36 of the 36 test images")
    assert untrained.startswith("tiny cannot train, and uploads no vector")
    assert capped.startswith("the last generation is 3")


def test_hospitals_that_cannot_train_are_left_out_of_the_merge_but_not_of_pooled_training(simulate, images, tmp_path):
    idle = [tmp_path / name for name in ("few", "fewer", "screening")]
    for seed, folder in enumerate(idle):
        draw_images(folder, seed=10 + seed, images=4)
    shutil.rmtree(tmp_path / "screening/melanoma")
    shutil.rmtree(tmp_path / "screening/keratosis")
    options = {"rows": "alone,merged,pooled", "generations": 0}
    with_idle = simulate([*(images / name for name in HOSPITALS), *idle], **options)
    assert [note.split()[0] for note in with_idle.notes if "cannot train" in note] == ["few", "fewer", "screening"]
    simulate(output=tmp_path / "control", **options)

    def is_unchanged(file):
        return (tmp_path / "out" / file).read_bytes() == (tmp_path / "control" / file).read_bytes()

    assert is_unchanged("work/logits/Merged, generation 0.npy")
    assert not is_unchanged("work/logits/Pooled training.npy")
    with pytest.raises(DataError, match="no hospital can train"):
        simulate(idle, output=tmp_path / "none", **options)


@pytest.mark.parametrize("kind", [{"labels": "multilabel"}, {"pictures": 2}], ids=["multi-label", "cases"])
def test_other_kinds_of_labels_are_simulated_too(simulate, images, tmp_path, kind):
    manifest = tmp_path / "manifest.csv"
    with manifest.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("file", "label", "patient", "hospital"))
        for name in HOSPITALS:
            for image in sorted((images / name).rglob("*.png")):
                label = image.parent.name
                if "labels" in kind and label == "nevus":
                    label = "No Finding"
                writer.writerow((image, label, f"{name}-{label}-{int(image.stem) // 2}", name))
    result = simulate(manifest, test=None, rows="merged,zero", generations=0, **kind)
    assert 0.15 <= result.test_patients / 90 <= 0.45  # a fifth of each class; with findings, also of their absence
    assert result.test_images == result.test_patients * (1 if "pictures" in kind else 2)
    assert all(row.auroc.value > 0.7 for row in result.rows)


@pytest.mark.parametrize("options", [{"rows": "best"}, {"method": "average"}, {"policy": "A B"}, {"epochs": -1}])
def test_wrong_options_are_refused_before_anything_is_written(simulate, tmp_path, options):
    with pytest.raises(UsageError):
        simulate(**options)
    assert not (tmp_path / "out").exists()
