"""The aggregator and the hospitals of a recording, as processes."""

import json
import re
import sqlite3
from collections.abc import Iterable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aggregator.embedded.registry import REGISTRY_FILE
from aggregator.store.files import Store
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.config import write_toml
from datavector.release.lineage import read_description, thresholds
from devcluster.pages import page
from devcluster.ports import free_port
from tests.harness.forking import start
from tests.integration.processes import ENVIRONMENT, ROOT, Aggregator, Process, policy_file

POLICY = {
    "trigger": {"minHospitals": 2, "quietPeriodSeconds": 0},
    "retentionDays": 3650,  # or a recording would lose its withdrawn vectors and revoked versions after 30 days
}
EPOCHS = {"east": 8}  # enough to stop east during training; the others train for 4
EVALUATOR = "evaluator"  # the hospital that only evaluates
REJOINED = "harbour"  # has withdrawn, rejoined and uploaded again
WITHOUT_IDS = "hill"  # has class folders, and no manifest
AIR_GAPPED = ("island", "valley")
NO_AGGREGATOR = "localhost:1"  # for commands that contact nobody


class Command(Process):
    """A running `datavector` command from the checkout `code`."""

    def __init__(self, code: Path, arguments: tuple[str | Path, ...], log: Path) -> None:
        self.log = log
        environment = ENVIRONMENT | {"PYTHONPATH": ""}
        module = "tests.released.tiny_networks" if code == ROOT else "datavector"
        self._process = start(module, *arguments, code=code, output=log, environment=environment, folder=log.parent)


@dataclass
class Deployment:
    """The files and processes of an aggregator and its hospitals.

    Attributes:
        folder: what recording.py lists, `certs`, and a log of each command.
        code: the checkout that runs. Only record.py gives another than this one.
    """

    folder: Path
    exit_stack: ExitStack
    code: Path = ROOT

    @property
    def base(self) -> Path:
        """The base model of the policy: the successor, once `upgrade_base` has made it."""
        return self.folder / ("base-2" if (self.folder / "base-2/base.json").exists() else "base")

    def upgrade_base(self) -> None:
        """Create the successor with the manual's command. Random weights stand in for published ones."""
        (command,) = re.findall(r"\$ datavector (base upgrade .+)", page("docs/upgrading.md"))
        arguments = (*command.split(), "--epochs=4")
        attempt = self.start(*arguments, log="upgrade")
        if attempt.wait():
            assert "give --weights" in attempt.output
            self.start(*arguments, "--weights=random", log="upgrade").succeed()

    def start(self, *arguments: str | Path, log: str) -> Command:
        """Start a command, which is killed at teardown if it is still running."""
        command = Command(self.code, arguments, self.folder / f"{log}.log")
        self.exit_stack.callback(command.clear)
        return command

    def start_aggregator(self, **policy: Any) -> Aggregator:
        """Start the aggregator on its store, with these changes to its policy."""
        folder = self.folder / "site"
        folder.mkdir(exist_ok=True)
        base_name = json.loads((self.base / "base.json").read_text())["name"]
        (folder / "policy.yaml").write_text(policy_file({"baseModelRef": base_name, **POLICY, **policy}))
        settings: dict[str, Any] = {
            "store": folder / "store",
            "policy": folder / "policy.yaml",
            "base": self.base,
            "listen": "127.0.0.1:0",
            "tls": self._tls("aggregator"),
            "limits": {"poll_seconds": 1},
        }
        if self.signs_releases:
            settings["signing"] = {name: path for name, path in self._tls("releases").items() if name != "ca"}
        else:
            settings["unsigned"] = True
        write_toml(folder / "aggregator.toml", settings)
        process = self.start("aggregator", "--config", folder / "aggregator.toml", log="site")
        return Aggregator(process, Store(folder / "store"), process.wait_for("listening on ").split()[0])

    def run_hospital(self, name: str, address: str, *command: str | Path) -> Command:
        """Start a command with a hospital's settings."""
        config = self.folder / name / "agent.toml"
        config.parent.mkdir(exist_ok=True)
        settings: dict[str, Any] = {
            "hospital": name,
            "aggregator": address,
            "state": config.parent / "state",
            "tls": self._tls(name),
            "data": {"path": self.folder / "data" / name},
            "training": {"epochs": EPOCHS.get(name, 4), "seed": 0},
        }
        if self.code == ROOT:  # the upgrade table asks this of hospitals without patient IDs
            settings["data"]["one_image_per_patient"] = True
        if name == EVALUATOR:
            settings["training"] = {"enabled": False}
        if self.medium(name).is_dir():
            settings["offline_dir"] = self.medium(name)
        if (recorded := config.with_name("settings.json")).exists():
            for setting, value in json.loads(recorded.read_text()).items():
                section, _, key = setting.partition(".")
                settings[section][key] = value
        write_toml(config, settings)
        return self.start(*command, "--config", config, log=f"{name}-{command[0]}")

    def medium(self, name: str) -> Path:
        """The folder with an air-gapped hospital's offline bundles."""
        return self.folder / name / "medium"

    def relay(self, name: str, address: str) -> str:
        """Deliver an air-gapped hospital's bundle, and return the output."""
        return self.run_hospital("north", address, "relay", self.medium(name)).succeed()

    def look_up(self, name: str, patient: str) -> dict[str, Any]:
        """Return what a hospital's `patient show` says."""
        return self.look_up_all(name, [patient])[patient]

    def look_up_all(self, name: str, patients: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return the answer for each ID, with paths relative to `folder`."""
        output = self.run_hospital(name, NO_AGGREGATOR, "patient", "show", "\n".join(patients), "--json").succeed()
        return {answer["id"]: answer for answer in json_lines(output.replace(f"{self.folder}/", ""))}

    def read_json(self, path: str) -> Any:
        return json.loads((self.folder / path).read_text())

    def predict(self, *model: str) -> list[dict[str, Any]]:
        """Return the results for an image of each class, and then for a foreign one if the recording has that."""
        results = []
        for pattern in ("data/centre/*/*00a.png", "data/foreign.png"):  # a case-level model takes a call as one case
            if images := sorted(path.relative_to(self.folder) for path in self.folder.glob(pattern)):
                results += json_lines(self.start("predict", "--format=api", *model, *images, log="predict").succeed())
        return results

    def start_listener(self, pacs_port: int) -> tuple[Command, ArchiveSettings]:
        """Start the DICOM listener with the folder `release`. A study is complete only when the test says so."""
        settings = {
            "spool_dir": self.folder / "pacs",
            "listen": f"127.0.0.1:{free_port()}",
            "quiet_seconds": 3600,
            "senders": {"PACS": "127.0.0.1"},
            "results": {"ae_title": "PACS", "address": f"127.0.0.1:{pacs_port}"},
        }
        write_toml(self.folder / "pacs.toml", settings)
        process = self.start("serve", "release", *self.trust, "--pacs=pacs.toml", "--listen=127.0.0.1:0", log="serve")
        process.wait_for("receiving studies as ")
        return process, ArchiveSettings.model_validate(settings)

    @property
    def trust(self) -> tuple[str, ...]:
        """The flags with which the folder `release` loads."""
        return ("--ca", "ca.crt") if self.signs_releases else ("--unsigned",)

    @property
    def signs_releases(self) -> bool:
        return (self.folder / "certs/releases.crt").exists()

    def _tls(self, name: str) -> dict[str, Path]:
        certificates = self.folder / "certs"
        return {
            "certificate": certificates / f"{name}.crt",
            "key": certificates / f"{name}.key",
            "ca": certificates / "ca.crt",
        }


def json_lines(text: str) -> list[dict[str, Any]]:
    """Parse the lines of JSON in a command's output, or in a file."""
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def thresholds_of(release: Path) -> list[dict[str, float]]:
    """Return each class's thresholds."""
    return [*thresholds(read_description(release)).values()]


def stored_resources(deployment: Deployment) -> list[dict[str, Any]]:
    """Return the aggregator's resources as raw JSON, which is readable whichever release wrote them."""
    with closing(sqlite3.connect(deployment.folder / "site/store" / REGISTRY_FILE)) as registry:
        return [json.loads(body) for (body,) in registry.execute("SELECT body FROM objects")]
