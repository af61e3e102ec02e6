"""What a release has written with its default recipe: recorded once, and opened by every later version.

North and south have a final model. West has withdrawn, east was stopped during training, and centre has not started.
Since 9c8c35c, a further hospital has only evaluated that model. Since d4256ac, south has personalised it.

    base/, data/                  the base model, and synthetic images
    site/store/, backup/          the aggregator's store, and its backup if the release has that command
    HOSPITAL/state/               an agent's state folder
    release/, ca.crt              south's download, and the CA that signed it
    predictions.jsonl             the release's own predictions
    personalised.jsonl            those of south's personalised model
    simulation/                   the output of `simulate`, with only the merged model; since 6ade160
    base.yaml, interfaces.json    the BaseModel resource, and the output of interfaces.py
"""

from __future__ import annotations

import json
import shutil
import tarfile
import time
from pathlib import Path

import numpy as np
from PIL import Image

from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital, issue_releases
from datavector.release.personalised import is_personalised
from datavector.status.overview import record_heartbeat
from tests.harness.forking import start
from tests.integration.processes import ENVIRONMENT, until
from tests.released.deployment import EPOCHS, EVALUATOR, Deployment, stored_resources
from tests.released.tiny_networks import DINOV2, architecture_of

RECORDINGS = Path(__file__).with_name("recordings")
HOSPITALS = ("north", "south", "west", "east", "centre", "guest", EVALUATOR)
COLOURS = {"keratosis": (190, 110, 70), "nevus": (90, 130, 170)}
VARIANTS = {"": (), "multilabel": ("--labels", "several"), "cases": ("--pictures", "2"), "guest": ()}
SIMULATION = (
    "simulate", "data/north", "data/south", "--base", "base", "--epochs", "1", "--generations", "0",
    "--output", "simulation",
)  # fmt: skip
PERSONALISING_AGENT = ("agent", "--once", "--set", "personalised_model=true")
PERSONALISED_MODEL = ("--signer", "south/state/personalised/signer.crt", "south/state/personalised/current")
QUIET_SECONDS = 20  # releases have no common way to say that they are finished


def populate(checkout: Path, deployment: Deployment, variant: str = "") -> None:
    """Run a release's code to create the state that this module describes."""
    folder = deployment.folder
    commands = read_interfaces(checkout, folder)["commands"]
    for seed, owner in enumerate((*HOSPITALS, "reference")):
        write_images(folder / "data" / owner, seed, variant)
    (folder / "classes.txt").write_text("\n".join(COLOURS))
    architecture = architecture_of(checkout)
    deployment.start(
        checkout, "base", "create", "--architecture", architecture, "--size", "42" if architecture == DINOV2 else "32",
        *(("--images", "data/reference") if "base create --images 1" in commands else ()), *VARIANTS[variant],
        "--name", "tiny", "--classes", "classes.txt", "--output", "base", log="base",
    ).succeed()  # fmt: skip
    deployment.start(checkout, "certs", "init", "--output", "certs", log="certs").succeed()
    for hospital in HOSPITALS:
        deployment.start(checkout, "certs", "issue", "--hospital", hospital, log="certs").succeed()
    if deployment.signs_releases:
        shutil.copy(folder / "certs/ca.crt", folder)
    _run_consortium(checkout, deployment, ["north", "south", *(["guest"] if variant == "guest" else [])])
    imported = deployment.start(checkout, "base", "import", "base", "--store", "site/store", log="import")
    (folder / "base.yaml").write_text(imported.succeed())
    if "backup" in commands:
        deployment.start(checkout, "backup", "--store", "site/store", "--to", "backup", log="backup").succeed()
    (folder / "predictions.jsonl").write_text("\n".join(map(json.dumps, deployment.predict(checkout))))


def _run_consortium(checkout: Path, deployment: Deployment, members: list[str]) -> None:
    aggregator = deployment.start_aggregator(checkout)
    stopped = deployment.run_hospital(checkout, "east", aggregator.address, "agent")
    stopped.wait_for("epoch 1 of")
    stopped.terminate()
    assert f"epoch {EPOCHS['east']} of" not in stopped.output
    deployment.run_hospital(checkout, "west", aggregator.address, "agent", "--once").succeed()
    deployment.withdraw(checkout, "west", aggregator.address)
    agents = [deployment.run_hospital(checkout, name, aggregator.address, "agent") for name in members]

    def is_finished() -> bool:
        assert [agent.output for agent in agents if agent.ended] == []
        last_line_at = max(process.log.stat().st_mtime for process in (*agents, aggregator.process))
        is_merging = any(item.get("status", {}).get("phase") == "Pending" for item in stored_resources(deployment))
        return has_evaluated_version(deployment) and not is_merging and time.time() - last_line_at > QUIET_SECONDS

    until(is_finished, "a final model", process=aggregator.process, interval=0.5)
    for agent in agents:
        assert agent.terminate() == 0, agent.output
    deployment.run_hospital(checkout, "south", aggregator.address, "release", "fetch", "--output", "release").succeed()
    assert aggregator.process.terminate() == 0, aggregator.process.output


def add_evaluator(checkout: Path, deployment: Deployment) -> None:
    """Let a hospital that does not train evaluate the served model."""
    aggregator = deployment.start_aggregator(checkout)
    deployment.run_hospital(checkout, EVALUATOR, aggregator.address, "agent", "--once").succeed()
    assert (deployment.folder / EVALUATOR / "state/evaluation.html").is_file()
    assert aggregator.process.terminate() == 0, aggregator.process.output


def add_personalised_model(checkout: Path, deployment: Deployment) -> None:
    """Let south personalise the served model."""
    aggregator = deployment.start_aggregator(checkout)
    output = deployment.run_hospital(checkout, "south", aggregator.address, *PERSONALISING_AGENT).succeed()
    assert is_personalised((deployment.folder / PERSONALISED_MODEL[-1]).resolve().name), output
    assert aggregator.process.terminate() == 0, aggregator.process.output
    predictions = deployment.predict(checkout, *PERSONALISED_MODEL)
    (deployment.folder / "personalised.jsonl").write_text("\n".join(map(json.dumps, predictions)))


def has_evaluated_version(deployment: Deployment) -> bool:
    """Whether both hospitals have evaluated a Ready version. Releases without `spec.visits` always wait for both."""
    phases = [(resource.get("status", {}).get("phase"), resource) for resource in stored_resources(deployment)]
    assert [resource["status"] for phase, resource in phases if phase == "Failed"] == []
    ready = [resource["spec"] for phase, resource in phases if phase == "Ready"]
    return any("visits" not in spec or len(spec["visits"]) == 2 for spec in ready)


def read_interfaces(checkout: Path, folder: Path) -> dict[str, list[str]]:
    file, log = folder / "interfaces.json", folder / "interfaces.log"
    environment = ENVIRONMENT | {"PYTHONPATH": ""}
    process = start("interfaces", file, code=checkout, output=log, environment=environment, folder=RECORDINGS.parent)
    assert process.wait() == 0, log.read_text()
    return json.loads(file.read_text())


def write_images(folder: Path, seed: int, variant: str) -> None:
    """Write 40 samples of each class. They consist of nine squares, so that they compress well."""
    random = np.random.default_rng(seed)
    rows = ["file,label,patient,study"]
    for label, colour in COLOURS.items():
        (folder / label).mkdir(parents=True)
        for number in range(40):
            for view in "ab" if variant == "cases" else "a":
                squares = (colour + random.normal(0, 25, (3, 3, 3))).clip(0, 255).astype(np.uint8)
                file = f"{label}/{label}{number:02}{view}.png"
                Image.fromarray(squares).resize((42, 42), Image.Resampling.NEAREST).save(folder / file)
                labels = "No Finding" if variant == "multilabel" and number < 2 else label
                rows.append(f"{file},{labels},{label}{number},{label}{number}")
    if variant:
        (folder / "manifest.csv").write_text("\n".join(rows))


def pack(folder: Path, name: str) -> None:
    """Archive a populated folder with its modification times, but without keys, settings, logs and random ballast."""

    def without_secrets(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        is_omitted = member.name.endswith(("/certs", ".log", ".toml", "/key.pem", ".key", "store/reserve"))
        return None if is_omitted else member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    RECORDINGS.mkdir(exist_ok=True)
    with tarfile.open(RECORDINGS / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        archive.add(folder, ".", filter=without_secrets)


def unpack(name: str, folder: Path) -> None:
    """Extract a recording, and issue fresh certificates."""
    with tarfile.open(RECORDINGS / f"{name}.tar.xz") as archive:
        archive.extractall(folder, filter="tar")
    record_heartbeat(folder / "site/store")  # or the aggregator would pause, as after an outage
    certificates = folder / "certs"
    init_authority(certificates, trust_domain="datavector.local")
    issue_aggregator(certificates, server_names=["localhost", "127.0.0.1"])
    if (folder / "ca.crt").exists():
        issue_releases(certificates)
    for hospital in HOSPITALS:
        issue_hospital(certificates, hospital)
