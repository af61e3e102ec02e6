"""Downloading releases: a single fetch, and a watched folder that follows the served release."""

import json
import logging
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from agent.releases import watch
from agent.releases.confirmation import write_confirmation
from agent.releases.download import verify_download
from agent.releases.fetch import fetch_release
from agent.releases.triton import Triton
from agent.runtime import Agent, open_agent
from agent.settings import AgentSettings, Tls
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.upload import upload
from aggregator.settings import Signing
from datavector.artifacts.base_model import BaseModelFolder
from datavector.commands.inference import verify
from datavector.errors import (
    CertificateError,
    Denied,
    InternalError,
    NotFound,
    NotReady,
    ReleaseError,
    TryAgain,
    Unreachable,
    UsageError,
)
from datavector.inference.predict import Model
from datavector.pki.authority import init_authority, issue_aggregator, issue_releases
from datavector.release import CONFIRMATION_FILE, DESCRIPTION_FILE, LABELS_FILE, MODEL_FILE
from datavector.release.checksums import write_checksums
from datavector.release.rejections import lift_rejection, write_rejection
from datavector.release.verify import verify_release
from datavector.utils.fs import write_json
from datavector.wire.v1.exchange_pb2 import FileInfo
from tests.aggregator.receiver.evaluating_hospital import Hospital
from tests.peers.model_server import FakeTriton
from tests.peers.serving import Serving, announce, policy_for_base, write_random_vector


@pytest.fixture
def settings_for(authority: Path, tmp_path: Path) -> Iterator[Callable[[str], AgentSettings]]:
    """A factory for the settings of the read-only client `serving`. Restores the signal handlers afterwards."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    tls = Tls(certificate=authority / "serving.crt", key=authority / "serving.key", ca=authority / "ca.crt")
    yield lambda address: AgentSettings(aggregator=address, state=tmp_path / "state", tls=tls)
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def aggregator(start_receiver: Callable[..., Serving], small_base: BaseModelFolder) -> Serving:
    """An aggregator that merges after every upload."""
    receiver = start_receiver(small_base)
    trigger = {"together": 1, "quietPeriodSeconds": 0}
    receiver.registry.set_policies(
        [policy_for_base(small_base, trigger=trigger, generations={"most": 0, "waitSeconds": 0})]
    )
    receiver.publish()
    return receiver


@pytest.fixture
def upload_vectors(
    aggregator: Serving, connect: Callable[..., Client], small_base: BaseModelFolder, tmp_path: Path
) -> Callable[..., None]:
    """A function that uploads a random vector for each hospital, `upload_vectors("north", "south")`."""

    def upload_all(*hospitals: str) -> None:
        for hospital in hospitals:
            vector = write_random_vector(tmp_path / hospital, small_base, seed=len(hospital) + ord(hospital[0]))
            upload(connect(aggregator.address, hospital), vector, announce(vector, small_base))

    return upload_all


def wait_for(condition: Callable[[], object], description: str) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, description
        time.sleep(0.02)


def test_watch_removes_revoked_release_and_downloads_next_one(
    aggregator, upload_vectors, connect, settings_for, authority, tmp_path, monkeypatch, capfd
):
    monkeypatch.setattr(watch, "POLL_SECONDS", 0.1)
    ca = authority / "ca.crt"
    output = tmp_path / "serving"
    current = output / "current"
    store_link = aggregator.store.release("small")
    settings = settings_for(aggregator.address)

    def scenario() -> None:
        try:
            wait_for((output / ".datavector-watch").exists, "the watch has started")
            assert not current.exists()
            upload_vectors("north", "south")
            first = aggregator.release().name
            wait_for(current.exists, "the first release is downloaded")
            assert (current.readlink().name, store_link.readlink().name) == (first, first)
            assert verify_release(current, ca).ok
            connect(aggregator.address, "south").withdraw()
            aggregator.reconcile()
            wait_for(lambda: not current.is_symlink(), "the revoked release is gone")
            wait_for(
                lambda: [path.name for path in output.iterdir()] == [".datavector-watch"],
                "the revoked release's files are deleted",
            )
            confirmed = json.loads((output / ".datavector-watch").read_bytes())["confirmed"]
            assert datetime.now(UTC) - datetime.fromisoformat(confirmed) < timedelta(hours=1)
            assert not store_link.is_symlink()
            upload_vectors("west")
            second = aggregator.release().name
            wait_for(current.exists, "the second release is downloaded")
            assert (current.readlink().name, store_link.readlink().name) == (second, second)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(scenario)
        watch.watch_releases(settings, output, partial(verify, ca=ca))
        future.result()
    assert f"{current} is removed: small-" in capfd.readouterr().out


def test_watch_unloads_release_from_triton_if_revoked_during_next_download(
    aggregator, upload_vectors, connect, settings_for, authority, tmp_path, monkeypatch, capfd
):
    monkeypatch.setattr(watch, "POLL_SECONDS", 0.1)
    output = tmp_path / "serving"
    fetch = Client.fetch
    downloading = Event()
    erased = Event()
    (output / "models").mkdir(parents=True)  # Triton was started first
    triton = FakeTriton(output / "models")

    def fetch_slowly(client: Client, info: FileInfo, target: Path, **options: Any) -> Path:
        if triton.ready("small", 1) and info.name == MODEL_FILE:
            downloading.set()
            wait_for(erased.is_set, "the first release is erased during the download")
        return fetch(client, info, target, **options)

    def scenario() -> None:
        try:
            upload_vectors("north", "south")
            aggregator.release()
            wait_for(lambda: triton.ready("small", 1), "the first release is served")
            upload_vectors("west")
            aggregator.release()
            wait_for(downloading.is_set, "the second release is being downloaded")
            connect(aggregator.address, "south").withdraw()
            wait_for(lambda: not list((output / "models").iterdir()), "the first release is deleted")
            assert not triton.ready("small", 1)
            assert not (output / "current").is_symlink()
            erased.set()
        finally:
            erased.set()
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(Client, "fetch", fetch_slowly)
    settings = settings_for(aggregator.address).model_copy(update={"metrics_port": triton.port})
    verify_signed = partial(verify, ca=authority / "ca.crt")
    address = f"localhost:{triton.port}"
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(scenario)
        watch.watch_releases(settings, output, verify_signed, triton=address)
        future.result()
    triton.stop()
    assert f"metrics cannot be served on port {triton.port}" in capfd.readouterr().out, (
        "a port conflict does not end the watch"
    )
    with pytest.raises(UsageError, match="models is for a Triton"):
        watch.watch_releases(settings, output, verify_signed)


def test_watch_has_no_link_while_the_release_is_rejected(aggregator, upload_vectors, settings_for, tmp_path, caplog):
    upload_vectors("north", "south")
    version = aggregator.release().name
    output = tmp_path / "serving"
    output.mkdir()
    settings = settings_for(aggregator.address)
    with open_agent(settings, reading=True) as agent:

        def is_linked():
            changes = [watch._poll(agent, output, lambda _: None, None, newest=False) for _ in range(2)]
            assert (changes[1], (output / version / MODEL_FILE).is_file()) == (False, True)
            return (output / "current").is_symlink()

        for _ in range(2):  # before the download, and after it
            write_rejection(agent.state.personalised, version, "it is worse than chance")
            assert not is_linked()
            lift_rejection(agent.state.personalised, version)
            assert is_linked()
        write_rejection(agent.state.personalised, version, "it is worse than chance")
    fetch_release(settings, tmp_path / "model", lambda _: None)
    assert f"DO NOT SERVE {tmp_path / 'model'}" in caplog.text


@pytest.mark.parametrize(("days", "limit", "is_served"), [(6, 7, True), (8, 7, False), (8, 0, True)])
def test_triton_serves_nothing_after_a_week_without_contact(
    aggregator, upload_vectors, connect, settings_for, tmp_path, days, limit, is_served
):
    upload_vectors("north", "south")
    aggregator.release()
    output = tmp_path / "serving"
    (output / "models").mkdir(parents=True)
    server = FakeTriton(output / "models")
    with open_agent(settings_for(aggregator.address), reading=True) as agent:
        triton = Triton(f"localhost:{server.port}", "", output / "models", lambda *_: None, Mock(), limit)

        def poll(client):
            watch._remove_revoked(agent, client, output / "current", triton)
            return bool(triton.releases)

        watch._poll(agent, output, lambda _: None, triton, newest=False)
        assert poll(agent.client)
        write_json(output / CONFIRMATION_FILE, {"confirmed": (datetime.now(UTC) - timedelta(days)).isoformat()})
        with pytest.raises(Unreachable):
            poll(connect("localhost:1", patience_seconds=0))
        assert bool(triton.releases) == is_served
        assert poll(agent.client)
    server.stop()


def test_revocation_polling_does_not_restart_slow_download(
    aggregator, upload_vectors, settings_for, authority, tmp_path, monkeypatch
):
    monkeypatch.setattr(watch, "POLL_SECONDS", 0.1)
    output = tmp_path / "serving"
    fetch = Client.fetch
    fetched = list[str]()

    def fetch_slowly(client: Client, info: FileInfo, target: Path, **options: Any) -> Path:
        def slow_progress(done: int, total: int) -> None:
            time.sleep(0.2)
            options["on_progress"](done, total)

        fetched.append(info.name)
        return fetch(client, info, target, **{**options, "on_progress": slow_progress})

    def scenario() -> None:
        try:
            wait_for((output / "current").exists, "the release has arrived")
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(Client, "fetch", fetch_slowly)
    upload_vectors("north", "south")
    aggregator.release()
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(scenario)
        watch.watch_releases(settings_for(aggregator.address), output, partial(verify, ca=authority / "ca.crt"))
        future.result()
    assert len(fetched) == len(set(fetched)) > 1


def test_error_in_revocation_poll_during_download_ends_watch(
    aggregator, upload_vectors, settings_for, tmp_path, monkeypatch
):
    remove_revoked = watch._remove_revoked
    polls = list[Path]()

    def fail_second(agent: Agent, client: Client, current: Path, *args: Any) -> None:
        polls.append(current)
        if len(polls) > 1:
            raise PermissionError(current)
        remove_revoked(agent, client, current, *args)

    monkeypatch.setattr(watch, "POLL_SECONDS", 0.1)
    monkeypatch.setattr(watch, "_remove_revoked", fail_second)
    upload_vectors("north", "south")
    aggregator.release()
    with pytest.raises(PermissionError):
        watch.watch_releases(settings_for(aggregator.address), tmp_path / "serving", lambda _: time.sleep(0.5))


def test_fetch_rejects_release_modified_at_aggregator(aggregator, upload_vectors, settings_for, authority, tmp_path):
    upload_vectors("north", "south")
    folder = aggregator.store.release(aggregator.release().name)
    (folder / LABELS_FILE).write_text("b\na\n")
    write_checksums(folder)
    with pytest.raises(ReleaseError, match="does not verify"):
        fetch_release(settings_for(aggregator.address), tmp_path / "model", partial(verify, ca=authority / "ca.crt"))
    assert not (tmp_path / "model").exists()


def test_refetch_keeps_policy_and_warns_of_revoked_release(
    aggregator, upload_vectors, connect, settings_for, authority, small_base, large_base, tmp_path, capsys
):
    fetch = partial(fetch_release, verify=partial(verify, ca=authority / "ca.crt"))
    upload_vectors("north", "south")
    version = aggregator.release().name
    fetch(settings_for(aggregator.address), tmp_path / "model")
    aggregator.registry.set_policies([policy_for_base(small_base), policy_for_base(large_base)])
    aggregator.publish()
    fetch(settings_for(aggregator.address), tmp_path / "model")
    with pytest.raises(NotFound, match="there are 2 policies: large, small; name one: --set policy=NAME"):
        fetch(settings_for(aggregator.address), tmp_path / "another")
    connect(aggregator.address, "south").withdraw()
    aggregator.reconcile()
    with pytest.raises(NotReady, match="policy 'small' has no Ready version"):
        fetch(settings_for(aggregator.address), tmp_path / "model")
    assert f"STOP USING {tmp_path / 'model'}: {version} is revoked" in capsys.readouterr().out


@pytest.fixture
def poll_watch(aggregator, upload_vectors, settings_for, authority, tmp_path):
    """A function that polls once for the folder `serving`, which already has the served release."""
    upload_vectors("north", "south")
    aggregator.release()
    output = tmp_path / "serving"
    output.mkdir()
    (output / ".datavector-watch").touch()
    with open_agent(settings_for(aggregator.address), patience_seconds=0, reading=True) as agent:

        def poll(ca=authority / "ca.crt", verify=verify_download):
            return watch._poll(agent, output, partial(verify, ca=ca), None, newest=False)

        assert poll()
        yield poll


@pytest.fixture
def evaluate_served(aggregator, connect, small_base, tmp_path):
    def evaluate():
        north = Hospital(connect(aggregator.address, "north"), small_base, tmp_path, seed=1)
        report = north.plausible_report(north.client.poll())
        north.tell(report)
        aggregator.reconcile()

    return evaluate


def test_watch_takes_new_thresholds_without_downloading_the_model(
    aggregator, poll_watch, evaluate_served, authority, tmp_path, monkeypatch
):
    current, ca = tmp_path / "serving" / "current", authority / "ca.crt"
    before, inode = Model.open(current, ca), (current / MODEL_FILE).stat().st_ino
    first_state = current.resolve()
    evaluate_served()
    assert [poll_watch(), poll_watch()] == [True, False]
    after = Model.open(current, ca)
    assert after.thresholds == Model.open(aggregator.store.release("small"), ca).thresholds != before.thresholds
    assert (after.version, (current / MODEL_FILE).stat().st_ino) == (before.version, inode)
    assert verify_release(current, ca).ok
    assert verify_release(first_state, ca).ok, "a reader may still be using it"
    monkeypatch.setattr("datavector.release.states.GRACE_NS", 0)
    assert not poll_watch()
    assert [path.parent for path in current.parent.rglob(DESCRIPTION_FILE)] == [current.resolve()]


@pytest.mark.parametrize("command", ["fetch", "watch"])
def test_download_completes_the_state_that_it_began_with(
    aggregator, poll_watch, evaluate_served, settings_for, authority, tmp_path, monkeypatch, caplog, command
):
    fetch = Client.fetch

    def evaluate_and_fetch(*arguments, **options):
        monkeypatch.setattr(Client, "fetch", fetch)
        evaluate_served()
        return fetch(*arguments, **options)

    output = tmp_path / "serving" / "current"
    shutil.rmtree(output.resolve())
    output.unlink()
    monkeypatch.setattr(Client, "fetch", evaluate_and_fetch)
    state = aggregator.store.release("small").resolve()
    if command == "watch":
        poll_watch()
    else:
        fetch_release(settings_for(aggregator.address), output, partial(verify_download, ca=authority / "ca.crt"))
    assert state != aggregator.store.release("small").resolve()
    assert (output / "model.sig").read_bytes() == (state / "model.sig").read_bytes()
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [warning for warning in warnings if "no agent uses these" not in warning] == []


@pytest.mark.parametrize("ending", ["grace period", "revocation"])
def test_watch_keeps_the_previous_version_for_its_readers(
    aggregator, poll_watch, upload_vectors, connect, authority, tmp_path, monkeypatch, ending
):
    current = tmp_path / "serving" / "current"
    previous = current.resolve()
    upload_vectors("west")
    aggregator.release()
    assert [poll_watch(), poll_watch()] == [True, False]
    assert current.resolve() != previous
    assert verify_release(previous, authority / "ca.crt").ok
    if ending == "revocation":
        connect(aggregator.address, "south").withdraw()
        aggregator.reconcile()
    else:
        monkeypatch.setattr("datavector.release.states.GRACE_NS", 0)
    poll_watch()
    assert not previous.exists()


def test_watch_keeps_its_release_if_the_update_is_not_signed(aggregator, poll_watch, authority, tmp_path):
    release = aggregator.store.release("small")
    with (release / DESCRIPTION_FILE).open("a") as file:
        file.write("\n")
    write_checksums(release)
    with pytest.raises(TryAgain, match="does not verify"):
        poll_watch()
    assert verify_release(tmp_path / "serving" / "current", authority / "ca.crt").ok


def test_watch_removes_release_that_is_revoked_during_its_update(
    aggregator, poll_watch, evaluate_served, connect, tmp_path, monkeypatch
):
    def revoke(_release, ca):
        connect(aggregator.address, "south").withdraw()
        aggregator.reconcile()
        wait_for(lambda: not (tmp_path / "serving" / "current").is_symlink(), "the revoked release is gone")

    evaluate_served()
    poll_watch(verify=revoke)
    assert [path.name for path in (tmp_path / "serving").iterdir()] == [".datavector-watch"]


def test_signature_of_a_new_ca_reaches_the_watched_folder(aggregator, poll_watch, tmp_path):
    new_ca = init_authority(tmp_path / "new-ca")
    signer = issue_releases(new_ca.parent)
    aggregator.store.signing = Signing(certificate=signer, key=signer.with_suffix(".key"))
    (aggregator.store.release("small") / "model.sig").unlink()
    assert not poll_watch(), "the signed copy stays"
    aggregator.publish()
    assert poll_watch(new_ca)
    assert verify_release(tmp_path / "serving" / "current", new_ca).ok
    aggregator.publish()
    assert not poll_watch(new_ca)


def test_watch_survives_aggregator_errors_and_logs_them_once(aggregator, settings_for, tmp_path, monkeypatch, capfd):
    polls = []
    poll = watch._poll

    def fail_first(agent: Agent, output: Path, *args: object, newest: bool) -> bool:
        polls.append(output)
        if len(polls) < 3:
            raise InternalError("the aggregator failed on this call", remedy="tell it")
        os.kill(os.getpid(), signal.SIGTERM)
        return poll(agent, output, *args, newest=newest)

    monkeypatch.setattr(watch, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(watch, "_poll", fail_first)
    watch.watch_releases(settings_for(aggregator.address), tmp_path / "serving", verify=lambda _: None)
    assert capfd.readouterr().out.count("the aggregator failed on this call") == 1


LAPSES = {  # the receiver's name, the start of its year of validity in days from now, and what the log says
    "misnamed": ("elsewhere", -1, "not for the name localhost"),
    "expired": ("localhost", -400, "expired on"),
    "not yet valid": ("localhost", 1, "is valid only from"),
    "misnamed and expired": ("elsewhere", -400, "expired on"),
}


@pytest.fixture
def lapsed_receiver(start_receiver, small_base, authority, tmp_path, monkeypatch):
    """A factory for a receiver with one of LAPSES, whose files are in the folder `lapsed`."""

    def start(lapse: str, *, unknown_ca: bool = False, **settings) -> Serving:
        name, days, _ = LAPSES[lapse]
        folder = shutil.copytree(authority, tmp_path / "lapsed")
        with monkeypatch.context() as patch:
            patch.setattr("datavector.pki.certificate.require_valid_at", lambda *_, **__: None)  # so that it starts
            begin = datetime.now(UTC) + timedelta(days=days)
            patch.setattr("datavector.pki.authority.datetime", SimpleNamespace(now=lambda _: begin))
            if unknown_ca:  # another CA of the same name, which the receiver trusts beside the clients' CA
                shutil.rmtree(folder)
                init_authority(folder)
            certificate = issue_aggregator(folder, server_names=[name], days=365)
            if unknown_ca:
                (folder / "ca.crt").write_bytes((folder / "ca.crt").read_bytes() + (authority / "ca.crt").read_bytes())
            files = {"certificate": certificate, "key": certificate.with_suffix(".key"), "ca": folder / "ca.crt"}
            return start_receiver(small_base, **files, **settings)

    return start


@pytest.mark.parametrize("lapse", LAPSES)
def test_restarted_watch_keeps_its_confirmed_release_until_the_receivers_certificate_is_renewed(
    poll_watch, lapsed_receiver, settings_for, authority, tmp_path, monkeypatch, capfd, lapse
):
    output = tmp_path / "serving"
    confirmation = (output / ".datavector-watch").read_bytes()
    receiver = lapsed_receiver(lapse)
    polls = []
    poll = watch._poll

    def renew_before_third_poll(agent, *args, newest):
        polls.append(agent)
        if len(polls) == 3:
            assert (output / ".datavector-watch").read_bytes() == confirmation, "its age fires the alert"
            issue_aggregator(tmp_path / "lapsed", server_names=["localhost"])
        is_due = poll(agent, *args, newest=newest)
        agent.stop.set()
        return is_due

    monkeypatch.setattr(watch, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(watch, "_poll", renew_before_third_poll)
    watch.watch_releases(settings_for(receiver.address), output, partial(verify, ca=authority / "ca.crt"))
    log = capfd.readouterr().out
    assert log.count(LAPSES[lapse][2]) == 1
    assert "polling succeeds again" in log
    assert (output / "current" / MODEL_FILE).is_file()


@pytest.mark.parametrize("lapse", ["misnamed", "expired"])
def test_watch_ends_on_the_receivers_certificate_at_first_contact(lapsed_receiver, settings_for, tmp_path, lapse):
    with pytest.raises(CertificateError, match=LAPSES[lapse][2]):
        watch.watch_releases(settings_for(lapsed_receiver(lapse).address), tmp_path / "new", verify=lambda _: None)


@pytest.mark.parametrize("lapse", ["misnamed", "expired"])
def test_unknown_ca_ends_a_confirmed_watch_whatever_else_is_wrong(lapsed_receiver, settings_for, tmp_path, lapse):
    (output := tmp_path / "serving").mkdir()
    write_confirmation(output)
    receiver = lapsed_receiver(lapse, unknown_ca=True)
    with pytest.raises(CertificateError, match="not to be trusted"):
        watch.watch_releases(settings_for(receiver.address), output, verify=lambda _: None)


def test_denied_client_ends_a_confirmed_watch(start_receiver, small_base, settings_for, tmp_path):
    (output := tmp_path / "serving").mkdir()
    write_confirmation(output)
    (tmp_path / "denied").write_text("serving\n")
    receiver = start_receiver(small_base, deny_list=tmp_path / "denied")
    with pytest.raises(Denied):
        watch.watch_releases(settings_for(receiver.address), output, verify=lambda _: None)


def test_watch_of_a_personalised_folder_outlasts_an_expired_receiver(lapsed_receiver, settings_for, monkeypatch, capfd):
    settings = settings_for(lapsed_receiver("expired").address)
    folder = StateFolder(settings.state).personalised
    (folder / "small-1").mkdir(parents=True)
    write_confirmation(folder)
    poll = watch._poll_for_agent

    def poll_once(agent, *args):
        agent.stop.set()
        poll(agent, *args)

    monkeypatch.setattr(watch, "_poll_for_agent", poll_once)
    watch.watch_releases(settings, folder, verify=lambda _: None)
    assert "expired on" in capfd.readouterr().out


def test_watch_rejects_folder_with_unrelated_files(settings_for, tmp_path):
    (tmp_path / "thesis.txt").touch()
    with pytest.raises(UsageError, match=r"holds other files \(thesis\.txt\)"):
        watch.watch_releases(settings_for("localhost:1"), tmp_path, verify=lambda _: None)


def test_fetch_gives_up_if_aggregator_is_unreachable(settings_for, tmp_path, monkeypatch):
    monkeypatch.setattr("agent.releases.fetch.FETCH_RETRY_SECONDS", 0)
    with pytest.raises(Unreachable, match="localhost:1 is not reachable"):
        fetch_release(settings_for("localhost:1"), tmp_path / "release", verify=lambda _: None)
