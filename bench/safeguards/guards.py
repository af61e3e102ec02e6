"""What screening measures on honest vectors, and whether it catches a forged one.

    python -m bench.safeguards.guards DATA/knee SIMULATION

In each generation, the last hospital's vector is forged in turn.
"""

import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from bench.common.simulation import create_simulation_parser, open_simulation
from bench.common.tables import print_table
from bench.safeguards.merges import stored_vectors
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.vector import open_vector
from datavector.artifacts.vector_noise import noise_scales
from datavector.merge import MergeInput
from datavector.merge.outliers import VectorMeasures, find_outliers, measure_vectors
from datavector.merge.vector_set import cosine_matrix
from datavector_trials.simulation.federation import Federation

Forgery = Callable[[FloatArray, FloatArray, float], FloatArray]
"""Maps a vector's tensor, standard normal values of its shape, and the scale of its noise to the forged tensor."""

FORGERIES: Mapping[str, Forgery] = {
    "Untrained, with noise": lambda _delta, normal, scale: scale * normal,
    "Random, of the same length": lambda delta, normal, _scale: np.sqrt(np.square(delta).mean()) * normal,
    "Negated": lambda delta, _normal, _scale: -delta,
    "Multiplied by 10": lambda delta, _normal, _scale: 10 * delta,
}


def main() -> None:
    arguments = create_simulation_parser(__doc__).parse_args()
    federation = open_simulation(arguments.data, arguments.simulation)
    for number in range(federation.last_generation + 1):
        vectors = stored_vectors(federation, number)
        steps = np.array([federation.schedule(federation.hospitals[name]).total_steps for name in vectors], float)
        *others, last = map(MergeInput, vectors.values())
        measures = measure_vectors(federation.base, [*others, last])
        print_measures(f"Generation {number}", [*vectors], measures)
        rows = {"Honest": ["; ".join(filter(None, find_outliers(measures, steps))) or "all pass"]}
        with tempfile.TemporaryDirectory() as folder:
            forged = MergeInput(Path(folder, "forged"))
            for title, forgery in FORGERIES.items():
                forge(federation, last.path, forgery, forged.path)
                *blamed, reason = find_outliers(measure_vectors(federation.base, [*others, forged]), steps)
                rows[title] = [f"{reason or 'not caught'}; {sum(map(bool, blamed))} others are quarantined"]
        print_table("Forged vectors", ["Outcome"], rows)


def forge(federation: Federation, honest: Path, forgery: Forgery, output: Path) -> None:
    base = federation.base
    scales = noise_scales(base)
    random = np.random.default_rng(0)
    with open_vector(honest, base) as vector:
        tensors = (
            forgery(vector.read(spec.name), random.standard_normal(spec.shape, np.float32), scales.get(spec.name, 0.0))
            for spec in base.vector_layout.tensors
        )
        write_tensors(output, base.vector_layout, tensors)


def print_measures(heading: str, hospitals: Sequence[str], measures: VectorMeasures) -> None:
    cosines = cosine_matrix(measures.bias_gram)
    rows = {}
    for index, name in enumerate(hospitals):
        to_peers = np.delete(cosines[index], index)
        values = (np.sqrt(measures.gram[index, index]), measures.sizes[index], to_peers.mean(), np.abs(to_peers).max())
        rows[name] = [f"{value:.3f}" for value in values]
    title = f"{heading}: a random vector's cosine has a standard deviation of {measures.num_biases**-0.5:.4f}"
    print_table(title, ("Norm", "Size", "Mean cosine", "Largest cosine"), rows)


if __name__ == "__main__":
    main()
