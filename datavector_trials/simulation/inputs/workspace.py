"""Set up the working folder of a simulation: manifests, base model and decoded images.

Tests: tests/datavector_trials/simulation/test_api.py.
"""

import hashlib
import json
import shutil
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from agent.data.splits import all_for_testing
from agent.settings import AgentSettings
from agent.training.limits import describe_base_obstacle
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder
from datavector.base_creation.create_and_warm_start import create_and_warm_start
from datavector.base_creation.create_base import NetworkOptions
from datavector.checkpoints.locate import split_key
from datavector.data import ImageDataset, ManifestOptions, describe_training_minimum
from datavector.data.checks.pixels import check_pixels
from datavector.data.checks.remark_type import raise_for_faults
from datavector.data.checks.result import DecodeReport
from datavector.data.index.manifest import write_manifest
from datavector.errors import DataError, UsageError
from datavector.training.device import choose_device
from datavector.training.precision import feature_dtype
from datavector.training.settings import TrainSettings
from datavector.utils.console import format_count, print_line
from datavector.utils.fs import sha256_file, write_json
from datavector.utils.open_files import raise_open_file_limit
from datavector.utils.paths import glob, is_dir, is_file
from datavector_trials.simulation.evaluator import Evaluator
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.hospital import Hospital, check, decode
from datavector_trials.simulation.inputs.partition import Partition, prefix_data_errors
from datavector_trials.simulation.options import PolicyOptions

INPUTS_FILE = "inputs.json"
VERSION_KEY = "DataVector version"
FOLDER_VERSION = ["0", "23"]  # the last release that changed what the working folder's files mean
RESULT_FILES = (
    "*/vectors/*",
    "*/alone/*.safetensors",
    "*/logits/*",
    "*/fedavg/*/round-*",
    "*/pooled/*/weights.*",
    "results.json",
)


def prepare_folder(folder: Path, partition: Partition, options: Mapping[str, Any]) -> None:
    """Record a simulation's inputs, so that a later run resumes only with the same ones.

    If the recorded inputs differ, a simulation that has results is rejected, and one that has none yet is emptied. The
    record lies beside the working folder, so that it still protects the results after that folder is deleted.

    Args:
        options: the settings that affect results, keyed by the name that the error shows.
    """
    described = {"images": _fingerprint(partition), VERSION_KEY: FOLDER_VERSION, **options}
    inputs = json.loads(json.dumps(described, default=str))
    path = folder.parent / INPUTS_FILE
    earlier = json.loads(path.read_bytes()) if is_file(path) else {}
    if any(file for pattern in RESULT_FILES for file in glob(folder.parent, pattern)):
        changed = sorted(name for name in inputs.keys() | earlier.keys() if inputs.get(name) != earlier.get(name))
        if changed:
            raise UsageError(
                f"{folder.parent} holds a simulation that differs in: {', '.join(changed)}",
                remedy="give another folder with --output, or remove this one",
            )
    elif earlier != inputs:
        shutil.rmtree(folder, ignore_errors=True)  # no results yet: say, the last run failed on bad input
    folder.mkdir(parents=True, exist_ok=True)
    write_json(path, inputs)


def _fingerprint(partition: Partition) -> str:
    """Hash the images' files, labels, splits and patients, and whose images they are."""
    digest = hashlib.sha256()
    file_digest = cache(_file_digest)  # the frames of a video share a file
    for owner, records in (("", partition.aggregator), ("", partition.test), *partition.hospitals.items()):
        for record in records:
            files = [(file_digest(path), frame) for path, frame in record.image_refs]
            digest.update(json.dumps([owner, record.labels, record.split, record.group, files]).encode())
    return digest.hexdigest()


def weights_digests(weights: Path | str | None) -> list[str]:
    """Hash the local file, or the files of the local folder, that `--weights` names."""
    if weights is None:
        return []
    path, _key = split_key(weights)
    return [_file_digest(file) for file in (sorted(path.iterdir()) if is_dir(path) else [path])]


def _file_digest(path: Path) -> str:
    """The SHA-256 of a file; "" if it cannot be read. That error is reported later, on decoding."""
    try:
        return sha256_file(path)
    except OSError:
        return ""


def write_manifests(folder: Path, partition: Partition) -> None:
    """Write manifests of each hospital and of the test set, with which real agents can repeat the simulation."""
    (folder / "hospitals").mkdir(parents=True, exist_ok=True)
    for name, records in partition.hospitals.items():
        write_manifest(folder / "hospitals" / f"{name}.csv", records, folder=folder)
    write_manifest(folder / "test.csv", partition.test, folder=folder)


def create_base_model(
    folder: Path, partition: Partition, network: NetworkOptions, training: TrainSettings
) -> BaseModelFolder:
    """Create the base model as `datavector base create` does, unless the folder has it."""
    if is_file(folder / "base" / BASE_GRAPH_FILE):
        return BaseModelFolder.load(folder / "base")
    print_line("creating the base model")
    classes = folder / "classes.txt"
    classes.write_text("".join(f"{name}\n" for name in partition.classes.output_names), encoding="utf-8")
    images = folder / "aggregator.csv" if partition.aggregator else None
    if images is not None:
        write_manifest(images, partition.aggregator, folder=folder)
    with prefix_data_errors("aggregator"):
        options = ManifestOptions(classes=partition.classes)
        return create_and_warm_start(
            folder / "base",
            classes=classes,
            images=images,
            manifest_options=options,
            seed=training.seed,
            device=training.device,
            **network,
        )


def load_federation(
    folder: Path, partition: Partition, base: BaseModelFolder, settings: AgentSettings, policy: PolicyOptions
) -> Federation:
    """Build the Federation, decoding and checking the hospitals' and the test images."""
    device = choose_device(settings.training.device)
    image_cache = folder / "images"
    raise_open_file_limit()  # each hospital keeps up to two files of it mapped
    hospitals = {
        name: Hospital.load(name, records, base, settings, image_cache) for name, records in partition.hospitals.items()
    }
    min_patients = settings.privacy.min_class_size
    untrained = {name: hospital for name, hospital in hospitals.items() if not hospital.can_train(base, min_patients)}
    trained = {name: hospital for name, hospital in hospitals.items() if name not in untrained}
    if not trained:
        raise DataError(
            f"no hospital can train: at each, {describe_training_minimum(base.classes, min_patients)}",
            remedy="give each hospital more images, or divide them among fewer hospitals",
        )
    max_corrupt = settings.require_data().max_corrupt
    with prefix_data_errors("test set"):
        images = ImageDataset(partition.test, base.classes)
        test = decode("test set", images, base, image_cache)
        check("test set", all_for_testing(images), [test], base, max_corrupt)
    # The division may have separated the copies of an image that has two labels.
    parts = [test, *(part for hospital in hospitals.values() for part in (hospital.train, hospital.val))]
    pooled = DecodeReport.of(parts, base.classes)
    raise_for_faults(check_pixels(pooled.records, pooled.signatures, base.input, max_corrupt, base.classes))
    print_line(f"test set: {format_count(len(test), base.classes.unit)}; device: {device}")
    evaluator = Evaluator(
        base, test, folder / "features", device, feature_dtype(device, base, settings.training.precision)
    )
    return Federation(folder, base, trained, settings, policy.for_base(base), evaluator, untrained)


def notes_on_training(federation: Federation, generations: int | None) -> list[str]:
    """Return warnings about hospitals that cannot train, and about requested generations that cannot run."""
    shortage = describe_training_minimum(federation.base.classes, federation.settings.privacy.min_class_size)
    notes = [f"{name} cannot train, and uploads no vector: {shortage}" for name in federation.untrained]
    if obstacle := describe_base_obstacle(federation.settings, federation.base):
        notes.append(f"real agents would not train: {obstacle}")
    if generations is not None and federation.last_generation < generations:
        notes.append(f"the last generation is {federation.last_generation}, as training.max_generation allows no more")
    return notes
