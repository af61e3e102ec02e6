"""Repeat a finished simulation with a real aggregator and real agents, in minutes instead of hours.

The agents upload the simulation's vectors instead of training the same ones again. All else is real: they evaluate each
model on their held-out patients, and the aggregator merges, signs and reports.
"""

from __future__ import annotations

import runpy
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from agent.training import finetune
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.local_layers import local_layers_path
from datavector.demo import preparation, processes
from datavector.demo.deployment import LocalDeployment, wait_for_model
from datavector.utils.fs import sha256_file


def replay(work: Path, output: Path, name: str, about: Mapping[str, str]) -> None:
    """Make the four connections of a consortium. Like the demo, leave `sites/` and `certs/` in `output`.

    Args:
        work: the working folder of a simulation with the default settings.
        name, about: of the policy.
    """
    base = BaseModel.load(work / "base")
    manifests = {path.stem: path for path in sorted(work.glob("hospitals/*.csv"))}
    hospitals = [*manifests]
    if not all((work / "vectors" / f"{hospital}.1.safetensors").is_file() for hospital in hospitals):
        sys.exit(f"not every hospital in {work} has retrained: run the simulation without --generations 0")
    preparation.issue_certificates(output / "certs", hospitals)
    policy = {
        "apiVersion": "datavector.dev/v1alpha1",
        "kind": "MergePolicy",
        "metadata": {"name": name},
        "spec": {
            "baseModelRef": base.name,
            "expectedMembers": hospitals,
            "about": about,
            "trigger": {"quietPeriodSeconds": preparation.QUIET_SECONDS},
        },
    }
    deployment = LocalDeployment(output / "sites", output / "certs")
    with (
        patch.object(processes, "PROGRAM", (__name__, str(work))),
        deployment.aggregator(base.path, policy) as store,
        closing(SqliteRegistry(store / REGISTRY_FILE)) as registry,
    ):

        def connect(setting: str) -> None:
            deployment.run(hospitals, "agent", "--once", "--set", setting)

        def wait_for(*, vectors_each: int, statistics_of: Sequence[str] = ()) -> ModelVersion:
            counts = vectors_each * len(hospitals), len(statistics_of)
            model = wait_for_model(registry, lambda model: (len(model.spec.inputs), len(model.spec.visits)) == counts)
            print(f"{model.name} is ready", flush=True)
            return model

        for hospital, manifest in manifests.items():
            deployment.write_agent(hospital, manifest, {}, {})
        connect("visits.enabled=false")  # the first vectors
        wait_for(vectors_each=1)
        connect("training.again=true")  # the retrained vectors
        wait_for(vectors_each=2)
        connect("training.again=false")  # the feature statistics for the final head
        final = wait_for(vectors_each=2, statistics_of=hospitals)
        connect("training.again=false")  # the final model's evaluation
        wait_for_model(registry, lambda version: version.name == final.name and version.is_served)


def main() -> None:
    """Run a `datavector` command that takes its vectors from a simulation: `WORK COMMAND...`."""
    work = Path(sys.argv.pop(1))

    def copy_vector(agent, inputs, _folder, vector, **_options):
        generation = 1 if inputs.base.start else 0
        source = work / "vectors" / f"{agent.settings.hospital}.{generation}.safetensors"
        shutil.copyfile(source, vector)
        shutil.copyfile(local_layers_path(source), local_layers_path(vector))
        (images,) = finetune.load_images(agent, inputs, ["train"])
        return images, sha256_file(vector)

    with patch.object(finetune, "fine_tune", copy_vector), patch("agent.training.retraining.fine_tune", copy_vector):
        runpy.run_module("datavector", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
