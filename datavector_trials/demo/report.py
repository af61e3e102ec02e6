"""Compare the demo's models on the test set, with the evaluator, the table and the chart of `datavector simulate`."""

import json
import tempfile
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.evaluation.gain import Gain
from datavector.utils.fs import write_json
from datavector.utils.paths import is_file
from datavector_trials.demo.options import DemoOptions
from datavector_trials.demo.sources import DemoImages
from datavector_trials.demo.steps import Step
from datavector_trials.simulation.experiment import BASE, FED3R, Experiment
from datavector_trials.simulation.inputs.partition import Partition
from datavector_trials.simulation.inputs.workspace import load_federation
from datavector_trials.simulation.options import PolicyOptions, RowKind, load_agent_settings
from datavector_trials.simulation.report.chart import draw_chart
from datavector_trials.simulation.report.comparisons import ModelLogits, compare
from datavector_trials.simulation.report.results import BEST_HOSPITAL, SimulationResult, alone_name

BASELINES = {BEST_HOSPITAL: "the best hospital's own model", FED3R: "a linear probe on all hospitals' images"}


def compare_models(
    options: DemoOptions,
    base: BaseModelFolder,
    images: DemoImages,
    own_models: Mapping[str, Path],
    merged_models: Mapping[str, Path],
) -> SimulationResult:
    """Evaluate the base model, each hospital's own model, the merged models and a control on the test set.

    Args:
        images: the control is a linear probe on the images of its hospitals.
        own_models: each hospital's weights file.
        merged_models: weights files by their name in the table. The last one is the released model.
    """
    models = [(RowKind.BASE, BASE, base.path / BASE_WEIGHTS_FILE)]
    models += [(RowKind.ALONE, alone_name(hospital), weights) for hospital, weights in own_models.items()]
    models += [(RowKind.MERGED, name, weights) for name, weights in merged_models.items()]
    partition = Partition(base.classes, images.hospitals, images.reference, images.test)
    settings = load_agent_settings(None, {"training.seed": options.seed, "training.device": options.device})
    with (
        tempfile.TemporaryDirectory(dir=options.output) as temporary,
        (options.output / "comparison.log").open("w", encoding="utf-8") as log,
        redirect_stdout(log),
    ):
        federation = load_federation(Path(temporary), partition, base, settings, PolicyOptions(method=options.method))
        evaluator = federation.evaluator
        logits = [ModelLogits(name, kind, evaluator.test_logits(weights)) for kind, name, weights in models]
        control = Experiment(federation)
        notes = control.run([RowKind.FED3R]).notes
        result = compare(evaluator.samples, [*logits, *control.logits([RowKind.FED3R])])
    return replace(result, notes=notes, patient_ids=evaluator.patient_ids)


def verdict(result: SimulationResult) -> str:
    """Compare the released model with the best single hospital, and with the control."""
    assert result.merged is not None  # noqa: S101  `compare_models` evaluates it
    lines = ["The released model"]
    for baseline, description in BASELINES.items():
        gain = Gain.read(result.table, result.merged.model, baseline)
        if gain.by_metric:
            lines.append(f"is {gain.outcome} than {description}: {gain}")
    return "\n  ".join(lines)


def describe_errors_at_home(state_folders: Iterable[Path], version: str) -> str:
    """Add up the errors in the hospitals' own reports on a version; "" if none compares it with an own model."""
    errors = Counter[str]()
    predictions = 0
    for file in filter(is_file, (folder / "evaluation.metrics.json" for folder in state_folders)):
        report = json.loads(file.read_bytes())
        rates = {figure["model"]: figure for figure in report["figures"] if figure["metric"] == "error_rate"}
        if report["version"] == version and "own" in rates:
            rates.setdefault("personalised", rates["release"])  # without one, the hospital serves the release
            errors.update({model: round(rate["value"] * rate["samples"]) for model, rate in rates.items()})
            predictions += rates["own"]["samples"]
    if not predictions:
        return ""
    return (
        f"At home, in {predictions} predictions on the hospitals' own test splits, the errors are\n"
        f"  {errors['own']} with their own models, {errors['release']} with the released model, and "
        f"{errors['personalised']} with personalised models, which combine the two"
    )


def write_report(result: SimulationResult, seconds: Mapping[Step, float], folder: Path) -> None:
    """Write report.png, and report.json, which is a simulation's results.json with the steps' durations."""
    durations = {step.value: round(duration, 1) for step, duration in seconds.items()}
    write_json(folder / "report.json", result.to_dict() | {"seconds": durations})
    draw_chart(result, folder / "report.png")
