"""Time and peak memory of the merge Job, as a process of its own, with few and with many hospitals.

    python -m bench.speed.job DATA/knee out/knee --hospitals 4 20

The Job compares and merges the vectors, adapts the head and writes the release. Hospitals beyond the
simulation's send copies of its real vectors, with a little noise added.
"""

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
from bench.common.simulation import create_simulation_parser, open_simulation
from bench.common.tables import print_table
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.vector import open_vector
from datavector_trials.simulation.federation import Federation

NOISE = 0.01  # relative to each tensor's standard deviation; it only makes the files differ


def main() -> None:
    parser = create_simulation_parser(__doc__)
    parser.add_argument("--hospitals", type=int, nargs="+", default=[4, 20])
    arguments = parser.parse_args()
    federation = open_simulation(arguments.data, arguments.simulation)
    rows = {}
    for count in arguments.hospitals:
        with tempfile.TemporaryDirectory(dir=federation.folder) as folder:
            usage = measure(federation, Path(folder), count)
        rows[f"{count} hospitals"] = [f"{value:.1f}" for value in usage]
    print_table("The merge Job", ("Wall, s", "CPU, s", "Peak memory, MiB"), rows)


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

    with patch("datavector_trials.simulation.federation.build_version", build_in_process_of_its_own):
        version, notes = replace(federation, folder=folder, hospitals=hospitals).merge(vectors)
    if len(version.hospitals) != count:
        sys.exit(f"not all {count} vectors were merged: {'; '.join(notes)}")
    return usages[0]


def _write_noisy_copy(base: BaseModelFolder, vector: Path, output: Path, seed: int) -> Path:
    random = np.random.default_rng(seed)

    def add_noise(values: FloatArray) -> FloatArray:
        return values + np.float32(NOISE * values.std()) * random.standard_normal(values.shape, dtype=np.float32)

    layout = base.vector_layout
    with open_vector(vector, base) as file:
        write_tensors(output, layout, (add_noise(file.read(spec.name)) for spec in layout.tensors))
    return output


if __name__ == "__main__":
    main()
