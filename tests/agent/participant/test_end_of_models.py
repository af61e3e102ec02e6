"""Each way to hear of a model's end, against each kind of model that a hospital derives from a release."""

import shutil
import socket
from contextlib import suppress

import pytest

from agent.settings import Training
from agent.transport.disclosure_ledger import EntryKind
from datavector.config import write_toml
from datavector.errors import AlreadyWithdrawn, DataVectorError
from datavector.release.personalised import is_personalised, release_of
from tests.integration.processes import Process

FETCHED, PERSONALISED = KINDS = ["fetched", "personalised"]


class Holder:
    """A hospital that holds each kind of model, and can go back to that state."""

    def __init__(self, hospital, folder, caplog):
        self.hospital = hospital
        self.state = hospital.agent.state
        (self.state.root / ".datavector-agent").touch()
        self._folder = folder
        self._caplog = caplog
        self._downloads = folder / "downloads"
        hospital.configure(personalised_model=True)
        self._agent = hospital.agent
        names = {"aggregator", "state", "tls", "personalised_model"}
        settings = hospital.agent.settings.model_dump(include=names)
        write_toml(folder / "agent.toml", settings | {"data": {"path": hospital.folder, "consent.consent": "yes"}})
        hospital.run_once()
        self.command("release", "fetch", "--output=downloads/fetched")
        self.watch(until="current: ")
        self.version = self.served
        assert is_personalised(self.version)
        for kept in (self.state.root, self._downloads):
            shutil.copytree(kept, f"{kept}.kept", symlinks=True)

    @property
    def served(self):
        return (self.state.personalised / "current").resolve().name

    def command(self, *arguments, exit_code=0):
        process = Process([*arguments, "--config=agent.toml"], self._folder / "command.log")
        assert process.wait() == exit_code, process.output

    def follow(self, *arguments, until):
        process = Process([*arguments, "--config=agent.toml"], self._folder / "command.log")
        try:
            process.wait_for(until)
        finally:
            process.terminate()

    def watch(self, until="installed release: "):
        self.follow("release", "fetch", "--watch", "--output=downloads/watched", "--set=log_level=debug", until=until)

    def start_on_a_used_port(self):
        with socket.create_server(("127.0.0.1", 0)) as server:
            self.command("agent", f"--set=metrics_port={server.getsockname()[1]}", exit_code=2)

    def ways(self):
        once = ("agent", "--once")
        serve = ("serve", self.state.personalised, "--listen=127.0.0.1:0")
        return {
            "a poll": lambda: self.hospital.run(2),
            "--once": self.hospital.run_once,
            "a start without images": lambda: self.command(*once, "--set=data.path=gone", exit_code=1),
            "a start that fails at once": lambda: self.command(*once, "--set=datasheet=gone", exit_code=2),
            "an unknown setting": lambda: self.command(*once, "--set=data.only.consent=yes", exit_code=2),
            "the watcher": self.watch,
            "serve --config": lambda: self.follow(*serve, until="listening on "),
        }

    def survivors_of(self, *steps):
        """Return the kinds that are left after these steps. A fetched release is the user's, and gets a warning."""
        for kept in (self.state.root, self._downloads):
            shutil.rmtree(kept)
            shutil.copytree(f"{kept}.kept", kept, symlinks=True)
        self.hospital.agent = self._agent
        self.hospital.restart()
        self._caplog.clear()
        (self._folder / "command.log").write_text("")
        for step in steps:
            with suppress(AlreadyWithdrawn):
                step()
        log = self._caplog.text + (self._folder / "command.log").read_text()
        is_left = {
            FETCHED: f"STOP USING {self._downloads / 'fetched'}" not in log,
            PERSONALISED: (self.state.personalised / self.version).exists(),
        }
        return [kind for kind in KINDS if is_left[kind]]


@pytest.fixture
def north(members, tmp_path, caplog):
    return Holder(members[0], tmp_path, caplog)


def test_every_way_to_hear_of_a_revocation_ends_every_kind_of_model(north, members, make_a_trip):
    def carry_bundles():
        for _ in range(2):  # the question, and the answer
            with suppress(DataVectorError):
                make_a_trip()

    members[1].agent.client.withdraw("")
    assert north.survivors_of(lambda: north.command("agent", "--preflight")) == KINDS
    assert north.survivors_of(lambda: north.command("check", north.hospital.folder)) == KINDS
    ways = north.ways() | {
        "release fetch": lambda: north.command("release", "fetch", "--output=downloads/fetched", exit_code=1),
        "a start without its port": north.start_on_a_used_port,
        "a bundle": carry_bundles,
    }
    assert {name: north.survivors_of(way) for name, way in ways.items()} == {name: [] for name in ways}


def test_withdrawal_without_a_terminal_needs_yes(north):
    north.command("withdraw", exit_code=2)
    assert (north.state.ledger.decisions(), (north.state.personalised / "current").is_dir()) == ([], True)


def test_own_withdrawal_ends_every_kind_of_model_of_its_base_model(north):
    assert (
        north.survivors_of(lambda: north.command("withdraw", "--yes", f"--base=sha256:{64 * '0'}"))[-1] == PERSONALISED
    )
    assert north.survivors_of(lambda: north.command("withdraw", "--yes", "--set=visits.a_day=1")) == []


def test_own_withdrawal_ends_the_personalised_model_of_a_release_that_stays(members, consenting, tmp_path, caplog):
    hospital = consenting("west")
    hospital.configure(training=Training(enabled=False, device="cpu"))
    west = Holder(hospital, tmp_path, caplog)

    def withdraw_and_crash():
        west.state.ledger.decide(EntryKind.WITHDRAWAL)

    ways = west.ways() | {
        "withdraw": lambda: west.command("withdraw", "--yes"),
        "rejoin": lambda: west.command("rejoin"),
    }
    table = {name: west.survivors_of(withdraw_and_crash, way) for name, way in ways.items()}
    assert table == {name: [FETCHED] for name in ways}

    west.survivors_of(ways["withdraw"], ways["--once"])
    assert west.served == release_of(west.version)
    west.survivors_of(ways["withdraw"], ways["rejoin"], ways["--once"], ways["serve --config"])
    assert is_personalised(west.served)
