"""A guest, which sends only differentially private feature statistics: from its first query to its withdrawal."""

from __future__ import annotations

import json
import shutil

import pytest

from tests.integration.conftest import COLOURS, HOSPITALS, POLICY, draw_images
from tests.integration.processes import Consortium, until

GUARANTEE = {"dp_max_auroc": 0.7}


@pytest.fixture
def consortium_with_guest(consortium: Consortium) -> Consortium:
    """The consortium with a fourth hospital, which has two images per patient, and many of one patient."""
    consortium.start("certs", "issue", "--ca-dir", consortium.certificates, "--hospital", "east", log="cert").succeed()
    images_folder = consortium.folder / "images"
    draw_images(images_folder, seed=5)
    lines = [f"{label}/{number:02}.png,{label},{label} {number // 2}" for label in COLOURS for number in range(12)]
    for copy in range(50):
        shutil.copy(images_folder / "nevus/00.png", images_folder / f"nevus/again {copy}.png")
        lines.append(f"nevus/again {copy}.png,nevus,nevus 0")
    (images_folder / "images.csv").write_text("\n".join(["file,label,patient", *lines]))
    return consortium


def test_guest_uploads_dp_statistics_under_1_kb_and_can_withdraw_them(consortium_with_guest: Consortium):
    consortium = consortium_with_guest
    aggregator = consortium.aggregator(POLICY)
    images = {"path": consortium.folder / "images/images.csv"}
    first = aggregator.wait_for("Ready", *HOSPITALS)
    for hospital in ("north", "south"):
        consortium.agent(hospital, aggregator.address, "--once").succeed()
    output = consortium.agent("east", aggregator.address, "--once", data=images, privacy=GUARANTEE).succeed()
    assert "ok    guarantee    AUROC 0.7, 4 of 4 DP queries left" in output
    assert "86 images of 18 patients" in output
    assert "privacy budget: 3 of 4 DP queries left" in output

    def ready_guest_version() -> str | None:
        versions = aggregator.versions().values()
        return next(
            (version.name for version in versions if version.spec.guests and version.status.phase.value == "Ready"),
            None,
        )

    guest_version = until(
        ready_guest_version, "a version with the guest's feature statistics", process=aggregator.process
    )
    head = aggregator.versions()[guest_version].status.head
    assert head
    assert head.hospitals.keys() == {"north", "south"}
    assert head.guests.keys() == {"east"} or "the feature statistics of east are excluded" in head.note
    assert aggregator.versions()[guest_version].hospitals == HOSPITALS
    status = consortium.start("status", "--store", aggregator.store.root, log="status").succeed()
    assert "north, south, west, guest east" in status

    entries = [json.loads(line) for line in consortium.run("east", "agent", "ledger", "--json").succeed().splitlines()]
    assert [(entry["state"], entry["what"]) for entry in entries] == [
        ("decided", "guarantee"), ("sending", "visit"), ("sent", "visit"),
    ]  # fmt: skip
    assert entries[1]["said"].keys() == {"version", "guest"}
    assert entries[1]["bytes"] < 1000
    consortium.run("east", "agent", "ledger")
    assert "Privacy budget (AUROC 0.7): 3 of 4 DP queries left." in (consortium.folder / "east-agent.log").read_text()
    entry_details = consortium.start(
        "agent", "ledger", "--config", consortium.folder / "east/agent.toml", "--show", "2", log="show"
    ).succeed()
    assert (
        "with an AUROC above 0.61, whatever else they know (epsilon 1.43, delta 0.00001, by patient)" in entry_details
    )

    output = consortium.run("east", "withdraw", "--yes").succeed()
    assert guest_version in output
    assert first.name not in output
    until(
        lambda: aggregator.versions()[guest_version].status.phase.value == "Revoked" or None,
        f"the revocation of {guest_version}",
    )
    assert not list(aggregator.store.root.glob("visits/*/guests/*.json"))
    aggregator.wait_for("Ready", *HOSPITALS, statistics=("north", "south"))
    assert aggregator.process.terminate() == 0
    assert "Traceback" not in aggregator.process.output


def test_offline_guest_needs_one_bundle_per_dp_query(consortium_with_guest: Consortium):
    consortium = consortium_with_guest
    media = consortium_with_guest.folder / "stick"
    media.mkdir()
    shutil.copy(consortium.certificates / "east.crt", media)
    aggregator = consortium.aggregator(POLICY)
    images = {"path": consortium.folder / "images/images.csv"}
    aggregator.wait_for("Ready", *HOSPITALS)
    for hospital in ("north", "south"):
        consortium.agent(hospital, aggregator.address, "--once").succeed()
    aggregator.wait_for("Ready", *HOSPITALS, statistics=("north", "south"))  # the last version before the relay
    consortium.run("north", "relay", media).succeed()
    output = consortium.agent(
        "east", aggregator.address, "--once", data=images, privacy=GUARANTEE, offline_dir=media
    ).succeed()
    assert "the report is in the bundle; privacy budget: 3 of 4 DP queries left" in output
    consortium.run("north", "relay", media).succeed()
    output = consortium.agent(
        "east", aggregator.address, "--once", data=images, privacy=GUARANTEE, offline_dir=media
    ).succeed()
    assert (
        "the aggregator's reply to an evaluation report: its feature statistics go into the next version's head"
        in output
    )
