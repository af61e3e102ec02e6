"""`datavector evaluate`: tries a release on a hospital's own images. Nothing leaves, and no site is asked."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from rich.table import Table

from agent.evaluation.model_comparison import Comparison, ask_others
from agent.evaluation.prevalence_adjusted import RELEASE
from agent.evaluation.splits import split
from agent.evaluation.threshold_check import Points
from agent.evaluation.training_history import Taught
from agent.settings import AgentSettings
from agent.state_folder import State, read_stored
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import Decoded, Images
from datavector.data.decode import decode
from datavector.errors import BaseModelError, DataError, UsageError
from datavector.evaluation.classification import in_percent
from datavector.evaluation.roc import percentages
from datavector.release import DESCRIPTION, SHARES, UNFAMILIAR
from datavector.release.lineage import figures_by_class, read_description
from datavector.release.predict import Model
from datavector.release.prevalence import Frequencies
from datavector.training.activation_cache import seen_by_all
from datavector.training.device import choose_device
from datavector.utils.console import format_count, print_line, progress, wide_console
from datavector.wire.v1.exchange_pb2 import VectorInfo


def evaluate(
    release: Path, settings: AgentSettings, *, by: Sequence[str], every: bool, page: Path, ca: Path | None
) -> Comparison:
    """Prints how a release does on images, beside the hospital's own model where there is one, and writes the page.

    Args:
        settings: the data, and the agent's state with the hospital's vector and its base model, if there is any.
        by: columns of the table by which figures are given, too; empty for sex, age and device.
        every: takes all images, as none has taught a model. False takes the test part, if there is one.
        ca: as for `Model.open`.
    """
    data, model = settings.require_data(), Model.open(release, ca)
    classes = model.classes
    everybody = Images.read(data.path, replace(data.table(classes), by=by))
    chosen, notes = _chosen(everybody, settings, every=every)
    if by and not any(record.traits for record in chosen.records):
        raise UsageError(f"{data.path} has no columns to give figures by", remedy="give a table, or leave out --by")
    for note in notes:
        print_line(note)
    with progress("reading images") as show:
        images = chosen.decoded(model.input, max_corrupt=data.max_corrupt, progress=show)
    if not len(images):
        raise DataError(f"{data.path} has no image to try a model on", remedy="give labelled images")
    logits, unfamiliar, decided_by = _ask(model, images)
    compared = Comparison(
        model.version,
        classes,
        images,
        {RELEASE: logits},
        Frequencies.count(everybody.records, classes, "this hospital"),
        " ".join(notes),
        points=_points(release, model),
        unfamiliar=unfamiliar,
        decisive=decided_by,
    )
    state = State(settings.state)
    if base := _base(state, model):
        sent = read_stored(state.announcement, VectorInfo())
        own = sent if sent and sent.base_digest == base.digest else None
        with tempfile.TemporaryDirectory() as folder:
            device = choose_device("auto")
            seen = seen_by_all(base, images.images, Path(folder), device)
            others = ask_others(base, state.vector if own else None, seen, images.sizes, Path(folder), device)
        taught = list(own.class_counts) if own else []
        compared = replace(compared, logits={**compared.logits, **others}, taught=taught)
    _show(compared)
    compared.write(page)
    print(f"{page}: shows the images that it missed, and is for this hospital alone")
    return compared


def _chosen(images: Images, settings: AgentSettings, *, every: bool) -> tuple[Images, list[str]]:
    """The images that count, and what makes figures on them too good."""
    if settings.visits.as_guest:
        return images, ["This hospital is a guest: the model may have sums over these patients, with noise."]
    parts, unit = split(images, settings), images.classes.unit
    if every:
        taught = len(images.part("train", "val"))
        return images, [f"{format_count(taught, unit)} of these are for training, as the data say."] if taught else []
    if test := parts.part("test"):
        print_line(f"{len(test)} of {len(images)} {unit}s never teach a model, and count (--all takes every {unit})")
        whole = Taught.read(State(settings.state)).whole
        return test, [] if whole else ["Some of them may have taught an older vector of this hospital."]
    if (held_out := parts.part("val")) and State(settings.state).training.is_dir():
        return held_out, [f"These {unit}s have chosen the epoch of this hospital's own model."]
    return images, [f"There is no test part. These {unit}s may have taught a model."]


def _ask(model: Model, images: Decoded) -> tuple[FloatArray, NDArray[np.bool_] | None, NDArray[np.int64] | None]:
    """Asks the release, as its clients do.

    Returns:
        The logits for each class, up to a constant; and `unfamiliar` and `decisive` of `Comparison`.
    """
    answers, decided_by, begin = [], list[NDArray[np.int64]](), 0
    with progress("asking the release") as show:
        for number, record in enumerate(images.records, start=1):
            if model.classes.is_case_level:
                answers.append(model.answer(Images([record]).case(model.input).images))
                decided_by.append(begin + answers[-1][SHARES].argmax(axis=0))
                begin += len(record.pictures)
            else:
                answers.append(model.answer(decode(record.path, model.input, record.frame)[None]))
            show(number, len(images))
    given = np.array([each["probabilities"][0] for each in answers], dtype=np.float32)
    if model.several:
        given = np.stack([1 - given, given], axis=2).reshape(len(given), -1)
    logits: FloatArray = np.log(np.maximum(given, np.float32(1e-30)))
    unlike = np.array([model.is_unfamiliar(each) for each in answers]) if UNFAMILIAR in model.outputs else None
    places = np.repeat(decided_by, 2 if model.several else 1, axis=1) if decided_by else None
    return logits, unlike, places


def _points(release: Path, model: Model) -> Mapping[str, Points]:
    """The thresholds of a release by class, with what it says of them. A model without its folder tells them alone."""
    if not (release / DESCRIPTION).is_file():
        return {
            label: {name: {"threshold": threshold} for name, threshold in thresholds.items()}
            for label, thresholds in model.thresholds.items()
        }
    return {label: figures["points"] for label, figures in figures_by_class(read_description(release)).items()}


def _base(state: State, model: Model) -> BaseModel | None:
    """The base model of a release, if the agent has it; else None."""
    digest = model.session.get_modelmeta().custom_metadata_map.get("base", "")
    try:
        return BaseModel.load(state.base(digest), digest=digest)
    except BaseModelError:
        return None


def _show(compared: Comparison) -> None:
    console, kinds = wide_console(), compared.kinds
    for sentence in (*compared.recognised(), " ".join(compared.remarks())):
        console.print(sentence, markup=False, highlight=False)
    if reached := compared.at_thresholds():
        table = Table("threshold", "found", "false alarms", "above it, have it")
        for each in reached:
            shares = (percentages(side.share) for side in (each.found, each.alarms))
            table.add_row(f"{each.label}, {each.name}", *shares, each.right())
        console.print(table)
    for sentence in compared.broken():
        console.print(sentence, markup=False, highlight=False)
    table = Table("model", "balanced accuracy", f"over {kinds[1]}", "mean AUROC")
    for name, score in compared.scores():
        balanced = in_percent(score["balancedAccuracy"], score["balancedMargin"])
        over = f" over {score['aurocClasses']}" if score["auroc"] and score["aurocClasses"] < score["classes"] else ""
        table.add_row(name, balanced, compared.over(score["classes"]), f"{_written(score['auroc'])}{over}")
    console.print(table)
    if groups := compared.groups():
        by_group = Table("group", "patients", "mean AUROC of the release", f"over {kinds[1]}")
        for name, patients, area, able in groups:
            by_group.add_row(name, str(patients), _written(area), compared.over(able))
        console.print(by_group)
    right = Table("model", f"right about, of {compared.probable.compared.sum()}", "told how common each is")
    for row in compared.probable.rows():
        right.add_row(*map(str, row))
    console.print(right)
    for question, _, answer in compared.answers():
        console.print(f"{question}\n{answer}", markup=False, highlight=False)


def _written(area: Sequence[float] | None) -> str:
    return "{:.2f} ({:.2f} to {:.2f})".format(*area) if area else "too few patients"
