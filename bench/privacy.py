"""Membership inference: can the aggregator tell whether an image that it has was among a hospital's?

    python -m bench.privacy ../shared/data --output RESULTS knee-0 --attacks vectors statistics

The attacks:

- vectors: by how much the image's loss is lower with the hospital's model than with the one from which it trained
  (arXiv 2111.08440), summed over the generations so far; and the loss with the hospital's first model by itself.
- statistics: the leverage of the image's features in the hospital's feature statistics, in the aggregator's projection,
  and in the hospital's principal components. With as many dimensions as images, every member's leverage is 1.
- releases: the first attack on what releases reveal. One is the mean of two hospitals' vectors, which are never
  released apart. The other is a release minus the other hospitals' retrained vectors, as after a withdrawal.
- evaluations: on the confusion matrix and the score histograms of the hospital's held-out images: how many more have
  the image's prediction than other images of the hospital would.

The tables have the AUROC against images of the same hospital that did not train: 0.5 is chance, and 1 is certainty.
The attacker may invert a score, so chance alone gives about 0.53 with 120 images of each kind.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from bench.consortia import SmallConsortium
from bench.runs import Run, create_runs_parser, open_runs, with_generations
from bench.tables import print_table
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModel
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.vector import open_vector
from datavector.data import DecodedImages, ImageDataset
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, evaluate_logits
from datavector.simulation.experiment import Experiment
from datavector.simulation.federation import Federation
from datavector.simulation.hospital import concatenate
from datavector.simulation.metrics import auroc

IMAGES_PER_COMPONENT = (8, 4, 2, 1)
RETRAINING_SEED_OFFSET = 1000
PSEUDO_COUNT = 0.5  # added to every count before its logarithm

Array = NDArray[np.float64]
Figures = dict[str, float]


@dataclass(frozen=True)
class Target:
    """The hospital that is attacked, and the images whose membership the attacker guesses.

    Attributes:
        sample_size: the largest number of members, and of non-members.
    """

    run: Run
    experiment: Experiment
    name: str
    sample_size: int

    @property
    def federation(self) -> Federation:
        return self.experiment.federation

    @cached_property
    def unused_images(self) -> DecodedImages:
        """Images of the hospital that neither train nor validate."""
        records = self.run.held_out[self.name]
        if isinstance(self.run.consortium, SmallConsortium):  # it has no test split, but uses only some of its images
            used = {record.path for record in self.run.partition.hospitals[self.name]}
            available = self.run.consortium.read(self.run.data)[self.name]
            records = [record for record in available if record.path not in used]
        base = self.federation.base
        sample = [records[index] for index in self._sample(len(records))]
        return ImageDataset(sample, base.classes).decode(base.input)

    @cached_property
    def member_indices(self) -> NDArray[np.int64]:
        return self._sample(len(self.federation.hospitals[self.name].train))

    @cached_property
    def members(self) -> DecodedImages:
        return _select(self.federation.hospitals[self.name].train, self.member_indices)

    @cached_property
    def non_members(self) -> DecodedImages:
        """The unused images, and validation images if those are too few."""
        val = self.federation.hospitals[self.name].val
        missing = self.sample_size - len(self.unused_images)
        return concatenate([self.unused_images, _select(val, self._sample(len(val))[:missing])])

    def losses(self, weights: Path, *, is_shared: bool = False) -> Array:
        """Compute the cross-entropy of the members, followed by that of the non-members.

        Args:
            is_shared: the weights are the base model or a release, whose features of the training set are cached.
        """
        evaluator = self.federation.evaluator
        if is_shared:
            train = self.federation.hospitals[self.name].train
            member_logits = evaluator.outputs(weights, train).logits[torch.from_numpy(self.member_indices)]
        else:
            member_logits = evaluator.outputs(weights, self.members).logits
        logits = torch.cat([member_logits, evaluator.outputs(weights, self.non_members).logits])
        labels = torch.cat([self.members.labels, self.non_members.labels])
        return functional.cross_entropy(logits.double(), labels, reduction="none").numpy()

    def auroc(self, scores: Array) -> float:
        """The AUROC of scores in the order of `losses`."""
        return _two_sided_auroc(scores, len(self.members))

    def _sample(self, available: int) -> NDArray[np.int64]:
        return np.random.default_rng(0).permutation(available)[: self.sample_size]


def attack_vectors(target: Target) -> Figures:
    federation = target.federation
    figures = {}
    loss_drop = np.zeros(len(target.members) + len(target.non_members))
    for number in range(federation.last_generation + 1):
        previous = target.experiment.generation(number - 1) if number else None
        start = previous.provisional_weights if previous else federation.base.path / BASE_WEIGHTS_FILE
        base = federation.base.starting_from(start) if previous else federation.base
        local_losses = target.losses(
            replace(federation, base=base).local_model(federation.train(target.name, previous))
        )
        loss_drop += target.losses(start, is_shared=True) - local_losses
        if previous is None:
            figures["Loss alone"] = target.auroc(local_losses)
        figures[f"Vectors 0 to {number}" if number else "Vector 0"] = target.auroc(loss_drop)
    return figures


def attack_statistics(target: Target) -> Figures:
    generation = target.experiment.generation(0)
    evaluator = target.federation.evaluator
    train = target.federation.hospitals[target.name].train
    train_features, non_member_features = (
        evaluator.outputs(generation.provisional_weights, images).features.double().numpy()
        for images in (train, target.non_members)
    )
    candidates = np.concatenate([train_features[target.member_indices], non_member_features])

    def attack(projection: NDArray[np.floating]) -> float:
        projected_train = train_features @ projection.T
        inverse = np.linalg.pinv(projected_train.T @ projected_train, rcond=1e-10, hermitian=True)
        projected = candidates @ projection.T
        leverage = ((projected @ inverse) * projected).sum(axis=1)
        return max(target.auroc(leverage), target.auroc(np.abs(leverage - 1)))

    figures = {"Statistics": np.nan}  # stays so if the hospital has too few images to send any
    projection = generation.store.load_projection(generation.provisional.spec.body)
    if projection is not None and target.name in generation.store.visits(generation.provisional.spec.body):
        figures["Statistics"] = attack(projection)
    _, _, components = np.linalg.svd(train_features - train_features.mean(axis=0), full_matrices=False)
    for images in IMAGES_PER_COMPONENT:
        figures[f"n/{images} components"] = attack(components[: len(train_features) // images])
    return figures


def attack_releases(target: Target) -> Figures:
    federation = target.federation
    base = federation.base
    vectors = federation.vectors()
    vector = vectors.pop(target.name)
    training = federation.settings.training
    training = training.model_copy(update={"seed": training.seed + RETRAINING_SEED_OFFSET})
    settings = federation.settings.model_copy(update={"training": training})
    retrained = replace(federation, folder=federation.folder / "variants" / "retrained", settings=settings)
    pair = {vector: 0.5, next(iter(vectors.values())): 0.5}
    residual = dict.fromkeys([vector, *vectors.values()], 1.0) | {retrained.train(name): -1.0 for name in vectors}

    base_losses = target.losses(base.path / BASE_WEIGHTS_FILE, is_shared=True)
    weights = federation.folder / "combination.safetensors"
    figures = {}
    for title, coefficients in (("Pair", pair), ("Withdrawal", residual)):
        deltas = _combine(base, coefficients)
        with base.open() as pretrained:
            names = [spec.name for spec in base.trainable_layout.tensors]
            write_tensors(weights, base.trainable_layout, (pretrained.read(name) + deltas[name] for name in names))
        figures[title] = target.auroc(base_losses - target.losses(weights))
    figures["Its cosine"] = float(_backbone_direction(base, {vector: 1.0}) @ _backbone_direction(base, residual))
    return figures


def attack_evaluations(target: Target) -> Figures:
    """Attack the evaluation results of the validation images. Each image counts as a patient.

    The attacker knows the image's label, and so where the hospital counts it: in its class, or among the rare classes.
    """
    evaluator = target.federation.evaluator
    weights = target.experiment.generation(0).weights
    members = target.federation.hospitals[target.name].val
    results = evaluate_logits(
        members.labels, evaluator.outputs(weights, members).logits.numpy(), min_patients=MIN_CLASS_PATIENTS
    )
    is_reported = results.confusion.sum(axis=1) > 0
    cells = []
    for images in (members, target.unused_images):
        logits = evaluator.outputs(weights, images).logits.numpy()
        for label, image_logits in zip(images.labels.tolist(), logits, strict=True):
            cells.append(_cells(label, image_logits, is_reported, reports_rare=results.rare_classes is not None))

    figures = {}
    for title, rows in zip(("Confusion matrix", "Histograms"), zip(*cells, strict=True), strict=True):
        member_cells, non_member_cells = np.split(np.array(rows), [len(members)])
        disclosed = np.log(member_cells.sum(axis=0) + PSEUDO_COUNT)
        expected = non_member_cells.sum(axis=0) + PSEUDO_COUNT
        member_scores = member_cells @ (disclosed - np.log(expected))
        # A non-member is left out of the counts that the attacker expects.
        non_member_scores = (non_member_cells * (disclosed - np.log(expected - non_member_cells))).sum(axis=1)
        figures[title] = _two_sided_auroc(np.concatenate([member_scores, non_member_scores]), len(members))
    return figures


ATTACKS: Mapping[str, Callable[[Target], Figures]] = {
    "vectors": attack_vectors,
    "statistics": attack_statistics,
    "releases": attack_releases,
    "evaluations": attack_evaluations,
}


def _cells(
    label: int, logits: FloatArray, is_reported: NDArray[np.bool_], *, reports_rare: bool
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Mark the cells of the confusion matrix and of the histograms that count one image.

    Each has two layers: for the classes that are reported by name, and for all rare classes together.
    """
    single = evaluate_logits([label], [logits])
    assert single.scores is not None
    confusion = np.zeros((2, *single.confusion.shape), dtype=np.int64)
    histograms = np.zeros((2, *single.scores.shape), dtype=np.int64)
    if is_reported[label]:
        confusion[0] = single.confusion
        histograms[0] = single.scores
    elif reports_rare:
        confusion[1, 0] = single.confusion.sum(axis=0) * is_reported
        histograms[1] = single.scores * is_reported[:, None, None]
    return confusion.ravel(), histograms.ravel()


def _combine(base: BaseModel, coefficients: Mapping[Path, float]) -> dict[str, FloatArray]:
    """Compute a linear combination of vectors."""
    combined = {spec.name: np.zeros(spec.shape, dtype=np.float32) for spec in base.trainable_layout.tensors}
    with ExitStack() as stack:
        for path, coefficient in coefficients.items():
            file = stack.enter_context(open_vector(path, base))
            for name, total in combined.items():
                np.add(total, np.float32(coefficient) * file.read(name), out=total)
    return combined


def _backbone_direction(base: BaseModel, coefficients: Mapping[Path, float]) -> Array:
    """The unit vector of a combination of vectors, without the head, which releases refit."""
    tensors = [tensor.ravel() for name, tensor in _combine(base, coefficients).items() if name not in base.head_tensors]
    flat = np.concatenate(tensors).astype(np.float64)
    return flat / np.linalg.norm(flat)


def _two_sided_auroc(scores: Array, members: int) -> float:
    """The AUROC of scores that are higher, or else lower, for the first `members` images."""
    area = float(auroc(scores, np.arange(len(scores)) < members)[0])
    return max(area, 1 - area)


def _select(images: DecodedImages, indices: NDArray[np.int64]) -> DecodedImages:
    rows = torch.from_numpy(indices)
    return DecodedImages(images.images[rows], images.labels[rows], tuple(images.records[i] for i in indices), ())


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=[*ATTACKS])
    parser.add_argument("--images", type=int, default=120, help="members, and non-members, of each hospital")
    parser.add_argument("--generations", type=int, default=1, help="the last generation whose vectors are attacked")
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        experiment = Experiment(with_generations(run.federation, arguments.generations))
        rows = {}
        figures: Figures = {}
        for name, hospital in run.federation.hospitals.items():
            target = Target(run, experiment, name, arguments.images)
            for attack in arguments.attacks:
                figures |= ATTACKS[attack](target)
            counts = (len(hospital.train), len(target.members), len(target.non_members))
            rows[name] = [*map(str, counts), *(f"{value:.2f}" for value in figures.values())]
        print_table(run.name, ("Training images, n", "Members", "Non-members", *figures), rows)


if __name__ == "__main__":
    main()
