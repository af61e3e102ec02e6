"""Local class prevalence, and prevalence-adjusted predictions.

A released model assumes that all classes are equally common, which keeps it sensitive to rare ones. Given the local
prevalence, its output can be adjusted to the local population. The prevalence never leaves the hospital. File names
call it "frequencies".
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.data import ImageRecord
from datavector.errors import UsageError
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, PatientIndex
from datavector.labels import (
    NEGATIVE_PREFIX,
    Classes,
    Labels,
    count_images,
    encode_labels,
    known_labels,
    multilabel_classes,
)
from datavector.release import FINDING_THRESHOLD, LOCAL_PROBABILITIES
from datavector.utils.console import format_count
from datavector.utils.fs import read_text, reject_newer_format, write_json
from datavector.utils.names import normalize_label

FORMAT = "datavector-frequencies/1"
MAX_PATIENTS = 10**9  # per class
PSEUDO_COUNT = 0.5  # added to each class: an unobserved class is rare, not impossible
EXAMPLE = '{"population": "outpatients", "patients": {"melanoma": 5, "nevus": 95}}'

_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?([eE][+]?[0-9]+)?")
_THOUSANDS = re.compile(r"[0-9]{1,3}\.[0-9]{3}")


@dataclass(frozen=True)
class Prevalence:
    """The number of patients per class in one population.

    Attributes:
        population: a description of the population.
        patients: counts by class, including zeros; for a finding also by its negative class, such as "no effusion".
        base: the digest of the base model (the shared pretrained classifier) that defines the classes; "" for a
            hand-written file.
        smallest_class: a number of patients. For privacy, smaller counts were replaced by 0. It is 0 if counts are
            exact.
    """

    population: str
    patients: Mapping[str, int]
    base: str = ""
    smallest_class: int = 0

    @classmethod
    def count(cls, records: Sequence[ImageRecord], classes: Classes, population: str, base: str = "") -> Prevalence:
        """Count patients per class, once per distinct label. Records with a label outside `classes` are skipped."""
        records = [record for record in records if {*classes}.issuperset(record.labels)]
        labels = encode_labels([record.labels for record in records], classes)
        groups = [record.group for record in records]
        counts = np.bincount(PatientIndex.from_labels(labels, groups).labels, minlength=len(classes))
        return cls(population, dict(zip(classes, counts.tolist(), strict=True)), base)

    def suppressed(self, smallest_class: int) -> Prevalence:
        """Return a copy in which, for privacy, a class with fewer than `smallest_class` patients has the count 0.

        A finding's negatives and positives add up to a total that other findings reveal, so a suppressed count could be
        recovered by subtraction. The other class of that finding therefore gets the total, rounded up to a multiple of
        `smallest_class`.
        """
        patients = {label: number if number >= smallest_class else 0 for label, number in self.patients.items()}
        findings = [label for label in patients if f"{NEGATIVE_PREFIX}{label}" in patients]
        if 2 * len(findings) == len(patients):  # multi-label: all classes come in pairs
            for finding in findings:
                rare, common = sorted((finding, f"{NEGATIVE_PREFIX}{finding}"), key=self.patients.__getitem__)
                total = self.patients[rare] + self.patients[common]
                if patients[common] and not patients[rare]:
                    patients[common] = -(-total // smallest_class) * smallest_class  # rounds up
        return replace(self, patients=patients, smallest_class=max(smallest_class, self.smallest_class))

    @classmethod
    def read(cls, path: Path) -> Prevalence:
        """Read a prevalence file, which may be hand-written JSON. Raise UsageError if it is missing or invalid."""
        try:
            content = _read_json(path)
            reject_newer_format(path, content, FORMAT, UsageError)
            if content.setdefault("population", content.get("of")) != content.get("of", content["population"]):
                raise ValueError('"population" differs from its old name "of"')
            for key, expected_type in (("population", (str, int)), ("patients", dict)):
                if not isinstance(content.get(key), expected_type):
                    raise ValueError(f'"{key}" is missing, or not as in the example')
            patients = {label: _parse_patient_count(label, number) for label, number in content["patients"].items()}
            population = " ".join(str(content["population"]).split())
            return cls(population, patients, content.get("base", ""), int(content.get("smallest_class", 0)))
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise UsageError(
                f"{path} does not say how common each class is ({error})",
                remedy=f"write numbers of patients, as in {EXAMPLE}",
            ) from error

    def write(self, path: Path, *, mode: int = 0o600) -> None:
        content = {"format": FORMAT, "of": self.population, "patients": dict(self.patients), "base": self.base}
        write_json(path, {**content, "smallest_class": self.smallest_class}, mode=mode)

    @classmethod
    def find(cls, release: Path, explicit_path: Path | None, classes: Classes) -> Prevalence | None:
        """Load `explicit_path`, or else the file that `datavector release fetch` puts beside a release, if it exists.

        Raises:
            UsageError: the file cannot be read, has other classes, or has a misspelt name.
        """
        path = explicit_path or cls.find_beside(release)
        if not explicit_path and not os.path.lexists(path):
            _reject_misspelt(path, release)
            return None
        prevalence = cls.read(path)._matched_to(classes, path)
        # Older versions of `release fetch` wrote exact counts, so suppress the small ones now.
        if not explicit_path and prevalence.base and not prevalence.smallest_class:
            return prevalence.suppressed(MIN_CLASS_PATIENTS)
        return prevalence

    @staticmethod
    def path_beside(release: Path) -> Path:
        """Return the path of a release's prevalence file. It is outside the folder, because it is not signed."""
        return release.parent / f"{release.name}.frequencies.json"

    @staticmethod
    def find_beside(release: Path) -> Path:
        """Locate a release's prevalence file, also if `release` is a symlink to the folder."""
        candidates = [Prevalence.path_beside(folder) for folder in (release.absolute(), release.resolve())]
        return next((path for path in candidates if path.is_file()), candidates[0])

    def _matched_to(self, classes: Classes, path: Path) -> Prevalence:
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
        elif not any(self.patients.values()) and not self.smallest_class:
            fault = "have no patient"
        else:
            return replace(self, patients=dict(zip(labels, self.patients.values(), strict=True)))
        raise UsageError(
            f"the class counts in {path} {fault}",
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
        counts = np.array([self.patients[label] for label in classes], dtype=np.float64)
        if leave_out is not None:
            images, truth = known_labels(leave_out)
            counts = np.tile(counts, (len(leave_out), 1))
            counts[images, truth] = np.maximum(counts[images, truth] - 1, 0)
        return np.sqrt(counts + PSEUDO_COUNT)

    def adjust(self, prediction: Mapping[str, Any], odds_factors: Mapping[str, float] | None = None) -> dict[str, Any]:
        """Return a prediction with its prevalence-adjusted counterpart added under the key `adjusted`.

        `adjusted` is None for out-of-distribution input. A finding without any local patients has the probability None.

        Args:
            odds_factors: those of a personalised model. They are divided out, or a class's rarity would count twice.
        """
        if "probabilities" not in prediction:  # an error
            return dict(prediction)
        if prediction["is_ood"]:  # out-of-distribution
            return {**prediction, "adjusted": None}
        labels = list(prediction["probabilities"])
        probabilities = np.array(list(prediction.get(LOCAL_PROBABILITIES, prediction["probabilities"]).values()))
        classes = multilabel_classes(labels) if "findings" in prediction else Classes(labels)
        if classes.is_multilabel:
            negative, positive = self.weights(classes).reshape(-1, 2).T
            values = (probabilities * positive / (probabilities * positive + (1 - probabilities) * negative)).tolist()
            adjusted = {
                label: value if self.patients[label] or self.patients[f"{NEGATIVE_PREFIX}{label}"] else None
                for label, value in zip(labels, values, strict=True)
            }
            decision: dict[str, Any] = {
                "findings": [label for label, value in adjusted.items() if (value or 0) >= FINDING_THRESHOLD]
            }
        else:
            odds = probabilities * self.weights(classes) / [(odds_factors or {}).get(label, 1) for label in labels]
            adjusted = dict(zip(labels, (odds / odds.sum()).tolist(), strict=True))
            decision = {"label": labels[odds.argmax()], "probability": adjusted[labels[odds.argmax()]]}
        patient_count = count_images(np.array([self.patients[label] for label in classes]), classes.softmax_size)
        patients_text = format_count(patient_count, "patient") if patient_count else "too few patients to count"
        return {
            **prediction,
            "adjusted": {**decision, "probabilities": adjusted, "of": f"{self.population} ({patients_text})"},
        }


def _read_json(path: Path) -> Any:
    """Read JSON in any encoding that editors use, and reject a repeated key.

    Decimal numbers stay strings, so that `_parse_patient_count` can tell 1.000 from 1.0.
    """

    def dict_without_duplicates(entries: list[tuple[str, Any]]) -> dict[str, Any]:
        keys = [key for key, _ in entries]
        if repeated := [key for key in keys if keys.count(key) > 1]:
            raise ValueError(f"{repeated[0]!r} is there twice")
        return dict(entries)

    try:
        return json.loads(path.read_bytes(), object_pairs_hook=dict_without_duplicates, parse_float=str)
    except UnicodeDecodeError:
        return json.loads(read_text(path), object_pairs_hook=dict_without_duplicates, parse_float=str)


def _parse_patient_count(label: str, value: object) -> int:
    """Parse a patient count, also from "1200" or 1200.0. Reject 1.000, which is a thousand in many countries."""
    text = str(value).strip()
    if (
        _NUMBER.fullmatch(text)
        and not _THOUSANDS.fullmatch(text)
        and float(text).is_integer()
        and float(text) <= MAX_PATIENTS
    ):
        return int(float(text))
    raise ValueError(f"{label!r}: {text[:20]} is no number of patients; write a whole one without separators")


def _reject_misspelt(expected: Path, release: Path) -> None:
    """Raise UsageError if a file beside a release has nearly the expected name, such as `*.frequencies.json.txt`."""
    prefix = f"{release.absolute().name.lower()}."
    names = {path.name.lower(): path for path in expected.parent.glob("*")}
    endings = [name.removeprefix(prefix) for name in names if name.startswith(prefix)]
    if similar := get_close_matches("frequencies.json", endings, n=1, cutoff=0.85):
        raise UsageError(f"{names[prefix + similar[0]]} is not read", remedy=f"rename it to {expected.name}")
