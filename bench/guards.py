"""How near honest federations come to the agents' limit on a merged model's distance from the base model.

    python -m bench.guards DATA --output RESULTS knee-0 skin-0 brain-0

The table has that distance as a multiple of each hospital's own distance.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from bench.runs import create_runs_parser, open_runs
from bench.tables import print_table
from datavector.artifacts.base_model import BaseModel, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector import open_vector
from datavector.simulation.experiment import Experiment
from datavector.simulation.federation import Federation, Generation


def main() -> None:
    for run in open_runs(create_runs_parser(__doc__).parse_args()):
        experiment = Experiment(run.federation)
        generations = [experiment.generation(number) for number in range(run.federation.last_generation + 1)]
        print_distances(run.federation, generations)


def print_distances(federation: Federation, generations: list[Generation]) -> None:
    base = federation.base
    merged_distances = [_distance_from_base(base, generation.weights) for generation in generations]
    rows = {}
    for name, path in federation.vectors().items():
        with open_vector(path, base) as vector:
            local_distance = _norm(vector.read(tensor) for tensor in _backbone_tensors(base))
        rows[name] = [f"{distance / local_distance:.2f}" for distance in merged_distances]
    heading = f"{federation.folder.name}: distances; the limit is {federation.settings.privacy.max_update_norm_ratio:g}"
    print_table(heading, [f"Generation {generation.number}" for generation in generations], rows)


def _distance_from_base(base: BaseModel, weights: Path) -> float:
    with base.open() as pretrained, base.open_weights(weights) as merged:
        return _norm(merged.read(name) - pretrained.read(name) for name in _backbone_tensors(base))


def _backbone_tensors(base: BaseModel) -> list[str]:
    names = [spec.name for spec in base.trainable_layout.tensors]
    return [name for name in names if name not in base.head_tensors and not is_batchnorm_statistic(name)]


def _norm(tensors: Iterable[FloatArray]) -> float:
    return float(np.sqrt(sum(np.square(tensor, dtype=np.float64).sum() for tensor in tensors)))


if __name__ == "__main__":
    main()
