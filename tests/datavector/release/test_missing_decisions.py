"""A model that makes no decisions is announced before training, and explained afterwards."""

import pytest

from aggregator.control.status.decision_notices import describe_missing_decisions
from datavector.base_creation.create_and_warm_start import create_and_warm_start
from datavector.release.missing_decisions import NO_REFERENCE_SET, forecast_missing_decisions, why_no_decisions
from datavector_trials.simulation.report.notes import forecast_decisions
from tests.datavector.release.samples import CLASSES, lineage
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2, small_base
from tests.files.graph_cache import write_graph_cached
from tests.files.lesions import synthesise
from tests.peers.serving import make_store, policy_for_base


def test_base_model_without_a_reference_set_is_announced_and_in_the_status(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "base", CLASSES)
    (base.path / "graph.onnx").touch()
    assert all(part in forecast_decisions(base) for part in (NO_REFERENCE_SET, "--reference-images"))
    (line,) = describe_missing_decisions(make_store(tmp_path / "store", base), [policy_for_base(base)], [])
    assert NO_REFERENCE_SET in line


def test_detector_that_fails_its_test_on_the_base_model_is_announced(tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached)
    synthesise(tmp_path / "images", hospitals=2, images=20, test_images=5, size=42)
    base = create_and_warm_start(
        tmp_path / "base", images=tmp_path / "images", architecture=ARCHITECTURE, weights="random", size=42
    )
    monkeypatch.setattr("datavector.release.graph.ood_self_test.MIN_FLAGGED_SHARE", 2)
    assert "probably make no decisions" in forecast_missing_decisions(base, "--images")
    monkeypatch.setattr("datavector.release.graph.ood_self_test.MIN_FLAGGED_SHARE", 0)
    assert forecast_missing_decisions(base, "--images") == ""
    assert "too small to choose thresholds" in forecast_decisions(base)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"oodTest": {"flagged": 0, "images": 20}}, "only 0 of 20"), ({"hasOodDetector": True}, "no thresholds")],
)
def test_release_says_what_it_lacks(changes, reason):
    assert reason in why_no_decisions(lineage(classes=[*CLASSES], **changes))
