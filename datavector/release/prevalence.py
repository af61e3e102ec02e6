"""The frequencies of classes among the patients of one place, and what an answer means for such a patient.

A release takes all classes to be equally common, and so finds rare ones. Told how common each one is, it says what a
patient of the place probably has. The frequencies stay there.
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

from datavector.data import Record
from datavector.errors import UsageError
from datavector.evaluation.patient_counts import SMALLEST_CLASS, People
from datavector.labels import (
    NEGATIVE_PREFIX,
    Classes,
    Labels,
    count_images,
    encode_labels,
    known_labels,
    multilabel_classes,
)
from datavector.release import PRESENT
from datavector.utils.console import format_count
from datavector.utils.fs import read_text, refuse_newer, write_json
from datavector.utils.names import alike

FORMAT = "datavector-frequencies/1"
MOST = 10**9  # patients of a class
MORE = 0.5  # patients that are added to each class: one that nobody has had yet is rare, not impossible
EXAMPLE = '{"of": "outpatients", "patients": {"melanoma": 5, "nevus": 95}}'

_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?([eE][+]?[0-9]+)?")
_THOUSANDS = re.compile(r"[0-9]{1,3}\.[0-9]{3}")


@dataclass(frozen=True)
class Frequencies:
    """The patients of a place by class.

    Attributes:
        of: whose patients these are, in words.
        patients: their number by class, 0 for one that nobody has; of findings also by "no effusion".
        base: digest of the base model whose classes these are; "" where people wrote the numbers.
        smallest_class: the threshold of small-count suppression; 0 if none was applied.
    """

    of: str
    patients: Mapping[str, int]
    base: str = ""
    smallest_class: int = 0

    @classmethod
    def count(cls, records: Sequence[Record], classes: Classes, place: str, base: str = "") -> Frequencies:
        """The frequencies of labelled images. A patient counts once for each class. Other labels are left out."""
        records = [record for record in records if {*classes}.issuperset(record.labels)]
        labels, groups = (
            encode_labels([record.labels for record in records], classes),
            [record.group for record in records],
        )
        numbers = np.bincount(People.find(labels, groups).labels, minlength=len(classes))
        return cls(place, dict(zip(classes, numbers.tolist(), strict=True)), base)

    def suppressed(self, smallest_class: int) -> Frequencies:
        """These frequencies with small-count suppression: a class with fewer than `smallest_class` patients has 0.

        The two sides of a finding add up to a total that other findings reveal. So if one side is small, the other one
        gets the total, rounded up to a multiple of `smallest_class`.
        """
        patients = {label: number if number >= smallest_class else 0 for label, number in self.patients.items()}
        findings = [label for label in patients if f"{NEGATIVE_PREFIX}{label}" in patients]
        if 2 * len(findings) == len(patients):
            for finding in findings:
                rare, common = sorted((finding, f"{NEGATIVE_PREFIX}{finding}"), key=self.patients.__getitem__)
                total = self.patients[rare] + self.patients[common]
                if patients[common] and not patients[rare]:
                    patients[common] = -(-total // smallest_class) * smallest_class
        return replace(self, patients=patients, smallest_class=max(smallest_class, self.smallest_class))

    @classmethod
    def read(cls, path: Path) -> Frequencies:
        """The frequencies in a JSON file, which people may have written."""
        try:
            content = _read_json(path)
            refuse_newer(path, content, FORMAT, UsageError)
            for key, kind in (("of", (str, int)), ("patients", dict)):
                if not isinstance(content.get(key), kind):
                    raise ValueError(f'"{key}" is missing, or not as in the example')
            patients = {label: _count(label, number) for label, number in content["patients"].items()}
            place = " ".join(str(content["of"]).split())
            return cls(place, patients, content.get("base", ""), int(content.get("smallest_class", 0)))
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise UsageError(
                f"{path} does not say how common each class is ({error})",
                remedy=f"write numbers of patients, as in {EXAMPLE}",
            ) from error

    def write(self, path: Path, *, mode: int = 0o600) -> None:
        content = {"format": FORMAT, "of": self.of, "patients": dict(self.patients), "base": self.base}
        write_json(path, {**content, "smallest_class": self.smallest_class}, mode=mode)

    @classmethod
    def find(cls, release: Path, given: Path | None, classes: Classes) -> Frequencies | None:
        """Those in a given file, or else beside a release's folder, where `datavector release fetch` puts them.

        None if there is no such file.

        Raises:
            UsageError: the file cannot be read, is of other classes, or has a misspelt name.
        """
        path = given or cls.find_beside(release)
        if not given and not os.path.lexists(path):
            _refuse_misspelt(path, release)
            return None
        frequencies = cls.read(path)._matched_to(classes, path)
        if not given and frequencies.base and not frequencies.smallest_class:  # exact counts of an older fetch
            return frequencies.suppressed(SMALLEST_CLASS)
        return frequencies

    @staticmethod
    def beside(release: Path) -> Path:
        """The file for the frequencies that belong to a release's folder. It is not in there, as nobody signs it."""
        return release.parent / f"{release.name}.frequencies.json"

    @staticmethod
    def find_beside(release: Path) -> Path:
        """That file, also if the folder is named by a link to it."""
        places = [Frequencies.beside(folder) for folder in (release.absolute(), release.resolve())]
        return next((place for place in places if place.is_file()), places[0])

    def _matched_to(self, classes: Classes, path: Path) -> Frequencies:
        """These frequencies under the model's own spelling of each class."""
        spellings = {alike(label, r"\s"): label for label in classes}
        labels = [label if label in classes else spellings.get(alike(label, r"\s"), label) for label in self.patients]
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
            f"the frequencies in {path} {fault}",
            remedy=f"say how many patients have each of {', '.join(classes)}; 0 where nobody has",
        )

    def weights(self, classes: Classes, besides: Labels | None = None) -> NDArray[np.float64]:
        """The factors by which the odds of the classes change.

        Args:
            besides: labels of images whose patients are in these numbers. For each image its own patient is left out:
                an answer must not rest on what it is compared with.
        Returns:
            Shape (classes,), or (images, classes). They are roots of the numbers: with the numbers themselves answers
            would be no better, but surer, and rare classes would hardly ever be named (bench/README.md).
        """
        numbers = np.array([self.patients[label] for label in classes], dtype=np.float64)
        if besides is not None:
            images, truth = known_labels(besides)
            numbers = np.tile(numbers, (len(besides), 1))
            numbers[images, truth] = np.maximum(numbers[images, truth] - 1, 0)
        return np.sqrt(numbers + MORE)

    def tell(self, answer: Mapping[str, Any]) -> dict[str, Any]:
        """An answer of `datavector.release.predict`, with what it means for a patient of this place as `here`.

        `here` is None for an image that is unlike all that the model knows. A finding of which nobody at the place is
        known to have it or not has the probability None.
        """
        if "probabilities" not in answer:  # an error
            return dict(answer)
        if answer["unfamiliar"]:
            return {**answer, "here": None}
        labels, given = list(answer["probabilities"]), np.array(list(answer["probabilities"].values()))
        classes = multilabel_classes(labels) if "findings" in answer else Classes(labels)
        if classes.is_multilabel:
            without, having = self.weights(classes).reshape(-1, 2).T
            shares = (given * having / (given * having + (1 - given) * without)).tolist()
            found = {
                label: share if self.patients[label] or self.patients[f"{NEGATIVE_PREFIX}{label}"] else None
                for label, share in zip(labels, shares, strict=True)
            }
            named: dict[str, Any] = {"findings": [label for label, share in found.items() if (share or 0) >= PRESENT]}
        else:
            odds = given * self.weights(classes)
            found = dict(zip(labels, (odds / odds.sum()).tolist(), strict=True))
            named = {"label": labels[odds.argmax()], "probability": found[labels[odds.argmax()]]}
        number = count_images(np.array([self.patients[label] for label in classes]), classes.softmax_size)
        patients = format_count(number, "patient") if number else "too few patients to count"
        return {**answer, "here": {**named, "probabilities": found, "of": f"{self.of} ({patients})"}}


def _read_json(path: Path) -> Any:
    """JSON in any encoding that editors use. Numbers with a point stay text, and a repeated key is refused."""

    def unique(entries: list[tuple[str, Any]]) -> dict[str, Any]:
        keys = [key for key, _ in entries]
        if repeated := [key for key in keys if keys.count(key) > 1]:
            raise ValueError(f"{repeated[0]!r} is there twice")
        return dict(entries)

    try:
        return json.loads(path.read_bytes(), object_pairs_hook=unique, parse_float=str)
    except UnicodeDecodeError:
        return json.loads(read_text(path), object_pairs_hook=unique, parse_float=str)


def _count(label: str, value: object) -> int:
    """A number of patients, also as "1200" or 1200.0. Not 1.000, which is a thousand in many countries."""
    text = str(value).strip()
    if _NUMBER.fullmatch(text) and not _THOUSANDS.fullmatch(text) and float(text).is_integer() and float(text) <= MOST:
        return int(float(text))
    raise ValueError(f"{label!r}: {text[:20]} is no number of patients; write a whole one without separators")


def _refuse_misspelt(expected: Path, release: Path) -> None:
    """Raise UsageError if a file beside a release has nearly the name of its frequencies, as with Notepad's `.txt`."""
    prefix = f"{release.absolute().name.lower()}."
    names = {path.name.lower(): path for path in expected.parent.glob("*")}
    endings = [name.removeprefix(prefix) for name in names if name.startswith(prefix)]
    if similar := get_close_matches("frequencies.json", endings, n=1, cutoff=0.85):
        raise UsageError(f"{names[prefix + similar[0]]} is not read", remedy=f"rename it to {expected.name}")
