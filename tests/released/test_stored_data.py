"""Data that a released version has stored opens completely with the current code, and stays usable."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent.consent.answers import Answers
from agent.state_folder import StateFolder
from aggregator.cluster.registry import KINDS
from aggregator.resources.version import newest_served
from aggregator.store.migrations import decode
from datavector.utils.fs import sha256_file
from tests.integration.processes import ROOT, until
from tests.released.deployment import EVALUATOR, Deployment, stored_resources
from tests.released.recording import COMMITS, RECORDED, RECORDINGS, SIMULATION, STARRED, recorded_since

KINDS_BY_NAME = {kind.kind_name: kind for kind in KINDS}
ESSENTIAL_FIELDS = (("spec", "hospital"), ("spec", "consent"), ("spec", "artifact"), ("status", "phase"))
WITH_BACKUP = recorded_since("02d2591")
WITH_SIMULATION = [name for name in recorded_since("6ade160") if name in COMMITS]  # no variant has one
WITH_EVALUATOR = recorded_since("9c8c35c")
GOING_ON = [*STARRED, "d6fc5a7-multilabel", "fd211c7-cases", "0f5697a-guest"]  # each costs several trainings
CANNOT_RESUME = {"609bb02": "its checkpoints carry a digest of settings that are gone"}


def test_every_released_commit_has_a_recording():
    assert [name for name in RECORDED if "-" not in name] == sorted(COMMITS)


@pytest.mark.parametrize("path", sorted(RECORDINGS.rglob("*.tar.xz")), ids=lambda path: path.name)
def test_archive_holds_no_private_key(path: Path):
    with tarfile.open(path) as archive:
        files = (member for member in archive if member.isfile())
        assert [file.name for file in files if b"PRIVATE KEY" in archive.extractfile(file).read()] == []


def test_upgraded_aggregator_lists_every_resource_and_serves_the_same_model(recorded: Deployment):
    names = [resource["metadata"]["name"] for resource in stored_resources(recorded)]
    aggregator = recorded.start_aggregator(suspend=True)  # or it might merge a newer version before the fetch
    status = recorded.start("status", "--store", aggregator.store.root, log="status").succeed()
    assert [name for name in (*names, "Withdrawn") if name not in status] == []
    fetch = ("release", "fetch", "--output", "again", "--unsigned")  # the recorded CA has signed it, not the fresh one
    recorded.run_hospital("south", aggregator.address, *fetch).succeed()
    assert "FAIL" not in recorded.start("verify", "again", *recorded.trust, log="verify").succeed()
    after, before = (sha256_file(recorded.folder / name / "1/model.onnx") for name in ("again", "release"))
    assert after == before
    assert aggregator.process.terminate() == 0


@pytest.mark.parametrize("recording_name", GOING_ON)
def test_upgraded_consortium_goes_on_to_a_new_model(recorded: Deployment, recording_name: str):
    aggregator = recorded.start_aggregator()
    previous = newest_served(aggregator.versions().values())
    first_vectors = {vector.name for vector in aggregator.vectors() if not vector.spec.start}
    agents = {name: recorded.run_hospital(name, aggregator.address, "agent") for name in ("east", "centre", "north")}

    def has_new_model() -> bool:
        assert [agent.output for agent in agents.values() if agent.ended] == []
        versions = aggregator.versions().values()
        assert [version.status.message for version in versions if version.status.phase.value == "Failed"] == []
        served = newest_served(versions)
        is_final = served.has_final_head and served.spec.generation >= previous.spec.generation
        return is_final and served.hospitals == ("centre", "east", "north", "south")

    until(has_new_model, "a final model of four hospitals", process=aggregator.process)
    first_training = agents["east"].output.partition("delivered: east-")[0]
    assert ("epoch 1 of" in first_training) == (recording_name in CANNOT_RESUME)
    if recording_name not in CANNOT_RESUME:
        assert agents["north"].wait_for("already uploaded: ").split()[0] in first_vectors
    assert recorded.run_hospital("west", aggregator.address, "agent", "--once").wait() == 1, "it has withdrawn"


@pytest.mark.parametrize("recording_name", sorted({*RECORDED} - {*GOING_ON, *WITH_EVALUATOR}))
def test_upgraded_agent_keeps_its_vector(recorded: Deployment):
    """The tests above and below show this for the other recordings."""
    address = recorded.start_aggregator(suspend=True).address
    assert "already uploaded" in recorded.run_hospital("north", address, "agent", "--once").succeed()


@pytest.mark.parametrize("recording_name", WITH_EVALUATOR)
def test_upgrade_is_no_objection(recorded: Deployment):
    address = recorded.start_aggregator(suspend=True).address
    states = {name: StateFolder(recorded.folder / name / "state") for name in ("north", EVALUATOR)}

    def reports() -> list[tuple[bytes | None, int]]:
        return [
            (state.page.read_bytes() if state.page.exists() else None, Answers(state)._read().closed_entries)
            for state in states.values()
        ]

    before = reports()
    outputs = {name: recorded.run_hospital(name, address, "agent", "--once").succeed() for name in states}
    assert "already uploaded" in outputs["north"]
    assert reports() == before
    assert states[EVALUATOR].page.exists()


@pytest.mark.parametrize("recording_name", WITH_BACKUP)
def test_backup_restores_vectors_withdrawals_and_models(recorded: Deployment):
    recorded.start("restore", "--from", "backup", "--store", "restored", log="restore").succeed()
    for pattern in ("blobs/*/*", "withdrawn/*", "releases/trial-*/1/model.onnx"):
        restored, original = (
            {path.relative_to(root): sha256_file(path) for path in root.glob(pattern)}
            for root in (recorded.folder / "restored", recorded.folder / "site/store")
        )
        assert restored == original != {}


@pytest.mark.parametrize("recording_name", WITH_SIMULATION)
def test_simulation_gains_a_row_without_training_again(recorded: Deployment):
    folder = recorded.folder / "simulation"
    vectors = {path: path.stat().st_mtime_ns for path in folder.glob("work/vectors/*")}
    (before,) = json.loads((folder / "results.json").read_text())["rows"]
    recorded.start(*SIMULATION, "--rows", "sum,merged", log="simulate").succeed()
    _, after = json.loads((folder / "results.json").read_text())["rows"]
    assert after["model"] == before["model"]
    assert {path: path.stat().st_mtime_ns for path in vectors} == vectors != {}


def test_operator_decodes_resources_written_by_released_version(recorded: Deployment):
    objects = [yaml.safe_load((recorded.folder / "base.yaml").read_text()), *stored_resources(recorded)]
    assert {resource["kind"] for resource in objects} == set(KINDS_BY_NAME)
    for resource in objects:
        decoded = decode(KINDS_BY_NAME[resource["kind"]], pruned_by_crd(resource)).dump()
        for part, field in (*ESSENTIAL_FIELDS, ("metadata", "name")):
            assert decoded[part].get(field) == resource.get(part, {}).get(field)


def pruned_by_crd(content: dict[str, Any]) -> dict[str, Any]:
    """Return a resource without the fields that the current CRDs lack, as Kubernetes prunes them."""
    plural = KINDS_BY_NAME[content["kind"]].plural
    definition = yaml.safe_load((ROOT / f"charts/crds/templates/{plural}.yaml").read_text())
    schema = definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
    return {**content, **{part: pruned(content[part], schema[part]) for part in ("spec", "status") if part in content}}


def pruned(value: Any, schema: dict[str, Any]) -> Any:
    if isinstance(value, list):
        return [pruned(item, schema.get("items", {})) for item in value]
    if isinstance(value, dict) and "properties" in schema:
        properties = schema["properties"]
        return {name: pruned(item, properties[name]) for name, item in value.items() if name in properties}
    return value
