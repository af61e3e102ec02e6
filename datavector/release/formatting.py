"""Labels and selections that the report, the model card and the commands share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from datavector.release.schema import Evaluation, Metrics, ReleaseInfo

Value = TypeVar("Value")

REFERENCE_SET = "the aggregator's reference set"
ALL_HOSPITALS = "all hospitals together"


def runtime_restriction(release: ReleaseInfo) -> str:
    """Return the warning for older releases that work correctly only in ONNX Runtime; "" for all others."""
    if release.get("software", {}).get("model"):
        return ""
    return (
        "In runtimes other than ONNX Runtime: OpenVINO and TensorRT silently ignore a part of this model, and give "
        "different probabilities for photographs"
    )


def unit(release: ReleaseInfo) -> str:
    """Return the noun for what the model classifies: "case" or "image"."""
    return "case" if release.get("pictures", 1) > 1 else "image"


def dataset_metrics(evaluation: Evaluation) -> list[tuple[str, Metrics]]:
    """Return the name and metrics of every dataset: all hospitals pooled (if several), each hospital, the reference
    set.
    """
    datasets: list[tuple[str, Metrics]] = list(evaluation.get("hospitals", {}).items())
    if len(datasets) > 1 and evaluation["all"]:
        datasets.insert(0, (ALL_HOSPITALS, evaluation["all"]))
    reference = evaluation.get("site")
    if reference:
        datasets.append((REFERENCE_SET, reference))
    return datasets


def without_aliases(points: Mapping[str, Value]) -> dict[str, Value]:
    """Drop the aliases from a class's thresholds, unless an older release has only those names."""
    aliases = ("screening", "confirming")
    return {name: point for name, point in points.items() if name not in aliases} or dict(points)
