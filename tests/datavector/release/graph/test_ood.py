"""The out-of-distribution (OOD) detector, and its output in a release."""

from pathlib import Path

import numpy as np
import pytest
import torch
from google.protobuf import text_format
from tritonclient.grpc.model_config_pb2 import ModelConfig

from agent.evaluation.ood_need import score_images
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages, save_reference
from datavector.backbones.factory import build_model
from datavector.inference.predict import Model
from datavector.release import MODEL_FILE, OOD_SCORE
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.onnx_session import open_model
from datavector.release.graph.ood import MAX_HOSPITALS_MARGIN, MIN_IMAGES, OodDetector, OodOptions
from datavector.release.graph.ood_check import fit_and_check_detector
from datavector.release.graph.ood_self_test import draw_foreign_images, has_passed, run_self_test, within_self_test
from datavector.release.graph.parity_probes import generate_probes
from datavector.release.verify import verify_release
from datavector.release.write import write_release
from datavector.training.inference import run_inference
from tests.datavector.inference.test_standalone_onnx import export_for_triton
from tests.datavector.release.samples import INPUT, lineage
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.files.graph_cache import write_graph_cached


def sample_features(count: int, seed: int, shift: float = 0) -> np.ndarray:
    """Return features with a decaying spectrum, like those of real networks."""
    random = np.random.default_rng(seed)
    return (random.normal(size=(count, 100)) / np.arange(1, 101) + shift).astype(np.float32)


def test_ood_detector_accepts_in_distribution_and_flags_shifted_features():
    detector = OodDetector.fit(sample_features(60, 0), OodOptions())
    assert detector
    assert np.mean(detector.distances(sample_features(500, 1)) >= 1) <= 0.03
    assert (detector.distances(sample_features(500, 2, shift=1)) >= 1).all()


@pytest.mark.parametrize(("room", "margin"), [(0.5, 1), (1.5, 1), (2.6, 1.2), (50, 1.3)])
def test_margin_grows_with_the_distance_of_the_nearest_foreign_image(room, margin):
    features = sample_features(60, 0)
    plain = OodDetector.fit(features, OodOptions())
    nearest = plain.mean + room / plain.distances(plain.mean[None] + 1)
    detector = OodDetector.fit(features, OodOptions(margin=1.3), foreign=np.stack([nearest, 9 * nearest]))
    np.testing.assert_allclose(plain.distances(features), margin * detector.distances(features), rtol=0.01)
    assert detector.limits == pytest.approx((1 / margin, MAX_HOSPITALS_MARGIN / margin), abs=0.01)


def test_self_test_passes_at_the_highest_threshold_that_hospitals_may_set():
    detector = OodDetector.fit(sample_features(60, 0), OodOptions())
    foreign = detector.mean + np.linspace(1.101, 1.5, 20)[:, None] / detector.distances(detector.mean[None] + 1)
    _, highest = within_self_test(detector, foreign).limits

    def passes_at(threshold: float) -> bool:
        return has_passed(run_self_test(detector, detector.mean + (foreign - detector.mean) / threshold))

    assert (passes_at(highest), passes_at(highest + 0.02)) == (True, False)


def test_stored_detector_without_limits_reads_the_plain_mean_patch_token(tmp_path: Path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "base", ("a", "b"))
    width = base.features // 2
    packed = np.concatenate([[4], np.ones(width), np.zeros(width)]).astype("<f4").tobytes()
    detector = OodDetector.unpack(packed, base, 2)
    tokens = np.random.default_rng(0).normal(size=(5, 2 * width)).astype(np.float32)
    assert detector.limits is None
    expected = 2 * np.linalg.norm(tokens[:, width:] - 1, axis=1)
    np.testing.assert_allclose(detector.distances(detector.select(tokens)), expected, rtol=1e-5)


def test_ood_detector_is_not_fitted_on_too_few_or_identical_images():
    assert OodDetector.fit(sample_features(MIN_IMAGES, 0), OodOptions())
    assert OodDetector.fit(sample_features(MIN_IMAGES - 1, 0), OodOptions()) is None
    assert OodDetector.fit(np.ones((50, 8), np.float32), OodOptions()) is None


@pytest.fixture(scope="module")
def ood_detector(base: BaseModelFolder, weights: Path) -> OodDetector:
    pixels = np.random.default_rng(0).integers(100, 156, (40, INPUT.size, INPUT.size, 3), dtype=np.uint8)
    detector = OodDetector.fit(extract_features(base, weights, pixels), OodOptions())
    assert detector
    return detector


@pytest.fixture(scope="module")
def release(
    ood_detector: OodDetector, base: BaseModelFolder, weights: Path, tmp_path_factory: pytest.TempPathFactory
) -> Path:
    folder = tmp_path_factory.mktemp("familiar") / "release"
    return write_release(folder, base=base, weights=weights, lineage=lineage(), ood_detector=ood_detector)


def test_release_ood_score_matches_detector_distance(
    release: Path, ood_detector: OodDetector, base: BaseModelFolder, weights: Path
) -> None:
    assert verify_release(release).ok
    session = open_model(release / MODEL_FILE)
    assert [output.name for output in session.get_outputs()] == ["logits", "probabilities", OOD_SCORE]
    images = np.random.default_rng(1).integers(0, 256, (5, INPUT.size, INPUT.size, 3), dtype=np.uint8)
    (scores,) = session.run([OOD_SCORE], {"images": images})
    assert (scores.dtype, scores.shape) == (np.float32, (5, 1))
    np.testing.assert_allclose(scores[:, 0], ood_detector.distances(extract_features(base, weights, images)), rtol=1e-3)


def test_folder_for_kserve_declares_the_ood_score(release: Path, tmp_path: Path) -> None:
    folder = tmp_path / "models/lesions"
    assert export_for_triton(release, folder).exit_code == 0
    for name in ("config.pbtxt", MODEL_FILE):
        assert (folder / name).read_bytes() == (release / name).read_bytes(), "the signed files declare it"
    config = text_format.Parse((folder / "config.pbtxt").read_text(), ModelConfig())
    images = np.random.default_rng(1).integers(0, 256, (2, 30, 40, 3), dtype=np.uint8)
    expected = Model.open(release, None).run(images)
    assert [output.name for output in config.output] == [*expected] == ["logits", "probabilities", "unfamiliar"]
    outputs = open_model(folder / MODEL_FILE).run([*expected], {"images": images})
    np.testing.assert_allclose(np.hstack(outputs), np.hstack([*expected.values()]), rtol=1e-5)


def test_ood_score_is_finite_and_leaves_predictions_unchanged(release: Path, tiny_release: Path) -> None:
    with_distance, without_distance = (Model.open(folder, None).session for folder in (release, tiny_release))
    single_pixels = [np.full((1, 1, 1, 3), value, np.uint8) for value in (0, 255)]
    for images in (*generate_probes(INPUT), *single_pixels):
        logits, probabilities, distance = with_distance.run(None, {"images": images})
        assert np.isfinite(distance).all()
        for actual, expected in zip(
            (logits, probabilities), without_distance.run(None, {"images": images}), strict=True
        ):
            np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.parametrize(("patients", "rank"), [(3, 0), (15, 0), (56, 3), (448, 28)])
def test_rank_counts_patients_and_not_images(patients, rank):
    features = np.random.default_rng(0).normal(size=(448, 32)).astype(np.float32)
    detector = OodDetector.fit(features, OodOptions(), patients=np.arange(448) % patients)
    assert (detector.components.any(axis=1).sum(), len(detector.components)) == (rank, max(rank, 1))


def test_more_images_of_the_same_patients_do_not_lessen_the_noise():
    features = np.random.default_rng(0).normal(size=(40, 32)).astype(np.float32)
    options = OodOptions(mean_noise=1.5)
    single = OodDetector.fit(features, options)
    repeated = OodDetector.fit(np.repeat(features, 8, axis=0), options, patients=np.repeat(np.arange(40), 8))
    np.testing.assert_allclose(repeated.mean, single.mean, atol=1e-5)


def test_small_reference_set_gets_no_components_and_a_mean_whose_noise_raises_no_alarms(tmp_path: Path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    options = OodOptions.for_base(small_base(tmp_path / "base", ("a", "b")), 20)
    features = np.random.default_rng(0).normal(size=(220, 384)).astype(np.float32)
    detector = OodDetector.fit(features[:20], options, seed=1)
    assert not detector.components.any()
    assert np.std(detector.mean - features[:20].mean(axis=0)) == pytest.approx(1.5 * 384**0.5 / 20, rel=0.15)
    assert detector.distances(features[20:]).max() < 1 < detector.distances(2 * features[20:]).min()


def test_agent_and_release_agree_on_a_blocks_detector_and_a_blind_one_is_dropped(tmp_path: Path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "initial", ("a", "b")).with_weights(tmp_path / "base", {}, reference_summary={"a": 1})
    network = build_model(base)
    write_graph_cached(base, network)
    weights = base.path / BASE_WEIGHTS_FILE

    def fit(images):
        save_reference(base.path, ReferenceImages(images, np.arange(40) % 2, np.zeros(40, bool)))
        return fit_and_check_detector(base, weights, extract_features(base, weights, images))

    foreign = draw_foreign_images(base.input)
    assert fit(np.concatenate([foreign, foreign[::-1]])) == (None, {"images": 20, "flagged": 0})

    detector, test = fit(np.random.default_rng(0).integers((200, 0, 0), (220, 20, 20), (40, 42, 42, 3), np.uint8))
    assert (detector.block, test["flagged"]) == (2, 20)
    release = write_release(tmp_path / "release", base=base, weights=weights, lineage=lineage(), ood_detector=detector)
    outputs = run_inference(network, base, torch.from_numpy(foreign).permute(0, 3, 1, 2), block=2)
    unpacked = OodDetector.unpack(detector.pack(), base, 2)
    assert unpacked.limits == detector.limits
    at_agent = score_images(unpacked, outputs)
    np.testing.assert_allclose(Model.open(release, None).run(foreign)[OOD_SCORE][:, 0], at_agent, rtol=1e-3)
