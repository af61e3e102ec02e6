"""The head and the projection of a release, from hospitals that keep their heads and differ in size."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from aggregator.pipeline import reference_set
from aggregator.pipeline.head_refit import HeadRefit, MergedModel, evaluate_start_model, fit_head
from aggregator.pipeline.reference_set import ReferenceSet, ReferenceSplit
from aggregator.pipeline.untrained_classes import suppress
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import full_fine_tuning_recipe
from datavector.artifacts.vector import write_vector
from datavector.artifacts.weights_files import write_local_weights
from datavector.head.linear import LinearHead
from datavector.head.nested_statistics import leading_dimensions, pad
from datavector.head.ridge import FeatureStatistics, class_means, compute_feature_statistics
from datavector.labels import Classes
from datavector.release.graph.onnx_graph import extract_features
from tests.aggregator.images import reference, synthetic_images
from tests.peers.serving import make_base


@pytest.fixture
def base(tmp_path: Path) -> BaseModelFolder:
    """A base model with a reference set, for which each hospital fits its own head."""
    return replace(
        make_base(tmp_path / "base", reference=reference()),
        recipe=full_fine_tuning_recipe(any_orientation=False),
        reference_summary={"images": {"a": 32, "b": 32}},
    )


def refit(base: BaseModelFolder, sizes: list[int], statistics: dict[str, FeatureStatistics] | None = None) -> HeadRefit:
    return fit_head(base, base.path / BASE_WEIGHTS_FILE, [], sizes, statistics or {})


def hospital_statistics(
    base: BaseModelFolder, projection: FloatArray, seed: int, dimensions: int, *, swap: bool = False
) -> FeatureStatistics:
    images, labels = synthetic_images(50, seed)
    features = extract_features(base, base.path / BASE_WEIGHTS_FILE, images) @ projection.T
    statistics = compute_feature_statistics(features, 1 - labels if swap else labels, 2)
    return pad(leading_dimensions(statistics, dimensions), len(projection))


def test_head_uploaded_by_older_agent_affects_neither_refit_head_nor_projection(base, tmp_path):
    with base.open() as file:
        tuned = {spec.name: file.read(spec.name) for spec in base.layout.tensors}
    tuned["head.weight"] = np.random.default_rng(1).normal(size=(2, base.features)).astype(np.float32)
    write_vector(tmp_path / "vector", base, tuned)
    write_local_weights(tmp_path / "merged", base, tmp_path / "vector")
    with_head = fit_head(base, tmp_path / "merged", [tmp_path / "vector"], [100], {})
    without_head = refit(base, [100])
    np.testing.assert_array_equal(with_head.projection, without_head.projection)
    np.testing.assert_array_equal(with_head.head["head.weight"], without_head.head["head.weight"])


def test_class_missing_from_reference_set_has_varying_logit_and_is_never_predicted(base):
    classes = Classes(("a", "missing", "b"))
    labels = np.array([0, 2] * 20)
    features = (np.random.default_rng(0).normal(size=(40, 6)) + labels[:, None]).astype(np.float32)
    split = ReferenceSplit(features, labels, np.empty(0, dtype=np.int64), classes)
    zeros = np.zeros((3, 6), dtype=np.float32)
    merged = MergedModel(LinearHead(zeros, zeros[:, 0], classes), ReferenceSet(split, split, split), base.recipe)
    logits = suppress(merged.fit_provisional_head()[0], ["missing"]).logits(features)
    assert logits.std(axis=0).min() > 0.01
    assert set(logits.argmax(axis=1)) == {0, 2}


def test_screening_embeds_only_the_held_out_images_for_the_start_model(base, monkeypatch):
    weights = base.path / BASE_WEIGHTS_FILE
    held_out = ReferenceSet.load(base, weights).held_out
    with base.open_weights(weights) as file:
        expected = held_out.evaluate(LinearHead.read(file, base))
    embed = Mock(wraps=extract_features)
    monkeypatch.setattr(reference_set, "extract_features", embed)
    np.testing.assert_array_equal(evaluate_start_model(base).confusion, expected.confusion)
    assert [len(call.args[2]) for call in embed.call_args_list] == [len(held_out.labels)]


def test_small_hospital_does_not_reduce_projection_dimensions(base):
    assert [len(refit(base, sizes).projection) for sizes in ([16, 16], [16, 64], [7, 7])] == [2, 4, 0]


def test_head_refit_pools_statistics_of_different_dimensions_and_excludes_swapped_labels(base):
    projection = refit(base, [36]).projection
    statistics = {
        "small": hospital_statistics(base, projection, 1, 1),
        "large": hospital_statistics(base, projection, 2, 3),
        "swapped": hospital_statistics(base, projection, 3, 1, swap=True),
    }
    result = refit(base, [36], statistics)
    assert result.report.hospitals.keys() == {"small", "large"}
    assert result.report.note.startswith("the feature statistics of swapped are excluded")
    images, labels = synthetic_images(200, 99)
    logits = extract_features(base, base.path / BASE_WEIGHTS_FILE, images) @ result.head["head.weight"].T
    assert ((logits + result.head["head.bias"]).argmax(axis=1) == labels).mean() > 0.8


def test_extreme_statistics_of_one_class_are_excluded_for_their_harm(base):
    projection = refit(base, [36]).projection
    statistics = {name: hospital_statistics(base, projection, seed, 3) for seed, name in enumerate(("north", "south"))}
    first, second = class_means(statistics["north"])
    far = compute_feature_statistics(np.tile(second + 100 * (second - first), (100, 1)), np.zeros(100, dtype=int), 2)
    result = refit(base, [36], statistics | {"east": far})
    assert (result.report.hospitals.keys(), result.excluded.keys()) == ({"north", "south"}, {"east"})


def test_head_without_reference_set_uses_only_dimensions_that_hospitals_sent(base):
    projection = refit(base, [36]).projection
    statistics = {
        name: hospital_statistics(base, projection, seed, seed) for name, seed in (("north", 1), ("south", 2))
    }
    without_reference = replace(base, reference_summary={})
    result = fit_head(without_reference, base.path / BASE_WEIGHTS_FILE, [], [], statistics, projection)
    assert result.report.kind == "hospitals"
    np.testing.assert_allclose(result.head["head.weight"] @ projection[2], 0, atol=1e-4)


def test_provisional_head_detects_a_lesion_in_one_of_a_cases_healthy_slices():
    random = np.random.default_rng(0)
    classes = Classes(["healthy", "lesion"], max_images=4)
    lesion = 3 * random.standard_normal(200)

    def cases(count):
        features = random.standard_normal((4 * count, 200))
        features[4::8] += lesion
        return ReferenceSplit(features.astype(np.float32), np.arange(count) % 2, np.full(count, 4), classes)

    reference, test = cases(24), cases(100)
    zeros = LinearHead(np.zeros((4, 200), dtype=np.float32), np.zeros(4, dtype=np.float32), classes)
    recipe = full_fine_tuning_recipe(any_orientation=False)
    head, _ = MergedModel(zeros, ReferenceSet(reference, reference, test), recipe).fit_provisional_head()
    assert test.balanced_accuracy(head) == 1
