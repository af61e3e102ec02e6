"""Recorded probabilities give the figures of the simulation that they are from."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest

from bench import accuracy, record, recorded
from bench.models import personalised, recorded_personalised
from datavector import simulate
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.data.predictions_csv import PREDICTIONS_FILE
from datavector.evaluation.bootstrap import AUROC_WITHIN, bootstrap
from datavector.evaluation.patient_counts import softmax
from datavector.evaluation.samples import Samples
from datavector.labels import Classes
from datavector_trials.simulation.experiment import FED3R, merged_name
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.comparisons import ModelLogits
from datavector_trials.simulation.report.results import PERSONALISED, Question
from tests.datavector.training.dinov2 import ARCHITECTURE, TINY_SHAPE
from tests.files.lesions import synthesise
from tests.harness.forking import popen

RECIPE = "42px-12-epochs-10-steps"


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.setitem(DINOV2_CONFIGS, ARCHITECTURE, TINY_SHAPE)
    monkeypatch.setattr(recorded, "RESULTS", tmp_path / "results")
    synthesise(tmp_path / "lesions", hospitals=2, images=150, test_images=100, size=42)
    return tmp_path / "lesions"


def simulate_tiny(data, output, **options):
    return simulate(
        data / "manifest.csv",
        output=output,
        architecture=ARCHITECTURE,
        weights="random",
        size=42,
        min_steps=10,
        **options,
    )


def test_table_of_results_has_the_simulations_gains(data, tmp_path, monkeypatch):
    output = tmp_path / "out"
    result = simulate_tiny(data, output, rows="alone,merged,fed3r")
    monkeypatch.setattr(sys, "argv", ["bench", str(data), "--add", str(output)])
    recorded.main()

    columns = accuracy.score([data], RECIPE)
    for title, question in (("lesions", Question.HOME), ("lesions, elsewhere", Question.ELSEWHERE)):
        gain = columns[title][merged_name(1)] - columns[title][accuracy.ALONE]
        assert gain.estimate(AUROC_WITHIN) == pytest.approx(result.gains[question].auroc, abs=1e-3)
    assert columns["lesions"][FED3R].estimate(AUROC_WITHIN).low > 0.5
    assert PERSONALISED in columns["lesions"]


def test_recorded_personalised_models_have_the_scores_of_the_agents(data, tmp_path, monkeypatch, capsys):
    output = tmp_path / "out"
    simulate_tiny(data, output, rows="alone,merged")
    recorded.add_models(output, output / PREDICTIONS_FILE, data)
    with pytest.raises(SystemExit, match="no own model is recorded"):
        recorded_personalised.compare(recorded.Recording.load(data, RECIPE), data)

    simulated = recorded.Recording.load(data, RECIPE).shared[PERSONALISED]
    monkeypatch.setattr(sys, "argv", ["bench", str(data), "--add", str(output)])
    recorded_personalised.main()
    printed = capsys.readouterr().out
    assert all(part in printed for part in ("Elsewhere", "Wrong top classes", "Decisions", "Personalised minus"))
    recording = recorded.Recording.load(data, RECIPE)
    comparison = recorded_personalised.compare(recording, data, has_detector=False)  # there is no reference set
    fitted = personalised.compare([*personalised.fit_models(output)], tmp_path / "cache")
    for name, test in fitted.tests.items():
        assert comparison.tests[name].is_trained.tolist() == test.is_trained.tolist()
        results = (bootstrap(source.samples, source.own_logits[name]) for source in (comparison, fitted))
        aurocs = [result.estimate(AUROC_WITHIN).value for result in results]
        assert aurocs[0] == pytest.approx(aurocs[1], abs=1e-3)
    probabilities = softmax(comparison.personalised_at_home, len(recording.classes))
    assert probabilities == pytest.approx(np.exp(simulated), abs=1e-5)
    assert probabilities != pytest.approx(np.exp(comparison.release_logits), abs=1e-2)


def test_another_noise_and_seed_get_their_own_folder(data, tmp_path):
    output = tmp_path / "out"
    simulate_tiny(data, output, rows="base", seed=1, noise=0.16)
    assert recorded.add_models(output, output / PREDICTIONS_FILE, data) == f"{RECIPE}-noise-0.16-seed-1"


def test_seeds_are_recorded_once_and_averaged(data, tmp_path, monkeypatch):
    data = data.rename(tmp_path / "skin-tiny")
    simulated_rows = []

    def simulate_with_tiny_network(command, **options):
        simulated_rows.extend(word for word in command if word.startswith("--rows"))
        tiny = ["--architecture", ARCHITECTURE, "--weights", "random"]
        return popen([*command[:2], "tests.harness.forked", *command[2:], *tiny], **options).wait()

    monkeypatch.setattr(record, "subprocess", SimpleNamespace(call=simulate_with_tiny_network))
    arguments = [data, "--seeds", 0, 1, "--size", 42, "--epochs", 1, "--output", tmp_path / "out", "--rows"]
    for rows in (["fed3r"], ["fed3r", "alone"], ["alone"]):
        monkeypatch.setattr(sys, "argv", ["bench", *map(str, arguments), *rows])
        record.main()
    assert simulated_rows == ["--rows=fed3r"] * 2 + ["--rows=alone"] * 2

    by_seed = accuracy.score_seeds([data], "42px-1-epochs", [0, 1])
    first, second, mean = (
        columns["skin-tiny"][accuracy.ALONE].estimate(AUROC_WITHIN).value
        for columns in (*by_seed, accuracy.average(by_seed))
    )
    assert first != second
    assert mean == pytest.approx((first + second) / 2)


def test_run_with_other_settings_is_not_recorded(data, tmp_path):
    output = tmp_path / "out"
    simulate_tiny(data, output, rows="base", seed=1, settings={"training.batch_size": 8})
    with pytest.raises(SystemExit, match="'batch_size': 8"):
        recorded.add_models(output, output / PREDICTIONS_FILE, data)
    assert not recorded.RESULTS.exists()


def test_baseline_with_half_the_steps_is_not_recorded(data, tmp_path):
    output = tmp_path / "out"
    simulate_tiny(data, output, rows="merged,pooled", generations=0)
    recorded.add_models(output, output / PREDICTIONS_FILE, data)
    assert recorded.Recording.load(data, RECIPE).models.keys() == {merged_name(0)}


def test_unfinished_simulation_is_not_recorded(tmp_path):
    with pytest.raises(SystemExit, match="a simulation that has ended"):
        recorded.add_models(tmp_path, tmp_path / PREDICTIONS_FILE, tmp_path)


def test_hospital_without_an_own_model_is_not_scored_as_guessing():
    labels = np.arange(40) % 2
    test = Samples(Classes("ab"), labels, [*map(str, range(40))], ["north"] * 20 + ["south"] * 20)
    north = ModelLogits("north alone", RowKind.ALONE, np.eye(2)[labels], "north")
    column = accuracy.score_on_all_patients(recorded.Recording(test, {north.model: north}))
    assert column.keys() == {accuracy.BEST_ALONE}


def test_data_set_with_the_same_test_images_is_subtracted(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(recorded, "RESULTS", tmp_path / "results")
    rows = [f"{index}.png,{'ab'[index % 2]},test," for index in range(40)]
    for name, confidence in (("perfect", 0.9), ("guessing", 0.5)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "manifest.csv").write_text("\n".join(["file,label,split,hospital", *rows]))
        by_image = {f"{index}.png": np.roll([confidence, 1 - confidence], index % 2) for index in range(40)}
        recorded.write_probabilities(recorded.RESULTS / name / RECIPE, merged_name(1), "ab", by_image)
    arguments = [tmp_path / "perfect", "--recipe", RECIPE, "--against-data", tmp_path / "guessing"]
    monkeypatch.setattr(sys, "argv", ["bench", *map(str, arguments)])
    accuracy.main()
    assert "+50.0" in capsys.readouterr().out.partition("Minus guessing")[2]
    (tmp_path / "guessing/manifest.csv").write_text("\n".join(["file,label,split,hospital", *reversed(rows)]))
    with pytest.raises(SystemExit, match="different test images"):
        accuracy.main()
