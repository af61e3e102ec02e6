"""The evaluation table: one row for each figure of a model, or of a paired difference of two.

`datavector evaluate`, the agent's report, `simulate` and the demo present its rows, and compute no figure themselves.

    table = evaluate(samples, {"merged": merged_logits, "own": own_logits}, pairs=[("merged", "own")])
    value, low, high = table.estimate("merged", "auroc", minus="own", hospital="north")
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.evaluation.bootstrap import METRICS, SENSITIVITY, SPECIFICITY, Bootstrap, bootstrap
from datavector.evaluation.roc import Estimate, wilson_estimate
from datavector.evaluation.samples import Samples


class Figure(NamedTuple):
    """A share from 0 to 1, or a paired difference of two, with its 95% interval. The fields are stored as columns.

    Attributes:
        label: the class or finding; "" for all.
        samples: the denominator of a proportion, or the size of a subgroup. Multi-label accuracy counts each finding.
        classes: over how many classes or findings a mean is taken.
        minus: the baseline, which is the model that is subtracted.
        threshold: the name of the operating point; "" if the most probable class is the prediction.
        subgroup, hospital: whose patients are counted; "" for all.
    """

    model: str
    metric: str
    value: float
    low: float
    high: float
    label: str = ""
    samples: int | None = None
    classes: int | None = None
    minus: str = ""
    threshold: str = ""
    subgroup: str = ""
    hospital: str = ""

    @property
    def estimate(self) -> Estimate:
        return Estimate(self.value, self.low, self.high)


class Table:
    """Figures in order, without repeats. One that too few patients leave undefined has no row."""

    def __init__(self, figures: Iterable[Figure] = ()) -> None:
        self._figures = {_identify(figure): figure for figure in figures}

    def __iter__(self) -> Iterator[Figure]:
        return iter(self._figures.values())

    def get(self, model: str, metric: str, **where: str) -> Figure | None:
        """Look up a figure. `where` has its further text fields, unless they are empty."""
        return self._figures.get(_identify(Figure(model, metric, 0, 0, 0)._replace(**where)))  # type: ignore[arg-type]

    def estimate(self, model: str, metric: str, **where: str) -> Estimate | None:
        figure = self.get(model, metric, **where)
        return figure.estimate if figure else None

    def counts(self, model: str, metric: str, **where: str) -> tuple[int, int]:
        """Return the numerator and the denominator of a proportion."""
        figure = self.get(model, metric, **where)
        return (round(figure.value * figure.samples), figure.samples) if figure and figure.samples else (0, 0)


def _identify(figure: Figure) -> tuple[str, ...]:
    return tuple(field for field in figure if isinstance(field, str))


def evaluate(
    samples: Samples,
    logits: Mapping[str, NDArray[np.floating]],
    pairs: Collection[tuple[str, str]] = (),
    metrics: Collection[str] = METRICS,
) -> Table:
    """Score models on all samples, and on each hospital's. A hospital gets the same figures from its samples alone.

    Args:
        logits: by model, shape (samples, classes), or (seeds, samples, classes).
        pairs: the differences to compute, each as a model and its baseline.
    """
    figures: list[Figure] = []
    for hospital in ("", *samples.hospital_names):
        mask = samples.is_at(hospital) | (not hospital)
        part = samples.subset(mask) if hospital else samples
        results = {model: bootstrap(part, values[..., mask, :], metrics) for model, values in logits.items()}
        for model, result in results.items():
            figures += tabulate(model, result, hospital=hospital)
        for model, baseline in pairs:
            figures += tabulate(model, results[model] - results[baseline], minus=baseline, hospital=hospital)
    return Table(figures)


def tabulate(model: str, result: Bootstrap, *, minus: str = "", subgroup: str = "", hospital: str = "") -> list[Figure]:
    """Turn results into rows. A class's rates get Wilson's interval, as in the report of a release."""
    figures = []
    for (metric, label), part in result.items():
        if part.is_defined:
            value, low, high = part.estimate
            if metric in (SENSITIVITY, SPECIFICITY) and part.samples:
                _, low, high = wilson_estimate(value * part.samples, part.samples)
            counts = part.samples, part.classes
            figures.append(Figure(model, metric, value, low, high, label, *counts, minus, "", subgroup, hospital))
    return figures


def proportion(model: str, metric: str, count: int, total: int, label: str, threshold: str = "") -> list[Figure]:
    """Return the row of a class's rate that is counted elsewhere; none if `total` is 0."""
    return [Figure(model, metric, *wilson_estimate(count, total), label, total, threshold=threshold)] if total else []
