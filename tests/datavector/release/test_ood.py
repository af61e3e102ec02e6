"""A release that knows which pictures are unlike the site's images."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.training_recipe import LAST_BLOCKS_RECIPE, full_fine_tuning_recipe
from datavector.release import MODEL_FILE, OOD_OUTPUT_DECLARATION, OOD_SCORE
from datavector.release.onnx_graph import extract_features
from datavector.release.onnx_session import open_model
from datavector.release.ood import MIN_IMAGES, OodDetector, threshold_stds_for
from datavector.release.parity_probes import generate_probes
from datavector.release.predict import Model
from datavector.release.verify import verify_release
from datavector.release.write import write_release
from tests.datavector.release.samples import INPUT, lineage


def draw(count: int, seed: int, shift: float = 0) -> np.ndarray:
    """Features that vary much in few directions and little in the others, as those of networks do."""
    random = np.random.default_rng(seed)
    return (random.normal(size=(count, 100)) / np.arange(1, 101) + shift).astype(np.float32)


def test_what_is_like_the_sites_images_is_familiar_and_what_lies_elsewhere_is_not():
    known = OodDetector.fit(draw(60, 0))
    assert known
    assert np.mean(known.distances(draw(500, 1)) >= 1) < 0.02
    assert (known.distances(draw(500, 2, shift=1)) >= 1).all()


def test_too_few_images_or_images_that_are_all_alike_do_not_say_what_is_far():
    assert OodDetector.fit(draw(MIN_IMAGES, 0))
    assert OodDetector.fit(draw(MIN_IMAGES - 1, 0)) is None
    assert OodDetector.fit(np.ones((50, 8), np.float32)) is None


@pytest.fixture(scope="module")
def familiar(base: BaseModel, weights: Path) -> OodDetector:
    pixels = np.random.default_rng(0).integers(100, 156, (40, INPUT.size, INPUT.size, 3), dtype=np.uint8)
    known = OodDetector.fit(extract_features(base, weights, pixels))
    assert known
    return known


@pytest.fixture(scope="module")
def release(familiar: OodDetector, base: BaseModel, weights: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("familiar") / "release"
    return write_release(folder, base=base, weights=weights, lineage=lineage(), ood_detector=familiar)


def test_a_release_says_of_each_picture_how_far_it_is(
    release: Path, familiar: OodDetector, base: BaseModel, weights: Path
) -> None:
    assert verify_release(release).ok
    assert [each.name for each in open_model(release / MODEL_FILE).get_outputs()] == ["logits", "probabilities"]
    session = Model.open(release, None).session
    assert [each.name for each in session.get_outputs()] == ["logits", "probabilities", OOD_SCORE]
    pictures = np.random.default_rng(1).integers(0, 256, (5, INPUT.size, INPUT.size, 3), dtype=np.uint8)
    (found,) = session.run([OOD_SCORE], {"images": pictures})
    assert (found.dtype, found.shape) == (np.float32, (5, 1))
    np.testing.assert_allclose(found[:, 0], familiar.distances(extract_features(base, weights, pictures)), rtol=1e-3)


def test_the_bytes_that_make_it_an_output_are_those_that_onnx_writes() -> None:
    output = onnx.helper.make_tensor_value_info(OOD_SCORE, onnx.TensorProto.FLOAT, ["batch", 1])
    written = onnx.ModelProto(graph=onnx.GraphProto(output=[output])).SerializeToString(deterministic=True)
    assert written == OOD_OUTPUT_DECLARATION


def test_the_distance_is_a_number_for_any_picture_and_changes_no_answer(release: Path, tiny_release: Path) -> None:
    with_distance, without = (Model.open(each, None).session for each in (release, tiny_release))
    areas = [np.full((1, 1, 1, 3), value, np.uint8) for value in (0, 255)]
    for images in (*generate_probes(INPUT), *areas):
        logits, probabilities, distance = with_distance.run(None, {"images": images})
        assert np.isfinite(distance).all()
        for found, expected in zip((logits, probabilities), without.run(None, {"images": images}), strict=True):
            np.testing.assert_allclose(found, expected, atol=1e-6)


def test_full_fine_tuning_has_a_lower_threshold_and_older_base_models_keep_theirs():
    assert threshold_stds_for(full_fine_tuning_recipe(any_orientation=False)) == 2.5
    assert threshold_stds_for(LAST_BLOCKS_RECIPE) == 3.0
