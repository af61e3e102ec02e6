"""The figures of `report.html` by hospital: whose patients were counted, and what thresholds do there."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from datavector.evaluation.roc import share
from datavector.release.formatting import ALL, shown_points
from datavector.utils.console import format_list

MOST_ROWS = 120  # of hospitals, for all classes together
MOST_CLASSES = 10  # that a hospital does not tell of, by name

Figures = Sequence[tuple[str, Mapping[str, Any]]]  # of classes or hospitals, each with its name


def flows(classes: Sequence[str], hospitals: Figures) -> list[tuple[str, Mapping[str, int], str]]:
    """The patients of each hospital by part, and the classes that it does not tell of. Older agents say neither."""
    able = [(name, score["patients"], _untold(classes, score)) for name, score in hospitals if score.get("patients")]
    if len(able) < 2:
        return able
    known = {part: [flow[part] for _, flow, _ in able if flow.get(part) is not None] for part in able[0][1]}
    parts = {part: sum(numbers) if numbers else None for part, numbers in known.items()}
    return [(ALL, parts, ""), *able]


def _untold(classes: Sequence[str], score: Mapping[str, Any]) -> str:
    told = [bool(found and (found["patients"] or found.get("refused"))) for found in score["byClass"]]
    return format_list([label for label, is_told in zip(classes, told, strict=False) if not is_told], MOST_CLASSES)


def at_thresholds(classes: Sequence[str], figures: Figures, hospitals: Figures) -> list[tuple[str, Figures]]:
    """For each class with thresholds its figures at each hospital. Of many hospitals those with the worst."""
    places = [classes.index(label) for label, found in figures if found["points"]]
    found = []
    for place in places:
        rows = [(name, score["byClass"][place]) for name, score in hospitals if score.get("byClass")]
        able = [row for row in rows if row[1]]
        worst = sorted(able, key=lambda row: -_harm(row[1]))[: MOST_ROWS // len(places)]
        found.append((classes[place], [row for row in able if row in worst]))
    return [(label, rows) for label, rows in found if rows]


def _harm(here: Mapping[str, Any]) -> float:
    """The shares of the missed and of false alarms, summed over thresholds."""
    patients, others = here["patients"], max(here["others"], 1)
    missed = [1 - each["found"] / patients if patients else 0.0 for each in here["points"].values()]
    return sum(missed) + float(sum(each["alarms"] for each in here["points"].values()) / others)


class Worse(NamedTuple):
    """A hospital where a threshold gives more false alarms than at all together, whose share is `usual`."""

    hospital: str
    label: str
    threshold: str
    alarms: int
    others: int
    usual: float


def most_alarms(figures: Figures, hospitals: Sequence[tuple[str, Figures]]) -> Worse | None:
    """The hospital with the most false alarms beyond those of all together; None if chance explains them all.

    Args:
        hospitals: as `at_thresholds` returns them.
    """
    by_class = {label: found for label, found in figures if not found.get("pointsOf")}  # else they are of the site
    found = [
        Worse(name, label, threshold, here["points"][threshold]["alarms"], here["others"], 1 - point["specificity"][0])
        for label, rows in hospitals
        if label in by_class
        for name, here in rows
        for threshold, point in shown_points(by_class[label]["points"]).items()
    ]
    sure = [each for each in found if each.others and share(each.alarms, each.others).low > each.usual]
    return max(sure, key=lambda each: each.alarms / each.others - each.usual, default=None)
