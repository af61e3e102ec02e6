"""Each hospital's own patients: what models say of them, also once they are told how common each class is there.

    python -m bench.own_patients ../shared/data --output RESULTS      # after bench.accuracy, whose answers it reads

Test images of skin belong to the clinic that took them. Those of brain MRI belong to nobody: at each hospital an image
counts as often as its class occurs there. Differences are to the hospitals' own models, told as much.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from bench.accuracy import COLLECTIONS, DRAWS, Collection, clinics_of, divide, folders
from datavector.evaluation.patient_counts import softmax
from datavector.evaluation.roc import operating_points, score_histograms
from datavector.labels import Classes
from datavector.release.prevalence import Prevalence

OWN, RELEASED = "its own model", "merged, trained on once"
MODELS = {  # by the names that bench.accuracy gives
    OWN: "alone: {}",
    "merged": "hospitals came by: mean",
    RELEASED: "hospitals came by: generation 1",
    "merged from random vectors": "hospitals came by: random vectors",
    "merged from no vectors": "hospitals came by: no vectors",
}
TOLD = ", told"
POINTS = ("sensitivity95", "specificity90")
FIGURES = ("accuracy", "log loss", "rarest found", "its alarms")


class Hospital(NamedTuple):
    """A hospital's patients among the test images.

    Attributes:
        weights: how much each test image counts there.
        rarest: the class that fewest of its patients have, of those that any has.
    """

    name: str
    weights: NDArray[np.float64]
    frequencies: Prevalence
    rarest: int


def main() -> None:
    chosen = folders(__doc__).parse_args()
    for name in ("brain", "skin"):
        collection, found = COLLECTIONS[name], list[Mapping[str, NDArray[np.float64]]]()
        for seed in range(collection.seeds):
            folder = chosen.output / f"{name}-{seed}"
            if (folder / "said" / f"{[*MODELS.values()][-1]}.npy").is_file():
                found.append(reached(folder, list(hospitals(chosen.data, collection, seed))))
        if found:
            show(f"{name}, {len(found)} seeds", found)


def hospitals(data: Path, collection: Collection, seed: int) -> Iterator[Hospital]:
    _, own, test, classes = divide(data, collection, seed)
    labels = np.array([classes.index(record.label) for record in test])
    places = np.array(clinics_of(data, collection, test))
    for name, records in own.items():
        frequencies = Prevalence.count(records, classes, name)
        numbers = np.array([frequencies.patients[label] for label in classes])
        shares = numbers / numbers.sum() / np.maximum(np.bincount(labels, minlength=len(classes)), 1)
        weights = (places == name).astype(float) if places.any() else shares[labels]
        there = np.bincount(labels, weights, minlength=len(classes)) > 0
        yield Hospital(name, weights, frequencies, int(np.where(there & (numbers > 0), numbers, np.inf).argmin()))


def reached(folder: Path, places: Sequence[Hospital]) -> Mapping[str, NDArray[np.float64]]:
    """FIGURES of each model: shape (1 + DRAWS, 4). The first row is of all test images, the others of draws."""
    labels, random = np.load(folder / "labels.npy"), np.random.default_rng(0)
    size = len(labels)
    drawn = (np.bincount(random.integers(size, size=size), minlength=size) for _ in range(DRAWS))
    draws = np.stack([np.ones(size), *drawn])
    found, totals = defaultdict[str, NDArray[np.float64]](lambda: np.zeros((len(draws), 4))), np.zeros((len(draws), 4))
    for each in places:
        told, rare = np.log(each.frequencies.weights(Classes(each.frequencies.patients))), labels == each.rarest
        counts = draws * each.weights
        totals += counts @ np.stack([np.ones(size), np.ones(size), rare, ~rare], axis=1)

        def add(name: str, given: NDArray[np.float64], named: NDArray[np.bool_]) -> None:
            """Adds a model's probabilities, and for each image whether the rarest class is named."""
            loss = -np.log(np.maximum(given[np.arange(size), labels], 1e-9))
            columns = [given.argmax(axis=1) == labels, loss, named & rare, named & ~rare]  # noqa: B023
            found[name] += counts @ np.stack(columns, axis=1)  # noqa: B023

        for name, file in MODELS.items():
            logits = np.load(folder / "said" / f"{file.format(each.name)}.npy").astype(float)
            for row, answers in ((name, logits), (name + TOLD, logits + told)):
                given = softmax(answers, logits.shape[1])
                add(row, given, given.argmax(axis=1) == each.rarest)
            for point in POINTS if name == RELEASED else ():
                given = softmax(logits, logits.shape[1])
                add(f"{name}, above {point}", given, above(labels, given, each.rarest, point))
    return {row: sums / np.maximum(totals, 1e-9) for row, sums in found.items()}


def above(labels: NDArray[np.int64], given: NDArray[np.float64], label: int, point: str) -> NDArray[np.bool_]:
    """The images above a threshold of a class, which is chosen on four fifths of the others."""
    found, fold = np.zeros(len(labels), dtype=np.bool_), np.arange(len(labels)) % 5
    for held in range(5):
        taught = fold != held
        points = operating_points(*score_histograms(labels[taught], given[taught], given.shape[1])[label])
        if point in points:
            found |= (fold == held) & (given[:, label] >= points[point].threshold)
    return found


def show(title: str, found: Sequence[Mapping[str, NDArray[np.float64]]]) -> None:
    print(f"\n{title:<42}" + "".join(f"{name:>16}" for name in FIGURES) + "   beside its own, told")
    for name in found[0]:
        mean, own = (np.mean([each[row] for each in found], axis=0) for row in (name, OWN + TOLD))
        middle, ends = (mean - own)[0], np.percentile((mean - own)[1:], (2.5, 97.5), axis=0)
        differences = (f"{middle[place]:+.3f} ({ends[0, place]:+.3f} to {ends[1, place]:+.3f})" for place in (0, 1))
        print(f"{name:<42}" + "".join(f"{value:>16.3f}" for value in mean[0]) + "   " + ", ".join(differences))


if __name__ == "__main__":
    main()
