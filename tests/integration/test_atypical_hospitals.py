"""A small, outdated or mistaken hospital gets a clear message, and does not block the model of the others."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from google.protobuf.json_format import Parse

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from aggregator.resources.update import Outcome, StepName
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder, save_base
from datavector.errors import BaseModelError
from datavector.wire.v1.exchange_pb2 import VectorInfo
from tests.integration.conftest import CLASSES, HOSPITALS, POLICY, POLICY_OF_THREE
from tests.integration.processes import Consortium


def test_merge_accepts_class_unique_to_one_hospital_and_hospital_with_12_images(
    new_consortium: Consortium, tmp_path: Path
):
    images = {"north": dict.fromkeys(CLASSES, 12), "south": dict.fromkeys(CLASSES[:2], 12)}
    images["west"] = dict.fromkeys(CLASSES[:2], 6)
    for hospital, counts in images.items():
        for label, count in counts.items():
            (tmp_path / "data" / hospital / label).mkdir(parents=True)
            for image in sorted((new_consortium.data / hospital / label).iterdir())[:count]:
                shutil.copy(image, tmp_path / "data" / hospital / label)
    consortium = replace(new_consortium, data=tmp_path / "data")
    aggregator = consortium.aggregator(POLICY_OF_THREE)
    for hospital in HOSPITALS:
        assert "delivered: " in consortium.agent(hospital, aggregator.address, "--once").succeed()
    model = aggregator.wait_for_step(StepName.EVALUATING).version
    outputs = {name: consortium.agent(name, aggregator.address, "--once").succeed() for name in HOSPITALS}
    assert "results for 2 images accepted" in outputs["west"]
    assert aggregator.wait_for_step(StepName.ENDED).outcome is Outcome.SERVED
    assert aggregator.versions()[model].hospitals == HOSPITALS


def test_evaluation_only_hospital_does_not_train_and_counts_as_external(new_consortium: Consortium):
    consortium = new_consortium
    evaluate_only = ("--once", "--set", "training.enabled=false")
    aggregator = consortium.aggregator(POLICY)
    for hospital in HOSPITALS[:2]:
        consortium.agent(hospital, aggregator.address, "--once").succeed()
    model = aggregator.wait_for("Ready", *HOSPITALS[:2])
    aggregator.wait_for_step(StepName.EVALUATING)
    output = consortium.agent(HOSPITALS[2], aggregator.address, *evaluate_only).succeed()
    assert "results for " in output
    assert "epoch" not in output
    assert "delivered" not in output
    metrics = aggregator.wait_for_evaluation(model.name, HOSPITALS[2]).hospitals[HOSPITALS[2]]
    assert metrics.external
    assert metrics.images == len([*(consortium.data / HOSPITALS[2]).rglob("*.*")]), "all its images count"
    assert HOSPITALS[2] not in {vector.spec.hospital for vector in aggregator.vectors()}


def test_hospital_that_cannot_train_uploads_no_vector_but_evaluates_and_fetches(consortium: Consortium, tmp_path: Path):
    for label, count in (("nevus", 12), ("melanoma", 3)):
        (tmp_path / "few" / label).mkdir(parents=True)
        for image in sorted((consortium.data / "west" / label).iterdir())[:count]:
            shutil.copy(image, tmp_path / "few" / label)
    consortium.start(
        "certs", "issue", "--ca-dir", consortium.certificates, "--hospital", "clinic", log="cert"
    ).succeed()
    aggregator = consortium.aggregator(POLICY)
    model = aggregator.wait_for("Ready", *HOSPITALS)
    output = consortium.agent("clinic", aggregator.address, "--once", data={"path": tmp_path / "few"}).succeed()
    assert "this hospital cannot train, as no two classes have 5 training images" in output
    assert aggregator.wait_for_evaluation(model.name, "clinic").hospitals["clinic"].images == 15
    assert {vector.spec.hospital for vector in aggregator.vectors()} == set(HOSPITALS)
    assert model.name in consortium.run("clinic", "release", "fetch", "--output", tmp_path / "release").succeed()


def test_hospital_with_swapped_labels_is_quarantined_and_the_others_get_a_model(new_consortium: Consortium):
    swapped = shutil.copytree(new_consortium.data / "north", new_consortium.folder / "swapped")
    for old, new in (("nevus", "other"), ("melanoma", "nevus"), ("other", "melanoma")):
        (swapped / old).rename(swapped / new)
    aggregator = new_consortium.aggregator(POLICY_OF_THREE)
    training = {"epochs": 8, "batch_size": 4}  # enough to overcome the shared head
    new_consortium.agent("north", aggregator.address, "--once", data={"path": swapped}, training=training).succeed()
    for hospital in ("south", "west"):
        new_consortium.agent(hospital, aggregator.address, "--once").succeed()
    aggregator.wait_for("Ready", "south", "west")
    (reason,) = filter(None, (vector.quarantine_reason for vector in aggregator.vectors()))
    assert "melanoma" in reason
    assert "nevus" in reason


def test_existing_release_stays_fetchable_after_switch_to_base_model_with_other_classes(
    consortium: Consortium, tmp_path: Path
):
    aggregator = consortium.aggregator(POLICY)
    first = aggregator.wait_for("Ready", *HOSPITALS)
    assert aggregator.process.terminate() == 0
    newer = with_renamed_class(consortium.base, tmp_path / "newer")
    aggregator = replace(consortium, base=newer.path).aggregator(POLICY | {"baseModelRef": newer.name})

    refused = consortium.agent("north", aggregator.address, "--once")
    assert refused.wait() == 1
    assert "the model has no class 'nevus'" in refused.output
    assert "Traceback" not in refused.output
    old = Parse((consortium.folder / "south" / "state" / "vector.json").read_text(), VectorInfo())
    files = (consortium.certificates / name for name in ("south.crt", "south.key", "ca.crt"))
    with (
        Client(
            aggregator.address, CertificateFiles(*files), ledger=Ledger(tmp_path / "ledger"), patience_seconds=0
        ) as south,
        pytest.raises(BaseModelError, match=f"no policy merges vectors of the base model '{old.base_digest}'"),
    ):
        south.begin_upload(old)
    assert first.name in consortium.run("north", "release", "fetch", "--output", tmp_path / "release").succeed()


# --- Helpers


def with_renamed_class(source: Path, target: Path) -> BaseModelFolder:
    """Copy a base model, and rename its last class."""
    base = BaseModelFolder.load(source)
    with base.open() as file:
        tensors = {spec.name: file.read(spec.name) for spec in base.layout.tensors}
    newer = save_base(
        target, name="newer", architecture=base.architecture, classes=(*base.classes[:-1], "wart"), input=base.input,
        head_seed=base.head_seed, pretrained=base.pretrained, tensors=tensors, recipe=base.recipe,
    )  # fmt: skip
    shutil.copy(source / BASE_GRAPH_FILE, target)
    return newer
