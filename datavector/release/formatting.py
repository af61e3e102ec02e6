"""The figures of a release in words, as its page, its card and commands have them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SITE_ALONE, ALL = "the aggregation site's own images", "all hospitals together"


def only_runtime(release: Mapping[str, Any]) -> str:
    """Why a release must be used in ONNX Runtime alone; "" for those that answer alike everywhere."""
    if release.get("software", {}).get("model"):
        return ""
    return (
        "In other runtimes than ONNX Runtime: OpenVINO and TensorRT pass over a part of this model without a word, and "
        "give other probabilities for photographs"
    )


def unit(release: Mapping[str, Any]) -> str:
    """The word for what a model answers about."""
    return "case" if release.get("pictures", 1) > 1 else "image"


def places(evaluation: Mapping[str, Any]) -> list[tuple[str, Mapping[str, Any]]]:
    """The score of each place, with its name. If there are several hospitals, the score of all together comes first."""
    hospitals = list(evaluation.get("hospitals", {}).items())
    if len(hospitals) > 1:
        hospitals.insert(0, (ALL, evaluation["all"]))
    return [*hospitals, *([(SITE_ALONE, evaluation["site"])] if evaluation.get("site") else [])]


def shown_points(points: Mapping[str, Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """The thresholds of a class, each once. Their old names are left out unless an older release has only these."""
    old = ("screening", "confirming")
    return {name: point for name, point in points.items() if name not in old} or dict(points)
