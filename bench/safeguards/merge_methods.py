"""Which merge methods bear the vectors' noise.

    python -m bench.safeguards.merge_methods DATA/knee SIMULATION [--methods sum rescaled-mean:max_factor=2]

Each method merges the first vectors as they were sent, and those of the same trainings without noise. With --retrained
it merges the retrained vectors instead, which exist only with noise. Each cell has the AUROC within hospitals, in %:
with the shared head, and with the adapted head of a release.
"""

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from aggregator.pipeline.release_head import write_release_weights
from bench.common.simulation import create_simulation_parser, open_simulation
from bench.common.tables import print_table
from bench.safeguards.merges import start_model, stored_vectors
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import write_vector
from datavector.evaluation.bootstrap import AUROC_WITHIN, bootstrap
from datavector.merge import MergeInput, merge_vector_files, method_names
from datavector_trials.simulation.federation import Federation


def main() -> None:
    parser = create_simulation_parser(__doc__)
    parser.add_argument("--methods", nargs="+", default=method_names(), metavar="NAME[:PARAMETER=VALUE]")
    parser.add_argument("--retrained", action="store_true")
    parser.add_argument("--only-with-noise", action="store_true")
    arguments = parser.parse_args()
    federation = open_simulation(arguments.data, arguments.simulation)
    generation = int(arguments.retrained)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        columns = {"With noise": (start_model(federation, generation), stored_vectors(federation, generation))}
        if not (arguments.retrained or arguments.only_with_noise):
            columns["Without"] = without_noise(federation, folder)
        rows = {
            method: [score(federation, *column, method, folder) for column in columns.values()]
            for method in arguments.methods
        }
    print_table("AUROC: shared head, adapted head", columns, rows)


def without_noise(federation: Federation, folder: Path) -> tuple[BaseModelFolder, dict[str, Path]]:
    base = replace(federation.base, recipe=replace(federation.base.recipe, noise=0))
    vectors = {name: folder / f"{name}.vector" for name in federation.hospitals}
    for name, path in vectors.items():
        with base.open_weights(federation.tuned_weights(name)) as tuned:
            write_vector(path, base, {tensor: tuned.read(tensor) for tensor in tuned.layout.by_name}, b"")
    return base, vectors


def score(federation: Federation, base: BaseModelFolder, vectors: Mapping[str, Path], method: str, folder: Path) -> str:
    name, *assignments = method.split(":")
    parameters = {key: float(value) for key, value in (assignment.split("=") for assignment in assignments)}
    inputs = [MergeInput(path, samples=federation.hospitals[name].sample_count) for name, path in vectors.items()]
    merged, released = folder / "merged", folder / "released"
    merge_vector_files(base, inputs, name, parameters, merged)
    write_release_weights(base, merged, released)
    evaluator = federation.evaluator
    results = (bootstrap(evaluator.samples, evaluator.test_logits(weights)) for weights in (merged, released))
    aurocs = (result.estimate(AUROC_WITHIN).value for result in results)
    return ", ".join(f"{100 * auroc:.1f}" for auroc in aurocs)


if __name__ == "__main__":
    main()
