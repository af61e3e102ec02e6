"""The patients of each class by what a release made of them: found, missed, or without an answer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from datavector.release.formatting import shown_points

LOWER = ("sensitivity95", "screening")  # the names of the threshold that misses few


class Outcome(NamedTuple):
    """The patients with a class, or a finding, who tried a release.

    Attributes:
        found, missed: by the most probable class; findings by a probability of 0.5.
        refused: how many got no answer, as the model knows none of their images; None if nobody has looked for them.
        alarms: the number of others who were taken to have it, only of findings.
        others: how many these others are; 0 for classes.
    """

    label: str
    found: int
    missed: int
    refused: int | None
    alarms: int
    others: int

    @property
    def patients(self) -> int:
        return self.found + self.missed + (self.refused or 0)


def outcomes(release: Mapping[str, Any]) -> list[Outcome]:
    """Those of each class, in the order of the release's classes; none if nobody has tried it."""
    evaluation, classes = release["evaluation"], release["classes"]
    confusion = np.array(evaluation["confusion"], dtype=np.int64)
    refused = [each.get("refused") for each in evaluation.get("byClass", ())] or [None] * len(classes)
    tables = zip(classes, confusion.tolist(), refused, strict=False)
    if confusion.ndim == 2:
        return [
            Outcome(label, row[place], sum(row) - row[place], unknown, 0, 0)
            for place, (label, row, unknown) in enumerate(tables)
        ]
    return [
        Outcome(label, having[1], having[0], unknown, without[1], sum(without))
        for label, (without, having), unknown in tables
    ]


def share_found(each: Outcome) -> float:
    """The share of its patients, of whom there must be some, who were found."""
    return each.found / each.patients


class Alarmed(NamedTuple):
    """The patients who reach a threshold of a class: those with it, and others, each of so many."""

    threshold: str
    found: int
    patients: int
    alarms: int
    others: int


def at_lower_threshold(release: Mapping[str, Any], label: str) -> Alarmed | None:
    """The patients at the threshold of a class that misses few; None if the class has none."""
    evaluation, place = release["evaluation"], release["classes"].index(label)
    figures = evaluation["byClass"][place] if evaluation.get("byClass") else {"points": {}}
    name = next((name for name in shown_points(figures["points"]) if name in LOWER), "")
    if not name or figures.get("pointsOf"):
        return None
    hospitals = [score["byClass"][place] for score in evaluation["hospitals"].values() if score.get("byClass")]
    if not hospitals:  # the site alone has tried it
        point, patients, others = figures["points"][name], figures["patients"], figures["others"]
        shares = point["sensitivity"][0] * patients, (1 - point["specificity"][0]) * others
        return Alarmed(name, round(shares[0]), patients, round(shares[1]), others)
    having = [each for each in hospitals if each["patients"]]
    return Alarmed(
        name,
        sum(each["points"][name]["found"] for each in having),
        sum(each["patients"] for each in having),
        sum(each["points"][name]["alarms"] for each in hospitals),
        sum(each["others"] for each in hospitals),
    )
