"""An aggregator and hospitals, each of which can run the code of any commit."""

from __future__ import annotations

import json
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aggregator.embedded.registry import REGISTRY_FILE
from aggregator.store.files import Store
from datavector.apps.demo.deployment import write_toml
from tests.harness.forking import start
from tests.integration.processes import ENVIRONMENT, ROOT, Aggregator, Process, policy_file

POLICY = {"baseModelRef": "tiny", "trigger": {"minHospitals": 2, "quietPeriodSeconds": 0}}
EPOCHS = {"east": 8}  # enough to stop east during training; the others train for 4
EVALUATOR = "evaluator"  # the hospital that only evaluates
USAGE_EXIT_CODE = 2  # for an unknown or missing flag


class Command(Process):
    """A running `datavector` command from a given checkout."""

    def __init__(self, checkout: Path, arguments: tuple[str | Path, ...], log: Path) -> None:
        self.log = log
        log.parent.mkdir(parents=True, exist_ok=True)
        environment = ENVIRONMENT | {"PYTHONPATH": str(Path(__file__).with_name("startup")) if checkout == ROOT else ""}
        module = "tests.released.tiny_networks" if checkout == ROOT else "datavector"
        self._process = start(module, *arguments, code=checkout, output=log, environment=environment, folder=log.parent)


@dataclass
class Deployment:
    """The files and processes of an aggregator and its hospitals.

    Attributes:
        shared: `certs`, `base` and `data/<hospital>`, which are read-only.
        folder: `site/store`, `<hospital>/state`, and a log of each command.
    """

    shared: Path
    folder: Path
    exit_stack: ExitStack

    def start(self, checkout: Path, *arguments: str | Path, log: str) -> Command:
        """Start a command, which is killed at teardown if it is still running."""
        command = Command(checkout, arguments, self.folder / f"{log}.log")
        self.exit_stack.callback(command.clear)
        return command

    def start_aggregator(self, checkout: Path, **policy: Any) -> Aggregator:
        """Start the aggregator on its store. Reading resources through the result needs the current code."""
        folder = self.folder / "site"
        folder.mkdir(exist_ok=True)
        (folder / "policy.yaml").write_text(policy_file(POLICY | policy))
        settings: dict[str, Any] = {
            "store": folder / "store",
            "policy": folder / "policy.yaml",
            "base": self.shared / "base",
            "listen": "127.0.0.1:0",
            "tls": self._tls("aggregator"),
            "limits": {"poll_seconds": 1},
        }
        if self.signs_releases:
            settings["signing"] = {name: path for name, path in self._tls("releases").items() if name != "ca"}
        write_toml(folder / "aggregator.toml", settings)
        process = self.start(checkout, "aggregator", "--config", folder / "aggregator.toml", log="site")
        return Aggregator(process, Store(folder / "store"), process.wait_for("listening on ").split()[0])

    def run_hospital(self, checkout: Path, name: str, address: str, *command: str | Path, seed: int = 0) -> Command:
        """Start a hospital's command, with a configuration that every release accepts."""
        config = self.folder / name / "agent.toml"
        config.parent.mkdir(exist_ok=True)
        settings = {
            "hospital": name,
            "aggregator": address,
            "state": config.parent / "state",
            "tls": self._tls(name),
            "data": {"path": self.shared / "data" / name},
            "training": {"epochs": EPOCHS.get(name, 4), "seed": seed},
        }
        if name == "guest":
            settings |= {"visits": {"guarantee": 0.9}, "data": {"path": self.shared / "data/guest/manifest.csv"}}
        if name == EVALUATOR:
            settings["training"] = {"enabled": False}
        write_toml(config, settings)
        return self.start(checkout, *command, "--config", config, log=f"{name}-{command[0]}")

    def evaluate(self, checkout: Path, name: str, address: str) -> str:
        """Run a hospital's federated evaluation, and return the output."""
        return self._run_first_supported(checkout, name, address, ("agent", "--tasks-only"), ("agent", "--once"))

    def withdraw(self, checkout: Path, name: str, address: str) -> str:
        """Withdraw a hospital's vectors, and return the output."""
        return self._run_first_supported(checkout, name, address, ("withdraw",), ("withdraw", "--yes"))

    def predict(self, checkout: Path, *model: str) -> list[dict[str, Any]]:
        """Return the predictions for an image of each class: of the folder `release`, unless `model` names another."""
        images = sorted(path.relative_to(self.folder) for path in self.folder.glob("data/centre/*/*00a.png"))
        model = model or (*self.trust, "release")
        output = self.start(checkout, "predict", *model, *images, log="predict").succeed()
        return [json.loads(line) for line in output.splitlines() if line.startswith("{")]

    @property
    def trust(self) -> tuple[str, ...]:
        """The flags that verify the signature of the folder `release`, if it has one."""
        return ("--ca", "ca.crt") if self.signs_releases else ()

    @property
    def signs_releases(self) -> bool:
        """Whether the aggregator signs its releases."""
        return (self.shared / "certs/releases.crt").exists()

    def _run_first_supported(self, checkout: Path, name: str, address: str, *commands: tuple[str, ...]) -> str:
        """Run the first of these commands that the checkout supports: not every release has every flag."""
        for command in commands:
            process = self.run_hospital(checkout, name, address, *command)
            if process.wait() != USAGE_EXIT_CODE:
                break
        return process.succeed()

    def _tls(self, name: str) -> dict[str, Path]:
        certificates = self.shared / "certs"
        return {
            "certificate": certificates / f"{name}.crt",
            "key": certificates / f"{name}.key",
            "ca": certificates / "ca.crt",
        }


def stored_resources(deployment: Deployment) -> list[dict[str, Any]]:
    """Return the aggregator's resources as raw JSON, which is readable whichever release wrote them."""
    with closing(sqlite3.connect(deployment.folder / "site/store" / REGISTRY_FILE)) as registry:
        return [json.loads(body) for (body,) in registry.execute("SELECT body FROM objects")]
