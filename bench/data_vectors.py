"""What the data vectors add: each generation beside zero vectors, the best hospital alone, and pooled training.

    python -m bench.data_vectors ../shared/data --output RESULTS knee-0 knee-1 skin-0
    python -m bench.data_vectors ../shared/data --output RESULTS knee-0 --rows zero generation-0    # only these
    python -m bench.data_vectors ../shared/data --output RESULTS knee-0 --rows                      # only the table
    python -m bench.data_vectors ../shared/data --output OTHERS knee-0 --blocks 2

A run is a consortium of `bench.consortia` and a seed. It resumes where it was stopped. Hospitals have default settings,
so a third of their patients do not train. Differences are paired, with 95% bootstrap intervals over test patients.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.accuracy import DRAWS, folders, scores, softmax, union
from bench.consortia import CONSORTIA
from bench.federation import Federation, Generation, Hospital
from datavector.utils.fs import write_json

ROWS = ("generation-0", "zero", "alone", "generation-1", "pooled")
ALONE, BEST, ZERO, POOLED = "alone: ", "best hospital alone", "zero vectors", "pooled training"


def main() -> None:
    parser = folders(__doc__)
    parser.add_argument("runs", nargs="+", help=f"NAME-SEED, with a name from: {', '.join(CONSORTIA)}")
    parser.add_argument("--rows", nargs="*", choices=ROWS, default=ROWS)
    parser.add_argument("--blocks", type=int, help="as for base create")
    parser.add_argument("--base-epochs", type=int, help="as --epochs of base create")
    options = parser.parse_args()
    for run in options.runs:
        name, _, seed = run.rpartition("-")
        federation = Federation(
            options.data,
            options.output / run,
            CONSORTIA[name],
            int(seed),
            blocks=options.blocks,
            epochs=options.base_epochs,
        )
        measure(federation, options.rows)
        print_table(federation)


def measure(federation: Federation, rows: Collection[str]) -> None:
    """Train and merge what these rows need, and save each model's logits for the test images."""

    def save(row: str, weights: Path) -> None:
        (federation.folder / "logits").mkdir(exist_ok=True)
        np.save(federation.folder / "logits" / f"{row}.npy", federation.logits(weights, federation.test))

    def release(previous: Generation | None) -> Generation:
        generation = federation.release("default", federation.vectors(previous), previous)
        row = f"generation {generation.final.spec.generation}"
        save(f"{row}, provisional head", generation.provisional_weights)
        save(row, generation.weights)
        guards = {"quarantined": generation.quarantined, "head": generation.final.status.head.model_dump()}
        write_json(federation.folder / "logits" / f"{row}.json", guards)
        return generation

    first = release(None) if {"generation-0", "generation-1"} & set(rows) else None
    if "zero" in rows:
        save(ZERO, federation.release("zero", federation.zero_vectors()).weights)
    if "alone" in rows:
        for name, vector in federation.vectors().items():
            save(f"{ALONE}{name}", federation.own_model(vector))
    if "generation-1" in rows:
        release(first)
    if "pooled" in rows:
        hospitals = federation.hospitals.values()
        everybody = Hospital(*(union([getattr(one, split) for one in hospitals]) for split in ("train", "val", "test")))
        save(POOLED, federation.own_model(federation.train("pooled", everybody)))


def print_table(federation: Federation) -> None:
    """Print the figures of every saved model, its paired differences in accuracy, and what the guards did."""
    labels = federation.test.labels.numpy()
    saved = {path.stem: softmax(np.load(path)) for path in sorted((federation.folder / "logits").glob("*.npy"))}
    alone = [probabilities for row, probabilities in saved.items() if row.startswith(ALONE)]
    table = {BEST: max(alone, key=lambda probabilities: scores(probabilities, labels)[0])} if alone else {}
    table |= {row: probabilities for row, probabilities in saved.items() if not row.startswith(ALONE)}
    correct = {row: probabilities.argmax(axis=1) == labels for row, probabilities in table.items()}
    weights = bootstrap_weights([record.group or str(record.path) for record in federation.test.records])
    controls = [row for row in (ZERO, BEST, POOLED) if row in table]

    print(f"\n{federation.folder.name:<32}accuracy balanced   AUROC" + "".join(f"{f'- {row}':>26}" for row in controls))
    for row, probabilities in table.items():
        figures = "".join(f"{value:>8.3f}" for value in scores(probabilities, labels))
        differences = "".join(f"{paired(correct[row], correct[control], weights):>26}" for control in controls)
        print(f"{row:<32}{figures}{differences}")
    for path in sorted((federation.folder / "logits").glob("*.json")):
        guards: Mapping[str, object] = json.loads(path.read_bytes())
        print(f"{path.stem}: quarantined {guards['quarantined'] or 'none'}; head {guards['head']}", flush=True)


def bootstrap_weights(patients: list[str]) -> NDArray[np.int64]:
    """How often each image is in each bootstrap sample of the patients: shape (DRAWS, images)."""
    names, index = np.unique(patients, return_inverse=True)
    return np.random.default_rng(0).multinomial(len(names), np.full(len(names), 1 / len(names)), DRAWS)[:, index]


def paired(correct: NDArray[np.bool_], control: NDArray[np.bool_], weights: NDArray[np.int64]) -> str:
    """The difference of two accuracies on the same images in points, with its interval."""
    difference = 100 * (correct.astype(float) - control)
    low, high = np.percentile(weights @ difference / weights.sum(axis=1), (2.5, 97.5))
    return f"{difference.mean():+.1f} ({low:+.1f} to {high:+.1f})"


if __name__ == "__main__":
    main()
