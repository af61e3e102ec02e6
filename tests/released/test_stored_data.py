"""Data that a released version has stored opens completely with the current code, and stays usable."""

from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from agent.consent.answers import Answers
from agent.state_folder import StateFolder
from aggregator.cluster.registry import KINDS
from aggregator.resources.stored import decode
from aggregator.resources.update import Outcome, StepName
from aggregator.resources.version import Phase, newest_served
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.release.lineage import released_thresholds
from datavector.utils.fs import sha256_file
from tests.integration.processes import ROOT, until
from tests.released.deployment import EVALUATOR, Deployment, stored_resources
from tests.released.recording import (
    COMMITS,
    RECORDED,
    RECORDINGS,
    RETIRED,
    SIMULATION,
    STARRED,
    archive_contents,
    recorded_since,
    training_again,
)

KINDS_BY_NAME = {kind.kind_name: kind for kind in KINDS}
ESSENTIAL_FIELDS = (("spec", "hospital"), ("spec", "consent"), ("spec", "artifact"), ("status", "phase"))
WITH_BACKUP = recorded_since("02d2591")
WITH_SIMULATION = [name for name in recorded_since("6ade160") if name in COMMITS]  # no variant has one
WITH_EVALUATOR = recorded_since("9c8c35c")
# Each costs three trainings. A consortium whose base model is not retired goes on in test_study.py.
GOING_ON = [*(name for name in STARRED if name in RETIRED), "d6fc5a7-multilabel", "fd211c7-cases", "7a039ed-multilabel"]
# One of each base format, except the first, whose releases hospitals are not asked to evaluate.
EVALUATED_LATER = [
    "0d774f8",
    "0f5697a-guest",
    "d6fc5a7-multilabel",
    "fd211c7-cases",
    "889db01",
    "f1e9f8d",
    "7a039ed",
    "a886d71",
]


def test_every_released_commit_has_a_recording():
    assert [name for name in RECORDED if "-" not in name] == sorted(COMMITS)


@pytest.mark.parametrize("path", sorted(RECORDINGS.rglob("*.tar.xz")), ids=lambda path: path.name)
def test_archive_holds_no_private_key(path: Path):
    folder = archive_contents(str(path.relative_to(RECORDINGS)).removesuffix(".tar.xz"))
    files = [file for file in folder.rglob("*") if file.is_file()]
    assert files
    assert [file for file in files if b"PRIVATE KEY" in file.read_bytes()] == []


def test_upgraded_aggregator_lists_every_resource_and_serves_the_same_model(recorded: Deployment, recording_name: str):
    names = {resource["metadata"]["name"] for resource in stored_resources(recorded)}
    aggregator = recorded.start_aggregator()
    if recording_name in RETIRED:
        until(lambda: "base upgrade" in aggregator.status().waiting_for, "the status", process=aggregator.process)
    status = recorded.start("status", "--store", aggregator.store.root, log="status").succeed()
    assert [name for name in (*names, "Withdrawn") if name not in status] == []
    # The upgrade gives the release a new state, which the aggregator signs with its key: here, that of a fresh CA.
    trust = ("--ca", "certs/ca.crt") if recorded.signs_releases else ("--unsigned",)
    recorded.run_hospital("south", aggregator.address, "release", "fetch", "--output", "again", "--unsigned").succeed()
    assert "FAIL" not in recorded.start("verify", "again", *trust, log="verify").succeed()
    after, before = (sha256_file(recorded.folder / name / "1/model.onnx") for name in ("again", "release"))
    assert after == before
    assert aggregator.process.terminate() == 0
    assert aggregator.versions().keys() <= names, "an upgrade merges nothing"


def test_upgraded_agent_trains_nothing_and_its_withdrawal_leaves_nothing(recorded: Deployment, recording_name: str):
    aggregator = recorded.start_aggregator()
    states = {name: StateFolder(recorded.folder / name / "state") for name in ("north", EVALUATOR)}
    if recording_name not in WITH_EVALUATOR:
        del states[EVALUATOR]

    def reports() -> list[tuple[bytes | None, int]]:
        return [
            (state.page.read_bytes() if state.page.exists() else None, Answers(state)._read().closed_entries)
            for state in states.values()
        ]

    reports_before = reports()
    vectors = states["north"].ledger.vectors()
    outputs = {name: recorded.run_hospital(name, aggregator.address, "agent", "--once").succeed() for name in states}
    assert ("base upgrade" in outputs["north"]) == (recording_name in RETIRED)
    assert "epoch" not in outputs["north"]
    assert states["north"].ledger.vectors() == vectors != []
    assert not [*states["north"].root.rglob("*.local.safetensors")]
    if EVALUATOR in states:
        assert reports() == reports_before, "an upgrade is no objection"
        assert states[EVALUATOR].page.exists()

    store = aggregator.store.root
    versions = [name for name, version in aggregator.versions().items() if "north" in version.hospitals]
    recorded.run_hospital("north", aggregator.address, "withdraw", "--yes").succeed()
    patterns = ("blobs/north/*", "**/visits/**/north.*", "**/evaluations/north.*", *(f"*/{name}" for name in versions))
    patterns += tuple(f"releases/.{name}.*" for name in versions)
    until(lambda: not any(any(store.glob(pattern)) for pattern in patterns), "the erasure", process=aggregator.process)
    assert {aggregator.versions()[name].status.phase for name in versions} == {Phase.REVOKED}


@pytest.mark.parametrize("recording_name", EVALUATED_LATER)
def test_hospital_can_still_evaluate_the_served_release(recorded: Deployment, recording_name: str):
    aggregator = recorded.start_aggregator()
    served = newest_served(aggregator.versions().values())
    evaluators = aggregator.store.evaluators(served.name)
    stored_thresholds = released_thresholds(aggregator.store.release_home(served.name))
    flags = () if recording_name in RETIRED else ("--set=training.enabled=false",)
    assert "results for " in recorded.run_hospital("centre", aggregator.address, "agent", "--once", *flags).succeed()
    aggregator.wait_for_evaluation(served.name, *evaluators, "centre")
    release = aggregator.store.release(served.name)
    assert "centre" in (release / "MODEL_CARD.md").read_text()
    assert released_thresholds(release) == released_thresholds(release) | stored_thresholds


@pytest.mark.parametrize("name", RECORDED)
def test_base_model_opens_with_its_weights_and_reference_set(name: str):
    folder = archive_contents(name) / "base"
    base = BaseModelFolder.load(folder)
    with base.open() as weights:
        assert {np.isfinite(weights.read(tensor)).all() for tensor in base.layout.by_name} == {True}
    assert (load_reference(base) is not None) == (folder / "reference.npz").exists()


@pytest.mark.parametrize("recording_name", training_again(RETIRED))
def test_base_model_gets_a_successor_with_the_same_backbone_and_inputs(recorded: Deployment):
    old = BaseModelFolder.load(recorded.base)
    recorded.upgrade_base()
    new = BaseModelFolder.load(recorded.base)
    assert not new.is_retired
    assert (new.architecture, new.classes, new.input) == (old.architecture, old.classes, old.input)
    assert vars(new.classes) == vars(old.classes)
    old_reference, new_reference = map(load_reference, (old, new))
    for field in ("images", "labels", "held_out"):
        assert np.array_equal(getattr(new_reference, field, None), getattr(old_reference, field, None))
    if old.layout.by_name.keys() == new.layout.by_name.keys():  # or else LayerScale was folded into the weights
        with old.open() as before, new.open() as after:
            backbone = [name for name in new.layout.by_name if name.endswith("weight") and name not in new.head_tensors]
            assert [name for name in backbone if not np.array_equal(before.read(name), after.read(name))] == []


@pytest.mark.parametrize("recording_name", training_again(GOING_ON))
def test_upgraded_consortium_goes_on_to_a_model_of_the_successor(recorded: Deployment):
    """East was stopped while it trained the old base model."""
    members = ("east", "north", "south")
    recorded.upgrade_base()
    aggregator = recorded.start_aggregator(expectedMembers=members, generations={"most": 0})
    for step in (StepName.EVALUATING, StepName.ENDED):
        for agent in [recorded.run_hospital(name, aggregator.address, "agent", "--once") for name in members]:
            agent.succeed()
        update = aggregator.wait_for_step(step)
    served = newest_served(aggregator.versions().values())
    assert (update.outcome, update.version, served.hospitals) == (Outcome.SERVED, served.name, members)
    assert recorded.run_hospital("west", aggregator.address, "agent", "--once").wait() == 1, "it has withdrawn"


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
def test_simulation_folder_stays_unchanged_and_its_release_predicts(recorded: Deployment, recording_name: str):
    folder = recorded.folder / "simulation"

    def files() -> dict[Path, str]:
        return {path: sha256_file(path) for path in folder.rglob("*") if path.is_file()}

    if recording_name in RETIRED:
        before = files()
        refused = recorded.start(*SIMULATION, "--rows", "merged", log="simulate")
        assert refused.wait() != 0
        assert "base upgrade" in refused.output
        assert files() == before
    assert "classified" in {result["status"] for result in recorded.predict("--unsigned", "simulation/release")}


def test_operator_decodes_resources_written_by_released_version(recorded: Deployment):
    objects = [yaml.safe_load((recorded.folder / "base.yaml").read_text()), *stored_resources(recorded)]
    assert {resource["kind"] for resource in objects} == set(KINDS_BY_NAME)
    for resource in objects:
        decoded = decode(KINDS_BY_NAME[resource["kind"]], pruned_by_crd(resource)).dump()
        for part, field in (*ESSENTIAL_FIELDS, ("metadata", "name")):
            assert decoded[part].get(field) == resource.get(part, {}).get(field)


def pruned_by_crd(content: dict[str, Any]) -> dict[str, Any]:
    """Return a resource without the fields that the current CRDs lack, as Kubernetes prunes them."""
    schema = crd_schema(KINDS_BY_NAME[content["kind"]].plural)
    return {**content, **{part: pruned(content[part], schema[part]) for part in ("spec", "status") if part in content}}


@cache
def crd_schema(plural: str) -> dict[str, Any]:
    definition = yaml.safe_load((ROOT / f"charts/crds/templates/{plural}.yaml").read_text())
    return definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]


def pruned(value: Any, schema: dict[str, Any]) -> Any:
    if isinstance(value, list):
        return [pruned(item, schema.get("items", {})) for item in value]
    if isinstance(value, dict) and "properties" in schema:
        properties = schema["properties"]
        return {name: pruned(item, properties[name]) for name, item in value.items() if name in properties}
    return value
