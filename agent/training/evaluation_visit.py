"""A hospital's visit: one look at the newest release with its own images, in one plain forward pass.

The aggregation site's weights and directions are run on patients' images, so this hospital's own settings limit them.
Only some kilobytes leave: a trial of the release on held-out patients, and sums of features over training images.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray

from agent.evaluation.model_comparison import Comparison, ask_others
from agent.evaluation.prevalence_adjusted import RELEASE
from agent.settings import VisitSettings
from agent.transport.client import Client
from agent.transport.disclosure_ledger import Ledger, What
from datavector.artifacts.base_model import BaseModel, is_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray
from datavector.artifacts.vector import open_vector
from datavector.backbones.factory import build, load_file
from datavector.case_pooling import decisive, unfamiliar_cases
from datavector.data import Decoded, Record
from datavector.errors import ReleaseError, UsageError
from datavector.evaluation.patient_counts import (
    MOST_GROUPS,
    Counts,
    Flow,
    People,
    Trial,
    count_answers,
    count_groups,
    count_patients,
    summable,
    without_answer,
)
from datavector.head.linear import features_by_label, labels_apart, solved_apart
from datavector.head.ridge import FeatureSums, sum_values
from datavector.labels import Classes, Labels, count_images, drop_labels, encode_labels, keep_classes
from datavector.release.ood import Familiar
from datavector.release.prevalence import Frequencies
from datavector.training.activation_cache import seen_by_all
from datavector.training.inference import Answers, run_inference
from datavector.wire.evaluation_visits import put_trial, to_sums_message
from datavector.wire.v1.exchange_pb2 import BeginVisitReply, VisitReport


class NotLookedAt(UsageError):
    """This hospital's settings forbid a look; the message says which."""


@dataclass(frozen=True)
class Visitor:
    """A hospital that comes by.

    Attributes:
        vector: the file of the hospital's own vector; None for a hospital that only tries releases.
        announced: the number of images of each class, as the site was told; 0 for a class that it shall not know of.
        load_images: returns the hospital's images of a split.
        page: the file in which the hospital sees the release beside its own model. It stays here.
        held_out: the split whose patients are counted: "test", by which nothing was chosen, or "val" if that is empty.
        records: all of the hospital's images, with their splits.
        remembered: False if those patients may have taught an older vector of this hospital, which nobody noted.
        about: what people say of the images.
    """

    NOTHING: ClassVar = "there is no new release to look at"

    settings: VisitSettings
    client: Client
    ledger: Ledger
    base: BaseModel
    vector: Path | None
    announced: Sequence[int]
    load_images: Callable[[str], Decoded]
    held_out: str
    page: Path
    device: torch.device
    records: Sequence[Record]
    remembered: bool = True
    about: Mapping[str, str] = field(default_factory=dict)

    def waits(self, begun: BeginVisitReply) -> str:
        """The reason for looking at a release later, if the hospital has sent as many reports today as it allows.

        Refusals do not count.
        """
        sent = (entry for entry in self.ledger.of_late(What.VISIT) if entry.state == "sending")
        enough = sum("refusal" not in (entry.said or {}) for entry in sent) >= self.settings.a_day
        most = f"visits.a_day allows {self.settings.a_day} looks within 24 hours"
        return f"{begun.version} is looked at later: {most}" if enough else ""

    def look(self, begun: BeginVisitReply, folder: Path) -> str:
        """Looks at a release, and sends the site a report, or the reason for not looking.

        Args:
            begun: the site's description of the release, with a version.
            folder: for the weights, which are removed again.
        Returns:
            A sentence: the site's answer, and the reason if the hospital did not look.
        """
        try:
            report = self._report(begun, folder / "weights.safetensors")
        except NotLookedAt as refusal:
            report = VisitReport(version=begun.version, refusal=str(refusal))
            return f"not looked at: {refusal}; told the site so ({self.client.complete_visit(report, self.base).said})"
        said = self.client.complete_visit(report, self.base).said
        if report.HasField("validation"):
            return said
        fewest = self.settings.smallest_class
        several = self.base.classes.is_multilabel
        lacking = f"finding is known to be there in {fewest} and not to be in {fewest}" if several else ""
        return f"{said}; no figures are told, as no {lacking or f'class has {fewest}'} patients held out"

    def _report(self, begun: BeginVisitReply, weights: Path) -> VisitReport:
        directions, familiar = shown_directions(begun, self.base), shown_familiar(begun, self.base)
        fetch_weights(self.client, begun, weights)
        network = build(self.base)
        try:
            if self.vector:  # who has none sends no sums
                require_near(self.base, self.vector, weights, self.settings.largest_distance)
            load_file(network, self.base, weights)
        finally:
            weights.unlink()
        report, held_out = VisitReport(version=begun.version), self.load_images(self.held_out)
        if len(held_out):
            seen = seen_by_all(self.base, held_out.images, weights.parent, self.device)
            answers = run_inference(network, self.base, seen, sizes=held_out.sizes, device=self.device)
            logits = answers.logits.numpy()
            unfamiliar = self._unfamiliar(answers, held_out, familiar) if familiar else None
            if trial := self._trial(held_out, logits, unfamiliar):
                put_trial(report, trial)
            others = ask_others(self.base, self.vector, seen, held_out.sizes, weights.parent, self.device)
            models = {RELEASE: logits, **others}
            classes, told = self.base.classes, answers.of_pictures.numpy()
            places = decisive(told, held_out.sizes, several=classes.is_multilabel) if classes.is_case_level else None
            Comparison(
                begun.version,
                classes,
                held_out,
                models,
                Frequencies.count(self.records, classes, "this hospital"),
                taught=self.announced,
                unfamiliar=unfamiliar,
                decisive=places,
            ).write(self.page)
        if len(directions) and self.vector:
            training = self.load_images("train")
            sums = self._sums(
                run_inference(network, self.base, training.images, device=self.device), training, directions
            )
            if sums is not None:
                report.sums.CopyFrom(to_sums_message(sums))
        return report

    def _unfamiliar(self, answers: Answers, images: Decoded, familiar: Familiar) -> NDArray[np.bool_]:
        """For each image, or case, whether clients must not use the release's answer."""
        far = familiar.distances(answers.features.numpy()) >= 1
        return unfamiliar_cases(far, answers.of_pictures.numpy(), images.sizes, several=self.base.classes.is_multilabel)

    def _trial(self, images: Decoded, logits: FloatArray, unfamiliar: NDArray[np.bool_] | None) -> Trial | None:
        """The counted answers; None if every class has too few patients to tell of.

        Args:
            unfamiliar: as `count_answers` takes it.
        """
        labels, patients = images.labels.numpy(), [record.group for record in images.records]
        counts = count_answers(labels, logits, patients, fewest=self.settings.smallest_class, unfamiliar=unfamiliar)
        if not (counts.confusion.any() or (counts.refused is not None and counts.refused.any())):
            return None
        own = [record.traits for record in images.records]
        answered = labels if unfamiliar is None else without_answer(labels, unfamiliar)
        groups = count_groups(answered, logits, patients, own, self.settings.smallest_class)
        largest = sorted(groups, key=lambda group: -groups[group].sum(axis=(1, 2)).max())[:MOST_GROUPS]
        told = {group: groups[group] for group in largest}
        flow = self._flow(counts, labels, patients)
        return Trial(counts, told, self.about, untouched=self.held_out == "test" and self.remembered, flow=flow)

    def _flow(self, counts: Counts, labels: Labels, patients: Sequence[str]) -> Flow:
        """The numbers of this hospital's patients.

        Patients in no count are told in steps of `smallest_class`, rounded up. Else these numbers could tell how many
        have a rare class.

        Args:
            labels, patients: of the images behind `counts`.
        """

        def number(records: Sequence[Record]) -> int:
            labels = encode_labels([record.labels for record in records], self.base.classes)
            return count_patients(labels, [record.group for record in records])

        taught = number([record for record in self.records if record.split != self.held_out])
        held_out = number([record for record in self.records if record.split == self.held_out])
        refused = 0 if counts.refused is None else count_images(counts.refused, counts.rivals)
        counted, fewest = counts.patients + refused, self.settings.smallest_class
        if counts.several:
            people = People.find(labels, patients)
            there, left = drop_labels(labels, people.tellable(len(self.base.classes), fewest))
            counted = count_patients(left, [name for name, told in zip(patients, there, strict=True) if told])
        taught, left_out = (-(-each // fewest) * fewest for each in (taught, held_out - counted))
        return Flow(taught, counted + left_out, left_out)

    def _sums(self, answers: Answers, images: Decoded, directions: FloatArray) -> FeatureSums | None:
        """The sums of features in the directions; None if there are too few images for so many directions.

        Classes of which the site was not told, or that have too few patients, are left out.
        """
        if not np.allclose(directions @ directions.T, np.eye(len(directions)), atol=1e-3):
            raise NotLookedAt("its directions are not orthonormal", remedy="ask the aggregation site")
        told, settings = np.array(self.announced) > 0, self.settings
        there, sums = sum_answers(answers, images, directions, self.base.classes, told, settings.smallest_class)
        return sums if there >= settings.images_per_direction * len(directions) else None


def shown_directions(begun: BeginVisitReply, base: BaseModel) -> FloatArray:
    """The directions in which the site wants features summed, shape (directions, features).

    Raises:
        NotLookedAt: the release is of another base model.
    """
    if begun.base_digest != base.digest:
        raise NotLookedAt("it is of another base model", remedy="start the agent again")
    row = FLOAT.itemsize * base.features
    if begun.directions and (not row or len(begun.directions) % row):
        raise NotLookedAt("its directions are not of this base model's features", remedy="ask the aggregation site")
    return np.frombuffer(begun.directions, dtype=FLOAT).reshape(-1, base.features or 1)


def shown_familiar(begun: BeginVisitReply, base: BaseModel) -> Familiar | None:
    """What the release takes to be familiar; None if it cannot tell.

    Raises:
        NotLookedAt: it is not of this base model's features.
    """
    try:
        return Familiar.unpack(begun.familiar, base.features) if begun.familiar else None
    except ReleaseError as error:
        raise NotLookedAt(error.message, remedy=error.remedy) from error


def fetch_weights(client: Client, begun: BeginVisitReply, target: Path) -> None:
    """Downloads the weights of a release, and removes what an earlier download of others left."""
    for half in target.parent.glob(".*.part"):
        if begun.weights.sha256[:16] not in half.name:
            half.unlink()
    client.fetch(begun.weights, target, visit=begun.version)


def sum_answers(
    answers: Answers,
    images: Decoded,
    directions: FloatArray,
    classes: Classes,
    told: NDArray[np.bool_],
    fewest: int,
) -> tuple[int, FeatureSums]:
    """The sums of features that a hospital may tell, and the number of images, or cases, behind them.

    Args:
        told: True for each class of which the site knows that the hospital has it.
        fewest: patients of a class of which the sums may be told.
    """
    labels, patients = images.labels.numpy(), [record.group for record in images.records]
    if solved_apart(classes):
        labels, told = labels_apart(keep_classes(labels, told), classes), np.repeat(told, 2)
    there, labels = summable(labels, patients, told, fewest)
    kept, sizes = there, images.sizes
    if classes.is_case_level:
        kept, sizes = np.repeat(there, sizes), np.array(sizes)[there].tolist()
    features, logits = answers.features.numpy()[kept] @ directions.T, answers.of_pictures.numpy()[kept]
    values = features_by_label(features, labels, sizes, logits, classes)
    return int(there.sum()), sum_values(*values, len(told))


def require_near(base: BaseModel, vector: Path, weights: Path, most: float) -> None:
    """Checks that weights are not much farther from the base model than those of this hospital's own training.

    Weights that are made to copy images out are far from any that training gives. BatchNorm statistics and other
    weights are compared separately. The last layer is left out.

    Args:
        vector: file with what this hospital's own training changed.
        weights: file to check.
        most: how many times as far from the base model the weights may be.
    Raises:
        NotLookedAt: the weights are farther.
    """
    own, theirs = {True: 0.0, False: 0.0}, {True: 0.0, False: 0.0}
    with base.open() as pretrained, open_vector(vector, base) as difference, base.open_tuned(weights) as file:
        for spec in file.layout.tensors:
            if spec.name.startswith(f"{base.head}."):  # solved anew, and no features pass through it
                continue
            kind = is_statistic(spec.name)
            own[kind] += float(np.square(difference.read(spec.name), dtype=np.float64).sum())
            theirs[kind] += float(np.square(file.read(spec.name) - pretrained.read(spec.name), dtype=np.float64).sum())
    for kind, what in {False: "weights", True: "BatchNorm statistics"}.items():
        if not theirs[kind] <= most**2 * own[kind]:  # `not <=` is also true for NaN
            times = np.sqrt(theirs[kind] / own[kind]) if own[kind] else np.inf
            raise NotLookedAt(
                f"its {what} are {times:.3g} times as far from the base model as this hospital's own, and "
                f"visits.largest_distance allows {most:g}",
                remedy="ask the aggregation site what it released",
            )
