"""The price of keeping the shared head in few dimensions: record a simulation's release with a head in all of them.

    python -m bench.models.full_head DATA/knee out/knee

The simulation must have the default seed and settings. `bench.accuracy` shows the new row.
"""

from __future__ import annotations

from pathlib import Path

from aggregator.store.files import Store
from bench.common.cli import create_parser
from bench.recorded import FULL_HEAD, add_models
from datavector.artifacts.base_model import BaseModel
from datavector.data.predictions_csv import write_predictions
from datavector.release.lineage import read_description
from datavector.simulation.controls import write_with_pooled_head
from datavector.simulation.inputs.partition import Sources, read_partition
from datavector.simulation.inputs.workspace import load_federation
from datavector.simulation.options import PolicyOptions, load_agent_settings


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("simulation", type=Path, help="the output folder of its simulation")
    arguments = parser.parse_args()
    release = read_description(arguments.simulation / "release")
    if max(entry.get("generation", 0) for entry in release["inputs"]) != 1:
        parser.error(f"the release in {arguments.simulation} is not of generation 1; simulate without --generations")
    work = arguments.simulation / "work"
    base = BaseModel.load(work / "base")
    settings = load_agent_settings(None, {})
    sources = Sources([arguments.data / "manifest.csv"])
    partition = read_partition(sources, settings.require_data().manifest_options(base.classes), settings)
    federation = load_federation(work, partition, base, settings, PolicyOptions())

    weights = work / "full-head.safetensors"
    write_with_pooled_head(federation, Store(work / "stores/default").weights(release["version"]), weights)
    evaluator = federation.evaluator
    logits = {FULL_HEAD: evaluator.test_logits(weights)}
    predictions = work / "full-head.csv"
    write_predictions(predictions, evaluator.test.records, evaluator.samples.hospitals, base.classes, logits)
    add_models(arguments.simulation, predictions, arguments.data)


if __name__ == "__main__":
    main()
