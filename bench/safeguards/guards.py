"""Whether the guards let honest hospitals pass, and whether screening catches a forged vector.

    python -m bench.safeguards.guards DATA --output RESULTS knee-0 skin-uneven-1

The first table has the merged model's distance from the base model as a multiple of each hospital's own distance, which
agents limit. In the second, the last hospital is an attacker, who changes its first vector before the upload.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import numpy as np

from bench.common.runs import create_runs_parser, open_runs, with_generations
from bench.common.tables import print_table
from bench.models.recipes import RECIPES, with_recipe
from datavector.apps.simulation.experiment import Experiment
from datavector.apps.simulation.federation import Federation, Generation
from datavector.artifacts.base_model import BaseModelFolder, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector import open_vector, write_vector


def as_noise(delta: FloatArray) -> FloatArray:
    """Give a tensor a random direction, and keep its norm."""
    noise = np.random.default_rng(0).standard_normal(delta.shape, dtype=np.float32)
    return noise * np.float32(_norm([delta]) / _norm([noise]))


ATTACKS: Mapping[str, Callable[[FloatArray], FloatArray]] = {
    "times-10": lambda delta: 10 * delta,
    "times-100": lambda delta: 100 * delta,
    "sign-flip": np.negative,
    "noise": as_noise,
}


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--recipe", choices=RECIPES, default="default", help="see bench.models.recipes")
    parser.add_argument("--generations", type=int, default=1, help="the last generation of the first table")
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        federation = with_generations(with_recipe(run.federation, arguments.recipe), arguments.generations)
        experiment = Experiment(federation)
        generations = [experiment.generation(number) for number in range(federation.last_generation + 1)]
        print_distances(federation, generations)
        for generation in generations:
            print(f"Generation {generation.number}: {'; '.join(generation.notes) or 'no guard has acted'}")
        print_table(f"{run.name}: attacks", ["Outcome"], {name: [attack(federation, name)] for name in ATTACKS})


def attack(federation: Federation, name: str) -> str:
    """Merge the first vectors, of which the last is forged. Return what the aggregator says."""
    base = federation.base
    vectors = federation.vectors()
    attacker = [*vectors][-1]
    with base.open() as pretrained, open_vector(vectors[attacker], base) as honest:
        weights = {spec.name: pretrained.read(spec.name) for spec in base.trainable_layout.tensors}
        for tensor in _backbone_tensors(base):
            weights[tensor] = weights[tensor] + ATTACKS[name](honest.read(tensor))
    vectors[attacker] = federation.vector_path(attacker, name)
    write_vector(vectors[attacker], base, weights)
    aggregator = federation.start_aggregator(name)
    for hospital, vector in vectors.items():
        federation.upload(aggregator, hospital, vector)
    aggregator.run_until_idle()
    return "; ".join(aggregator.notes) or "not caught"


def print_distances(federation: Federation, generations: list[Generation]) -> None:
    base = federation.base
    merged_distances = [_distance_from_base(base, generation.weights) for generation in generations]
    rows = {}
    for name, path in federation.vectors().items():
        with open_vector(path, base) as vector:
            local_distance = _norm(vector.read(tensor) for tensor in _backbone_tensors(base))
        hospital = federation.hospitals[name]
        title = f"{name}: {len(hospital.train)} images, {federation.schedule(hospital).total_steps} steps"
        rows[title] = [f"{distance / local_distance:.2f}" for distance in merged_distances]
    heading = f"{federation.folder.name}: distances; the limit is {federation.settings.privacy.max_update_norm_ratio:g}"
    print_table(heading, [f"Generation {generation.number}" for generation in generations], rows)


def _distance_from_base(base: BaseModelFolder, weights: Path) -> float:
    with base.open() as pretrained, base.open_weights(weights) as merged:
        return _norm(merged.read(name) - pretrained.read(name) for name in _backbone_tensors(base))


def _backbone_tensors(base: BaseModelFolder) -> list[str]:
    names = [spec.name for spec in base.trainable_layout.tensors]
    return [name for name in names if name not in base.head_tensors and not is_batchnorm_statistic(name)]


def _norm(tensors: Iterable[FloatArray]) -> float:
    return float(np.sqrt(sum(np.square(tensor, dtype=np.float64).sum() for tensor in tensors)))


if __name__ == "__main__":
    main()
