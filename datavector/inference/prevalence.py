"""Local class prevalence, and prevalence-adjusted predictions.

A released model assumes that all classes are equally common, which keeps it sensitive to rare ones. Given the local
prevalence, its output can be adjusted to the local population. Each adjusted prediction reveals the counts,
so they are used only if a person names their file.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.data import ImageRecord
from datavector.errors import UsageError
from datavector.evaluation.patient_counts import PatientIndex
from datavector.inference.prediction_types import AdjustedPrediction
from datavector.labels import (
    NEGATIVE_PREFIX,
    Classes,
    Labels,
    count_images,
    encode_labels,
    known_labels,
)
from datavector.utils.console import format_count
from datavector.utils.fs import read_text, reject_newer_format
from datavector.utils.names import normalize_label

FORMAT = "datavector-frequencies/1"
MAX_PATIENTS = 10**9  # per class
PSEUDO_COUNT = 0.5  # added to each class: an unobserved class is rare, not impossible
EXAMPLE = '{"population": "outpatients", "patients": {"melanoma": 5, "nevus": 95}}'


@dataclass(frozen=True)
class Prevalence:
    """The number of patients per class in one population.

    Attributes:
        population: a description of the population.
        patients: counts by class, including zeros; for a finding also by its negative class, such as "no effusion".
    """

    population: str
    patients: Mapping[str, int]

    @classmethod
    def count(cls, records: Sequence[ImageRecord], classes: Classes, population: str) -> Prevalence:
        """Count patients per class, once per distinct label. Records with a label outside `classes` are skipped."""
        records = [record for record in records if {*classes}.issuperset(record.labels)]
        labels = encode_labels([record.labels for record in records], classes)
        groups = [record.patient_id for record in records]
        counts = np.bincount(PatientIndex.from_labels(labels, groups).labels, minlength=len(classes))
        return cls(population, dict(zip(classes, counts.tolist(), strict=True)))

    @classmethod
    def read(cls, path: Path) -> Prevalence:
        """Read a prevalence file, which may be hand-written JSON. Raise UsageError if it is missing or invalid."""
        try:
            content = json.loads(read_text(path), object_pairs_hook=_dict_without_duplicates)
            reject_newer_format(path, content, FORMAT, UsageError)
            population = content.get("population", content.get("of"))  # stored files of FORMAT have "of"
            patients = content.get("patients")
            if not isinstance(population, str | int) or not isinstance(patients, dict):
                raise ValueError('"population" or "patients" is missing, or not as in the example')
            for label, count in patients.items():
                if type(count) is not int or not 0 <= count <= MAX_PATIENTS:
                    raise ValueError(f"{label!r} has no whole number of patients")
        except (OSError, ValueError, AttributeError) as error:
            raise UsageError(
                f"{path} does not say how common each class is ({error})",
                remedy=f"write numbers without quotes or separators, as in {EXAMPLE}, and save the file as UTF-8",
            ) from error
        return cls(" ".join(str(population).split()), patients)

    def matched_to(self, classes: Classes) -> Prevalence:
        """Return a copy with the model's own spelling of each class. Raise UsageError if the classes do not match."""
        spellings = {normalize_label(label): label for label in classes}
        labels = [
            label if label in classes else spellings.get(normalize_label(label), label) for label in self.patients
        ]
        if unknown := sorted({*labels} - {*classes}):
            fault = f"name {unknown[0]!r}, which is no class of the model"
        elif repeated := [label for label in labels if labels.count(label) > 1]:
            fault = f"name {repeated[0]!r} twice"
        elif missing := sorted({*classes} - {*labels}):
            fault = f"lack {missing[0]!r}"
        elif not any(self.patients.values()):
            fault = "have no patient"
        else:
            return replace(self, patients=dict(zip(labels, self.patients.values(), strict=True)))
        raise UsageError(
            f"the class counts of the prevalence file {fault}",
            remedy=f"say how many patients have each of {', '.join(classes)}; 0 where nobody has",
        )

    def weights(self, classes: Classes, leave_out: Labels | None = None) -> NDArray[np.float64]:
        """Return the factors by which the classes' odds are multiplied.

        Args:
            leave_out: labels of images whose patients are included in the counts. Each image's own patient is
                subtracted (leave-one-out), so that its label does not leak into its prediction.
        Returns:
            The square roots of the counts, shape (classes,), or (images, classes) with `leave_out`. Using the counts
            themselves gave no better accuracy, was overconfident, and almost never predicted a rare class.
        """
        counts: NDArray[np.float64] = np.array([self.patients[label] for label in classes], dtype=np.float64)
        if leave_out is not None:
            images, truth = known_labels(leave_out)
            counts = np.tile(counts, (len(leave_out), 1))
            counts[images, truth] = np.maximum(counts[images, truth] - 1, 0)
        return np.sqrt(counts + PSEUDO_COUNT)

    def adjust(
        self, by_label: Mapping[str, float], classes: Classes, odds_factors: Mapping[str, float]
    ) -> AdjustedPrediction:
        """Adjust a model's probabilities. A finding without any local patients gets None.

        Args:
            odds_factors: those of a personalised model. They are divided out, or a class's rarity would count twice.
        """
        probabilities = np.array([*by_label.values()])
        adjusted: dict[str, float | None]
        if classes.is_multilabel:
            negative, positive = self.weights(classes).reshape(-1, 2).T
            values = (probabilities * positive / (probabilities * positive + (1 - probabilities) * negative)).tolist()
            adjusted = {
                label: value if self.patients[label] or self.patients[f"{NEGATIVE_PREFIX}{label}"] else None
                for label, value in zip(by_label, values, strict=True)
            }
        else:
            odds = probabilities * self.weights(classes) / [odds_factors.get(label, 1) for label in by_label]
            adjusted = dict(zip(by_label, (odds / odds.sum()).tolist(), strict=True))
        patient_count = count_images(np.array([self.patients[label] for label in classes]), classes.softmax_size)
        return {"probabilities": adjusted, "of": f"{self.population} ({format_count(patient_count, 'patient')})"}


def _dict_without_duplicates(entries: list[tuple[str, Any]]) -> dict[str, Any]:
    keys = [key for key, _ in entries]
    if repeated := [key for key in keys if keys.count(key) > 1]:
        raise ValueError(f"{repeated[0]!r} is there twice")
    return dict(entries)
