"""The ledger for people: what left this building, in words and numbers."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from google.protobuf.json_format import ParseDict, ParseError

from agent.state_folder import State
from agent.transport.disclosure_ledger import WITHDRAWALS, Entry, What, noise_of
from agent.transport.privacy_budget import Budget, spent
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.vector import open_vector
from datavector.differential_privacy import DELTA, auroc_at, epsilon_at
from datavector.errors import BaseModelError, UsageError
from datavector.evaluation.roc import BINS, EDGES
from datavector.head.linear import apart
from datavector.labels import Classes
from datavector.utils.console import format_count
from datavector.utils.fs import sha256_file
from datavector.utils.log import printable
from datavector.wire.private_visits import from_guest_message
from datavector.wire.v1.exchange_pb2 import Counts, FeatureSums, GuestSums, VectorInfo, VisitReport


def print_ledger(state: State, *, as_json: bool) -> None:
    """Prints the ledger's lines with their numbers, oldest first."""
    state.demand()
    for number, entry in enumerate(state.ledger.entries(), 1):
        if as_json:
            print(json.dumps(vars(entry)))
        else:
            about = " ".join(part for part in (entry.version, entry.base[:19]) if part)
            size = f"{entry.bytes:>12,} bytes" if entry.bytes else f"{'':>18}"
            what = f"{entry.state:<11} {entry.what:<12} {size}  {entry.sha256[:16]:<16}"
            print(printable(f"{number:>4}  {entry.time}  {what}  {about} -> {entry.to}"))
    if (budget := Budget.find(state.ledger.entries())) and not as_json:
        left = budget.left(state.ledger.entries())
        print(
            f"The guarantee of {budget.auroc:g} suffices for {left} of {format_count(budget.most_looks, 'look')} more."
        )


def print_entry(state: State, number: int) -> None:
    """Prints one line of the ledger, and what was sent, in words and numbers."""
    state.demand()
    entries = state.ledger.entries()
    if not 0 < number <= len(entries):
        raise UsageError(
            f"the ledger has no line {number}, but {len(entries)}", remedy="`datavector agent ledger` numbers them"
        )
    entry = entries[number - 1]
    print(f"{entry.time}  {entry.state}: {entry.what}, {entry.bytes:,} bytes, to {entry.to}")
    try:
        words = [*_words(entry, state)]
    except (ParseError, ValueError, IndexError):  # it says more than this version knows, or counts otherwise
        words = ["Another version of DataVector wrote this line. All that was sent:", *_as_sent(entry)]
    for line in words:
        print(printable(line))
    if noise_of([entry]):
        print(promise(entries[:number]))


def _words(entry: Entry, state: State) -> Iterator[str]:
    if entry.what == What.BY_SITE:
        yield f"The aggregation site took back vector {entry.sha256[:16]}: no model has it any more."
        return
    if entry.what == What.LOOK:
        yield "A guest's report that had left before, of which only the aggregation site still knew."
        return
    if entry.what == What.GUARANTEE:
        yield f"A person decided here that what leaves has a guarantee of {(entry.said or {})['auroc']:g}."
        return
    if entry.state == "decided":
        yield "A person decided this here; nothing was sent."
        return
    if entry.state != "sending" and entry.what != What.VECTOR:
        yield "The line before it that says `sending` has what this was."
        return
    if entry.what != What.VECTOR and entry.said is None:
        yield "An older version wrote this line, and did not keep what was said."
        return
    if entry.what not in (What.ANNOUNCEMENT, What.VECTOR, What.VISIT):
        yield from _as_sent(entry)
        return
    folder = state.base(entry.base)
    try:
        base = BaseModel.describe(folder)
    except BaseModelError:
        yield f"The base model is not in {folder} any more, so `--json` has all there is to show."
        return
    if entry.what == What.VECTOR:
        yield from _vector(entry, state.vector, base)
    elif entry.what == What.ANNOUNCEMENT:
        info = ParseDict(dict(entry.said or {}), VectorInfo())
        yield f"It announces vector {info.sha256[:16]}, trained on {format_count(info.sample_count, base.classes.unit)}:"
        if info.class_counts:  # old agents told of no class
            yield from _by_class(info.class_counts, base.classes)
        if info.start:
            yield f"It goes on from {info.start}, for generation {info.generation}."
    else:
        yield from _visit(ParseDict(dict(entry.said or {}), VisitReport()), base)


def _as_sent(entry: Entry) -> list[str]:
    return json.dumps(entry.said, indent=2).splitlines()


def _vector(entry: Entry, path: Path, base: BaseModel) -> Iterator[str]:
    """The tensors of a vector by name, with the number of their values and the root mean square."""
    yield "A vector: what training on this hospital's images changed in each number of the model."
    if not path.is_file() or sha256_file(path) != entry.sha256:
        yield f"{path} is gone or holds another vector, so there are no numbers to show."
        return
    yield f"The file itself is {path} (safetensors)."
    yield f"{'numbers':>10}  {'root mean square':>16}  tensor"
    with open_vector(path, base) as vector:
        for spec in vector.layout.tensors:
            values = vector.read(spec.name)
            yield f"{values.size:>10,}  {np.sqrt(np.square(values, dtype=np.float64).mean()):>16.3g}  {spec.name}"


def _visit(report: VisitReport, base: BaseModel) -> Iterator[str]:
    """The contents of a report on a release: all that it tells of this hospital's images."""
    if report.refusal:
        yield f"Nothing was computed from images. The site was told why: {report.refusal}"
    for question, answer in sorted(report.about.items()):
        yield f"What people say of the images ({question}): {answer}"
    if report.HasField("patients"):
        there = report.patients
        taught, held_out, left_out = there.taught, there.held_out, there.left_out
        yield f"Patients, rounded up: {taught} taught, {held_out} did not; {left_out} of these are in no count."
    if report.HasField("validation"):
        yield from _counts(report.validation, base)
    for group in report.groups:
        yield from _scores(group.scores, base, f"Those of them whose {group.trait} is {group.value}")
    if report.HasField("sums"):
        yield from _sums(report.sums, base)
    if report.HasField("guest"):
        yield from _guest(report.guest, base)


def _counts(counts: Counts, base: BaseModel) -> Iterator[str]:
    yield "Patients on whom the release was tried, by their label and by what the release took them for:"
    for label, prediction, images in zip(counts.labels, counts.predictions, counts.images, strict=True):
        yield f"{images:>10,}  {base.classes[label]} -> {base.classes[prediction]}"
    yield "The same patients, by the confidence of the release: patients, recognised, sum of confidences:"
    bins = zip(counts.bin_images, counts.bin_recognised, counts.bin_confidence, strict=True)
    for tenth, (images, recognised, confidence) in enumerate(bins):
        yield f"{images:>10,}  {recognised:>6,}  {confidence:>10.4f}  {tenth * 10} to {tenth * 10 + 10} %"

    if counts.scores:
        yield from _scores(counts.scores, base, "The same patients")
    if counts.HasField("rest"):
        yield "Patients of all classes with few patients each, together. Their scores are told, too:"
        yield f"{sum(counts.rest.bin_images):>10,}  patients"
        yield f"{sum(counts.rest.bin_recognised):>10,}  recognised"
        answers = zip(base.classes, counts.rest.answers, strict=True)
        yield from (f"{each:>10,}  taken for {name}" for name, each in answers if each)


def _scores(scores: Sequence[int], base: BaseModel, who: str) -> Iterator[str]:
    """Histograms: a row for each step of a class's score that any patient has."""
    yield f"{who}, by their score for each class: without the class, with it:"
    bounds = [0, *EDGES, 1]
    for label, (without, having) in zip(base.classes, np.reshape(scores, (-1, 2, BINS)), strict=True):
        for step in np.flatnonzero(without + having):
            yield f"{without[step]:>10,}  {having[step]:>6,}  {label}, {bounds[step]:.3g} to {bounds[step + 1]:.3g}"


def _sums(sums: FeatureSums, base: BaseModel) -> Iterator[str]:
    classes = apart(base.classes)
    directions = len(sums.sums) // len(classes)
    yield f"Training {classes.unit}s:"
    yield from _by_class(sums.counts, classes)
    yield f"Sums over them of the release's features in {directions} directions, a row for each class:"
    yield from _rows(sums.sums, directions)
    yield "Sums over all of them of the products of each two of these features:"
    yield from _rows(sums.second, directions)


_TELL_OF_NOBODY = {"version", "refusal", "about", "guest"}  # fields of a VisitReport; noise hides who is in the last


def promise(entries: Sequence[Entry]) -> str:
    """What the ledger's lines guarantee, as a sentence."""
    if not (distance := spent(entries)):
        return "Nothing has left with a guarantee."
    bound = math.ceil(100 * auroc_at(distance) - 1e-4) / 100
    without = [str(number) for number, entry in enumerate(entries, 1) if _may_tell(entry)]
    besides = f"Apart from what lines {', '.join(without)} tell of, without a guarantee: from" if without else "From"
    return (
        f"{besides} what this hospital has sent, nobody can tell whether a given patient was in it with an AUROC above "
        f"{bound:.2f}, whatever else he knows (epsilon {epsilon_at(distance):.2f}, delta {DELTA:.5f}, by patient)."
    )


def _may_tell(entry: Entry) -> bool:
    """True if something left that tells of patients without noise, or that this version cannot judge."""
    if entry.state != "sending" or entry.what in WITHDRAWALS:
        return False
    return entry.what != What.VISIT or entry.said is None or not entry.said.keys() <= _TELL_OF_NOBODY


def _guest(message: GuestSums, base: BaseModel) -> Iterator[str]:
    classes = apart(base.classes)
    directions = len(message.sums) // len(classes)
    told = from_guest_message(message, len(classes), directions).scaled(classes.softmax_size)
    patients, features, (noise, noise_of_features) = told
    yield f"Patients of each class, give or take {noise:.1f} by noise, then the sums of their features in {directions}"
    yield f"directions, give or take {noise_of_features:.1f}; those of one patient have a length of 1 at most:"
    for name, count, row in zip(classes, patients, features, strict=True):
        yield f"{count:>10.1f}  {' '.join(f'{value:>7.1f}' for value in row)}  {name}"


def _by_class(counts: Sequence[int], classes: Classes) -> Iterator[str]:
    few = "0 or few" if classes.is_multilabel else "few"
    for name, count in zip(classes, counts, strict=True):
        yield f"{count:>10,}  {name}" if count else f"{few:>10}  {name} (how many is not told)"


def _rows(values: Sequence[float], width: int) -> Iterator[str]:
    for start in range(0, len(values), width):
        yield " ".join(f"{value:>10.4g}" for value in values[start : start + width])
