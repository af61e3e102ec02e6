"""Data that a released version has stored opens completely with the current code, and stays usable."""

from __future__ import annotations

import json
import tarfile
from typing import Any

import numpy as np
import pytest
import yaml
from PIL import Image

from agent.consent.answers import Answers
from agent.state_folder import StateFolder
from aggregator.cluster.registry import KINDS, decode
from aggregator.resources.version import newest_served
from datavector import export_release
from datavector.release.graph.onnx_session import open_model
from datavector.utils.fs import sha256_file
from tests.integration.processes import ROOT, until
from tests.released.conftest import RECORDED
from tests.released.deployment import EVALUATOR, Deployment, stored_resources
from tests.released.recording import PERSONALISED_MODEL, RECORDINGS, SIMULATION

KINDS_BY_NAME = {kind.kind_name: kind for kind in KINDS}
ESSENTIAL_FIELDS = (("spec", "hospital"), ("spec", "consent"), ("spec", "artifact"), ("status", "phase"))
WITHOUT_BACKUP = ("609bb02", "0d774f8", "5b3a581", "d6fc5a7", "fd211c7")
WITHOUT_SIMULATION = (*WITHOUT_BACKUP, "0f5697a", "889db01", "f1e9f8d", "1ce9ec3", "2524efa")
WITHOUT_EVALUATOR = (*WITHOUT_SIMULATION, "6ade160")
WITHOUT_PERSONALISED_MODEL = (*WITHOUT_EVALUATOR, "9c8c35c")
# Only here were images resized by the graph, without the rounding that files get today. 609bb02 keeps that route.
RESIZED_BY_GRAPH = ("0d774f8",)
CANNOT_RESUME = {"609bb02": "its checkpoints carry a digest of settings that are gone"}


def test_recording_holds_no_private_key(recording_name: str):
    with tarfile.open(RECORDINGS / f"{recording_name}.tar.xz") as archive:
        files = (member for member in archive if member.isfile())
        assert [file.name for file in files if b"PRIVATE KEY" in archive.extractfile(file).read()] == []


def test_upgraded_consortium_keeps_its_model_and_goes_on_to_a_new_one(recorded: Deployment, recording_name: str):
    assert_same_model_is_served(recorded)
    aggregator = recorded.start_aggregator(ROOT)
    previous = newest_served(aggregator.versions().values())
    first_vectors = {vector.name for vector in aggregator.vectors() if not vector.spec.start}
    agents = {name: recorded.run_hospital(ROOT, name, aggregator.address, "agent") for name in ("east", "centre")}

    def has_new_model() -> bool:
        assert [agent.output for agent in agents.values() if agent.ended] == []
        versions = aggregator.versions().values()
        assert [version.status.message for version in versions if version.status.phase.value == "Failed"] == []
        served = newest_served(versions)
        is_final = served.has_final_head and served.spec.generation >= previous.spec.generation
        return is_final and served.hospitals == ("centre", "east", "north", "south")

    agents["north"] = recorded.run_hospital(ROOT, "north", aggregator.address, "agent")
    until(has_new_model, "a final model of four hospitals", process=aggregator.process)
    first_training = agents["east"].output.partition("delivered: east-")[0]
    assert ("epoch 1 of" in first_training) == (recording_name in CANNOT_RESUME)
    if recording_name not in CANNOT_RESUME:
        assert agents["north"].wait_for("already uploaded: ").split()[0] in first_vectors
    assert recorded.run_hospital(ROOT, "west", aggregator.address, "agent", "--once").wait() == 1, "it has withdrawn"


def assert_same_model_is_served(deployment: Deployment) -> None:
    names = [resource["metadata"]["name"] for resource in stored_resources(deployment)]
    aggregator = deployment.start_aggregator(ROOT, suspend=True)  # or it might merge a newer version before the fetch
    status = deployment.start(ROOT, "status", "--store", aggregator.store.root, log="status").succeed()
    assert [name for name in (*names, "Withdrawn") if name not in status] == []
    fetch = ("release", "fetch", "--output", "again", "--unsigned")  # the recorded CA has signed it, not the fresh one
    deployment.run_hospital(ROOT, "south", aggregator.address, *fetch).succeed()
    assert "FAIL" not in deployment.start(ROOT, "verify", "again", *deployment.trust, log="verify").succeed()
    after, before = (sha256_file(deployment.folder / name / "1/model.onnx") for name in ("again", "release"))
    assert after == before
    assert aggregator.process.terminate() == 0


def test_release_verifies_and_predicts_as_before_also_when_exported(recorded: Deployment, recording_name: str):
    folder = recorded.folder
    export_release(folder / "release", folder / "model.onnx", ca=folder / "ca.crt" if recorded.signs_releases else None)
    session = open_model(folder / "model.onnx")
    tolerance = 1e-4 if recording_name in RESIZED_BY_GRAPH else 1e-5  # the recordings are from other processors
    expected = [*map(json.loads, (folder / "predictions.jsonl").read_text().splitlines())]
    assert expected
    for now, before in zip(recorded.predict(ROOT), expected, strict=True):
        assert now.keys() >= before.keys()
        for key in before.keys() & {"label", "findings", "version"}:
            assert now[key] == before[key]
        assert now["probabilities"] == pytest.approx(before["probabilities"], abs=tolerance)
        images = np.array([Image.open(folder / entry["image"]) for entry in now.get("pictures", [now])])
        (exported,) = session.run(["probabilities"], {"images": images})
        assert exported[0].tolist() == pytest.approx([*before["probabilities"].values()], abs=1e-4)
        if now["unfamiliar"] is not None:
            assert (session.run(["ood_score"], {"images": images})[0].max() >= 1) == now["unfamiliar"]


@pytest.mark.parametrize("recording_name", [name for name in RECORDED if name[:7] not in WITHOUT_BACKUP])
def test_backup_restores_vectors_withdrawals_and_models(recorded: Deployment):
    recorded.start(ROOT, "restore", "--from", "backup", "--store", "restored", log="restore").succeed()
    for pattern in ("blobs/*/*", "withdrawn/*", "releases/trial-*/1/model.onnx"):
        restored, original = (
            {path.relative_to(root): sha256_file(path) for path in root.glob(pattern)}
            for root in (recorded.folder / "restored", recorded.folder / "site/store")
        )
        assert restored == original != {}


@pytest.mark.parametrize("recording_name", [name for name in RECORDED if name[:7] not in WITHOUT_SIMULATION])
def test_simulation_gains_a_row_without_training_again(recorded: Deployment):
    folder = recorded.folder / "simulation"
    vectors = {path: path.stat().st_mtime_ns for path in folder.glob("work/vectors/*")}
    (before,) = json.loads((folder / "results.json").read_text())["rows"]
    recorded.start(ROOT, *SIMULATION, "--rows", "sum,merged", log="simulate").succeed()
    _, after = json.loads((folder / "results.json").read_text())["rows"]
    assert after["model"] == before["model"]
    assert {path: path.stat().st_mtime_ns for path in vectors} == vectors != {}


@pytest.mark.parametrize("recording_name", [name for name in RECORDED if name[:7] not in WITHOUT_EVALUATOR])
@pytest.mark.parametrize("hospital", ["north", EVALUATOR])
def test_upgrade_is_no_objection(recorded: Deployment, hospital: str):
    state = StateFolder(recorded.folder / hospital / "state")
    report = state.page.read_bytes()
    aggregator = recorded.start_aggregator(ROOT, suspend=True)
    recorded.run_hospital(ROOT, hospital, aggregator.address, "agent", "--once").succeed()
    assert (state.page.read_bytes(), Answers(state)._read().closed_entries > 0) == (report, False)


@pytest.mark.parametrize("recording_name", [name for name in RECORDED if name[:7] not in WITHOUT_PERSONALISED_MODEL])
def test_personalised_model_predicts_as_before(recorded: Deployment):
    expected = [*map(json.loads, (recorded.folder / "personalised.jsonl").read_text().splitlines())]
    assert expected
    for now, before in zip(recorded.predict(ROOT, *PERSONALISED_MODEL), expected, strict=True):
        assert (now["version"], now["above"]) == (before["version"], before["above"])
        assert now["probabilities"] == pytest.approx(before["probabilities"], abs=1e-5)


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
