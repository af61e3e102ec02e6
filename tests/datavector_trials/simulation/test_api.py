import csv
import errno
import json
import os
import resource
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import datavector
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector, write_vector
from datavector.artifacts.vector_noise import noise_scales
from datavector.errors import ConfigError, DataError, GpuBusy, ReleaseError, UsageError
from datavector.inference.predict import Model
from datavector.release import OOD_SCORE
from datavector.release.lineage import read_description
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.report.results import AT_HOME, BEST_HOSPITAL, Question
from tests.datavector.inference.raw_predictions import predict, top_label
from tests.datavector_trials.simulation.conftest import HOSPITALS
from tests.datavector_trials.simulation.report.reference_auroc import auroc_by_pairs
from tests.integration.conftest import draw_images


def saved_figure(saved, model, metric, **where):
    """Return the value of a figure in results.json."""
    key = {"model": model, "metric": metric, "label": "", "minus": "", "subgroup": "", "hospital": "", **where}
    (value,) = (figure["value"] for figure in saved["figures"] if key.items() <= figure.items())
    return value


def test_simulate_reports_default_rows_and_release_reproduces_merged_accuracy(simulate, images, tmp_path):
    as_served = {"training.precision": "float32"}  # some CPUs would score in bfloat16, which can decide a close image
    result = simulate(reference_images=str(images / "aggregator"), settings=as_served)
    kinds = ["base", "alone", "alone", "sum", "merged", "merged", "fed3r", "pooled"]
    assert [row.kind for row in result.rows] == kinds
    assert [row.uploads and row.uploads.times for row in result.rows] == [0, 0, 0, 1, 1, 2, None, None]
    base = BaseModelFolder.load(tmp_path / "out/work/base")
    parameters = sum(np.prod(spec.shape) for spec in base.trainable_layout.tensors)
    assert result.merged.uploads.megabytes == pytest.approx(2 * 4 * parameters / 1e6, rel=0.1)

    inputs = json.loads((result.release / "release.json").read_bytes())["inputs"]
    training = {"epochs": 1, "steps": 4, "learningRate": base.recipe.learning_rate, "noise": base.recipe.noise}
    assert [entry["training"] for entry in inputs] == [training] * 4

    with (tmp_path / "out/training.csv").open(encoding="utf-8") as file:
        curves = [(line["method"], line["hospital"], line["round"], line["epoch"]) for line in csv.DictReader(file)]
    retraining = [("merged", name, str(number), str(number + 1)) for number in (0, 1) for name in HOSPITALS]
    assert curves == [*retraining, ("pooled", "all", "0", "1"), ("pooled", "all", "0", "2")]
    assert (tmp_path / "out/training.png").read_bytes().startswith(b"\x89PNG")

    files = sorted((images / "test").rglob("*.png"))
    labels = [top_label(prediction) for prediction in predict(result.release, files)]
    accuracy = np.mean([label == file.parent.name for label, file in zip(labels, files, strict=True)])
    assert result.merged.accuracy.value == pytest.approx(accuracy)

    saved = json.loads((tmp_path / "out/results.json").read_bytes())
    best = max(result[f"{name} alone"].accuracy.value for name in HOSPITALS)
    assert saved_figure(saved, result.merged.model, "accuracy", minus=BEST_HOSPITAL) == pytest.approx(
        accuracy - best, abs=1e-5
    )
    assert (tmp_path / "out/results.txt").read_text(encoding="utf-8") == f"{result}\n"
    assert (tmp_path / "out/results.png").read_bytes().startswith(b"\x89PNG")


def test_vectors_have_the_recipes_noise_and_the_papers_sum_has_none(simulate, tmp_path):
    simulate(rows="sum", noise=0.5, learning_rate=1e-6, augmentation={"degrees": 3})
    work = tmp_path / "out/work"
    base = BaseModelFolder.load(work / "base")
    assert (base.recipe.learning_rate, base.recipe.augmentation.degrees) == (1e-6, 3)
    name, scale = next(iter(noise_scales(base).items()))
    with open_vector(work / "vectors/north.0.safetensors", base) as vector:
        assert vector.read(name).std() == pytest.approx(scale, rel=0.1)
    with base.open() as pretrained, base.open_weights(work / "sum.safetensors") as summed:
        assert 0 < np.abs(summed.read(name) - pretrained.read(name)).max() < 1e-5  # two hospitals' four steps


def test_note_says_that_real_agents_would_decline_too_little_noise(simulate):
    notes = simulate(rows="base", noise=0.01, settings={"privacy.min_noise": 0.02}).notes
    assert [note for note in notes if "privacy.min_noise" in note] != []


def test_method_that_the_noise_ruins_is_refused_before_training(simulate, tmp_path):
    with pytest.raises(ConfigError, match="noise"):
        simulate(rows="merged", method="sum", noise=0.08)
    assert not list((tmp_path / "out").glob("work/vectors/*"))


def test_quarantined_vector_is_left_out_and_its_hospital_does_not_retrain(simulate, images, tmp_path):
    draw_images(tmp_path / "west", seed=7, images=30)
    data = [*(images / name for name in HOSPITALS), tmp_path / "west"]
    simulate(data, rows="sum")
    base = BaseModelFolder.load(tmp_path / "out/work/base")
    with base.open() as pretrained:
        untrained = {name: pretrained.read(name) for name in base.trainable_layout.by_name}
    write_vector(tmp_path / "out/work/vectors/west.0.safetensors", base, untrained, b"secret")
    result = simulate(data, rows="merged")
    assert [note for note in result.notes if "the vector of west is quarantined" in note] != []
    inputs = json.loads((result.release / "release.json").read_bytes())["inputs"]
    assert sorted(entry["hospital"] for entry in inputs) == ["north", "north", "south", "south"]


def test_progress_names_the_steps_that_min_steps_gives(simulate, capsys):
    simulate(rows="alone", epochs=None, min_steps=60)  # the epochs alone give 48
    assert "Training: north alone (60 steps)" in capsys.readouterr().out


def test_hospitals_epochs_and_min_steps_exclude_each_other(simulate):
    with pytest.raises(UsageError, match="would turn --min-steps off"):
        simulate(settings={"training.epochs": 10}, min_steps=800)


def test_only_predictions_and_work_name_patients(simulate, images, tmp_path, capsys):
    files = sorted((images / "test").rglob("*.png"))
    rows = [f"{file},{file.parent.name},MRN-7731{number}" for number, file in enumerate(files)]
    (tmp_path / "test.csv").write_text("\n".join(["file,label,patient", *rows]))

    def entries_with_patient_ids(**options):
        simulate(test=tmp_path / "test.csv", rows="alone,merged", generations=0, **options)
        written = filter(Path.is_file, (tmp_path / "out").rglob("*"))
        return {path.relative_to(tmp_path / "out").parts[0] for path in written if b"MRN-7731" in path.read_bytes()}

    assert entries_with_patient_ids() == {"work", "predictions.csv"}
    assert "predictions.csv holds patient IDs" in capsys.readouterr().out
    assert entries_with_patient_ids(predictions=False) == {"work"}
    assert "predictions.csv" not in capsys.readouterr().out


def test_interrupted_simulation_resumes_and_rejects_changed_settings(simulate, tmp_path, monkeypatch):
    train = Federation.train

    def interrupt_at_south(federation, name, *arguments):
        if name == "south":
            raise KeyboardInterrupt
        return train(federation, name, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Federation, "train", interrupt_at_south)
        with pytest.raises(KeyboardInterrupt):
            simulate(rows="sum")
    vectors = tmp_path / "out/work/vectors"
    mtime = (vectors / "north.0.safetensors").stat().st_mtime_ns

    result = simulate(rows=["alone", "merged"], generations=0)
    assert [row.model for row in result.rows] == ["north alone", "south alone", "Merged, generation 0"]
    assert sorted(path.name for path in vectors.iterdir()) == ["north.0.safetensors", "south.0.safetensors"]
    assert (vectors / "north.0.safetensors").stat().st_mtime_ns == mtime
    with pytest.raises(UsageError, match="differs in: base model"):
        simulate(rows="alone", epochs=2)


def test_simulation_raises_the_limit_of_open_files(simulate):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, limits[1]))
    try:
        simulate(rows="base")
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 1000
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_folder_of_a_version_with_another_method_is_not_resumed(simulate, tmp_path):
    simulate(rows="base")
    path = tmp_path / "out/inputs.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"DataVector version": ["0", "18"]}))
    with pytest.raises(UsageError, match="differs in: DataVector version"):
        simulate(rows="base")


def test_notes_report_test_set_leakage_untrainable_hospital_and_capped_generations(simulate, images, tmp_path):
    shutil.copytree(images / "test", tmp_path / "copies")
    for file in (tmp_path / "copies").rglob("*.png"):  # stored alike, they would be left out of the test set
        Image.open(file).copy().save(file, compress_level=0)
    draw_images(tmp_path / "tiny", seed=9, images=4)
    data = [images / "north", tmp_path / "tiny"]
    copies, untrained, capped = simulate(data, reference_images=tmp_path / "copies", rows="base", generations=5).notes
    assert copies.startswith("36 of the 36 test images")
    assert untrained.startswith("tiny cannot train, and uploads no vector")
    assert capped.startswith("the last generation is 3")


def test_untrainable_hospitals_are_excluded_from_merge_but_not_from_pooled_training(simulate, images, tmp_path):
    untrainable = [tmp_path / name for name in ("few", "fewer", "screening")]
    for seed, folder in enumerate(untrainable):
        draw_images(folder, seed=10 + seed, images=4)
    shutil.rmtree(tmp_path / "screening/melanoma")
    shutil.rmtree(tmp_path / "screening/keratosis")
    options = {"rows": "alone,merged,pooled", "generations": 0}
    result = simulate([*(images / name for name in HOSPITALS), *untrainable], **options)
    assert [note.split()[0] for note in result.notes if "cannot train" in note] == ["few", "fewer", "screening"]
    simulate(output=tmp_path / "control", **options)

    def is_unchanged(file):
        return (tmp_path / "out" / file).read_bytes() == (tmp_path / "control" / file).read_bytes()

    assert is_unchanged("work/logits/Merged, generation 0.npy")
    assert not is_unchanged("work/logits/Pooled training, 1 epochs.npy")
    with pytest.raises(DataError, match="no hospital can train"):
        simulate(untrainable, output=tmp_path / "none", **options)


@pytest.mark.parametrize(
    "label_options", [{"task": "multilabel"}, {"images_per_case": 2}], ids=["multi-label", "cases"]
)
def test_simulate_supports_multilabel_and_case_level_labels(simulate, images, tmp_path, label_options):
    manifest = tmp_path / "manifest.csv"
    with manifest.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("file", "label", "patient", "hospital"))
        for name in HOSPITALS:
            for image in sorted((images / name).rglob("*.png")):
                label = image.parent.name
                if "task" in label_options and label == "nevus":
                    label = "No Finding"
                writer.writerow((image, label, f"{name}-{label}-{int(image.stem) // 2}", name))
    recipe = {"epochs": 4, "learning_rate": 1e-3}  # without a reference set, the shared head is random
    result = simulate(
        manifest, test=None, rows="merged,fed3r,pooled", rounds=2, generations=0, **recipe, **label_options
    )
    assert 0.15 <= result.test_patients / 90 <= 0.45  # a fifth of each class; with findings, also of their absence
    assert result.test_images == result.test_patients * (1 if "images_per_case" in label_options else 2)
    assert [row.kind for row in result.rows] == ["merged", "fed3r", "fedavg", "pooled"]
    assert all(row.auroc.value > 0.7 for row in result.rows if row.kind != "fedavg")  # it has too few steps


@pytest.mark.parametrize(
    "options",
    [
        {"rows": "best"},
        {"method": "average"},
        {"policy": "A B"},
        {"epochs": -1},
        {"noise": -1},
        {"rounds": 0},
        {"seeds": 0},
        *({"fedavg_learning_rate": rate} for rate in (0, -1e-5, 2.5, float("nan"), "1e-5")),
    ],
)
def test_invalid_simulate_options_are_rejected_before_writing_output(simulate, tmp_path, options):
    with pytest.raises(UsageError):
        simulate(**options)
    assert not (tmp_path / "out").exists()


def test_fedavg_learning_rate_changes_only_fedavg_and_pairs_with_finished_rows(simulate, tmp_path):
    options = {"rounds": 2, "generations": 0}
    untuned = simulate(rows="merged", **options)
    tuned = simulate(rows="merged", fedavg_learning_rate=2.5e-5, **options)
    assert [row.model for row in tuned.rows] == ["Merged, generation 0", "FedAvg, 2 rounds, rate 2.5e-05"]
    assert tuned.merged.auroc == untuned.merged.auroc
    difference = saved_figure(tuned.to_dict(), tuned.merged.model, "auroc", minus=tuned.rows[1].model)
    assert difference == pytest.approx(tuned.merged.auroc.value - tuned.rows[1].auroc.value, abs=1e-5)

    def logits(folder, row):
        return np.load(tmp_path / folder / f"work/logits/{row.model}, 1 epochs.npy")

    settings = {"training.learning_rate": 2.5e-5}
    control = simulate(rows="fedavg", settings=settings, output=tmp_path / "control", **options)
    assert np.array_equal(logits("out", tuned.rows[1]), logits("control", control.rows[0]))
    assert not np.array_equal(logits("out", tuned.rows[1]), logits("out", untuned.rows[1]))


def test_fedavg_learning_rate_above_recipe_limit_is_rejected_before_training(simulate, tmp_path):
    with pytest.raises(UsageError, match=r"at most 0\.0001"):
        simulate(rows="alone", fedavg_learning_rate=2e-4)
    assert not list((tmp_path / "out").glob("work/vectors/*"))


def test_per_hospital_results_use_local_test_patients_and_escape_names_in_html(simulate, images, tmp_path):
    titles = {"north": "東京 <b>", "south": "Łódź $x_$"}
    files = {name: sorted((images / name).rglob("*.png")) for name in HOSPITALS}
    lines = [
        f"{file},{file.parent.name},{titles[name]},{'train' if index % (3 if name == 'north' else 5) else 'test'}"
        for name in HOSPITALS
        for index, file in enumerate(files[name])
    ]
    (tmp_path / "all.csv").write_text("\n".join(["file,label,hospital,split", *lines]), encoding="utf-8")
    result = simulate(tmp_path / "all.csv", test=None, rows="alone,merged", generations=0)

    saved = result.to_dict()
    assert [[*site.values()] for site in saved["hospitals"]] == [[titles["north"], 30], [titles["south"], 18]]
    at_north = partial(saved_figure, saved, hospital=titles["north"])
    north_test_files = files["north"][::3]
    labels = [top_label(prediction) for prediction in predict(result.release, north_test_files)]
    accuracy = np.mean([label == file.parent.name for label, file in zip(labels, north_test_files, strict=True)])
    assert at_north(result.merged.model, "accuracy") == pytest.approx(accuracy, abs=1e-5)
    logits = np.load(tmp_path / "out/work/logits/b alone.npy")[:30]
    alone = np.mean(logits.argmax(axis=1) == np.arange(30) // 10)
    assert at_north(AT_HOME, "accuracy") == pytest.approx(alone, abs=1e-5)
    assert at_north(result.merged.model, "accuracy", minus=AT_HOME) == pytest.approx(accuracy - alone, abs=1e-5)

    with (tmp_path / "out/predictions.csv").open(encoding="utf-8-sig") as file:
        rows = [row for row in csv.DictReader(file) if row["hospital"] == titles["north"]]
    assert [(row["file"], row["label"]) for row in rows] == [(str(file), file.parent.name) for file in north_test_files]
    truth = np.array([row["label"] for row in rows])
    for model in result.matrix_models:
        scores = {label: np.array([float(row[f"{model}: {label}"]) for row in rows]) for label in set(truth)}
        expected = np.mean([auroc_by_pairs(values, truth == label) for label, values in scores.items()])
        assert at_north(model, "auroc") == pytest.approx(expected, abs=1e-5)
    assert (tmp_path / "out/predictions.csv").stat().st_mode & 0o777 == 0o600
    assert [*result.gains] == [Question.HOME, Question.PERSONALISED, Question.ELSEWHERE]
    assert result.summary().count("\nModel ") == 1

    assert result["b alone"] is result["東京 <b> alone"]
    html = result._repr_html_()
    assert html.count("<table>") == 4
    assert "東京 &lt;b&gt; alone" in html
    assert "<b>" not in html
    assert repr(result) == str(result)


def test_notes_report_near_duplicates_and_small_classes_in_test_set(simulate, images, tmp_path):
    for file in sorted((images / "north").rglob("*.png"))[::10]:
        (tmp_path / "test" / file.parent.name).mkdir(parents=True, exist_ok=True)
        Image.open(file).save(tmp_path / "test" / file.parent.name / f"copy-{file.stem}.jpg", quality=90)
    small_classes, near_duplicates, _ = simulate(test=tmp_path / "test", rows="base").notes
    assert "'melanoma' (3)" in small_classes
    # North holds the other four originals out of training.
    assert near_duplicates.startswith("5 of the 9 test images look nearly like a training image")


def test_seeds_repeat_the_trainings_on_one_split_and_keep_the_first(simulate, tmp_path, monkeypatch):
    options = {"test": None, "rows": "alone,merged", "generations": 0}
    single = simulate(**options)
    kept = [tmp_path / "out" / name for name in ("work/test.csv", "predictions.csv", "release/1/model.onnx")]
    contents = [path.read_bytes() for path in kept]
    result = simulate(seeds=2, **options)
    assert [path.read_bytes() for path in kept] == contents
    for row in result.rows:
        files = [tmp_path / "out/work" / folder / f"logits/{row.model}.npy" for folder in ("", "seed-1")]
        assert not np.array_equal(*map(np.load, files))
        first, second = row.bootstrap["auroc", ""].by_seed
        assert (first, row.auroc.value) == (single[row.model].auroc.value, pytest.approx((first + second) / 2))
    assert result.to_dict()["seeds"] == 2
    assert len(result.verdict) == len(single.verdict) + 1

    def fail(*_):
        raise ReleaseError("the logits are constant", remedy="train again")

    monkeypatch.setattr("datavector_trials.simulation.federation.Federation.release", fail)
    result = simulate(seeds=3, **options)
    assert ([row.kind for row in result.rows], result.release) == (["alone", "alone"], None)
    assert any(note.startswith("With seed 2: Merged, generation 0 is missing") for note in result.notes)


def test_failed_merge_becomes_a_note_unless_it_is_the_only_row(simulate, monkeypatch):
    attempts = []

    def fail(_store, version):
        attempts.append(version)
        raise ReleaseError("the logits are constant", remedy="train again")

    monkeypatch.setattr("datavector_trials.simulation.federation.build_version", fail)
    result = simulate(rows="alone,merged,sum")
    assert [row.kind for row in result.rows] == ["alone", "alone", "sum"]
    assert "Merged, generation 1 is missing: the logits are constant; train again" in result.notes
    assert (result.release, len(attempts)) == (None, 1)
    with pytest.raises(ReleaseError):
        simulate(rows="merged")


def test_finished_rows_are_saved_before_another_error_is_raised(simulate, tmp_path, monkeypatch):
    def fail(*_):
        raise GpuBusy("out of memory", remedy="wait")

    monkeypatch.setattr(Federation, "train", fail)
    with pytest.raises(GpuBusy):
        simulate(rows="base,sum")
    saved = json.loads((tmp_path / "out/results.json").read_bytes())
    assert [row["kind"] for row in saved["rows"]] == ["base"]
    assert any(note.startswith("Plain sum (the paper) is missing") for note in saved["notes"])


def test_simulate_accepts_tilde_paths_on_file_system_without_locks_modes_or_links(
    simulate, images, tmp_path, monkeypatch
):
    def unsupported(*_, **__):
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    shutil.copytree(images / "north", tmp_path / "north")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(images)
    for name in ("fcntl.flock", "os.chmod", "os.fchmod", "os.utime", "os.link", "os.symlink"):
        monkeypatch.setattr(name, unsupported)
    result = simulate(["~/north", "south"], output="~/runs/first", rows="merged", generations=0)
    assert result.release == tmp_path / "runs/first/release"
    (prediction,) = datavector.load_release("~/runs/first/release", unsigned=True).classify("~/north/nevus/00.png")
    assert prediction["status"] != "failed"


@pytest.mark.parametrize(
    "schedule", ["", "north", "north=", "north=5", "north=0m", "north=@9999d", "x=1h", "north=1h,north=2h"]
)
def test_invalid_schedule_is_refused_before_any_work(simulate, tmp_path, schedule):
    with pytest.raises(UsageError, match="--schedule"):
        simulate(schedule=schedule)
    assert not (tmp_path / "out").exists()


def test_refused_images_and_unranked_classes_are_reported(simulate, tmp_path):
    random = np.random.default_rng(0)
    colours = {"a": (150, 100, 90), "b": (170, 115, 100), "c": (160, 108, 95)}
    for hospital, labels, gains in (("reference", "abc", 1), ("north", "ac", 1), ("West", "bc", (0.6, 1.1, 1.8))):
        for number in range(90):
            label = labels[number % len(labels)]
            (tmp_path / hospital / label).mkdir(parents=True, exist_ok=True)
            pixels = random.normal(colours[label], 8, (10, 10, 3)) * gains
            Image.fromarray(pixels.astype(np.uint8)).save(tmp_path / hospital / label / f"{number}.png")
    data = [tmp_path / "north", tmp_path / "West"]
    result = simulate(data, test=None, reference_images=tmp_path / "reference", rows="merged", generations=0)
    rows = [*csv.DictReader((tmp_path / "out/predictions.csv").read_text(encoding="utf-8").splitlines())]
    served = datavector.load_release(result.release, unsigned=True).classify(row["file"] for row in rows)
    assert [row["out_of_distribution"] == "1" for row in rows] == [entry["status"] != "classified" for entry in served]
    west, north = result.refusals
    assert west.refused == west.images == sum("West" in row["file"] for row in rows)
    assert north.refused == 0
    assert result.matrix_cells(result.merged.model)[1] == "refused"
    summary = " ".join(result.summary().split())
    assert f"{west} at {west.hospital}" in summary
    assert "does not test a against b," in summary
    assert "Pooled Within hospitals" in summary


def test_hospitals_set_the_detectors_threshold_as_their_agents_would(simulate, tmp_path):
    random = np.random.default_rng(0)
    for hospital in ("reference", "north", "south"):
        for number in range(150):
            label, colour = (("a", (150, 100, 90)), ("b", (170, 115, 100)))[number % 2]
            (tmp_path / hospital / label).mkdir(parents=True, exist_ok=True)
            pixels = random.normal(colour, 8, (10, 10, 3))
            Image.fromarray(pixels.astype(np.uint8)).save(tmp_path / hospital / label / f"{number}.png")
    data = [tmp_path / "north", tmp_path / "south"]
    options = {"test": None, "reference_images": tmp_path / "reference", "rows": "merged", "generations": 0}
    result = simulate(data, **options)
    description = read_description(result.release)
    threshold = description["evaluation"]["oodThreshold"]
    assert description["oodLimits"][0] <= threshold < 1, "their images are like the reference set"
    assert [entry.refused <= 1 for entry in result.refusals] == [True, True]

    model = (result.release / "1/model.onnx").read_bytes()
    assert (simulate(data, **options).release / "1/model.onnx").read_bytes() == model
    provisional = tmp_path / "out/work/store/releases" / description["version"]
    images = random.integers(256, size=(3, 10, 10, 3), dtype=np.uint8)
    before, after = (Model.open(folder, None).run(images)[OOD_SCORE] for folder in (provisional, result.release))
    np.testing.assert_allclose(after, before / threshold, rtol=1e-5)
