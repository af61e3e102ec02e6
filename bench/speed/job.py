"""Time and peak memory of the merge Job, as a process of its own, with few and with many hospitals.

    python -m bench.speed.job DATA --output RESULTS knee-0 --hospitals 4 20

The Job compares and merges the vectors, fits the provisional head and writes the release. Hospitals beyond the
consortium's send copies of its real vectors, with noise added.
"""

from __future__ import annotations

import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

from aggregator.job import build_version
from aggregator.store.files import Store
from bench.common.resources import Usage, measure_command
from bench.common.runs import create_runs_parser, open_runs, without_evaluations
from bench.common.tables import print_table
from datavector.apps.simulation.federation import Federation
from datavector.artifacts.base_model import BaseModelFolder, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.vector import open_vector

NOISE = 0.5  # relative to each tensor's standard deviation


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--hospitals", type=int, nargs="+", default=[4, 20])
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        rows = {}
        for count in arguments.hospitals:
            with tempfile.TemporaryDirectory(dir=run.federation.folder) as folder:
                usage = measure(run.federation, Path(folder), count)
            rows[f"{count} hospitals"] = [f"{value:.1f}" for value in usage]
        print_table(f"{run.name}: the merge Job", ("Wall, s", "CPU, s", "Peak memory, MiB"), rows)


def measure(federation: Federation, folder: Path, count: int) -> Usage:
    """Measure the Job that merges `count` vectors."""
    names = [*federation.hospitals]
    hospitals = {}
    vectors = {}
    for number in range(count):
        name = f"hospital-{number}"
        original = names[number % len(names)]
        hospitals[name] = federation.hospitals[original]
        vectors[name] = federation.train(original)
        if number >= len(names):
            vectors[name] = _write_noisy_copy(federation.base, vectors[name], folder / name, seed=number)
    usages = []

    def build_in_process_of_its_own(store: Store, version: str) -> dict[str, Any]:
        if store.report(version) is None:
            usages.append(measure_command([sys.executable, "-m", "aggregator.job", str(store.root), version]))
        return build_version(store, version)  # only reads the report

    with patch("datavector.apps.simulation.virtual_aggregator.build_version", build_in_process_of_its_own):
        generation = without_evaluations(replace(federation, folder=folder, hospitals=hospitals)).release(vectors)
    if len(generation.provisional.hospitals) != count:
        sys.exit(f"not all {count} vectors were merged: {'; '.join(generation.notes)}")
    return usages[0]


def _write_noisy_copy(base: BaseModelFolder, vector: Path, output: Path, seed: int) -> Path:
    random = np.random.default_rng(seed)

    def add_noise(name: str, values: FloatArray) -> FloatArray:
        if is_batchnorm_statistic(name):
            return values
        return values + np.float32(NOISE * values.std()) * random.standard_normal(values.shape, dtype=np.float32)

    layout = base.vector_layout
    with open_vector(vector, base) as file:
        write_tensors(output, layout, (add_noise(spec.name, file.read(spec.name)) for spec in layout.tensors))
    return output


if __name__ == "__main__":
    main()
