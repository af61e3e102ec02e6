"""Set up the simulation of a consortium in a folder that all benchmarks share, so that each model is trained once.

The folder has base/, vectors/, stores/, features/ and logits/, as `datavector.apps.simulation` writes them, and
variants/ with the federations that deviate from the default one.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from agent.data.splits import split_for_training
from agent.settings import AgentSettings
from bench.common.cli import create_training_parser
from bench.common.consortia import CONSORTIA, Consortium
from datavector.apps.simulation.evaluator import Evaluator
from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.inputs.hospital import Hospital
from datavector.apps.simulation.inputs.partition import Partition
from datavector.apps.simulation.options import PolicyOptions, load_agent_settings
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder
from datavector.artifacts.local_layers import local_layers_path
from datavector.backbones.dinov2 import CPU_INPUT_PIXELS, DINOV2_CONFIGS
from datavector.backbones.factory import DEFAULT
from datavector.base_creation.create_and_warm_start import create_and_warm_start
from datavector.base_creation.create_base import NetworkOptions
from datavector.data import DecodedImages, ImageDataset, ImageRecord
from datavector.data.index.manifest import write_manifest
from datavector.training.device import choose_device

POLICY = PolicyOptions(name="bench")


@dataclass(frozen=True)
class TrainingOptions:
    """How the base model is created and hospitals train. None is the product's default."""

    network: NetworkOptions = field(default_factory=NetworkOptions)
    base_epochs: int | None = None
    epochs: int | None = None

    @classmethod
    def from_arguments(cls, arguments: argparse.Namespace) -> TrainingOptions:
        network = NetworkOptions()
        if arguments.base:
            network["architecture"] = arguments.base
        if arguments.size:
            network["size"] = arguments.size
        if arguments.blocks:
            network["blocks"] = arguments.blocks
        return cls(network, arguments.base_epochs, arguments.epochs)

    @property
    def sized_network(self) -> NetworkOptions:
        """The network's options. DINOv2 defaults to the size of the published figures."""
        is_dinov2 = self.network.get("architecture", DEFAULT) in DINOV2_CONFIGS
        return NetworkOptions(size=CPU_INPUT_PIXELS) | self.network if is_dinov2 else self.network

    def agent_settings(self, seed: int, overrides: Mapping[str, Any] | None = None) -> AgentSettings:
        epochs = {"training.epochs": self.epochs} if self.epochs else {}
        return load_agent_settings(None, {"training.seed": seed, **epochs, **(overrides or {})})


@dataclass(frozen=True)
class Run:
    """A consortium, divided with one seed.

    Attributes:
        data: the folder of the data sets.
        held_out: by hospital, its test split, which neither trains nor validates.
    """

    data: Path
    consortium: Consortium
    partition: Partition
    held_out: Mapping[str, list[ImageRecord]]
    federation: Federation

    @property
    def name(self) -> str:
        return self.federation.folder.name

    def decode(self, records: Sequence[ImageRecord]) -> DecodedImages:
        base = self.federation.base
        return ImageDataset(records, base.classes).decode(base.input, cache=self.federation.folder / "images")

    def validation_images(self) -> DecodedImages:
        """The images of the training split on which nothing trains: the hospitals' held-out ones, and unused ones."""
        records: dict[Path, ImageRecord] = {}
        for name, held_out in self.held_out.items():
            unused = self.consortium.unused_images(self.data, self.partition, name)
            records |= {record.path: record for record in unused if record.split != "test"}
            records |= {record.path: record for record in held_out}
        return self.decode([*records.values()])

    @classmethod
    def open(cls, data: Path, folder: Path, consortium: Consortium, seed: int, options: TrainingOptions) -> Run:
        """Divide and decode the images, and create the base model unless the folder has it."""
        partition = consortium.divide(data, seed)
        base = _base_model(folder, partition, seed, replace(options, network=consortium.network | options.network))
        settings = options.agent_settings(seed, consortium.agent_settings)
        cache = folder / "images"
        hospitals = {}
        held_out = {}
        for name, records in partition.hospitals.items():
            images = split_for_training(ImageDataset(records, base.classes), settings.require_data(), seed, base.recipe)
            train, val = (images.subset(split).decode(base.input, cache=cache) for split in ("train", "val"))
            hospitals[name] = Hospital.from_images(train, val, base, settings)
            held_out[name] = [*images.subset("test").records]
        test = ImageDataset(partition.test, base.classes).decode(base.input, cache=cache)
        return cls(data, consortium, partition, held_out, create_federation(folder, base, hospitals, test, settings))


def create_runs_parser(docstring: str | None) -> argparse.ArgumentParser:
    """Create the parser of a benchmark that takes runs, which `open_runs` opens."""
    parser = create_training_parser(docstring)
    parser.add_argument("data", type=Path, help="with the folders brain-mri, knee and skin-sites")
    parser.add_argument("runs", nargs="+", type=_parse_run, help=f"NAME-SEED, with a name from: {', '.join(CONSORTIA)}")
    return parser


def open_runs(arguments: argparse.Namespace) -> Iterator[Run]:
    options = TrainingOptions.from_arguments(arguments)
    for name, seed in arguments.runs:
        yield Run.open(arguments.data, arguments.output / f"{name}-{seed}", CONSORTIA[name], seed, options)


def _parse_run(text: str) -> tuple[str, int]:
    name, _, seed = text.rpartition("-")
    if name not in CONSORTIA or not seed.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME-SEED, with a name from: {', '.join(CONSORTIA)}")
    return name, int(seed)


def create_federation(
    folder: Path, base: BaseModelFolder, hospitals: Mapping[str, Hospital], test: DecodedImages, settings: AgentSettings
) -> Federation:
    evaluator = Evaluator(base, test, folder / "features", choose_device(settings.training.device))
    return Federation(folder, base, hospitals, settings, POLICY.for_base(base), evaluator)


def create_variant(federation: Federation, name: str, hospitals: Mapping[str, Hospital] | None = None) -> Federation:
    """Copy a federation into a folder of its own. Unchanged hospitals keep their vectors of generation 0.

    Args:
        hospitals: those of the variant; by default the same.
    """
    folder = federation.folder / "variants" / name
    variant = replace(federation, folder=folder, hospitals=hospitals or federation.hospitals)
    for hospital, images in variant.hospitals.items():
        if images is federation.hospitals.get(hospital) and not variant.vector_path(hospital).is_file():
            vector = federation.train(hospital)
            if local_layers_path(vector).is_file():
                shutil.copyfile(local_layers_path(vector), local_layers_path(variant.vector_path(hospital)))
            variant.vector_path(hospital).hardlink_to(vector)
    return variant


def with_generations(federation: Federation, last: int) -> Federation:
    """Let the policy and the agents allow the generations up to `last`."""
    training = federation.settings.training.model_copy(update={"max_generation": last})
    return replace(
        federation,
        policy=replace(POLICY, generations=last).for_base(federation.base),
        settings=federation.settings.model_copy(update={"training": training}),
    )


def without_evaluations(federation: Federation) -> Federation:
    """Switch off the hospitals' evaluations, so that every release keeps its provisional head."""
    evaluation = federation.settings.evaluation.model_copy(update={"enabled": False})
    return replace(federation, settings=federation.settings.model_copy(update={"evaluation": evaluation}))


def _base_model(folder: Path, partition: Partition, seed: int, options: TrainingOptions) -> BaseModelFolder:
    if not (folder / "base" / BASE_GRAPH_FILE).is_file():
        folder.mkdir(parents=True, exist_ok=True)
        images = folder / "aggregator.csv"
        classes = folder / "classes.txt"
        write_manifest(images, partition.aggregator, folder=folder)
        classes.write_text("\n".join(partition.classes), encoding="utf-8")
        create_and_warm_start(
            folder / "base",
            classes=classes,
            images=images,
            seed=seed,
            epochs=options.base_epochs,
            **options.sized_network,
        )
    return BaseModelFolder.load(folder / "base")
