"""`datavector agent ledger`: a readable account of everything that the hospital has sent."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from google.protobuf.json_format import ParseDict, ParseError

from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Entry, EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.errors import BaseModelError, UsageError
from datavector.evaluation.roc import BIN_EDGES, SCORE_BINS
from datavector.labels import Classes
from datavector.utils.console import format_count
from datavector.utils.fs import sha256_file
from datavector.utils.log import printable
from datavector.utils.paths import is_file
from datavector.wire.evaluation_reports import parse_patient_ids
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import Counts, Rest, VectorInfo

# What reports of versions up to 0.22 could hold besides results, by the key in the ledger.
_STATISTICS = {
    "sums": "Feature statistics of the training images",
    "guest": "A guest's feature statistics, with noise, in units of 2^-20",
}
_TITLES: dict[str, str] = {
    EntryKind.EVALUATION: "evaluation",
    EntryKind.GUARANTEE: "DP budget",
    EntryKind.RECOVERED_QUERY: "DP query, reported by the aggregator",
    EntryKind.WITHDRAWAL_REPLAY: "withdrawal, replayed",
    EntryKind.AGGREGATOR_WITHDRAWAL: "withdrawal, by the aggregator",
}


def print_ledger(state: StateFolder, *, as_json: bool) -> None:
    """Print the numbered ledger entries, oldest first."""
    state.require_exists()
    entries = state.ledger.entries()
    for number, entry in enumerate(entries, 1):
        if as_json:
            print(entry.to_json())
        else:
            # 19 characters are "sha256:" and 12 digits.
            subject = " ".join(part for part in (entry.version, entry.base[:19]) if part)
            size = f"{entry.bytes:>12,} bytes" if entry.bytes else f"{'':>18}"
            summary = f"{entry.state:<11} {_title(entry):<12} {size}  {entry.sha256[:16]:<16}"
            print(printable(f"{number:>4}  {entry.time}  {summary}  {subject} -> {entry.to}"))


def print_entry(state: StateFolder, number: int) -> None:
    """Print one ledger entry, counted from 1, with the data that was sent."""
    state.require_exists()
    entries = state.ledger.entries()
    if not 0 < number <= len(entries):
        raise UsageError(
            f"the ledger has no line {number}, but {len(entries)}", remedy="`datavector agent ledger` numbers them"
        )
    entry = entries[number - 1]
    print(f"{entry.time}  {entry.state}: {_title(entry)}, {entry.bytes:,} bytes, to {entry.to}")
    try:
        lines = [*_describe_entry(entry, state)]
    except ParseError, ValueError, IndexError:  # unknown fields, or arrays of another shape
        lines = ["Another version of DataVector wrote this line. All that was sent:", *_format_payload(entry)]
    for line in lines:
        print(printable(line))


def _title(entry: Entry) -> str:
    return _TITLES.get(entry.what, entry.what)


def _describe_entry(entry: Entry, state: StateFolder) -> Iterator[str]:
    if entry.what == EntryKind.AGGREGATOR_WITHDRAWAL:
        yield f"The aggregator withdrew vector {entry.sha256[:16]}: no model contains it any more."
        return
    if entry.what == EntryKind.RECOVERED_QUERY:
        yield "An earlier DP query that was missing from this ledger, and that the aggregator reported."
        return
    if entry.what == EntryKind.GUARANTEE:
        yield f"The privacy budget was set to a membership inference AUROC of {(entry.payload or {})['auroc']:g}."
        return
    if entry.what.startswith(EntryKind.ERASURE):
        yield from ["A step of an erasure; this line was not sent:", *_format_payload(entry)]
        return
    if entry.is_recovered_withdrawal:
        yield f"The withdrawal {entry.withdrawal_name} was missing from this ledger, and the aggregator reported it."
        return
    if entry.state == "decided":
        yield "A person decided this here; nothing was sent."
        return
    if entry.state != "sending" and entry.what != EntryKind.VECTOR:
        yield "The content is in the preceding line with the state `sending`."
        return
    if entry.what != EntryKind.VECTOR and entry.payload is None:
        yield "The content was not recorded."
        return
    if entry.what not in (EntryKind.ANNOUNCEMENT, EntryKind.VECTOR, EntryKind.EVALUATION):
        yield from _format_payload(entry)
        return
    folder = state.base(entry.base)
    try:
        base = BaseModelFolder.load_description(folder)
    except BaseModelError:
        yield f"The base model is no longer in {folder}; use `--json` to see the raw content."
        return
    if entry.what == EntryKind.VECTOR:
        yield from _describe_vector(entry, state.vector, base)
    elif entry.what == EntryKind.ANNOUNCEMENT:
        yield from _describe_announcement(ParseDict(dict(entry.payload or {}), VectorInfo()), base)
    else:
        report = dict(entry.payload or {})
        statistics = [f"{title}: {json.dumps(report.pop(key))}" for key, title in _STATISTICS.items() if key in report]
        yield from _describe_evaluation(ParseDict(report, EvaluationReport()), base)
        yield from statistics


def _format_payload(entry: Entry) -> list[str]:
    return json.dumps(entry.payload, indent=2).splitlines()


def _describe_announcement(info: VectorInfo, base: BaseModelFolder) -> Iterator[str]:
    samples = format_count(info.sample_count, base.classes.unit)
    yield f"It announces vector {info.sha256[:16]}, trained on {samples}:"
    if info.class_counts:
        yield from _format_class_counts(info.class_counts, base.classes)
    yield f"Sequence number {info.sequence}, {info.size:,} bytes, for base model {info.base_digest[:19]}."
    if info.HasField("training"):
        training = info.training
        yield (
            f"Training: {format_count(training.epochs, 'epoch')}, {format_count(training.steps, 'step')}, "
            f"peak learning rate {training.learning_rate:g}, noise {100 * training.noise:g}%."
        )
    if info.sent_before:
        yield "The aggregator was told that this vector may have been sent before."
    if info.start:
        yield f"It was retrained from {info.start}, for generation {info.generation}."
    if info.top_up_of:
        yield f"It is a top-up, on the same images as the vector with sequence number {info.top_up_of}."


def _describe_vector(entry: Entry, path: Path, base: BaseModelFolder) -> Iterator[str]:
    """List the vector's tensors, each with its size and root mean square."""
    yield "A data vector: the change in each weight of the model from training on this hospital's images."
    if not is_file(path) or sha256_file(path) != entry.sha256:
        yield f"{path} is gone or holds another vector, so there are no numbers to show."
        return
    yield f"The file itself is {path} (safetensors)."
    yield f"{'numbers':>10}  {'root mean square':>16}  tensor"
    with open_vector(path, base) as vector:
        for spec in vector.layout.tensors:
            values = vector.read(spec.name)
            yield f"{values.size:>10,}  {np.sqrt(np.square(values, dtype=np.float64).mean()):>16.3g}  {spec.name}"


def _describe_evaluation(report: EvaluationReport, base: BaseModelFolder) -> Iterator[str]:
    """List everything that an evaluation report reveals about the hospital's data."""
    yield f"The report on {report.version}."
    if report.refusal:
        yield f"Nothing was computed from images. The aggregator was told why: {report.refusal}"
    for field, text in sorted(report.about.items()):
        yield f"Dataset description ({field}): {text}"
    if report.HasField("patients"):
        flow = report.patients
        yield (
            f"Patients, rounded up: {flow.taught} in training, {flow.held_out} held out; "
            f"{flow.left_out} of these are in no result."
        )
        if flow.HasField("evaluated"):
            yield f"Patients with a prediction: {flow.evaluated}. Below, a patient counts once for each label."
    if report.HasField("validation"):  # results on the held-out patients
        yield f"Images with a patient ID: {parse_patient_ids(report)}. An image without one counts as a patient."
        if report.touched:
            yield "The aggregator was told that the evaluated images may have influenced training."
        yield from _describe_results(report.validation, base)
    if report.HasField("baseline"):
        baseline = report.baseline
        yield (
            f"This hospital's own model has a mean AUROC of {baseline.auroc}% on the same patients. The release's "
            f"differs by {baseline.difference:+} points (95% interval {baseline.low:+} to {baseline.high:+})."
        )
    if report.ood_need_percent:
        yield f"Its images need {report.ood_need_percent}% of the out-of-distribution detector's provisional threshold."
    for group in report.groups:
        yield from _format_histograms(group.scores, base, f"Those of them whose {group.trait} is {group.value}")


def _describe_results(counts: Counts, base: BaseModelFolder) -> Iterator[str]:
    yield "Confusion matrix of the evaluated patients (label -> prediction):"
    for label, prediction, patients in zip(counts.labels, counts.predictions, counts.images, strict=True):
        yield f"{patients:>10,}  {base.classes[label]} -> {base.classes[prediction]}"
    yield from _format_reliability(counts)
    if counts.scores:
        yield from _format_histograms(counts.scores, base, "The same patients")
    if counts.HasField("rest"):
        yield from _describe_rare_classes(counts.rest, base)
    if any(counts.refused):
        yield "Patients without a prediction, because their images are out of distribution:"
        for name, count in zip(base.classes, counts.refused, strict=True):
            if count:
                yield f"{count:>10,}  {name}"


def _describe_rare_classes(rest: Rest, base: BaseModelFolder) -> Iterator[str]:
    yield "Patients of all small classes, pooled, by prediction:"
    for name, count in zip(base.classes, rest.answers, strict=True):
        if count:
            yield f"{count:>10,}  {name}"
    yield from _format_reliability(rest)
    yield "The same patients, by their score for each class:"
    for label, histogram in zip(base.classes, np.reshape(rest.scores, (-1, SCORE_BINS)), strict=True):
        for index in np.flatnonzero(histogram):
            yield f"{histogram[index]:>10,}  {label}, {_format_score_range(index)}"


def _format_reliability(results: Counts | Rest) -> Iterator[str]:
    yield "The same patients, by the confidence of the release: patients, correct, sum of confidences:"
    bins = zip(results.bin_images, results.bin_recognised, results.bin_confidence, strict=True)
    for decile, (patients, correct, confidence) in enumerate(bins):
        yield f"{patients:>10,}  {correct:>6,}  {confidence:>10.4f}  {decile * 10} to {decile * 10 + 10} %"


def _format_histograms(scores: Sequence[int], base: BaseModelFolder, population: str) -> Iterator[str]:
    """Format score histograms of shape (classes, 2, BINS), flattened, with one row per non-empty bin."""
    yield f"{population}, by their score for each class: without the class, with it:"
    for label, (negatives, positives) in zip(base.classes, np.reshape(scores, (-1, 2, SCORE_BINS)), strict=True):
        for index in np.flatnonzero(negatives + positives):
            yield f"{negatives[index]:>10,}  {positives[index]:>6,}  {label}, {_format_score_range(index)}"


def _format_score_range(bin_index: np.intp) -> str:
    edges = [0, *BIN_EDGES, 1]
    return f"{edges[bin_index]:.3g} to {edges[bin_index + 1]:.3g}"


def _format_class_counts(counts: Sequence[int], classes: Classes) -> Iterator[str]:
    suppressed = "0 or few" if classes.is_multilabel else "few"
    for name, count in zip(classes, counts, strict=True):
        yield f"{count:>10,}  {name}" if count else f"{suppressed:>10}  {name} (count suppressed)"
