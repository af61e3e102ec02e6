"""`datavector pin` and `release fetch --version`, on a real store with two finished models."""

import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
import yaml
from typer.testing import CliRunner

from agent.releases import watch
from agent.releases.download import verify_download
from agent.releases.fetch import fetch_release
from agent.releases.fetched import linked_version, versions_in
from agent.runtime import open_agent
from agent.settings import AgentSettings, Tls
from aggregator.control.reconciler import Reconciler
from aggregator.embedded.main import open_registry, run
from aggregator.embedded.registry import pin
from aggregator.embedded.status import print_status, wait_for_update
from aggregator.settings import AggregatorSettings
from aggregator.store.backup import restore, save
from aggregator.store.files import RESTORED_MARKER, Store
from aggregator.store.inbox import Inbox
from aggregator.store.updates import AgentStatus, save_agent
from datavector.commands.main import command_line
from datavector.errors import NotFound, NotReady, UsageError
from tests.integration.processes import until
from tests.peers.serving import InProcessJobRunner, make_settings, policy_for_base


class Study:
    """A receiver whose updates are one merge. The `first` model has north and south, and west joins the `second`."""

    def __init__(self, receiver, base, deliver) -> None:
        self.receiver = receiver
        self.root = receiver.store.root
        self.base = base
        self._deliver = deliver
        self.configure()
        self.first = self.merge("north", "south")
        self.second = self.merge("west")

    def configure(self, **spec) -> None:
        trigger = {"together": 1, "quietPeriodSeconds": 0}
        self.policy = policy_for_base(self.base, trigger=trigger, generations={"most": 0, "waitSeconds": 0}, **spec)
        self.receiver.registry.set_policies([self.policy])
        self.receiver.reconcile()

    def merge(self, *hospitals: str) -> str:
        for hospital in hospitals:
            save_agent(self.receiver.store, "small", hospital, AgentStatus(evaluation_refusal="evaluation.enabled"))
            Inbox(self.root).add(self._deliver(self.receiver.store, self.base, hospital))
        return self.receiver.release().name

    @property
    def linked(self) -> str:
        return (self.root / "releases" / "small").resolve().name


@pytest.fixture
def study(start_receiver, small_base, deliver) -> Study:
    return Study(start_receiver(small_base), small_base, deliver)


@pytest.fixture
def reader(study, authority, tmp_path):
    """The settings of a read-only client. Restores the signal handlers afterwards."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    tls = Tls(certificate=authority / "serving.crt", key=authority / "serving.key", ca=authority / "ca.crt")
    yield AgentSettings(aggregator=study.receiver.address, state=tmp_path / "state", tls=tls)
    for number, handler in handlers.items():
        signal.signal(number, handler)


def fetch(reader, output, version=None) -> str:
    fetch_release(reader, output, partial(verify_download, ca=reader.tls.ca), version=version)
    return versions_in([output])[output]


def follow(reader, output) -> str:
    """Poll once as `release fetch --watch` does, and return the version that its server would load."""
    output.mkdir(exist_ok=True)
    with open_agent(reader, reading=True) as agent:
        watch._poll(agent, output, partial(verify_download, ca=reader.tls.ca), None, newest=False)
    return (output / "current").resolve().name


def test_command_takes_all_clients_back_and_forth(study, reader, tmp_path):
    assert follow(reader, tmp_path / "served") == study.second
    for options, expected in (([], study.first), (["--clear"], study.second)):
        result = CliRunner().invoke(command_line(), ["pin", study.first, "--store", str(study.root), *options])
        assert result.exit_code == 0, result.output
        study.receiver.reconcile()
        assert {study.linked, follow(reader, tmp_path / "served"), fetch(reader, tmp_path / "model")} == {expected}


def test_running_aggregator_follows_the_command_without_another_event(study, authority, reader, tmp_path):
    (tmp_path / "policy.yaml").write_text(yaml.safe_dump(study.policy.dump()))
    served = make_settings(authority)
    settings = AggregatorSettings(
        tls=served.tls, listen=served.listen, store=study.root, policy=tmp_path / "policy.yaml", unsigned=True
    )
    pin(study.root, study.second)

    def scenario() -> None:
        try:
            for version in (study.first, study.second, study.first):
                pin(study.root, version)
                until(lambda version=version: study.linked == version, "the link")
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with study.receiver.stopped(), ThreadPoolExecutor(1) as pool:
        future = pool.submit(scenario)
        run(settings)
        future.result()


def test_pin_outlasts_an_update_a_restart_and_a_restore(study, tmp_path):
    pin(study.root, study.first)
    study.merge("east")
    study.configure()
    assert study.linked == study.first
    save(str(tmp_path / "backups"), study.root, keep_days=1)
    with study.receiver.stopped():
        shutil.rmtree(study.root)
        restore(str(tmp_path / "backups"), study.root, at=None, if_empty=True)
        (study.root / RESTORED_MARKER).unlink()  # as if all hospitals had connected
        with closing(open_registry(study.root)) as registry:
            registry.set_policies([study.policy])
            Reconciler(Store(study.root), registry, InProcessJobRunner(study.root)).reconcile()
    assert study.linked == study.first


def test_policys_field_overrides_the_command(study):
    pin(study.root, study.second)
    study.configure(pinnedVersion=study.first)
    for is_clearing in (False, True):
        with pytest.raises(UsageError):
            pin(study.root, study.first, is_clearing=is_clearing)
    assert study.linked == study.first
    study.configure()
    assert not any(version.pin_source for version in study.receiver.registry.versions())


def test_receiver_ignores_a_revoked_pin_without_the_reconciler(study, reader, connect, tmp_path):
    study.configure(pinnedVersion=study.second)
    connect(study.receiver.address, "west").withdraw()
    assert fetch(reader, tmp_path / "model") == study.first


def test_status_shows_the_pin_and_its_wait_ends_with_the_update(study, capsys):
    pin(study.root, study.first)
    study.receiver.reconcile()
    print_status(study.root)
    assert f"{study.first} is pinned; without the pin, clients get {study.second}" in capsys.readouterr().out
    sentences: list[str] = []
    wait_for_update(study.root, None, 0, sentences.append)
    assert study.second in sentences[-1]


def test_only_versions_that_have_passed_can_be_pinned_or_fetched(study, reader, connect, tmp_path):
    study.configure(gate={})
    held = study.merge("east")
    for name in (held, "small-0123456789"):
        for attempt in (partial(pin, study.root), partial(fetch, reader, tmp_path / "model")):
            with pytest.raises(NotFound, match=f"{study.second}, {study.first}"):
                attempt(name)
    with pytest.raises(NotFound):
        pin(study.root, study.first, is_clearing=True)
    connect(study.receiver.address, "west").withdraw()
    with pytest.raises(NotFound, match="Revoked"):
        fetch(reader, tmp_path / "model", study.second)


def test_fetch_by_name_replaces_nothing_that_a_server_may_follow(study, reader, tmp_path):
    follow(reader, tmp_path / "served")
    fetch(reader, tmp_path / "model")
    for output in ("model", "served", "served/current", f"served/{study.first}"):
        with pytest.raises(UsageError):
            fetch(reader, tmp_path / output, study.first)
    for _ in range(2):  # again, as for a newer report
        assert fetch(reader, tmp_path / "cited", study.first) == study.first
    assert {study.linked, linked_version(tmp_path / "served" / "current")} == {study.second}


def test_fetch_by_name_obeys_the_hold_after_a_restore(study, reader, tmp_path):
    (study.root / RESTORED_MARKER).touch()
    with pytest.raises(NotReady):
        fetch(reader, tmp_path / "model", study.first)


@pytest.mark.parametrize("option", ["--watch", "--newest"])
def test_fetch_by_name_excludes_the_other_choices(option, tmp_path):
    arguments = ["release", "fetch", "--output", str(tmp_path / "model"), "--version", "small-0123456789", option]
    result = CliRunner().invoke(command_line(), arguments)
    assert isinstance(result.exception, UsageError)
