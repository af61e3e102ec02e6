"""Open a finished simulation, for the benchmarks that need real vectors."""

import argparse
import json
from pathlib import Path

from bench.common.cli import create_parser
from datavector.artifacts.base_model import BaseModelFolder
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.partition import Sources, read_partition
from datavector_trials.simulation.inputs.workspace import INPUTS_FILE, load_federation
from datavector_trials.simulation.options import PolicyOptions, load_agent_settings


def create_simulation_parser(docstring: str | None) -> argparse.ArgumentParser:
    """Create a parser with the arguments of `open_simulation`."""
    parser = create_parser(docstring)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("simulation", type=Path, help="the output folder of its simulation")
    return parser


def open_simulation(data: Path, simulation: Path) -> Federation:
    """Load the hospitals and the test set of a simulation that has changed no settings but those for training."""
    work = simulation / "work"
    base = BaseModelFolder.load(work / "base")
    training = json.loads((simulation / INPUTS_FILE).read_bytes())["settings"].get("training", {})
    settings = load_agent_settings(None, {f"training.{name}": value for name, value in training.items()})
    sources = Sources([data / "manifest.csv"])
    partition = read_partition(sources, settings.require_data().manifest_options(base.classes), settings)
    return load_federation(work, partition, base, settings, PolicyOptions())
