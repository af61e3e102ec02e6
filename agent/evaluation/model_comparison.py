"""A release beside the hospital's own model and the base model, on the hospital's own patients. Nothing of it leaves.

`datavector evaluate` writes the page, and so does the agent after each visit. Its words are in
`comparison.html`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from agent.evaluation.prevalence_adjusted import (
    BASE,
    OWN,
    RELEASE,
    Gain,
    Probable,
    compare,
    difference,
    judge,
    most_probable,
)
from agent.evaluation.threshold_check import AtThreshold, Points, at_thresholds
from datavector.artifacts.base_model import WEIGHTS, BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build, load_file
from datavector.case_pooling import Sizes
from datavector.data import Decoded
from datavector.evaluation.classification import in_percent
from datavector.evaluation.patient_counts import Counts, People, count_answers, count_groups, softmax, without_answer
from datavector.evaluation.roc import Estimate, auroc, count_able, mean_auroc
from datavector.labels import Classes, Labels, count_images, keep_classes, known_labels
from datavector.merge.apply_vector import write_tuned
from datavector.release.evaluation import evaluate_site
from datavector.release.prevalence import Frequencies
from datavector.templates import data_address, render
from datavector.training.inference import run_inference
from datavector.utils.console import format_count, format_list
from datavector.utils.fs import atomic_write
from datavector.utils.names import called

MISSED_SHOWN = 60  # images that the release did not recognise
NEVER = np.float32(-1e9)  # the logit of a class that is no answer


class OfClass(NamedTuple):
    """A class, or finding, on these patients.

    Attributes:
        patients: the number of those with it.
        refused: the number of them who get no answer.
        others: the number of those without it who get one.
        recognised: the number of patients with it whose most probable class it was.
        here: the same if the release is told how common each class is at this hospital.
        mistaken: the number of others whose most probable class it was.
        expected: the number of patients with it by the release's probabilities, which is their sum.
        areas: the AUROC of each of `Comparison.rivals`.
    """

    label: str
    patients: int
    refused: int
    others: int
    recognised: int
    here: int
    mistaken: int
    expected: float
    areas: Sequence[Estimate | None]


@dataclass(frozen=True, eq=False)
class Comparison:
    """The answers of several models about the same images.

    A hospital's own model gives a probability to every class, also to those that the hospital never taught it. Here it
    does not answer with them, and is compared with the release on patients with the other classes.

    Attributes:
        version: the release's.
        classes: the base model's.
        logits: of each model, by name; the first is the release. Shape (images, classes).
        frequencies: of this hospital's patients, these among them.
        note: what makes the figures better than they are, as a sentence.
        taught: the number of images of each class that taught the hospital's own model, as the site was told: 0 for a
            class of too few patients. Empty, or 0 for all, if that is unknown.
        points: the release's thresholds by class.
        unfamiliar: for each image whether clients must not use the release's answer, as the image is unlike all that it
            knows; None if it cannot tell. Patients without another image get no answer.
        decisive: as `datavector.case_pooling.decisive` returns it for the release; None if labels are of images.

    Where labels are of cases, this is said of cases, not of images.
    """

    version: str
    classes: Classes
    images: Decoded
    logits: Mapping[str, FloatArray]
    frequencies: Frequencies
    note: str = ""
    taught: Sequence[int] = ()
    points: Mapping[str, Points] = field(default_factory=dict)
    unfamiliar: NDArray[np.bool_] | None = None
    decisive: NDArray[np.int64] | None = None

    @property
    def patients(self) -> list[str]:
        return [record.group for record in self.images.records]

    @property
    def _labels(self) -> Labels:
        """The labels of images without those that get no answer."""
        labels = self.images.labels.numpy()
        return labels if self.unfamiliar is None else without_answer(labels, self.unfamiliar)

    @property
    def rivals(self) -> list[str]:
        """The release, and the hospital's own model if there is one."""
        return [name for name in (RELEASE, OWN) if name in self.logits]

    @property
    def kinds(self) -> tuple[str, str]:
        """The words for one class and for several."""
        return ("finding", "findings") if self.classes.is_multilabel else ("class", "classes")

    def over(self, classes: int) -> str:
        """Over how many classes a figure is a mean, such as "3 of 5"."""
        return f"{classes} of {len(self.classes.output_names)}"

    @cached_property
    def probable(self) -> Probable:
        """What is probable among these patients."""
        logits, taught = {name: self._answered(name) for name in self.logits}, self._taught()
        return Probable.count(self._labels, self.patients, self.classes, logits, self.frequencies, taught)

    def recognised(self) -> list[str]:
        """The number of patients of each class whom the release recognised, in sentences, the worst first."""
        there, said = [each for each in self.by_class() if each.patients], list[str]()
        for each in sorted(there, key=lambda each: each.recognised / each.patients):
            text = f"Of {format_count(each.patients, 'patient')} with {each.label} {_were(each.recognised)} recognised"
            if each.refused:
                text += f", and {each.refused} got no answer"
            if self.classes.is_multilabel:
                text += f", and of {each.others} without it {_were(each.mistaken)} taken to have it"
            said.append(f"{text}.")
        return said

    def remarks(self) -> list[str]:
        """Sentences on all patients together."""
        found, said = self.by_class(), []
        if not self.classes.is_multilabel:
            right, patients = sum(each.recognised for each in found), sum(each.patients for each in found)
            commonest = max(found, key=lambda each: each.patients)
            said.append(f"Of all {format_count(patients, 'patient')} {_were(right)} recognised.")
            said.append(f"Always naming {commonest.label} would be right for {commonest.patients}.")
        if absent := [each.label for each in found if not each.patients]:
            said.append(f"Nobody here has {format_list(absent)}.")
        if self.unfamiliar is not None:
            images, number = format_count(len(self.images), self.classes.unit), int(self.unfamiliar.sum())
            said.append(f"The release takes {number or 'none'} of {images} to be unlike all that it knows.")
        if not any(self.patients):
            said.append(f"Nothing tells patients apart, so each {self.classes.unit} counts as one.")
        return said

    def by_class(self) -> list[OfClass]:
        """Each class, or finding, in the order of `classes`."""
        counts = {name: self._count(name, fewest=0) for name in self.rivals}  # findings that all have, too
        confusion, places, untaught = counts[RELEASE].confusion, self.classes.output_slice, self.untaught()
        right = np.diag(confusion)
        answers = zip(right[places].tolist(), (confusion.sum(axis=0) - right)[places].tolist(), strict=True)
        found = []
        refused, here = counts[RELEASE].refused, self.probable.found()[places].tolist()
        for place, ((label, having, scores), own) in enumerate(zip(self._by_patient(), answers, strict=True)):
            areas = [
                auroc(*each.scores[places][place]) if each.scores is not None else None for each in counts.values()
            ]
            if OWN in counts and label in untaught:
                areas[list(counts).index(OWN)] = None
            lost = 0 if refused is None else int(refused[places][place])
            known = int(having.sum()), int((~having).sum())
            patients, expected = (known[0] + lost, lost, known[1]), float(scores.sum())
            found.append(OfClass(label, *patients, own[0], here[place], own[1], expected, areas))
        return found

    def at_thresholds(self) -> list[AtThreshold]:
        """These patients at each threshold of the release."""
        tables = (at_thresholds(*each, self.points.get(each[0], {})) for each in self._by_patient())
        return [reached for table in tables for reached in table]

    def broken(self) -> list[str]:
        """What is worse here than the release promises of its thresholds, in sentences."""
        return [sentence for each in self.at_thresholds() for sentence in each.broken()]

    def scores(self) -> list[tuple[str, Mapping[str, Any]]]:
        """The score of each model, as `datavector.release.evaluation` has it.

        If the hospital's own model was not taught all classes, the release's score on the others stands above its own.
        """
        found = [(name, self, name) for name in self.logits]
        if OWN in self.logits and self.untaught():
            place, shared = list(self.logits).index(OWN), self._shared()
            found[place : place + 1] = [
                (f"{RELEASE}, on what your own model knows", shared, RELEASE),
                (OWN, shared, OWN),
            ]
        scores = ((title, evaluate_site(each._count(name))["site"]) for title, each, name in found)
        return [(title, score) for title, score in scores if score]

    def untaught(self) -> list[str]:
        """The classes, or findings, that the hospital's own model was not taught."""
        taught = self._taught()[self.classes.output_slice]
        return [label for label, there in zip(self.classes.output_names, taught, strict=True) if not there]

    def groups(self) -> list[tuple[str, int, Estimate | None, int]]:
        """For each group its patients, the release's mean AUROC, and over how many classes."""
        traits = [record.traits for record in self.images.records]
        logits = self.logits[RELEASE]
        found = {
            group: scores[self.classes.output_slice]
            for group, scores in count_groups(self.images.labels, logits, self.patients, traits, fewest=1).items()
        }
        return [
            (f"{trait}: {value}", int(scores.sum(axis=(1, 2)).max()), mean_auroc(scores), count_able(scores))
            for (trait, value), scores in found.items()
        ]

    def gain(self) -> Gain | None:
        """By how much the release's balanced accuracy is higher than that of the hospital's own model.

        Returns:
            The difference on the same patients, with classes that both know, and half the width of its 95 % interval.
            None without an own model.
        """
        if OWN not in self.logits:
            return None
        shared = self._shared()
        people = People.find(shared.images.labels, self.patients)
        given = (people.mean(softmax(shared.logits[name], self.classes.softmax_size)) for name in (RELEASE, OWN))
        release, own = (
            most_probable(people.labels, each, self.classes.softmax_size)[0] == people.labels for each in given
        )
        there = people.tellable(len(self.classes), 1)
        if there.sum() < 2:  # one class alone; or of every finding, all patients have it, or none
            return 0.0, 1.0
        chosen = there[people.labels]
        return difference((release.astype(float) - own)[chosen], people.labels[chosen], self.classes.softmax_size)

    def answers(self) -> list[tuple[str, str, str]]:
        """The two questions about a release, each with the kind of its box, and the answer."""
        refused = self._count(RELEASE, fewest=0).refused
        number = 0 if refused is None else count_images(refused, self.classes.softmax_size)
        left = f" The release gives no answer about {format_count(number, 'other patient')}." if number else ""
        worst = f"{next(iter(self.recognised()), '')} {self.sentence()}".strip()
        kind = judge(self.gain()).replace("good", "plain")  # better than another model may still overlook many
        return [
            ("What does a patient here probably have?", judge(self.probable.gain()), self.probable.sentence() + left),
            (f"Are rare {self.kinds[1]} recognised, too? (each counts alike)", kind, worst),
        ]

    def sentence(self) -> str:
        """The comparison with the hospital's own model, in words; "" without one."""
        if (found := self.gain()) is None:
            return ""
        said = f"{compare(found, 'balanced accuracy')}."
        if untaught := self.untaught():
            others = format_count(len(self.classes.output_names) - len(untaught), *self.kinds)
            said += f" Your own model was never taught {format_list(untaught)}, or by too few patients, and so"
            said += f" both are compared on the other {others}."
        return said

    def missed(self) -> list[dict[str, Any]]:
        """Images that the release did not recognise, those of which it was surest first.

        Of a case that is the picture on which the answer rests most.
        """
        images, labels, answers, sure = self._wrong()
        surest = np.argsort(-sure, kind="stable")[:MISSED_SHOWN]
        pictures = [picture for record in self.images.records for picture in record.pictures]
        found = []
        for place in surest:
            number = images[place] if self.decisive is None else self.decisive[images[place], answers[place]]
            path, frame = pictures[number]
            found.append(
                {
                    "picture": data_address(self.images.images[int(number)].numpy()),
                    "name": f"{called(path)}{f', picture {frame}' if frame else ''}",
                    "label": self.classes[labels[place]],
                    "answer": self.classes[answers[place]],
                    "sure": sure[place],
                }
            )
        return found

    def write(self, path: Path) -> None:
        """Writes the page. Only its owner may read it, because it shows images."""
        values = {"comparison": self, "wrong": len(self._wrong()[0]), "in_percent": in_percent}
        page = render(Path(__file__).with_name("comparison.html"), **values)
        with atomic_write(path, mode=0o600) as file:
            file.write(page.encode(errors="backslashreplace"))

    def _wrong(self) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64], NDArray[np.float64]]:
        """The release's wrong answers: for each its image, label, answer and probability."""
        images, labels = known_labels(self.images.labels)
        probabilities = softmax(self.logits[RELEASE], self.classes.softmax_size)
        answers, sure = most_probable(labels, probabilities[images], self.classes.softmax_size)
        wrong = answers != labels
        return images[wrong], labels[wrong], answers[wrong], sure[wrong]

    def _count(self, name: str, *, fewest: int = 1) -> Counts:
        """The answers of a model, as `count_answers` counts them."""
        labels, unfamiliar = self.images.labels, self.unfamiliar if name == RELEASE else None
        return count_answers(labels, self._answered(name), self.patients, fewest=fewest, unfamiliar=unfamiliar)

    def _by_patient(self) -> Iterator[tuple[str, NDArray[np.bool_], NDArray[np.float64]]]:
        """Each class, or finding: of the patients of whom it is known, who has it, and the release's probabilities.

        Who gets no answer is left out.
        """
        rivals, people = self.classes.softmax_size, People.find(self._labels, self.patients)
        probabilities = people.mean(softmax(self.logits[RELEASE], rivals))
        for number in range(len(self.classes))[self.classes.output_slice]:
            known = people.labels // rivals == number // rivals
            yield self.classes[number], people.labels[known] == number, probabilities[known, number]

    def _taught(self) -> NDArray[np.bool_]:
        """True for each class that the hospital's own model was taught, and for all if that is unknown."""
        return np.array(self.taught) > 0 if any(self.taught) else np.ones(len(self.classes), dtype=np.bool_)

    def _answered(self, name: str) -> FloatArray:
        """The logits of a model: the hospital's own does not answer with what it was not taught."""
        return self._as_taught(self.logits[name]) if name == OWN else self.logits[name]

    def _as_taught(self, logits: FloatArray) -> FloatArray:
        """The logits of a model that answers only with classes that the hospital's own model was taught."""
        return np.where(self._taught(), logits, NEVER)

    def _shared(self) -> Comparison:
        """Release and own model on the classes that both know: no other patients, and no other answers."""
        labels = torch.from_numpy(keep_classes(self._labels, self._taught()))
        logits = {name: self._as_taught(self.logits[name]) for name in (RELEASE, OWN)}
        return replace(self, images=replace(self.images, labels=labels), logits=logits)


def _were(number: int) -> str:
    return f"{number or 'none'} {'was' if number < 2 else 'were'}"


def ask_others(
    base: BaseModel, vector: Path | None, images: torch.Tensor, sizes: Sizes, folder: Path, device: torch.device
) -> dict[str, FloatArray]:
    """The logits of the hospital's own model and of the base model.

    Args:
        vector: what the hospital's training changed; None if it has not trained.
        images, sizes: as for `ask`.
        folder: for a file that is removed again.
    """
    own = folder / "own.safetensors"
    try:
        files = {BASE: base.path / WEIGHTS}
        if vector:
            write_tuned(own, base, vector)
            files = {OWN: own, **files}
        found, network = {}, build(base)
        for name, weights in files.items():
            load_file(network, base, weights)
            found[name] = run_inference(network, base, images, sizes=sizes, device=device).logits.numpy()
        return found
    finally:
        own.unlink(missing_ok=True)
