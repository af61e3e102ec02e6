"""The price of keeping the shared head in few dimensions: record a simulation's release with a head in all of them.

    python -m bench.models.full_head DATA/knee out/knee

The simulation must have the default seed and settings. `bench.accuracy` shows the new row.
"""

from __future__ import annotations

from pathlib import Path

from aggregator.store.files import Store
from bench.common.cli import create_parser
from bench.recorded import FULL_HEAD, add_logits, open_federation
from datavector.apps.simulation.controls import write_with_pooled_head
from datavector.release.lineage import read_description


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("simulation", type=Path, help="the output folder of its simulation")
    arguments = parser.parse_args()
    release = read_description(arguments.simulation / "release")
    if max(entry.get("generation", 0) for entry in release["inputs"]) != 1:
        parser.error(f"the release in {arguments.simulation} is not of generation 1; simulate without --generations")
    federation = open_federation(arguments.simulation, arguments.data)
    work = federation.folder
    weights = work / "full-head.safetensors"
    write_with_pooled_head(federation, Store(work / "stores/default").weights(release["version"]), weights)
    add_logits({FULL_HEAD: federation.evaluator.test_logits(weights)}, federation, arguments.data)


if __name__ == "__main__":
    main()
