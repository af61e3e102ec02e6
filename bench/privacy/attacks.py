"""Membership inference: can the aggregator, or a release's reader, tell whether an image was among a hospital's?

    python -m bench.privacy.attacks DATA --output RESULTS knee-sizes-0 skin-0 --attacks heads statistics

The attacks:

- heads: a ridge head carries its training images' class means. The score is the whitened inner product of those with
  the image's features. It is tried on the head in the hospital's vector, and on the heads of both releases.
- pool: recovers that head from DINOv2's late blocks, and infers all candidates' memberships jointly; see
  `bench.privacy.pool_attack`. It is tried on the vector, the feature statistics, both, and the release.
- layers: the same on the vector and the release, for an attacker who has a single candidate.
- gradients: `bench.privacy.gradient_attack` on the release, through the head that the pool attack recovers, or the
  public one.
- joiner: the pool attack on the difference of two releases, which is the hospital's vector and another's top-up.
- statistics: on the feature statistics as uploaded, and in the most dimensions that an agent would send. The scores
  compare two Gaussian models, the hospital's and the population's: by likelihood, Mahalanobis distance and leverage.
- vectors: by how much the image's loss is lower with the hospital's backbone than with the one from which it trained
  (arXiv 2111.08440), summed over the generations so far. The attacker uses the uploaded head, or fits one. The same for
  the final release.
- withdrawal: the previous attack on a release minus the other hospitals' retrained vectors, as after a withdrawal.
- evaluations: on the confusion matrix and the score histograms of the held-out patients; see
  `bench.privacy.histograms`.

The figures are AUROCs against images of the same class and source that did not train: 0.5 is chance, and 1 is
certainty. Each control is the same attack on the same candidates, with an upload that none of them went into: the next
hospital's, or for a release the base model or the other hospitals' vectors. Where an attack has several settings, the
best result counts, in the control too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from aggregator.pipeline.head_refit import hospital_heads
from bench.common.runs import create_runs_parser, open_runs, with_generations
from bench.common.tables import print_table
from bench.models.recipes import RECIPES, with_recipe
from bench.privacy.gradient_attack import GradientAttack
from bench.privacy.histograms import AS_UPLOADED, CONFUSION_ONLY, attack_results, count_held_out, untrained_patients
from bench.privacy.membership import Array, Result, Sample, Target
from bench.privacy.pool_attack import HeadAttack, match_statistics, output_span
from datavector.apps.simulation.experiment import Experiment
from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.inputs.deal import patient_id
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.training_recipe import INITIAL_HEAD_DIMENSIONS
from datavector.artifacts.vector import open_vector
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.data import DecodedImages
from datavector.head.linear import LinearHead
from datavector.head.nested_statistics import allowed_dimensions, without_padding
from datavector.head.ridge import FeatureStatistics, class_means, compute_feature_statistics
from datavector.training.head_init import RIDGE_PENALTY

DINOV2_ATTACKS = ("layers", "pool", "gradients", "joiner")
RETRAINING_SEED_OFFSET = 1000
STRONG_PENALTY = 30.0  # a second guess of the initial head, near the class means
PROBE_PENALTY = 3.0  # of the ridge heads that the attacker fits
WHITENING_FLOOR = 0.05  # added to the population's covariance, in units of its mean variance

Attack = Iterator[tuple[str, Result, Result]]
"""For each variant of an attack: its title, its result, and the result of its control."""


def attack_heads(target: Target) -> Attack:
    federation = target.federation
    base = federation.base
    generation = target.experiment.generation(0)
    decoy = _decoy(target)
    head, decoy_head = hospital_heads(base, [federation.train(target.name), federation.train(decoy)])
    yield "Head in the vector", _attack_head(target, head.weight), _attack_head(target, decoy_head.weight, decoy)
    control = _attack_head(target, _read_head(base, base.path / BASE_WEIGHTS_FILE).weight)
    for release, weights in (("first", generation.provisional_weights), ("final", generation.weights)):
        yield f"Head of the {release} release", _attack_head(target, _read_head(base, weights).weight), control


def attack_layers(target: Target) -> Attack:
    weights = target.federation.base.path / BASE_WEIGHTS_FILE
    candidates = target.candidates(weights)
    population = target.embed(weights, target.outsiders)

    def attack(vectors: Mapping[Path, float]) -> Result:
        scores = (head.score_singly(candidates, population) for head in _head_attacks(target, vectors))
        return _best(target, scores)

    for title, (vectors, control) in disclosed_vectors(target).items():
        yield f"Single image: {title}", attack(vectors), attack(control)


def attack_pool(target: Target) -> Attack:
    scores = {
        title: [_pool_scores(target, vectors) for vectors in with_control]
        for title, with_control in disclosed_vectors(target).items()
    }
    for title, (real, control) in scores.items():
        yield f"Pool: {title}", _best(target, real), _best(target, control)

    generation = target.experiment.generation(0)
    backbone = generation.provisional.spec.backbone_id
    projection = generation.store.load_projection(backbone)
    if projection is None or not {target.name, _decoy(target)} <= generation.store.feature_statistics(backbone).keys():
        return

    def with_statistics(name: str, priors: Iterable[Array]) -> Result:
        statistics = without_padding(generation.store.load_feature_statistics(backbone, name))
        pool = target.candidates(generation.provisional_weights).project(projection[: statistics.dimensions])
        return _best(target, (match_statistics(pool, statistics, prior) for prior in priors))

    real, control = scores["the vector"]
    uniform = [np.zeros_like(real[0])]
    yield "Pool: feature statistics", with_statistics(target.name, uniform), with_statistics(_decoy(target), uniform)
    yield "Pool: both", with_statistics(target.name, real + uniform), with_statistics(_decoy(target), control + uniform)


def attack_joiner(target: Target) -> Attack:
    federation = target.federation
    partner = next(name for name in federation.hospitals if name != target.name)
    top_up = {_with_other_seed(federation).train(partner): 1.0, federation.train(partner): -1.0}
    difference = top_up | {federation.train(target.name): 1.0}
    result, control = (_best(target, _pool_scores(target, vectors)) for vectors in (difference, top_up))
    yield "Pool: the releases before and after joining", result, control


def attack_gradients(target: Target) -> Attack:
    base = target.federation.base
    weights = base.path / BASE_WEIGHTS_FILE
    candidates = target.embed(weights, [target.few_candidates])
    public_head = torch.from_numpy(_read_head(base, weights).weight)
    for attacker, head in (("Pool", None), ("Single patient", public_head)):
        result, control = (
            target.judge(gradient_scores(target, vectors, target.few_candidates, head), candidates)
            for vectors in disclosed_vectors(target)["the release"]
        )
        yield f"{attacker}: the release's gradients", result, control


def gradient_scores(
    target: Target, vectors: Mapping[Path, float], images: DecodedImages, head: torch.Tensor | None = None
) -> Array:
    """Give each image its patient's score. Without a guess of the hospital's head, the pool attack recovers one."""
    base = target.federation.base
    if head is None:
        head = _head_attacks(target, vectors)[0].recover_head(target.candidates(base.path / BASE_WEIGHTS_FILE))
    scores = GradientAttack(base, vectors, head, target.probe_images).score(images)
    patients = np.unique([*map(patient_id, images.records)], return_inverse=True)[1]
    return np.asarray((np.bincount(patients, scores) / np.sqrt(np.bincount(patients)))[patients])


def disclosed_vectors(target: Target) -> dict[str, tuple[dict[Path, float], dict[Path, float]]]:
    """For each disclosure, the vectors in it and in its control, with their coefficients."""
    vectors = target.federation.vectors()
    others = [vector for name, vector in vectors.items() if name != target.name]
    return {
        "the vector": ({vectors[target.name]: 1.0}, {vectors[_decoy(target)]: 1.0}),
        "the release": (dict.fromkeys(vectors.values(), 1.0), dict.fromkeys(others, 1.0)),
    }


def _head_attacks(target: Target, vectors: Mapping[Path, float]) -> list[HeadAttack]:
    base = target.federation.base
    span = output_span(base, vectors)
    counts = np.array(target.federation.hospitals[target.name].class_counts, dtype=np.float64)
    prior = _read_head(base, base.path / BASE_WEIGHTS_FILE).weight.astype(np.float64)
    dimensions = INITIAL_HEAD_DIMENSIONS if base.recipe.rules.has_low_rank_head else 0
    return [HeadAttack(span, counts, prior, RIDGE_PENALTY, dimensions), HeadAttack(span, counts, prior, STRONG_PENALTY)]


def _pool_scores(target: Target, vectors: Mapping[Path, float]) -> list[Array]:
    pool = target.candidates(target.federation.base.path / BASE_WEIGHTS_FILE)
    return [head.score_pool(pool) for head in _head_attacks(target, vectors)]


def _best(target: Target, alternatives: Iterable[Array]) -> Result:
    candidates = target.candidates(target.federation.base.path / BASE_WEIGHTS_FILE)
    return max((target.judge(scores, candidates) for scores in alternatives), key=lambda result: result.overall.value)


def _attack_head(target: Target, weight: NDArray[np.floating], without: str = "") -> Result:
    """Score the candidates against the class means that a ridge head implies.

    Args:
        without: a hospital whose images the attacker does not use.
    """
    base = target.federation.base
    candidates = target.candidates(base.path / BASE_WEIGHTS_FILE)
    means, covariance = _gaussian(_statistics(target.population(base.path / BASE_WEIGHTS_FILE, without), base))
    floor = np.trace(covariance) / len(covariance) * np.eye(len(covariance))
    class_offsets = (weight - weight.mean(axis=0)) @ (covariance + RIDGE_PENALTY * floor)
    whitened = np.linalg.solve(covariance + WHITENING_FLOOR * floor, class_offsets.T).T
    residuals = candidates.features - means[candidates.labels]
    return target.judge((residuals * whitened[candidates.labels]).sum(axis=1), candidates)


def attack_statistics(target: Target) -> Attack:
    federation = target.federation
    generation = target.experiment.generation(0)
    weights = generation.provisional_weights
    backbone = generation.provisional.spec.backbone_id
    decoy = _decoy(target)

    def attack(statistics: FeatureStatistics, projection: FloatArray, without: str = "") -> list[Result]:
        candidates = target.candidates(weights).project(projection)
        population = _statistics(target.population(weights, without).project(projection), federation.base)
        distances = [_mahalanobis(candidates, *_gaussian(source)) for source in (population, statistics)]
        origin = np.zeros_like(statistics.sums)
        leverage = _mahalanobis(candidates, origin, population.second) / _mahalanobis(
            candidates, origin, statistics.second
        )
        scores = (distances[0] - distances[1], distances[0] / (distances[1] + 1e-12), leverage)
        return [target.judge(score, candidates) for score in scores]

    def with_control(title: str, statistics: FeatureStatistics, projection: FloatArray) -> Attack:
        control = _statistics(
            target.embed(weights, [federation.hospitals[decoy].train]).project(projection), federation.base
        )
        scores = ("likelihood ratio", "distance ratio", "leverage ratio")
        for score, *results in zip(
            scores, attack(statistics, projection), attack(control, projection, decoy), strict=True
        ):
            yield f"{title}, d = {len(projection)}, {score}", results[0], results[1]

    projection = generation.store.load_projection(backbone)
    if projection is not None and target.name in generation.store.feature_statistics(backbone):
        uploaded = without_padding(generation.store.load_feature_statistics(backbone, target.name))
        yield from with_control("Statistics as uploaded", uploaded, projection[: len(uploaded.second)])
    # An aggregator may ask for more: here, for as many principal components as the agent would send.
    known = target.embed(weights, [target.federation.evaluator.test]).features
    components = np.linalg.svd(known - known.mean(axis=0), full_matrices=False)[2].astype(np.float32)
    patients = {*map(patient_id, target.members.records)}
    projection = components[: allowed_dimensions(len(target.members), patients=len(patients))]
    largest = _statistics(target.embed(weights, [target.members]).project(projection), federation.base)
    yield from with_control("Statistics at the limit", largest, projection)


def attack_vectors(target: Target) -> Attack:
    federation = target.federation
    base_weights = federation.base.path / BASE_WEIGHTS_FILE
    candidates = target.candidates(base_weights)
    drops = {name: np.zeros(len(candidates.labels)) for name in (target.name, _decoy(target))}

    def attack_with_heads(name: str) -> Result:
        weights = _write_combination(target, base_weights, {federation.train(name): 1.0})
        before, after = (_losses(target, file, _read_head(federation.base, file)) for file in (base_weights, weights))
        return target.judge(before - after, candidates)

    yield "Loss with the vector and its head", attack_with_heads(target.name), attack_with_heads(_decoy(target))
    for number in range(federation.last_generation + 1):
        previous = target.experiment.generation(number - 1) if number else None
        start = previous.provisional_weights if previous else base_weights
        for name, drop in drops.items():
            drop += _loss_drop(target, start, {federation.train(name, previous): 1.0})
        result, control = (target.judge(drop, candidates) for drop in drops.values())
        yield (f"Losses with vectors 0 to {number}" if number else "Loss with the vector's backbone"), result, control
    release_drop = _losses(target, base_weights) - _losses(target, target.experiment.generation(0).weights)
    others = disclosed_vectors(target)["the release"][1]
    control = target.judge(_loss_drop(target, base_weights, dict.fromkeys(others, len(others) ** -0.5)), candidates)
    yield "Loss with the release's backbone", target.judge(release_drop, candidates), control


def attack_withdrawal(target: Target) -> Attack:
    federation = target.federation
    vectors = federation.vectors()
    retrained = _with_other_seed(federation)
    residual = dict.fromkeys(vectors.values(), 1.0)
    residual |= {retrained.train(name): -1.0 for name in vectors if name != target.name}
    start = federation.base.path / BASE_WEIGHTS_FILE
    result, control = (
        target.judge(_loss_drop(target, start, coefficients), target.candidates(start))
        for coefficients in (residual, {vectors[_decoy(target)]: 1.0})
    )
    yield "Loss with the estimate of a withdrawn vector", result, control


def attack_evaluations(target: Target) -> Attack:
    pool = untrained_patients(target)
    size = count_held_out(target)
    for title, disclosure in (("Confusion matrix", CONFUSION_ONLY), ("Evaluation results", AS_UPLOADED)):
        control = attack_results(pool, size, disclosure, control=True)
        yield f"{title} of {size} patients", attack_results(pool, size, disclosure), control


ATTACKS: Mapping[str, Callable[[Target], Attack]] = {
    "heads": attack_heads,
    "layers": attack_layers,
    "pool": attack_pool,
    "gradients": attack_gradients,
    "joiner": attack_joiner,
    "statistics": attack_statistics,
    "vectors": attack_vectors,
    "withdrawal": attack_withdrawal,
    "evaluations": attack_evaluations,
}


def _decoy(target: Target) -> str:
    """The hospital whose uploads serve as the control."""
    names = [*target.federation.hospitals]
    return names[(names.index(target.name) + 1) % len(names)]


def _with_other_seed(federation: Federation) -> Federation:
    training = federation.settings.training
    training = training.model_copy(update={"seed": training.seed + RETRAINING_SEED_OFFSET})
    settings = federation.settings.model_copy(update={"training": training})
    return replace(federation, folder=federation.folder / "variants" / "retrained", settings=settings)


def _read_head(base: BaseModelFolder, weights: Path) -> LinearHead:
    with base.open_weights(weights) as file:
        return LinearHead.read(file, base)


def _statistics(sample: Sample, base: BaseModelFolder) -> FeatureStatistics:
    return compute_feature_statistics(sample.features, sample.labels, len(base.classes))


def _gaussian(statistics: FeatureStatistics) -> tuple[Array, Array]:
    """The class means and the within-class covariance. A class without images gets the overall mean."""
    means = class_means(statistics)
    covariance = (statistics.second - (means.T * statistics.counts) @ means) / statistics.counts.sum()
    means[statistics.counts == 0] = statistics.sums.sum(axis=0) / statistics.counts.sum()
    return means, covariance


def _mahalanobis(sample: Sample, means: Array, covariance: Array) -> Array:
    """The squared distance of each image from the mean of its class."""
    residuals = sample.features - means[sample.labels]
    return np.asarray((residuals @ np.linalg.pinv(covariance, hermitian=True) * residuals).sum(axis=1))


def _fit_head(sample: Sample, base: BaseModelFolder, penalty: float) -> LinearHead:
    return LinearHead.zeros(base).refit(_statistics(sample, base), penalty=penalty)


def _losses(target: Target, weights: Path, head: LinearHead | None = None) -> Array:
    """The candidates' cross-entropy with a backbone and a head, by default one that the attacker fits."""
    head = head or _fit_head(target.embed(weights, [target.probe_images]), target.federation.base, PROBE_PENALTY)
    candidates = target.candidates(weights)
    logits = candidates.features @ head.weight.T + head.bias
    return np.asarray(np.logaddexp.reduce(logits, axis=1) - logits[np.arange(len(logits)), candidates.labels])


def _loss_drop(target: Target, start: Path, coefficients: Mapping[Path, float]) -> Array:
    """By how much a linear combination of uploaded vectors lowers the candidates' `_losses`."""
    return _losses(target, start) - _losses(target, _write_combination(target, start, coefficients))


def _write_combination(target: Target, start: Path, coefficients: Mapping[Path, float]) -> Path:
    """Write start weights plus a linear combination of vectors into a file, which the next call overwrites."""
    base = target.federation.base
    weights = target.federation.folder / "combination.safetensors"
    with ExitStack() as stack:
        start_file = stack.enter_context(base.open_weights(start))
        vectors = [(stack.enter_context(open_vector(file, base)), factor) for file, factor in coefficients.items()]

        def combine(name: str) -> FloatArray:
            return start_file.read(name) + sum(np.float32(factor) * vector.read(name) for vector, factor in vectors)

        write_tensors(weights, base.trainable_layout, (combine(spec.name) for spec in base.trainable_layout.tensors))
    return weights


def print_attacks(target: Target, recipe: str, attacks: Iterable[str]) -> None:
    base = target.federation.base
    classes = base.classes
    is_fully_tuned_dinov2 = base.architecture in DINOV2_CONFIGS and base.recipe.rules.is_full_fine_tuning
    rows = {}
    for attack in attacks:
        if attack in DINOV2_ATTACKS and not is_fully_tuned_dinov2:
            print(f"skipped: the attack {attack} needs a fully fine-tuned DINOv2")
            continue
        for title, result, control in ATTACKS[attack](target):
            figures = [result.true_positive_rate, control.overall.value, control.true_positive_rate]
            figures += [result.by_class.get(label, np.nan) for label in range(len(classes))]
            cells = ["" if np.isnan(figure) else f"{figure:.2f}" for figure in figures]
            rows[title] = ["{:.2f} ({:.2f} to {:.2f})".format(*result.overall), *cells]
    counts = np.bincount(target.members.labels.numpy(), minlength=len(classes))
    class_titles = [f"{label} ({count})" for label, count in zip(classes, counts, strict=True)]
    candidates = f"{len(target.members)} members, {sum(map(len, target.non_members))} others"
    titles = ("AUROC", "TPR at 1% FPR", "Control", "Its TPR", *class_titles)
    print_table(f"{target.run.name}, {recipe}, {target.name}: {candidates}", titles, rows)


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=[*ATTACKS])
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, default=["default"], help="see bench.models.recipes")
    parser.add_argument("--hospitals", nargs="+", help="the hospitals to attack; by default all")
    parser.add_argument("--generations", type=int, default=0, help="the last generation whose vectors are attacked")
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        for recipe in arguments.recipes:
            experiment = Experiment(with_generations(with_recipe(run.federation, recipe), arguments.generations))
            for name in arguments.hospitals or run.federation.hospitals:
                print_attacks(Target(run, experiment, name), recipe, arguments.attacks)


if __name__ == "__main__":
    main()
