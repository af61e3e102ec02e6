"""The head of a release, which is adapted on the reference set."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from aggregator.pipeline.release_head import ReleaseHead
from aggregator.pipeline.untrained_classes import find_untrained, suppress
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages, save_reference
from datavector.head.linear import LinearHead
from datavector.labels import Classes, multilabel_classes
from tests.aggregator.images import reference
from tests.peers.serving import make_base


@pytest.fixture
def base(tmp_path: Path) -> BaseModelFolder:
    return make_base(tmp_path / "base", reference=reference())


def fit_on(base: BaseModelFolder, reference_set: ReferenceImages) -> ReleaseHead:
    save_reference(base.path, reference_set)
    return ReleaseHead.fit(base, base.path / BASE_WEIGHTS_FILE)


def test_held_out_samples_change_the_results_but_not_the_head(base: BaseModelFolder) -> None:
    original = reference()
    relabelled = replace(original, labels=np.where(original.held_out, 1 - original.labels, original.labels))
    first, second = fit_on(base, original), fit_on(base, relabelled)
    np.testing.assert_array_equal(first.head.weight, second.head.weight)
    np.testing.assert_array_equal(first.head.bias, second.head.bias)
    np.testing.assert_array_equal(first.held_out_results.confusion, second.held_out_results.confusion[::-1])


def test_reference_set_of_one_class_leaves_the_shared_head(base: BaseModelFolder) -> None:
    adapted = fit_on(base, replace(reference(), labels=np.zeros(80, dtype=np.int64)))
    with base.open() as file:
        np.testing.assert_array_equal(adapted.head.weight, LinearHead.read(file, base).weight)
    assert adapted.origin["kind"] == "merged"


@pytest.mark.parametrize(
    ("classes", "hospital_counts", "expected"),
    [
        (Classes("abcd"), [(9, 9, 0, 0)], ["c", "d"]),
        (Classes("abcd"), [(9, 9, 0, 0), (0, 9, 9, 4)], ["d"]),
        (Classes("abcd"), [(0, 0, 9, 0)], ["c", "d"]),
        (Classes("abcd"), [(9, 9, 0, 0), ()], []),
        (multilabel_classes("ac"), [(9, 9, 9, 0)], ["c"]),
        (multilabel_classes("ac"), [(9, 9, 0, 0), (0, 0, 9, 9)], []),
    ],
    ids=["nobody", "one hospital", "without a rival", "unknown counts", "only negatives", "labelled elsewhere"],
)
def test_class_is_untrained_unless_reference_set_or_a_hospital_has_it(base, classes, hospital_counts, expected):
    base = replace(base, classes=classes, reference_summary={"images": {"a": 32, "b": 32}})
    assert find_untrained(base, hospital_counts) == expected


def test_suppressed_class_has_varying_logit_and_is_never_predicted() -> None:
    random = np.random.default_rng(0)
    weight, features = (random.normal(size=(rows, 6)).astype(np.float32) for rows in (3, 200))
    logits = suppress(LinearHead(weight, weight[:, 0], Classes("abc")), ["b"]).logits(features)
    assert logits.std(axis=0).min() > 0.01
    assert set(logits.argmax(axis=1)) == {0, 2}
