"""`datavector evaluate`: evaluates a release on the hospital's images, without contacting the aggregator.

The release is compared with the base model and with the own model.
"""

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from rich.table import Table
from rich.text import Text

from agent.catalogue.roles import find_roles
from agent.catalogue.tables import Role
from agent.catalogue_file import Inventory, is_history_whole
from agent.data.splits import assign_splits, is_test_split_independent, take_inventory
from agent.evaluation.baselines import run_baselines
from agent.evaluation.comparison_tables import MODEL_KEYS, table_paths, write_tables
from agent.evaluation.model_comparison import Comparison, Counterpart
from agent.evaluation.threshold_check import OperatingPoints
from agent.identity import Identity
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revoked_versions import is_revoked
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages, ImageDataset, WarningNote
from datavector.data.predictions_csv import PREDICTIONS_FILE, write_predictions
from datavector.errors import BaseModelError, DataError, UsageError
from datavector.evaluation.decisions import ClassDecisions, DecisionCounts
from datavector.evaluation.roc import format_percent_interval
from datavector.inference.heatmap import compute_heatmap
from datavector.inference.predict import Model
from datavector.inference.prevalence import Prevalence
from datavector.personalisation.choice import HeldOut
from datavector.personalisation.overview import RELEASE, Predictions
from datavector.release import (
    IMAGE_WEIGHTS,
    OOD_SCORE,
)
from datavector.release.lineage import read_description, results_by_class
from datavector.release.personalised import is_personalised, release_of
from datavector.release.signature import Trust
from datavector.release.states import newest_state
from datavector.training.device import choose_device
from datavector.utils.console import format_count, print_line, progress, wide_console
from datavector.utils.paths import is_dir

CHOSEN_ON_TEST_SPLIT = (
    "This model's thresholds were chosen on its hospital's test split, and look too good on those patients. "
    "The report.html in its folder has cross-validated decisions."
)


def evaluate(
    release: Path,
    settings: AgentSettings,
    *,
    by: Sequence[str],
    use_all: bool,
    page: Path,
    ca: Trust | None,
    predictions: bool = True,
) -> Comparison:
    """Evaluate a release, compare it with the own model if there is one, print the results and write the HTML page.

    Args:
        settings: provide the data, and the state folder with the own model and the base model, if any.
        by: manifest columns that define subgroups; empty for sex, age and device.
        use_all: evaluate on all images instead of the held-out ones.
        page: the HTML report to write. Its disk holds the decoded images meanwhile, since /tmp may be in memory.
        ca: who must have signed the release; None skips that check.
        predictions: write each image's probabilities beside the page; otherwise remove those of an earlier run.
    """
    data = settings.require_data()
    device = choose_device(settings.training.device)
    state = StateFolder(settings.state)
    model = Model.open(release, ca, use_gpu=settings.training.device != "cpu")
    points = _operating_points(release, model)  # now: this state of the release may be gone after the inference
    classes = model.classes
    dataset = ImageDataset.read(data.path, replace(data.manifest_options(classes), subgroup_columns=by))
    for note in dataset.notes:
        if isinstance(note, WarningNote):
            print_line(f"warning: {note}")
    base = _find_base_model(state, model)
    selected, caveats = _select_images(
        take_inventory(dataset, model.input, state, data.folder), settings, base, use_all=use_all
    )
    if by and not any(record.subgroups for record in selected.records):
        raise UsageError(f"{data.path} has no columns for subgroups", remedy="give a manifest, or leave out --by")
    is_independent = not caveats and is_test_split_independent(dataset.records)
    if is_personalised(model.version):
        caveats.append(CHOSEN_ON_TEST_SPLIT)
    for caveat in caveats:
        print_line(caveat)
    with progress("reading images") as on_progress:
        images = selected.decode(model.input, scratch=page.parent, max_corrupt=1, progress=on_progress)
    dataset.require_few_failures(images.corrupt, data.max_corrupt)  # of all images, as for `check` and the agent
    if images.corrupt:
        print_line(f"warning: left out {format_count(len(images.corrupt), 'damaged image')}: {images.corrupt[0]}")
    if not len(images):
        raise DataError(f"{data.path} has no image to evaluate on", remedy="give labelled images")
    logits, is_ood, key_images = run_release(model, images)
    comparison = Comparison(
        model.version,
        classes,
        images,
        {RELEASE: logits},
        Prevalence.count(dataset.records, classes, "this hospital"),
        " ".join(caveats),
        points=points,
        is_ood=is_ood,
        key_images=key_images,
        explain=partial(compute_heatmap, model),
        critical=model.critical,
        suppressed=model.untrained,
        is_interim=model.is_interim,
        is_independent=is_independent,
        odds_factors=model.odds_factors,
        counterpart=_run_counterpart(model, images, settings),
        is_revoked=is_revoked(state, model.version),
    )
    if base:
        comparison = _add_baselines(comparison, base, state, device)
    _print_overview(comparison)
    if comparison.model_warning:
        print_line(f"warning: {comparison.model_warning}")
    _print_decisions(comparison)
    _print_comparison(comparison)
    comparison.write(page)
    write_tables(comparison, page)
    print("{} and {}: the figures".format(*table_paths(page)))
    curves_file = page.with_suffix(".curves.svg")
    if comparison.curves():
        comparison.write_curves(curves_file)
        print(f"{curves_file}: ROC curves and calibration plots")
    else:
        curves_file.unlink(missing_ok=True)
    predictions_file = page.with_suffix(f".{PREDICTIONS_FILE}")
    if predictions:
        _write_predictions(comparison, settings.hospital or Identity.read(state).hospital, predictions_file)
    else:
        predictions_file.unlink(missing_ok=True)
    print(f"{page}: shows the images that it missed, and is for this hospital alone")
    return comparison


def _run_counterpart(model: Model, images: DecodedImages, settings: AgentSettings) -> Counterpart | None:
    """Run a release's personalised model, or the reverse, if the state folder has it. The agent has verified it."""
    folder = PersonalisedFolder(StateFolder(settings.state).personalised)
    release = release_of(model.version)
    version = folder.served if model.version == release else release
    path = newest_state(folder.root / version)
    if version == model.version or release_of(version) != release or not is_dir(path):
        return None
    counterpart = Model.open(path, None, use_gpu=settings.training.device != "cpu")
    logits, is_ood, _ = run_release(counterpart, images)
    return Counterpart(path, Predictions(logits, is_ood), counterpart.thresholds)


def _write_predictions(comparison: Comparison, hospital: str, path: Path) -> None:
    records = comparison.images.records
    logits = {MODEL_KEYS[name]: values for name, values in comparison.masked_logits.items()}
    write_predictions(path, records, [hospital] * len(records), comparison.classes, logits, comparison.is_ood)
    print(f"{path}: names files and patients, and is for this hospital alone")


def _add_baselines(
    comparison: Comparison, base: BaseModelFolder, state: StateFolder, device: torch.device
) -> Comparison:
    """Add the logits of the base model and, if the hospital has fine-tuned it, of the own model."""
    vector = state.read_announcement()
    own_model = state.find_own_model(base, vector)
    training_counts = [*vector.class_counts] if own_model else []
    images = comparison.images
    with tempfile.TemporaryDirectory() as folder:
        baselines = run_baselines(base, own_model, images.images, images.case_sizes, Path(folder), device)
    return replace(comparison, logits={**comparison.logits, **baselines}, training_counts=training_counts)


def _select_images(
    inventory: Inventory, settings: AgentSettings, base: BaseModelFolder | None, *, use_all: bool
) -> tuple[ImageDataset, list[str]]:
    """Return the images to evaluate on, and warnings about any overlap with training data."""
    export, images, _ = inventory
    with_splits = assign_splits(images, settings, base.recipe if base else None, export.catalogue)
    unit = images.classes.unit
    if use_all:
        overlap = len(images.subset("train", "val"))
        caveats = [f"{format_count(overlap, unit)} of these are for training, as the data say."] if overlap else []
        roles = find_roles(export.catalogue, images, settings.require_data().folder)
        if trained := [record for record in images if roles[record.patient] > Role.HELD_OUT]:
            caveats.append(f"This hospital has trained on {format_count(len(trained), unit)} of these.")
        return images, caveats
    if test := with_splits.subset("test"):
        print_line(f"evaluating on the test split, {len(test)} of {len(images)} {unit}s (--all takes every {unit})")
        if is_history_whole(export):  # every earlier training is recorded
            return test, []
        return test, ["Some of them may have been used to train an earlier vector of this hospital."]
    validation = with_splits.subset("val")
    if validation and is_dir(StateFolder(settings.state).training):
        return validation, [f"These {unit}s have chosen the epoch of this hospital's own model."]
    return images, [f"There is no test split. These {unit}s may have been used in training."]


def find_contradiction(release: Path, images: DecodedImages, *, use_gpu: bool) -> str:
    """Run a release on labelled images, and return `HeldOut.contradiction`."""
    if not len(images):
        return ""
    model = Model.open(release, None, use_gpu=use_gpu)
    logits, is_ood, _ = run_release(model, images)
    patients = [record.patient_id for record in images.records]
    untrained = np.zeros(len(model.classes), dtype=bool)
    test = HeldOut(model.classes, images.labels.numpy(), patients, logits, None, untrained, release_abstains=is_ood)
    return test.contradiction


def run_release(
    model: Model, images: DecodedImages
) -> tuple[FloatArray, NDArray[np.bool_] | None, NDArray[np.int64] | None]:
    """Run the release's ONNX model as `datavector predict` does.

    Returns:
        The logits; the out-of-distribution flags, if the release has a detector; and for
        case-level models the index of the most influential image, shape (cases, classes).
    """
    probabilities = np.empty((len(images), len(model.labels)), np.float32)
    is_ood = np.empty(len(images), np.bool_) if OOD_SCORE in model.outputs else None
    case_key_images: list[NDArray[np.int64]] = []
    first_image = 0
    with progress(f"running {model.version}") as on_progress:
        for index, record in enumerate(images.records):
            pixels = images.images[first_image : first_image + len(record.image_refs)].numpy()
            output = model.run(*model.batch_from_pixels(pixels))
            model.require_numbers(output)
            if model.classes.is_case_level:
                case_key_images.append(first_image + output[IMAGE_WEIGHTS].argmax(axis=0))
            first_image += len(pixels)
            probabilities[index] = output["probabilities"][0]
            if is_ood is not None:
                is_ood[index] = model.is_ood(output)
            on_progress(index + 1, len(images))
    logits = _to_logits(probabilities, is_multilabel=model.is_multilabel)
    # For a multi-label model, the absent and the present class of a finding have the same key image.
    key_images = np.repeat(case_key_images, 2 if model.is_multilabel else 1, axis=1) if case_key_images else None
    return logits, is_ood, key_images


def _to_logits(probabilities: FloatArray, *, is_multilabel: bool) -> FloatArray:
    """Return logits, up to an additive constant. Each finding becomes two classes: absent, present."""
    if is_multilabel:
        probabilities = np.stack([1 - probabilities, probabilities], axis=2).reshape(len(probabilities), -1)
    return np.asarray(np.log(np.maximum(probabilities, np.float32(1e-30))))  # the floor avoids log(0)


def _operating_points(release: Path, model: Model) -> Mapping[str, OperatingPoints]:
    """Read the release's operating points by class."""
    by_class = results_by_class(read_description(release))
    return {label: metrics["points"] for label, metrics in by_class.items() if label not in model.untrained}


def _find_base_model(state: StateFolder, model: Model) -> BaseModelFolder | None:
    """Load the release's base model from the state folder; None if it is not there."""
    digest = model.session.get_modelmeta().custom_metadata_map.get("base", "")
    try:
        return BaseModelFolder.load(state.base(digest), digest=digest)
    except BaseModelError:
        return None


def _print_overview(comparison: Comparison) -> None:
    overview = comparison.overview
    link = f"The personalised model's report: {comparison.built_report}\n" if comparison.built_report else ""
    _print_text(f"\n{comparison.verdict()}\n{link}")
    _print_table(*overview.lines)
    _print_text(overview.legend, *overview.differences, "")


def _print_decisions(comparison: Comparison) -> None:
    if not comparison.decisions:
        _print_text(str(comparison.decision_summary()))
        return
    _print_text(f"Decisions of {comparison.subject}:", str(comparison.decision_summary()))
    if comparison.is_averaged:
        _print_decision_table(f"{comparison.total_noun}s, by average score", comparison.decisions)
    _print_decision_table(f"{comparison.classes.unit}s", comparison.image_decisions)


def _print_decision_table(heading: str, decisions: Sequence[ClassDecisions]) -> None:
    lines = []
    for label, with_class, without_class in decisions:
        lines += [[f"with {label}", *map(str, with_class)], ["  without it", *map(str, without_class)]]
    _print_table([heading, *DecisionCounts._fields], *lines)


def _print_comparison(comparison: Comparison) -> None:
    overall = " ".join([*comparison.overall_sentences(), comparison.patient_id_warning]).strip()
    is_multilabel = comparison.classes.is_multilabel
    rule = "At a threshold of 0.5" if is_multilabel else "With the most probable class as the prediction"
    _print_text(f"\n{rule}:", *comparison.class_sentences(), overall)
    if results := comparison.threshold_results():
        averaged = ", by each patient's average score" if comparison.is_averaged else ""
        _print_text(f"\nAt {comparison.subject}'s thresholds, without refused images{averaged}:")
        lines = []
        for result in results:
            rates = [format_percent_interval(side.rate) for side in (result.true_positives, result.false_positives)]
            lines.append([f"{result.label}, {result.name}", *rates, result.format_ppv()])
        _print_table(["threshold", "sensitivity", "false positives", "PPV"], *lines)
    _print_text(*comparison.threshold_shortfalls())
    _print_table(*comparison.model_lines())
    _print_table(*comparison.subgroup_lines())


def _print_text(*lines: str) -> None:
    for line in lines:
        wide_console().print(line, markup=False, highlight=False)


def _print_table(header: Sequence[str], *lines: Sequence[str]) -> None:
    """Print a table, unless it has no lines."""
    table = Table(*header)
    for cells in lines:
        table.add_row(*map(Text, cells))
    if lines:
        wide_console().print(table)
