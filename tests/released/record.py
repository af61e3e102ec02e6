"""Record releases: `make record RECORD="7a039ed 7a039ed-cases"`. recording.py describes the result.

The commit's own code writes everything, with its default recipe. This runs under pytest, for its fork server.
"""

import io
import json
import os
import shutil
import subprocess
import tarfile
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from aggregator.resources.update import StepName
from devcluster.ports import free_port
from tests.datavector.apps.pacs.pacs import Pacs, expire_quiet_period, spooled_files
from tests.files.dicom import write_dicom
from tests.integration.processes import ROOT, until
from tests.released.deployment import AIR_GAPPED, EPOCHS, EVALUATOR, NO_AGGREGATOR, Deployment, stored_resources
from tests.released.recording import (
    HOSPITALS,
    PERSONALISED_MODEL,
    PERSONALISING_AGENT,
    RECORDINGS,
    SIMULATION,
    write_bundle_keys,
)
from tests.released.tiny_networks import DIMENSIONS, DINOV2

# Close enough for the out-of-distribution detector of a tiny network to pass its self-test.
COLOURS = {"keratosis": (190, 110, 70), "nevus": (160, 110, 90)}
TINY_DINOV2 = ("--architecture", DINOV2, "--weights=random", "--size=42")
TINY_TIMM = (
    "--architecture=timm/test_vit", "--weights=random", "--size=32", "--model-arg=depth=2", "--model-arg=embed_dim=16",
    "--model-arg=num_heads=2", "--model-arg=patch_size=8", "--model-arg=init_values=0.1",
)  # fmt: skip
BASE_MODELS = {  # by variant
    "": TINY_DINOV2,
    "erasures": TINY_DINOV2,
    "offline": TINY_DINOV2,
    "multilabel": (*TINY_TIMM, "--task=multilabel"),
    "cases": (*TINY_DINOV2, "--images-per-case=2"),
}
FAR_DEADLINE_DAYS = 36500  # an open erasure must still be open whenever a test runs
QUIET_SECONDS = 20  # after which the consortium counts as finished


@pytest.mark.parametrize("name", os.environ["RECORD"].split())
def test_record(name: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory):
    commit, _, variant = name.partition("-")
    with ExitStack() as running:
        deployment = Deployment(tmp_path, running, check_out(commit, tmp_path_factory.mktemp("code")))
        set_up(deployment, variant)
        if variant == "erasures":
            run_with_erasures(deployment)
        else:
            run_consortium(deployment, "north", "south")
        if variant == "offline":
            exchange_bundles(deployment)
        elif variant == "cases":
            receive_studies(deployment)
        elif not variant:
            deployment.start(*SIMULATION, "--rows", "merged", log="simulate").succeed()
        resource = deployment.start("base", "import", "base", "--store", "site/store", log="import").succeed()
        (tmp_path / "base.yaml").write_text(resource)
        deployment.start("backup", "--store", "site/store", "--to", "backup", log="backup").succeed()
    pack(tmp_path, name)


def check_out(commit: str, folder: Path) -> Path:
    """Extract a commit's code. It gains the tiny network, and accepts the far deadline."""
    with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["git", "-C", ROOT, "archive", commit]))) as files:
        files.extractall(folder, filter="data")
    with (folder / "datavector/backbones/dinov2.py").open("a") as source:
        source.write(f"DINOV2_CONFIGS[{DINOV2!r}] = Dinov2Config(**{DIMENSIONS})\n")
    commands = folder / "agent/commands.py"
    commands.write_text(commands.read_text().replace("max=366", f"max={FAR_DEADLINE_DAYS}"))
    return folder


def set_up(deployment: Deployment, variant: str) -> None:
    """Write the images, the base model and the certificates. These last as long as their CA, for the bundles' sake."""
    folder = deployment.folder
    for seed, owner in enumerate((*HOSPITALS, "reference")):
        write_images(folder / "data" / owner, seed, variant)
    Image.new("RGB", (42, 42), "green").save(folder / "data/foreign.png")
    (folder / "classes.txt").write_text("\n".join(COLOURS))
    deployment.start(
        "base", "create", *BASE_MODELS[variant], "--images=data/reference", "--name=tiny", "--classes=classes.txt",
        "--output=base", log="base",
    ).succeed()  # fmt: skip
    deployment.start("certs", "init", log="certs").succeed()
    for identity in ("--aggregator", *(f"--hospital={hospital}" for hospital in HOSPITALS)):
        deployment.start("certs", "issue", identity, "--days=3650", log="certs").succeed()
    shutil.copy(folder / "certs/ca.crt", folder)


def write_images(folder: Path, seed: int, variant: str) -> None:
    """Write 40 samples of each class. They consist of nine squares, so that they compress well."""
    random = np.random.default_rng(seed)
    rows = ["file,label,patient,study,modality"]
    for label, colour in COLOURS.items():
        (folder / label).mkdir(parents=True)
        for number in range(40):
            for view in "ab" if variant == "cases" else "a":
                squares = (colour + random.normal(0, 25, (3, 3, 3))).clip(0, 255).astype(np.uint8)
                file = f"{label}/{label}{number:02}{view}.png"
                Image.fromarray(squares).resize((42, 42), Image.Resampling.NEAREST).save(folder / file)
                labels = "No Finding" if variant == "multilabel" and number < 2 else label
                rows.append(f"{file},{labels},{label}{number},{label}{number},XC")
    if variant:
        (folder / "manifest.csv").write_text("\n".join(rows))


def run_consortium(deployment: Deployment, *members: str) -> None:
    aggregator = deployment.start_aggregator(expectedMembers=members)

    def run(name: str, *command: str) -> None:
        deployment.run_hospital(name, aggregator.address, *command).succeed()

    stopped = deployment.run_hospital("east", aggregator.address, "agent")
    stopped.wait_for("epoch 1 of")
    stopped.terminate()
    assert f"epoch {EPOCHS['east']} of" not in stopped.output
    run("west", "agent", "--once")
    run("west", "withdraw", "--yes")
    agents = [deployment.run_hospital(name, aggregator.address, "agent") for name in members]

    def is_finished() -> bool:
        assert [agent.output for agent in agents if agent.ended] == []
        phases = {resource.get("status", {}).get("phase") for resource in stored_resources(deployment)}
        assert "Failed" not in phases
        last_line_at = max(process.log.stat().st_mtime for process in (*agents, aggregator.process))
        return "Pending" not in phases and time.time() - last_line_at > QUIET_SECONDS

    until(is_finished, "a finished model", process=aggregator.process, interval=0.5)
    for agent in agents:
        assert agent.terminate() == 0, agent.output
    run(EVALUATOR, "agent", "--once")
    assert (deployment.folder / EVALUATOR / "state/evaluation.html").is_file()
    run("south", *PERSONALISING_AGENT)
    run("south", "release", "fetch", "--output", "release")
    assert aggregator.process.terminate() == 0, aggregator.process.output
    for file, model in {"predictions": (*deployment.trust, "release"), "personalised": PERSONALISED_MODEL}.items():
        (deployment.folder / f"{file}.jsonl").write_text("\n".join(map(json.dumps, deployment.predict(*model))))


def erase(deployment: Deployment, hospital: str, address: str, days: int) -> str:
    """Erase a patient who was trained on, and return the ID. The row leaves the manifest, but the image stays."""
    manifest = deployment.folder / "data" / hospital / "manifest.csv"
    rows = manifest.read_text().splitlines()
    for row in reversed(rows):
        patient = row.split(",")[2]
        if any("training" in upload["uses"] for upload in deployment.look_up(hospital, patient)["patient"]["uploads"]):
            break
    rows.remove(row)
    manifest.write_text("\n".join(rows))
    deployment.run_hospital(hospital, address, "patient", "erase", patient, f"--within={days}", "--yes").succeed()
    return patient


def run_with_erasures(deployment: Deployment) -> None:
    """North, which is pinned, completes an erasure, and sends the replacement for another. South has an open one."""
    pin = f"--set=base={json.loads((deployment.folder / 'base/base.json').read_text())['digest']}"
    aggregator = deployment.start_aggregator()
    deployment.run_hospital("north", aggregator.address, "agent", "--once", pin).succeed()
    patients = {"north": [erase(deployment, "north", aggregator.address, days=0)]}
    deployment.run_hospital("north", aggregator.address, "agent", "--once", pin).succeed()
    assert aggregator.process.terminate() == 0, aggregator.process.output

    run_consortium(deployment, "north", "south")

    aggregator = deployment.start_aggregator()
    patients["north"].append(erase(deployment, "north", aggregator.address, FAR_DEADLINE_DAYS))
    deployment.run_hospital("north", aggregator.address, "agent", "--once", pin).succeed()
    patients["south"] = [erase(deployment, "south", aggregator.address, FAR_DEADLINE_DAYS)]
    aggregator.wait_for_step(StepName.COLLECTING)
    assert aggregator.process.terminate() == 0, aggregator.process.output
    erasures = {
        hospital: {patient: deployment.look_up(hospital, patient)["erasures"] for patient in erased}
        for hospital, erased in patients.items()
    }
    (deployment.folder / "erasures.json").write_text(json.dumps(erasures))


def exchange_bundles(deployment: Deployment) -> None:
    """Island's vector is on its way. Valley's has arrived, and the reply has crossed valley's withdrawal."""
    aggregator = deployment.start_aggregator()
    for name in AIR_GAPPED:
        deployment.medium(name).mkdir(parents=True)
        deployment.run_hospital(name, NO_AGGREGATOR, "agent", "--once").wait()  # creates the spool
    write_bundle_keys(deployment.folder)
    for name in AIR_GAPPED:
        deployment.run_hospital(name, NO_AGGREGATOR, "agent", "--once").wait()  # asks for the base model
        deployment.relay(name, aggregator.address)
        deployment.run_hospital(name, NO_AGGREGATOR, "agent", "--once").succeed()
    deployment.relay("valley", aggregator.address)
    until(lambda: "valley" in {vector.spec.hospital for vector in aggregator.vectors()}, "valley's vector")
    assert aggregator.process.terminate() == 0, aggregator.process.output
    reply = deployment.medium("valley") / "to-valley.letter"
    on_its_way = reply.rename(deployment.folder / reply.name)
    withdrawal = deployment.run_hospital("valley", NO_AGGREGATOR, "withdraw", "--yes")
    withdrawal.wait()
    assert "a withdrawal" in withdrawal.output
    on_its_way.rename(reply)


def receive_studies(deployment: Deployment) -> None:
    """The PACS has the result of the study 1.2.3, and 1.2.4 waits in the DICOM listener's folder."""
    pacs = Pacs(free_port())
    pacs.open()
    deployment.exit_stack.callback(pacs.close)
    listener, settings = deployment.start_listener(pacs.port)
    assert pacs.send(settings, write_study(deployment.folder, "1.2.3", "nevus"))
    until(lambda: expire_quiet_period(settings) or not spooled_files(settings), "a result", process=listener)
    assert pacs.send(settings, write_study(deployment.folder, "1.2.4", "keratosis"))
    until(lambda: not any(settings.spool_dir.glob("transfers/*")), "the end of the transfer", process=listener)
    assert listener.terminate() == 0, listener.output
    (deployment.folder / "results.jsonl").write_text(deployment.start("results", "pacs.toml", log="results").succeed())


def write_study(folder: Path, study: str, label: str) -> list[Path]:
    header = {"PatientID": label, "Modality": "XC", "StudyInstanceUID": study, "SeriesInstanceUID": f"{study}.1"}
    return [
        write_dicom(
            folder / f"data/studies/{study}/{number}.dcm", np.array(Image.open(image)),
            SOPInstanceUID=f"{study}.1.{number}", InstanceNumber=number, **header,
        )
        for number, image in enumerate(sorted(folder.glob(f"data/centre/{label}/{label}00?.png")), 1)
    ]  # fmt: skip


def pack(folder: Path, name: str) -> None:
    """Archive a folder with its modification times, but without keys, settings, logs and random ballast."""

    def without_secrets(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        is_key = member.isfile() and b"PRIVATE KEY" in (folder / member.name).read_bytes()
        is_omitted = is_key or member.name.endswith(("/certs", ".log", ".toml", "store/reserve"))
        return None if is_omitted else member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(RECORDINGS / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        archive.add(folder, ".", filter=without_secrets)
