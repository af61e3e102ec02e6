"""Variants of the training recipe, compared with the default on patients that are held out from the training split.

    python -m bench.models.recipes DATA --output RESULTS knee-0 --size 70 --recipes half-rate two-retrainings

The test set is not used, so that a recipe can be chosen here. `bench.privacy.attacks --recipes` attacks the same
variants.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

import numpy as np

from bench.common.runs import Run, create_runs_parser, create_variant, open_runs, with_generations
from bench.common.tables import print_table
from datavector.apps.simulation.experiment import Experiment
from datavector.apps.simulation.federation import Federation, Generation
from datavector.apps.simulation.inputs.deal import patient_id
from datavector.apps.simulation.report.results import format_difference, format_estimate
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import Mode
from datavector.evaluation.bootstrap import METRICS, Bootstrap, bootstrap
from datavector.head.linear import LinearHead
from datavector.training.head_init import Probe
from datavector.utils.console import ProgressCallback

STRONG_PENALTY = 100.0

InitialHead = Callable[[LinearHead, FloatArray, Probe], LinearHead]
"""Makes the head that a training starts from, given the shared head and the features of the probe's images."""


@dataclass(frozen=True, kw_only=True)
class OtherHeadFederation(Federation):
    """A federation whose hospitals start from another head than the product's ridge classifier."""

    initial_head: InitialHead

    def train(
        self, name: str, previous: Generation | None = None, on_step: ProgressCallback = lambda _done, _all: None
    ) -> Path:
        def solve(base: BaseModelFolder, features: FloatArray, probe: Probe) -> dict[str, FloatArray]:
            with base.open_weights(base.start or base.path / BASE_WEIGHTS_FILE) as file:
                head = self.initial_head(LinearHead.read(file, base), features, probe)
            return {key: np.float32(base.recipe.head_scale) * tensor for key, tensor in head.tensors(base).items()}

        with patch("datavector.training.train.solve_initial_head", solve):
            return super().train(name, previous, on_step)


def fit_with_strong_penalty(shared: LinearHead, features: FloatArray, probe: Probe) -> LinearHead:
    return shared.fit(features, probe.labels, probe.case_sizes, penalty=STRONG_PENALTY)


def keep_shared_head(shared: LinearHead, _features: FloatArray, _probe: Probe) -> LinearHead:
    return shared


@dataclass(frozen=True)
class Variant:
    """How a recipe differs from the default.

    Attributes:
        rate_factor: on the learning rate.
        epochs, min_steps: in place of the recipe's.
        retrainings: all trainings share the steps of the default's two; only roughly if epochs set their number.
        keeps_first_vectors: only the retraining differs.
    """

    initial_head: InitialHead | None = None
    mode: Mode | None = None
    rate_factor: float = 1.0
    epochs: int | None = None
    min_steps: int | None = None
    retrainings: int = 1
    keeps_first_vectors: bool = False


RECIPES: Mapping[str, Variant] = {
    "default": Variant(),
    "all-dimensions": Variant(mode=Mode.FULL_RANK_HEAD),
    "few-dimensions": Variant(mode=Mode.LOW_RANK_HEAD),
    "strong-penalty": Variant(fit_with_strong_penalty),
    "shared-head": Variant(keep_shared_head),
    "shared-head-retraining": Variant(keep_shared_head, keeps_first_vectors=True),
    "half-rate": Variant(rate_factor=0.5),
    "800-steps": Variant(epochs=5, min_steps=800),
    "2000-steps": Variant(epochs=5, min_steps=2000),
    "5-epochs": Variant(epochs=5),
    "10-epochs": Variant(epochs=10),
    "15-epochs": Variant(epochs=15),
    "two-retrainings": Variant(retrainings=2),
    "three-retrainings": Variant(retrainings=3),
}


def with_recipe(federation: Federation, name: str) -> Federation:
    """Return a federation that trains with one of `RECIPES`, in a folder of its own."""
    variant = RECIPES[name]
    if variant in (Variant(), Variant(mode=federation.base.recipe.mode)):
        return federation
    if variant.keeps_first_vectors:
        create_variant(federation, name)
    recipe = federation.base.recipe
    share = 2 / (variant.retrainings + 1)
    recipe = replace(
        recipe,
        mode=variant.mode or recipe.mode,
        learning_rate=variant.rate_factor * recipe.learning_rate,
        epochs=round(share * (variant.epochs or recipe.epochs)),
        min_steps=round(share * (variant.min_steps or recipe.min_steps)),
    )
    base = replace(federation.base, recipe=recipe)
    federation = replace(federation, folder=federation.folder / "variants" / name, base=base)
    if variant.initial_head:
        federation = OtherHeadFederation(**vars(federation), initial_head=variant.initial_head)
    return with_generations(federation, variant.retrainings)


def evaluate(run: Run, recipe: str, generation: int | None) -> Bootstrap:
    federation = with_recipe(run.federation, recipe)
    weights = (
        Experiment(federation).generation(federation.last_generation if generation is None else generation).weights
    )
    images = run.validation_images()
    logits = federation.evaluator.outputs(weights, images).logits.numpy()
    return bootstrap(logits, images.labels.numpy(), [*map(patient_id, images.records)])


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, required=True)
    parser.add_argument("--against", choices=RECIPES, default="default", help="the recipe that is subtracted")
    parser.add_argument("--generation", type=int, help="the one to compare; by default each recipe's last")
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        baseline = evaluate(run, arguments.against, arguments.generation)
        rows = {arguments.against: [format_estimate(baseline.estimate(metric)) for metric in METRICS]}
        for recipe in arguments.recipes:
            difference = evaluate(run, recipe, arguments.generation) - baseline
            rows[f"{recipe} minus {arguments.against}"] = [
                format_difference(difference.estimate(metric)) for metric in METRICS
            ]
        print_table(f"{run.name}: {len(run.validation_images())} held-out images", [*METRICS], rows)


if __name__ == "__main__":
    main()
