"""`datavector simulate` releases what real agents and a real aggregator release."""

import json
from dataclasses import replace

import pytest

from datavector.utils.fs import sha256_file
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.integration.conftest import draw_images
from tests.integration.processes import until

HOSPITALS = ("north", "south")
LAST_BLOCKS = ("--trainable-blocks", "1", "--epochs", "1")


@pytest.mark.parametrize("recipe", [LAST_BLOCKS, ()], ids=["last blocks", "default recipe"])
def test_simulation_releases_same_weights_as_real_consortium(recipe, new_consortium, tmp_path):
    consortium = replace(new_consortium, base=tmp_path / "base", data=tmp_path / "data", training={"epochs": 1})
    consortium.program = ("tests.harness.forked", "datavector")
    for seed, name in enumerate((*HOSPITALS, "test")):
        draw_images(consortium.data / name, seed=seed, images=30)
    consortium.start(
        "base", "create", "--architecture", ARCHITECTURE, "--weights", "random", "--size", "42", *recipe,
        "--name", "small", "--images", consortium.data / "test", "--output", consortium.base, log="base",
    ).succeed()  # fmt: skip
    output = consortium.start(
        "simulate", *(consortium.data / name for name in HOSPITALS), "--test", consortium.data / "test",
        "--base", consortium.base,
        "--rows", "merged", "--epochs", "1", "--policy", "trial", "--output", tmp_path / "simulation", log="simulate",
    ).succeed()  # fmt: skip
    assert "Merged, generation 1" in output
    simulated = json.loads((tmp_path / "simulation/release/release.json").read_bytes())
    assert simulated["head"]["kind"] == "hospitals"

    def connect_then_merge(evaluates, generation, refitted):
        """Let every hospital connect once while the policy is suspended, then wait for the next version."""
        policy = {"baseModelRef": "small", "trigger": {"quietPeriodSeconds": 0}}
        aggregator = consortium.aggregator({**policy, "suspend": True})
        for name in HOSPITALS:
            consortium.agent(
                name, aggregator.address, "--once", privacy={}, evaluation={"enabled": evaluates}
            ).succeed()
        assert aggregator.process.terminate() == 0
        aggregator = consortium.aggregator(policy)

        def ready_versions():
            versions = [version for version in aggregator.versions().values() if version.status.phase.value == "Ready"]
            wanted = (generation, refitted)
            return [
                version
                for version in versions
                if (version.spec.generation, bool(version.spec.feature_statistics)) == wanted
            ]

        (version,) = until(lambda: ready_versions() or None, "the next version", process=aggregator.process)
        assert aggregator.process.terminate() == 0
        return version.name, sha256_file(aggregator.store.weights(version.name))

    connect_then_merge(evaluates=False, generation=0, refitted=False)
    connect_then_merge(evaluates=True, generation=1, refitted=False)
    released = connect_then_merge(evaluates=True, generation=1, refitted=True)
    assert released == (simulated["version"], simulated["weights_sha256"])
