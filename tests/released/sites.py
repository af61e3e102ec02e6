"""An aggregation site and hospitals, each of which runs the code of any commit."""

from __future__ import annotations

import json
import os
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aggregator.embedded.registry import REGISTRY_FILE
from aggregator.store.files import Store
from datavector.demo.deployment import write_toml
from tests.forking import start
from tests.integration.processes import ENVIRONMENT, Aggregator, Process, policy_file

POLICY = {"baseModelRef": "tiny", "trigger": {"minHospitals": 2, "quietPeriodSeconds": 0}}
EPOCHS = {"east": 20}  # so many that its training can be stopped in the middle; the others have 4
USAGE = 2  # the exit code of a command that is given a flag it does not know, or lacks one


class Command(Process):
    """A running `datavector` command of some code."""

    def __init__(self, code: Path, arguments: tuple[str | Path, ...], log: Path) -> None:
        self.log = log
        log.parent.mkdir(parents=True, exist_ok=True)
        environment = ENVIRONMENT | {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        self._process = start(
            "datavector", *arguments, code=code, output=log, environment=environment, folder=log.parent
        )


@dataclass
class Place:
    """All that a site and its hospitals have on disk, and what runs of it.

    Attributes:
        shared: `certs`, `base` and `data/<hospital>`, which nobody changes.
        folder: `site/store`, `<hospital>/state`, and a log of each command.
    """

    shared: Path
    folder: Path
    running: ExitStack

    def start(self, code: Path, *arguments: str | Path, log: str) -> Command:
        """Starts a command that is killed at the end, if it still runs then."""
        command = Command(code, arguments, self.folder / f"{log}.log")
        self.running.callback(command.clear)
        return command

    def site(self, code: Path, **policy: Any) -> Aggregator:
        """Starts the aggregation site on its store. What the result tells of objects needs today's code."""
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
        if self.signs:
            settings["signing"] = {name: path for name, path in self._tls("releases").items() if name != "ca"}
        write_toml(folder / "aggregator.toml", settings)
        process = self.start(code, "aggregator", "--config", folder / "aggregator.toml", log="site")
        return Aggregator(process, Store(folder / "store"), process.wait_for("listening on ").split()[0])

    def hospital(self, code: Path, name: str, address: str, *command: str | Path, seed: int = 0) -> Command:
        """Starts a command of a hospital, with a configuration that every release understands."""
        config = self.folder / name / "agent.toml"
        config.parent.mkdir(exist_ok=True)
        settings = {
            "hospital": name,
            "aggregator": address,
            "state": config.parent / "state",
            "tls": self._tls(name),
            "data": {"path": self.shared / "data" / name},
            "training": {"epochs": EPOCHS.get(name, 4), "batch_size": 8, "seed": seed},
        }
        write_toml(config, settings)
        return self.start(code, *command, "--config", config, log=f"{name}-{command[0]}")

    def visit(self, code: Path, name: str, address: str) -> str:
        """Has a hospital look at what there is. Returns what it prints."""
        return self._first_known(code, name, address, ("agent", "--tasks-only"), ("agent", "--once"))

    def withdraw(self, code: Path, name: str, address: str) -> str:
        """Takes a hospital's vectors back. Returns what that prints."""
        return self._first_known(code, name, address, ("withdraw",), ("withdraw", "--yes"))

    @property
    def signs(self) -> bool:
        """True if the site signs its releases."""
        return (self.shared / "certs/releases.crt").exists()

    def _first_known(self, code: Path, name: str, address: str, *commands: tuple[str, ...]) -> str:
        """Runs the first of these commands that the code knows: not every release has every flag."""
        for command in commands:
            process = self.hospital(code, name, address, *command)
            if process.wait() != USAGE:
                break
        return process.succeed()

    def _tls(self, name: str) -> dict[str, Path]:
        certificates = self.shared / "certs"
        return {
            "certificate": certificates / f"{name}.crt",
            "key": certificates / f"{name}.key",
            "ca": certificates / "ca.crt",
        }


def stored(place: Place) -> list[dict[str, Any]]:
    """The objects that the site has stored, as JSON data: readable whichever release wrote them."""
    with closing(sqlite3.connect(place.folder / "site/store" / REGISTRY_FILE)) as registry:
        return [json.loads(body) for (body,) in registry.execute("SELECT body FROM objects")]
