"""Helpers for presenting `release.json`, shared by the report, the model card and the commands."""

from collections.abc import Sequence

from datavector.release.schema import Evaluation, Metrics, ReleaseInfo
from datavector.utils.console import format_list

REFERENCE_SET = "the aggregator's reference set"  # the aggregator's own labelled images; "site" in `release.json`
ALL_HOSPITALS = "all hospitals together"
INTERIM_WARNING = "This is an interim model: its decisions can still change, and the last model can be much better."
NOISE_NOTE = "Hospitals add noise to the scores for privacy, so a count with “about” can be off by a few."


def is_noised(release: ReleaseInfo) -> bool:
    """Whether the release's scores have noise, which is so for all but those of the reference set."""
    return bool(release["evaluation"].get("hospitals"))


def format_scored(release: ReleaseInfo, count: object) -> str:
    """Format a count that depends on the scores, such as the true positives at a threshold."""
    return f"about {count}" if is_noised(release) else str(count)


def format_rounded_up(count: int) -> str:
    return f"at most {count}" if count else "0"


def describe_untrained(labels: Sequence[str]) -> str:
    names = format_list(labels, 20)
    return f"The model never predicts {names}, for lack of training data: a low score rules nothing out"


def model_warning(untrained: Sequence[str], *, is_interim: bool = False) -> str:
    """Return what people must know wherever they see a model's results; "" for a finished model with all classes."""
    sentences = [INTERIM_WARNING] if is_interim else []
    if untrained:
        sentences.append(f"{describe_untrained(untrained)}.")
    return " ".join(sentences)


def runtime_restriction(release: ReleaseInfo) -> str:
    """Return the warning for older releases that work correctly only in ONNX Runtime; "" for all others."""
    if release.get("software", {}).get("model"):  # all releases with this key have the portable resize
        return ""
    return (
        "In runtimes other than ONNX Runtime: OpenVINO and TensorRT silently ignore a part of this model, and give "
        "different probabilities for photographs"
    )


def unit(release: ReleaseInfo) -> str:
    """Return the noun for what the model classifies: "image", or "case" (several images with one label)."""
    return "case" if release.get("maxImages", 1) > 1 else "image"


def dataset_metrics(evaluation: Evaluation) -> list[tuple[str, Metrics]]:
    """Return (name, metrics) of all hospitals pooled (if there are several), each hospital, and the reference set."""
    datasets: list[tuple[str, Metrics]] = list(evaluation.get("hospitals", {}).items())
    if len(datasets) > 1 and evaluation["all"]:
        datasets.insert(0, (ALL_HOSPITALS, evaluation["all"]))
    reference = evaluation.get("site")
    if reference:
        datasets.append((REFERENCE_SET, reference))
    return datasets
