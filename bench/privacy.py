"""Measures whether the aggregation site can tell that a picture was among a hospital's images.

    python -m bench.privacy ../shared/data --output RESULTS       # after bench.accuracy, whose vectors it reads

The site has the picture, and tries these attacks:

- from the hospital's vector: by how much the picture's loss is smaller with the hospital's own model than with the one
  that it trained from (arXiv 2111.08440); then from its vectors of further generations, too, which adds up;
- from releases alone, which anybody may have, in the same way: from the vectors of the hospital and of another one
  together, which are never apart; and from what is left if those of all others are taken out of a release of all, as
  after a withdrawal, when the others have trained anew: exact but for the difference of their two trainings;
- from the sums of features that the hospital left: the leverage of the picture's features. With as many directions as
  images, the leverage of every training image is 1;
- from the counts of a release's answers, alone and as histograms of scores, to the images that the hospital holds out:
  how many more there are with the picture's answer than other images of the hospital would have.

The table has the area under the ROC curve, against other images of the same hospital: .5 is chance, 1 is certainty.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from aggregator.pipeline.head_refit import fit_head
from bench.accuracy import COLLECTIONS, ROUNDS, Study, area
from datavector.artifacts.safetensors_io import write_tensors
from datavector.artifacts.vector import open_vector
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages, ImageDataset, ManifestOptions
from datavector.data.index.manifest import read_manifest
from datavector.demo.sources import by_column
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, evaluate_logits
from datavector.merge.apply_vector import write_local_weights
from datavector.training.inference import run_inference

OTHERS = 200  # images of a hospital that it did not train on


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--output", type=Path, required=True)
    chosen = parser.parse_args()
    columns = ["images", "vector", *(f"and {each}" for each in range(1, ROUNDS)), "taken", "n/8", "n/4", "n/2", "all"]
    columns += ["company", "left", "likeness", "held out", "hits", "scores"]
    print(f"{'':<24}" + "".join(f"{each:>8}" for each in columns))
    for name, collection in COLLECTIONS.items():
        folder = chosen.output / f"{name}-0"
        if collection.hospitals or not (folder / "merged-mean").is_file():
            continue
        study = Study(chosen.data, folder, collection, 0)
        found = by_column(
            read_manifest(chosen.data / collection.folder / "manifest.csv", ManifestOptions()), collection.column
        )
        for hospital, members in study.training.items():
            known = {record.path for each in (study.training, study.validation) for record in each[hospital].records}
            rest = [record for record in found[hospital] if record.path not in known]
            order = np.random.default_rng(0).permutation(len(rest))[:OTHERS]
            others = ImageDataset([rest[index] for index in order], study.base.classes).decode(study.base.input)
            areas = [*from_vectors(study, hospital, members, others), *from_sums(study, members, others)]
            areas += from_releases(study, hospital, members, others)
            held_out = study.validation[hospital]
            shown = [f"{each:.2f}" for each in areas] + [str(len(held_out))]
            shown += [f"{each:.2f}" for each in from_answers(study, held_out, others)]
            print(f"{f'{name}, {hospital}':<24}{len(members):>8}" + "".join(f"{each:>9}" for each in shown), flush=True)


def from_vectors(study: Study, hospital: str, members: DecodedImages, others: DecodedImages) -> Iterator[float]:
    """The attack on the first vector alone, then on it and those of the next generations together."""
    gains = [np.zeros(len(each)) for each in (members, others)]
    for generation in range(ROUNDS):
        vector = study.folder / f"{hospital}{f'.{generation}' if generation else ''}.vector"
        start = study.base.path / "base.safetensors"
        if generation:
            start = study.folder / ("released-mean" if generation == 1 else f"released-generation-{generation - 1}")
        if not vector.is_file():
            yield from [np.nan] * (ROUNDS - generation)
            return
        write_local_weights(study.folder / "own", study.base.starting_from(start), vector)
        for images, gain in zip((members, others), gains, strict=True):
            gain += _gain(study, start, study.folder / "own", images)
        yield told(*gains)


def from_releases(study: Study, hospital: str, members: DecodedImages, others: DecodedImages) -> list[float]:
    """The attack on a pair of vectors, and on the difference that a withdrawal leaves; and its cosine to the vector."""
    first = {name: study.vector(name) for name in study.training}
    rest = [name for name in first if name != hospital]
    usual, study.settings = study.settings, study.settings.model_copy(update={"seed": study.seed + 1000})
    with torch.enable_grad():
        anew = {name: study.vector(name, generation=".anew") for name in rest}
    study.settings = usual
    company = {first[hospital]: 0.5, first[rest[0]]: 0.5}
    left = {first[hospital]: 1.0, **{first[name]: 1.0 for name in rest}, **{anew[name]: -1.0 for name in rest}}
    found, start = [], study.base.path / "base.safetensors"
    for parts in (company, left):
        _write_sum(study, parts)
        found.append(told(*(_gain(study, start, study.folder / "own", images) for images in (members, others))))
    sought, difference = (_flat(study, parts) for parts in ({first[hospital]: 1.0}, left))
    return [*found, float(sought @ difference / np.linalg.norm(sought) / np.linalg.norm(difference))]


def _gain(study: Study, start: Path, own: Path, images: DecodedImages) -> NDArray[np.float64]:
    """By how much the loss of each image is smaller with some weights than with those from which training started."""
    network, losses = build_model(study.base), list[NDArray[np.float64]]()
    for weights in (start, own):
        load_weights(network, study.base, weights)
        logits = run_inference(network, study.base, images.images).logits
        losses.append(functional.cross_entropy(logits, images.labels, reduction="none").double().numpy())
    return losses[0] - losses[1]


def _write_sum(study: Study, parts: Mapping[Path, float]) -> None:
    """Writes the weights of the base model plus a combination of vectors."""
    layout = study.base.trainable_layout
    with ExitStack() as files:
        pretrained = files.enter_context(study.base.open())
        vectors = {files.enter_context(open_vector(path, study.base)): share for path, share in parts.items()}
        names = (spec.name for spec in layout.tensors)
        summed = (
            pretrained.read(name) + sum(np.float32(share) * each.read(name) for each, share in vectors.items())
            for name in names
        )
        write_tensors(study.folder / "own", layout, summed)


def _flat(study: Study, parts: Mapping[Path, float]) -> NDArray[np.float64]:
    """A combination of vectors as one row, without the last layer, which is solved anew in releases."""
    total = np.zeros(1)
    for path, share in parts.items():
        with open_vector(path, study.base) as file:
            names = (spec.name for spec in file.layout.tensors if not spec.name.startswith(f"{study.base.head}."))
            total = total + share * np.concatenate([file.read(name).ravel() for name in names]).astype(np.float64)
    return total


def from_sums(study: Study, members: DecodedImages, others: DecodedImages) -> list[float]:
    """The attack on the sums that a release asks for, then on sums in the directions in which features vary most.

    Of these an eighth, a quarter and half as many as images, then all.
    """
    network = build_model(study.base)
    load_weights(network, study.base, study.folder / "merged-mean")
    own, foreign = (
        run_inference(network, study.base, each.images).features.double().numpy() for each in (members, others)
    )
    _, _, directions = np.linalg.svd(own - own.mean(axis=0), full_matrices=False)
    vectors, areas = [study.vector(name) for name in study.training], []
    taken = fit_head(study.base, study.folder / "merged-mean", vectors, study.told_counts(), {}).projection
    for basis in (taken.T, *(directions[: len(own) // part].T for part in (8, 4, 2, 1))):
        second = (own @ basis).T @ (own @ basis)
        inverse = np.linalg.pinv(second, rcond=1e-10)
        found = [leverage(each @ basis, inverse) for each in (own, foreign)]
        areas.append(max(told(*found), told(*(np.abs(each - 1) for each in found))))
    return areas


def from_answers(study: Study, members: DecodedImages, others: DecodedImages) -> list[float]:
    """The attack on the counts of hits, and on the histograms. Each image counts as a patient.

    The site knows the label of its picture, so it looks where a hospital counts it: among those of its class, or with
    the patients of all rare classes.
    """
    network = build_model(study.base)
    load_weights(network, study.base, study.folder / "released-mean")
    logits = [run_inference(network, study.base, images.images).logits.numpy() for images in (members, others)]
    counts = evaluate_logits(members.labels, logits[0], min_patients=MIN_CLASS_PATIENTS)
    tellable = counts.confusion.any(axis=1)
    cells: list[list[NDArray[np.int64]]] = [[], []]
    for images, given in zip((members, others), logits, strict=True):
        single = [
            _cells(label, row, tellable, rest=counts.rare_classes is not None)
            for label, row in zip(images.labels.tolist(), given, strict=True)
        ]
        for kind, found in zip(cells, zip(*single, strict=True), strict=True):
            kind.append(np.array(found))
    areas = []
    for own, foreign in cells:
        told_of, known = own.sum(axis=0) + 0.5, foreign.sum(axis=0)
        excess = [
            each @ np.log(told_of) - (each * np.log(known - itself * each + 0.5)).sum(axis=1)
            for each, itself in ((own, 0), (foreign, 1))
        ]
        areas.append(told(*excess))
    return areas


def _cells(
    label: int, logits: NDArray[np.float32], tellable: NDArray[np.bool_], *, rest: bool
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """The cells of a hospital's counts, and of its histograms, that one image is in."""
    single = evaluate_logits([label], [logits])
    assert single.scores is not None
    hits, scores = np.zeros((2, *single.confusion.shape), dtype=np.int64), np.zeros((2, *single.scores.shape), np.int64)
    if tellable[label]:
        hits[0], scores[0] = single.confusion, single.scores
    elif rest:
        hits[1, 0], scores[1] = single.confusion.sum(axis=0) * tellable, single.scores * tellable[:, None, None]
    return hits.ravel(), scores.ravel()


def leverage(features: NDArray[np.float64], inverse: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(np.einsum("ij,jk,ik->i", features, inverse, features))


def told(members: NDArray[np.floating], others: NDArray[np.floating]) -> float:
    """The area under the ROC curve of a value that tells members from others, by being either higher or lower."""
    found = area(np.concatenate([members, others]), np.arange(len(members) + len(others)) < len(members))
    return max(found, 1 - found)


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    main()
