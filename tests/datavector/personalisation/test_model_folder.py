"""From a release and a vector to a signed folder, whose ONNX model must agree with torch and with the fit."""

import json
import shutil
import threading
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from typer.testing import CliRunner

import datavector
from agent.evaluation.evaluate import run_release
from agent.releases.personalised_model import install_model, run_cached
from agent.state_folder import StateFolder
from datavector.artifacts.safetensors_io import write_tensors
from datavector.backbones.factory import build_model, export_tensors
from datavector.commands.main import command_line
from datavector.data import ImageDataset, ImageRecord
from datavector.evaluation.patient_counts import PatientEvaluation, evaluate_logits, softmax
from datavector.inference.predict import Model, predict_with_model
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, multilabel_classes
from datavector.personalisation.choice import ScoreSource
from datavector.personalisation.detector import DetectorSource
from datavector.personalisation.fitting import OwnModel, fit_personalised_model
from datavector.pki.authority import create_agent_signer
from datavector.release import MODEL_FILE
from datavector.release.graph.ensemble import Ensemble, Output
from datavector.release.graph.ood import OodDetector
from datavector.release.graph.threshold_constant import write_threshold
from datavector.release.personalised import release_of
from datavector.release.signature import Signers
from datavector.release.verify import verify_release
from datavector.release.write import write_release
from datavector.training.inference import run_inference
from tests.agent.conftest import make_agent_settings
from tests.datavector.release.rewrite import rewrite
from tests.datavector.release.samples import CLASSES, FINDINGS, base_of, lineage, loading_warnings, tiny
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.files.graph_cache import write_graph_cached

KINDS = {"multiclass": CLASSES, "multilabel": multilabel_classes(FINDINGS), "cases": Classes(CLASSES, max_images=2)}


def draw(folder, base, count, seed):
    random = np.random.default_rng(seed)
    classes = base.classes
    records = []
    for number in range(count):
        files = [folder / f"{seed}-{number}-{image}.png" for image in range(classes.max_images)]
        for file in files:
            pixels = random.normal(random.normal((190, 120, 90), 6), 8, (base.input.size, base.input.size, 3))
            Image.fromarray(pixels.astype(np.uint8)).save(file)
        labels = (
            (classes[number % 2], classes[2 + number // 2 % 2]) if classes.is_multilabel else (classes[number % 4],)
        )
        others = tuple((file, 0) for file in files[1:])
        records.append(ImageRecord(files[0], labels, group=f"{seed}-{number}", extra_images=others))
    return ImageDataset(records, classes).decode(base.input)


def perturb(network, base):
    with torch.no_grad():
        for name, weights in network.named_parameters():
            if name in base.trainable_layout.by_name:
                weights.add_(0.05 * torch.randn_like(weights))
    return export_tensors(network)


class Hospital:
    """An evaluated release whose detector accepts everything, and an own network that lacks the last class."""

    def __init__(self, folder, base, network):
        torch.manual_seed(0)
        write_graph_cached(base, network)
        self.base = base
        self.training = draw(folder, base, 100, 0)
        self.test = draw(folder, base, 48, 1)
        layout = base.trainable_layout
        write_tensors(folder / "weights", layout, map(perturb(network, base).get, layout.by_name))
        detector = OodDetector(np.zeros(base.features, np.float32), np.zeros((1, base.features), np.float32), 1e-9)
        self.release = write_release(
            folder / "release", base=base, weights=folder / "weights", lineage=lineage(), ood_detector=detector
        )
        self.release_logits = self._run(network)
        results = PatientEvaluation(evaluate_logits(self.test.labels, self.release_logits))
        rewrite(self.release, {"north": results})
        write_tensors(folder / "own", layout, map(perturb(network, base).get, layout.by_name))
        self.own_model = OwnModel(folder / "own", "0" * 64, [9, 9, 9, 0])
        self.own_logits = self._run(network)
        self.state = StateFolder(folder / "state")
        create_agent_signer(self.state.signer_certificate, self.state.signer_key)

    def _run(self, network):
        return run_inference(network, self.base, self.test.images, case_sizes=self.test.case_sizes).logits.numpy()

    def fit(self):
        return fit_personalised_model(self.release, self.base, self.own_model, self.training, self.test)

    def install(self, model):
        return self.state.personalised / install_model(self.state, model, lambda: None)


@pytest.fixture(scope="module")
def hospital(tmp_path_factory):
    folder = tmp_path_factory.mktemp("personalised")
    return Hospital(folder, base_of(folder / "base", tiny()), tiny())


@pytest.fixture(scope="module")
def folder(hospital):
    return hospital.install(hospital.fit())


@pytest.mark.parametrize("kind", ["multiclass", "multilabel", "cases", "dinov2"])
def test_served_model_gives_the_scores_thresholds_and_refusals_that_were_fitted(tmp_path, monkeypatch, capfd, kind):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.personalisation.choice.TOLERATED_ABSTENTIONS", 4)  # a class has only 12 patients
    if kind in KINDS:
        hospital = Hospital(tmp_path, base_of(tmp_path / "base", tiny(), classes=KINDS[kind]), tiny())
    else:
        base = small_base(tmp_path / "base", CLASSES)
        hospital = Hospital(tmp_path, base, build_model(base))
    model = hospital.fit()
    assert model.choice.scores is (ScoreSource.CASE_LEVEL if kind == "cases" else ScoreSource.MEAN)
    assert model.choice.odds_factors == ({} if kind in ("multilabel", "cases") else {CLASSES[3]: 0.3})
    folder = hospital.install(model)
    trust = Signers(None, hospital.state.signer_certificate)
    assert [check for check in verify_release(folder, trust).checks if not check.ok] == []
    assert [loading_warnings(path, capfd) for path in (hospital.release, folder)] == ["", ""]

    served = Model.open(folder, trust)
    logits, is_ood, _ = run_release(served, hospital.test)
    by_torch = replace(model.test, release_logits=hospital.release_logits, own_logits=hospital.own_logits)
    size = served.classes.softmax_size
    for test in (model.test, by_torch):
        expected = softmax(model.choice.logits(test), size)
        np.testing.assert_allclose(softmax(logits, size), expected, atol=1e-4)
    assert is_ood.tolist() == model.test.local_abstains.tolist()
    first = served.labels[0]
    assert served.thresholds[first].items() >= model.choice.threshold_values[first].items()
    assert (release_of(served.version), served.calibrations) == ("brain-0123456789", {})

    inverted = 255 - hospital.test.images[:1].numpy().transpose(0, 2, 3, 1)
    models = (Model.open(hospital.release, None), served)
    assert [model.is_ood(model.run(inverted)) for model in models] == [False, True]


@pytest.mark.parametrize(
    ("limit", "value", "scores", "detector"),
    [
        ("release.graph.ensemble.MAX_PROTOBUF_BYTES", 0, ScoreSource.TOO_LARGE, DetectorSource.LOCAL),
        ("personalisation.detector.MIN_IMAGES", 101, ScoreSource.MEAN, DetectorSource.FEW_IMAGES),
        ("release.graph.ood_self_test.MIN_FLAGGED_SHARE", 2, ScoreSource.MEAN, DetectorSource.FAILED),
    ],
)
def test_parts_of_the_release_stay_and_the_card_says_why(hospital, monkeypatch, limit, value, scores, detector):
    monkeypatch.setattr(f"datavector.{limit}", value)
    folder = hospital.install(hospital.fit())
    card = (folder / "MODEL_CARD.md").read_text()
    assert all(text in card for text in (scores, detector, "reveals who was a patient"))
    images = hospital.test.images[:2].numpy().transpose(0, 2, 3, 1)
    before, after = (Model.open(path, None).run(images) for path in (hospital.release, folder))
    is_kept = [np.allclose(before[name], after[name]) for name in ("logits", "unfamiliar")]
    assert is_kept == [scores is not ScoreSource.MEAN, detector is not DetectorSource.LOCAL]


def test_fit_follows_the_threshold_that_hospitals_have_set_although_outputs_are_cached(hospital, tmp_path, monkeypatch):
    monkeypatch.setattr("datavector.personalisation.detector.MIN_IMAGES", 101)
    release = shutil.copytree(hospital.release, tmp_path / hospital.release.name)
    agent = SimpleNamespace(state=StateFolder(tmp_path), stop=threading.Event(), settings=make_agent_settings(tmp_path))

    def fit():
        run = partial(run_cached, agent)
        return fit_personalised_model(release, hospital.base, hospital.own_model, hospital.training, hospital.test, run)

    assert not fit().test.release_abstains.any()
    scores = Ensemble(release, hospital.base, None, 0).run(hospital.test.images.numpy(), [Output.OOD_SCORE])
    write_threshold(release / MODEL_FILE, float(np.quantile(scores[Output.OOD_SCORE], 0.9)))
    model = fit()
    _, is_ood, _ = run_release(Model.open(hospital.install(model), None), hospital.test)
    assert (is_ood.tolist(), is_ood.sum()) == (model.test.release_abstains.tolist(), 5)


def test_prevalence_adjustment_divides_the_odds_factor_out(hospital, folder):
    equally_common = Prevalence("here", dict.fromkeys(CLASSES, 10))
    images = [hospital.test.records[0].path]
    (before,), (after,) = (
        predict_with_model(Model.open(path, None), images, equally_common, "") for path in (hospital.release, folder)
    )
    expected = before["probabilities"][CLASSES[3]]
    assert after["adjusted"]["probabilities"][CLASSES[3]] == pytest.approx(expected, abs=1e-5)
    assert after["probabilities"][CLASSES[3]] < 0.9 * expected


def test_commands_accept_the_model_only_with_its_agents_certificate(hospital, folder, authority, tmp_path):
    create_agent_signer(tmp_path / "other.crt", tmp_path / "other.key")
    certificate = hospital.state.signer_certificate
    image = hospital.test.records[0].path
    for command in (["verify", folder], ["predict", folder, image], ["release", "export", folder, tmp_path / "m.onnx"]):
        for options in (
            [],
            ["--ca", authority / "ca.crt"],
            ["--ca", certificate],
            ["--signer", tmp_path / "other.crt"],
        ):
            result = CliRunner().invoke(command_line(), [*map(str, command + options)])
            assert (result.exit_code, "--signer" in f"{result.output}{result.exception}") == (1, True)
        assert CliRunner().invoke(command_line(), [*map(str, command), f"--signer={certificate}"]).exit_code == 0
    assert [path.stat().st_mode & 0o077 for path in (folder, tmp_path / "m.onnx")] == [0, 0]


def test_python_gives_decisions_and_heat_maps(hospital, folder):
    model = datavector.load_release(folder, signer=hospital.state.signer_certificate)
    image = hospital.test.records[0].path
    (result,) = model.classify(image)
    assert "no_decision" not in json.dumps(result)
    assert (result["model"]["version"], model.heatmap(image).mode) == (folder.name, "RGB")
