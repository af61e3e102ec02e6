"""A small, outdated or dishonest hospital gets a clear message, and does not block the model of the others."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from google.protobuf.json_format import Parse

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder, save_base
from datavector.artifacts.training_recipe import CNN_RECIPE
from datavector.errors import BaseModelError, ProtocolError
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import VectorInfo
from tests.aggregator.images import reference
from tests.aggregator.receiver.evaluating_hospital import Hospital
from tests.integration.conftest import CLASSES, HOSPITALS, POLICY
from tests.integration.processes import Consortium
from tests.peers.serving import make_base

POLICY_OF_THREE = POLICY | {"trigger": {"minHospitals": 3, "quietPeriodSeconds": 0}}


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
    aggregator.wait_for("Ready", *HOSPITALS)
    outputs = {name: consortium.agent(name, aggregator.address, "--once").succeed() for name in HOSPITALS}
    assert all("its sums make the next version's head" in output for output in outputs.values())
    assert "results for 2 images accepted" in outputs["west"]
    refitted = aggregator.wait_for("Ready", *HOSPITALS, statistics=HOSPITALS)
    assert refitted.status.head
    head = refitted.status.head
    assert head.hospitals.keys() >= {"north", "south"}
    assert "west" in head.hospitals or "too small to send enough dimensions" in head.note


def test_evaluation_only_hospital_does_not_train_and_counts_as_external(new_consortium: Consortium):
    consortium = new_consortium
    evaluate_only = ("--once", "--set", "training.enabled=false")
    aggregator = consortium.aggregator(POLICY)
    for hospital in HOSPITALS[:2]:
        consortium.agent(hospital, aggregator.address, "--once").succeed()
    model = aggregator.wait_for("Ready", *HOSPITALS[:2])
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


def test_invalid_feature_statistics_are_rejected_and_mislabelled_ones_excluded(
    consortium_with_reference_set: Consortium, connect: Callable[..., Client], tmp_path: Path
):
    aggregator = consortium_with_reference_set.aggregator(POLICY_OF_THREE)
    base = BaseModelFolder.load(consortium_with_reference_set.base)
    hospitals = {
        name: Hospital(connect(aggregator.address, name), base, tmp_path, seed)
        for seed, name in enumerate(HOSPITALS, start=1)
    }
    for hospital in hospitals.values():
        hospital.send()
    first = aggregator.wait_for("Ready", *HOSPITALS)
    north = hospitals["north"]
    honest = north.report(north.client.poll())
    for message, change in INVALID_STATISTICS.items():
        report = EvaluationReport()
        report.CopyFrom(honest)
        change(report)
        with pytest.raises(ProtocolError, match=message):
            north.tell(report)
    assert aggregator.store.feature_statistics(first.spec.backbone_id) == {}

    swap_labels(honest)
    north.tell(honest)
    hospitals["south"].evaluate_release()
    without_west = aggregator.wait_for("Ready", *HOSPITALS, statistics=("north", "south"))
    assert without_west.status.head
    assert without_west.status.head.kind == "site", "the head is not fitted on a single honest hospital"
    hospitals["west"].evaluate_release()
    refitted = aggregator.wait_for("Ready", *HOSPITALS, statistics=HOSPITALS)
    assert refitted.status.head
    assert tuple(refitted.status.head.hospitals) == ("south", "west"), refitted.status.head
    assert refitted.status.head.note.startswith("the feature statistics of north are excluded: its images of ")
    assert "Traceback" not in aggregator.process.output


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


@pytest.fixture
def consortium_with_reference_set(authority: Path, tmp_path: Path) -> Iterator[Consortium]:
    """A consortium whose small base model has a reference set. Its hospitals do not need torch."""
    base = make_base(tmp_path / "base", name="tiny", reference=reference())
    with ExitStack() as running:
        yield Consortium(tmp_path, authority, base.path, tmp_path, {}, running)


def inflate_count(report: EvaluationReport) -> None:
    report.sums.counts[0] += 1


def insert_nan(report: EvaluationReport) -> None:
    report.sums.sums[0] = math.nan


def zero_second_moment(report: EvaluationReport) -> None:
    report.sums.second[:] = [0.0] * len(report.sums.second)


def add_dimension(report: EvaluationReport) -> None:
    report.sums.sums.append(0)


INVALID_STATISTICS = {
    "cover more images than were announced with its vector": inflate_count,
    "are not finite": insert_nan,
    "cannot come from any images": zero_second_moment,
    "have other classes or projection dimensions": add_dimension,
}


def swap_labels(report: EvaluationReport) -> None:
    """Swap the feature sums of the two classes."""
    sums = report.sums.sums
    half = len(sums) // 2
    sums[:] = [*sums[half:], *sums[:half]]


def with_renamed_class(source: Path, target: Path) -> BaseModelFolder:
    """Copy a base model, and rename its last class."""
    base = BaseModelFolder.load(source)
    with base.open() as file:
        tensors = {spec.name: file.read(spec.name) for spec in base.layout.tensors}
    newer = save_base(
        target, name="newer", architecture=base.architecture, classes=(*base.classes[:-1], "wart"), input=base.input,
        head_seed=base.head_seed, pretrained=base.pretrained, tensors=tensors, recipe=CNN_RECIPE,
    )  # fmt: skip
    shutil.copy(source / BASE_GRAPH_FILE, target)
    return newer
