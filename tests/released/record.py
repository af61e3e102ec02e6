"""Record releases: `make record RECORD="a886d71 a886d71-cases"`. recording.py describes the result.

The commit's own code writes everything, with its default recipe. This runs under pytest, for its fork server.
"""

import csv
import io
import json
import os
import shutil
import subprocess
import tarfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from aggregator.resources.update import StepName
from aggregator.resources.version import newest_served
from datavector.utils.fs import sha256_file, write_json
from devcluster.ports import free_port
from tests.datavector.apps.pacs.pacs import Pacs, expire_quiet_period, spooled_files
from tests.files.dicom import write_dicom
from tests.integration.processes import ROOT, Aggregator, until
from tests.released.deployment import (
    AIR_GAPPED,
    EPOCHS,
    EVALUATOR,
    NO_AGGREGATOR,
    REJOINED,
    WITHOUT_IDS,
    Deployment,
    stored_resources,
    thresholds_of,
)
from tests.released.recording import (
    DELETED_LIST,
    HOSPITALS,
    MEMBERS,
    PERSONALISED_MODEL,
    PERSONALISING_AGENT,
    RECORDINGS,
    SIMULATION,
    write_bundle_keys,
)
from tests.released.tiny_networks import DIMENSIONS, DINOV2

# Close enough for the out-of-distribution detector of a tiny network to pass its self-test.
COLOURS = {"keratosis": (190, 110, 70), "nevus": (160, 110, 90)}
SAMPLES_PER_CLASS = 40
TINY_DINOV2 = ("--architecture", DINOV2, "--weights=random", "--size=42")
TINY_TIMM = (
    "--architecture=timm/test_vit", "--weights=random", "--size=32", "--model-arg=depth=2", "--model-arg=embed_dim=16",
    "--model-arg=num_heads=2", "--model-arg=patch_size=8", "--model-arg=init_values=0.1",
)  # fmt: skip
BASE_MODELS = {  # by variant
    "": TINY_DINOV2,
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
        aggregator = deployment.start_aggregator(expectedMembers=("north", "south") if variant else MEMBERS)
        interrupt_east_and_withdraw_west(deployment, aggregator)
        if variant:
            finish_model(deployment, aggregator, ("north", "south"))
        else:
            run_study(deployment, aggregator)
        evaluate_and_fetch(deployment, aggregator)
        if variant == "offline":
            exchange_bundles(deployment)
        elif variant == "cases":
            receive_studies(deployment)
        elif not variant:
            deployment.start(*SIMULATION, "--rows", "merged", log="simulate").succeed()
            write_answers(deployment)
        resource = deployment.start("base", "import", "base", "--store", "site/store", log="import").succeed()
        (tmp_path / "base.yaml").write_text(resource)
        back_up(deployment)
        pack(tmp_path, name, contents(tmp_path))
        if not variant:
            with recording_addition(tmp_path, name):
                open_erasures(deployment)
                write_answers(deployment)
                back_up(deployment)


def check_out(commit: str, folder: Path) -> Path:
    """Extract a commit's code. It gains the tiny network, accepts the far deadline, and waits for no export."""
    with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["git", "-C", ROOT, "archive", commit]))) as files:
        files.extractall(folder, filter="data")
    with (folder / "datavector/backbones/dinov2.py").open("a") as source:
        source.write(f"DINOV2_CONFIGS[{DINOV2!r}] = Dinov2Config(**{DIMENSIONS})\n")
    with (folder / "agent/consent/guard.py").open("a") as source:
        source.write("SECOND_LOOK_SECONDS = 0\n")
    commands = folder / "agent/commands.py"
    commands.write_text(commands.read_text().replace("max=366", f"max={FAR_DEADLINE_DAYS}"))
    return folder


def set_up(deployment: Deployment, variant: str) -> None:
    """Write the images, the base model and the certificates. These last as long as their CA, for the bundles' sake."""
    folder = deployment.folder
    for seed, owner in enumerate((*HOSPITALS, "reference")):
        write_images(folder / "data" / owner, seed, variant)
    for owner in () if variant else (WITHOUT_IDS, "east", "centre", "reference"):
        (folder / "data" / owner / "manifest.csv").unlink()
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
    """Write the samples, and a manifest. The images consist of nine squares, so that they compress well."""
    random = np.random.default_rng(seed)
    rows = ["file,label,patient,study,modality"]
    for label, colour in COLOURS.items():
        (folder / label).mkdir(parents=True)
        for number in range(SAMPLES_PER_CLASS):
            for view in "ab" if variant == "cases" else "a":
                squares = (colour + random.normal(0, 25, (3, 3, 3))).clip(0, 255).astype(np.uint8)
                file = f"{label}/{label}{number:02}{view}.png"
                Image.fromarray(squares).resize((42, 42), Image.Resampling.NEAREST).save(folder / file)
                labels = "No Finding" if variant == "multilabel" and number < 2 else label
                rows.append(f"{file},{labels},{label}{number},{label}{number},XC")
    (folder / "manifest.csv").write_text("\n".join(rows))


def connect(deployment: Deployment, aggregator: Aggregator, name: str, *command: str) -> None:
    deployment.run_hospital(name, aggregator.address, *(command or ("agent", "--once"))).succeed()


def interrupt_east_and_withdraw_west(deployment: Deployment, aggregator: Aggregator) -> None:
    stopped = deployment.run_hospital("east", aggregator.address, "agent")
    stopped.wait_for("epoch 1 of")
    stopped.terminate()
    assert f"epoch {EPOCHS['east']} of" not in stopped.output
    connect(deployment, aggregator, "west")
    connect(deployment, aggregator, "west", "withdraw", "--yes")


def finish_model(deployment: Deployment, aggregator: Aggregator, members: Sequence[str]) -> None:
    """Run the members' agents until a model of them all is served, and nothing more happens."""
    agents = [deployment.run_hospital(name, aggregator.address, "agent") for name in members]

    def is_finished() -> bool:
        assert [agent.output for agent in agents if agent.ended] == []
        phases = {resource.get("status", {}).get("phase") for resource in stored_resources(deployment)}
        assert "Failed" not in phases
        served = newest_served(aggregator.versions().values())
        if not served or served.hospitals != tuple(members) or aggregator.status().update.is_running:
            return False
        last_line_at = max(process.log.stat().st_mtime for process in (*agents, aggregator.process))
        return "Pending" not in phases and time.time() - last_line_at > QUIET_SECONDS

    until(is_finished, "a finished model", process=aggregator.process, interval=0.5)
    for agent in agents:
        assert agent.terminate() == 0, agent.output


def run_study(deployment: Deployment, aggregator: Aggregator) -> None:
    """Build two models, with objections, erasures, a withdrawal and new pseudonyms before, between and after them."""
    for name in MEMBERS:
        change_setting(deployment, name, "training.max_retrains_per_day", 99)  # the whole study takes minutes
    change_setting(deployment, "north", "data.consent.consent", "yes")
    with editing_manifest(deployment, "north") as rows:
        for row in rows:
            row["consent"] = "yes"
        rows[1] |= {"patient": rows[0]["patient"], "consent": "no"}  # beside a yes
        rows.append({"patient": rows[2]["patient"], "consent": "no"})  # from a list of opt-outs
    roles = {"north": {"objects in one of two rows": rows[0]["patient"], "opted out": rows[2]["patient"]}, "south": {}}
    finish_model(deployment, aggregator, MEMBERS)

    roles["north"]["erased after a test"] = erase(deployment, aggregator, "north", "test", days=28)
    roles["north"]["erased after training"] = erase(deployment, aggregator, "north", "training", days=28)
    roles["south"]["erased after training"] = erase(deployment, aggregator, "south", "training", days=28)
    connect(deployment, aggregator, REJOINED, "withdraw", "--yes")
    connect(deployment, aggregator, REJOINED, "rejoin")
    change_setting(deployment, REJOINED, "training.seed", 1)
    with editing_manifest(deployment, "north") as rows:  # south's export goes on listing its erased patient
        rows[:] = [row for row in rows if row["patient"] != roles["north"]["erased after training"]]
    finish_model(deployment, aggregator, MEMBERS)

    roles["north"]["objected after training"] = objector = find_patient(deployment, "north", "training")
    with editing_manifest(deployment, "north") as rows:
        next(row for row in rows if row["patient"] == objector)["consent"] = "no"
    connect(deployment, aggregator, "north")
    connect(deployment, aggregator, "south", *PERSONALISING_AGENT)
    with editing_manifest(deployment, "south") as rows:
        pseudonyms = {row["patient"]: f"P{1000 + 7 * number}" for number, row in enumerate(rows)}
        for row in rows:
            row["patient"] = pseudonyms[row["patient"]]
    write_json(deployment.folder / "pseudonyms.json", pseudonyms)
    write_json(deployment.folder / "roles.json", roles)


def evaluate_and_fetch(deployment: Deployment, aggregator: Aggregator) -> None:
    """The evaluator validates the served model. South then personalises and fetches it."""
    served = newest_served(aggregator.versions().values())
    write_json(deployment.folder / "members-thresholds.json", thresholds_of(aggregator.store.release(served.name)))
    connect(deployment, aggregator, EVALUATOR)
    assert (deployment.folder / EVALUATOR / "state/evaluation.html").is_file()
    aggregator.wait_for_evaluation(served.name, *served.status.evaluation.hospitals, EVALUATOR)
    connect(deployment, aggregator, "south", *PERSONALISING_AGENT)
    connect(deployment, aggregator, "south", "release", "fetch", "--output", "release")
    assert aggregator.process.terminate() == 0, aggregator.process.output
    for file, model in {"predictions": (*deployment.trust, "release"), "personalised": PERSONALISED_MODEL}.items():
        (deployment.folder / f"{file}.jsonl").write_text("\n".join(map(json.dumps, deployment.predict(*model))))


def open_erasures(deployment: Deployment) -> None:
    """North has sent the replacement for an erasure. The update waits for the rejoined hospital's own."""
    aggregator = deployment.start_aggregator(expectedMembers=MEMBERS)
    roles = deployment.read_json("roles.json")
    for name in ("north", REJOINED):
        patient = erase(deployment, aggregator, name, "training", days=FAR_DEADLINE_DAYS)
        roles.setdefault(name, {})["being erased"] = patient
    aggregator.wait_for_step(StepName.COLLECTING)
    connect(deployment, aggregator, "north")
    until(lambda: "north" in (aggregator.status().update.delivered or ()), "north's replacement")
    assert aggregator.process.terminate() == 0, aggregator.process.output
    write_json(deployment.folder / "roles.json", roles)


def change_setting(deployment: Deployment, hospital: str, name: str, value: str | int) -> None:
    path = deployment.folder / hospital / "settings.json"
    settings = json.loads(path.read_text()) if path.exists() else {}
    write_json(path, settings | {name: value})


def read_manifest(deployment: Deployment, hospital: str) -> list[dict[str, str]]:
    return [*csv.DictReader((deployment.folder / "data" / hospital / "manifest.csv").read_text().splitlines())]


@contextmanager
def editing_manifest(deployment: Deployment, hospital: str) -> Iterator[list[dict[str, str]]]:
    rows = read_manifest(deployment, hospital)
    yield rows
    with (deployment.folder / "data" / hospital / "manifest.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, [*rows[0]])
        writer.writeheader()
        writer.writerows(rows)


def find_patient(deployment: Deployment, hospital: str, use: str) -> str:
    """Return the ID of a patient who is still in use, and was only ever used for `use`."""
    answers = deployment.look_up_all(hospital, (row["patient"] for row in read_manifest(deployment, hospital)))
    return next(
        patient
        for patient, answer in answers.items()
        if answer["patient"]["uses"] == [use]
        and not answer["is_erased"]
        and all(image["is_admitted"] for image in answer["patient"]["images"])
    )


def erase(deployment: Deployment, aggregator: Aggregator, hospital: str, use: str, days: int) -> str:
    """Erase a patient who was used for `use`, and return the ID."""
    patient = find_patient(deployment, hospital, use)
    connect(deployment, aggregator, hospital, "patient", "erase", patient, f"--within={days}", "--yes")
    return patient


def write_answers(deployment: Deployment) -> None:
    """Ask every hospital for every ID that any export has had, and for one that none has had."""
    first_ids = [f"{label}{number}" for label in COLOURS for number in range(SAMPLES_PER_CLASS)]
    other_ids = {"south": deployment.read_json("pseudonyms.json").values(), WITHOUT_IDS: ["nevus00a"]}
    answers = {
        name: deployment.look_up_all(name, [*first_ids, *other_ids.get(name, ()), "stranger"])
        for name in (*MEMBERS, "west", "east", EVALUATOR)
    }
    write_json(deployment.folder / "patient-show.json", answers)


def back_up(deployment: Deployment) -> None:
    deployment.start("backup", "--store", "site/store", "--to", "backup", log="backup").succeed()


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


def contents(folder: Path) -> list[Path]:
    """Return the paths to record: all but keys, settings, logs and random ballast."""

    def is_omitted(path: Path) -> bool:
        is_key = path.is_file() and b"PRIVATE KEY" in path.read_bytes()
        is_certificate = path.is_relative_to(folder / "certs")
        return is_key or is_certificate or str(path).endswith((".log", ".toml", "/reserve"))

    return [path for path in sorted(folder.rglob("*")) if not is_omitted(path)]


@contextmanager
def recording_addition(folder: Path, name: str) -> Iterator[None]:
    """Archive what the block changes in the folder, with a list of what it deletes."""

    def fingerprints() -> dict[Path, tuple[int, str]]:
        return {
            path: (path.lstat().st_mtime_ns, sha256_file(path) if path.is_file() else "") for path in contents(folder)
        }

    before = fingerprints()
    yield
    deleted = sorted(before.keys() - contents(folder), reverse=True)
    (folder / DELETED_LIST).write_text("".join(f"{path.relative_to(folder)}\n" for path in deleted))
    pack(folder, f"additions/{name}", (path for path, now in fingerprints().items() if before.get(path) != now))


def pack(folder: Path, name: str, paths: Iterable[Path]) -> None:
    """Archive paths with their modification times, but without their owner."""

    def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(RECORDINGS / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        for path in paths:
            archive.add(path, f"./{path.relative_to(folder)}", recursive=False, filter=without_owner)
