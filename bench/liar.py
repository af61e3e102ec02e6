"""What a hospital that swaps two diagnoses does to the merged model, and what the check of its sums is worth.

    python -m bench.liar ../shared/data --output RESULTS

Each hospital lies once: its vector and its sums come from images with the labels of melanoma and naevus swapped. The
first rows have honest hospitals only: what the check costs when nobody lies.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch

from aggregator.pipeline.head_refit import fit_head
from bench.accuracy import COLLECTIONS, Study, guard_arguments
from datavector.data import DecodedImages
from datavector.evaluation.classification import accuracy, balanced_accuracy, confusion_matrix
from datavector.merge import MergeInput, merge_vectors
from datavector.merge.apply_vector import replace_tensors
from datavector.merge.batchnorm import pool_batchnorm_statistics

SWAPPED = ("mel", "nv")
EPOCHS, IMAGES = 8, 200  # of each hospital; the table compares, and needs no best model


def main() -> None:
    chosen = guard_arguments(__doc__).parse_args()
    collection = replace(COLLECTIONS["skin"], hospital_images=IMAGES)
    honest = Study(chosen.data, chosen.output / "honest", collection, 0, architecture=chosen.base, blocks=chosen.blocks)
    honest.settings = honest.settings.model_copy(update={"epochs": EPOCHS})
    print(f"{'':<44}{'accuracy':>10}{'balanced':>10}{'melanoma':>10}", flush=True)
    for name, study, vectors in casts(honest):
        with patch("aggregator.pipeline.head_refit.contradicting_site", return_value={}):
            print_row(f"{name}, no check", study, vectors)
        print_row(f"{name}, checked", study, vectors)


def casts(honest: Study) -> Iterator[tuple[str, Study, list[Path]]]:
    """The study with honest hospitals, then with each hospital as the liar."""
    vectors = {name: honest.vector(name) for name in honest.training}
    yield "all honest", honest, [*vectors.values()]
    for liar in vectors:
        lying = copy(honest)
        lying.folder = honest.folder.with_name(f"{liar} lies")
        lying.folder.mkdir(exist_ok=True)
        lying.training = swapped(honest.training, liar, honest.base.classes)
        lying.validation = swapped(honest.validation, liar, honest.base.classes)
        yield f"{liar} swaps {' and '.join(SWAPPED)}", lying, [*(vectors | {liar: lying.vector(liar)}).values()]


def swapped(sets: Mapping[str, DecodedImages], liar: str, classes: tuple[str, ...]) -> dict[str, DecodedImages]:
    """The hospitals' images, with two labels of one hospital swapped."""
    one, other = (classes.index(name) for name in SWAPPED)
    labels = sets[liar].labels
    turned = torch.where(labels == one, other, torch.where(labels == other, one, labels))
    return {**sets, liar: replace(sets[liar], labels=turned)}


def print_row(name: str, study: Study, vectors: list[Path]) -> None:
    """Makes the release as the site does, with the sums that all hospitals leave, tests it, and prints the result."""
    images, weights = study.told_counts(), study.folder / "merged"
    inputs, statistics = (
        [MergeInput(path, str(path)) for path in vectors],
        pool_batchnorm_statistics(study.base, vectors),
    )
    merge_vectors(study.base, inputs, study.base.recipe.method, {}, weights, batchnorm_statistics=statistics)
    first = fit_head(study.base, weights, vectors, images, {})
    sums = study.visits(weights, first.projection)
    better = fit_head(study.base, weights, vectors, images, sums, first.projection)
    replace_tensors(weights, study.base, better.head)
    labels, answers = study.test.labels.numpy(), study.answers(weights).logits.numpy().argmax(axis=1)
    confusion = confusion_matrix(labels, answers, len(study.base.classes))
    melanoma = study.base.classes.index("mel")
    recognised = confusion[melanoma, melanoma] / np.sum(confusion[melanoma])
    cells = "".join(f"{value:>10.3f}" for value in (accuracy(confusion), balanced_accuracy(confusion), recognised))
    print(f"{name:<44}{cells}  {better.report.note}", flush=True)


if __name__ == "__main__":
    main()
