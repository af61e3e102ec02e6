"""A restore keeps the restored releases, and no documented rollback undoes a withdrawal."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

from aggregator.control.publishing import finalise_release
from aggregator.control.reconciler import Reconciler
from aggregator.embedded.main import open_registry, print_status, run
from aggregator.embedded.registry import SqliteRegistry
from aggregator.receiver.deny_list import DenyList
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.version import Phase
from aggregator.settings import AggregatorSettings, Signing, load_aggregator_settings
from aggregator.store.backup import restore, save
from aggregator.store.backup_target import TargetError
from aggregator.store.deny_list import parse_deny_list, sync_deny_list
from aggregator.store.files import Store
from aggregator.store.inbox import View
from aggregator.store.restore_hold import RestoreHold
from datavector.errors import NotReady
from datavector.release.verify import verify_release
from datavector.wire.v1.exchange_pb2 import WithdrawRequest
from tests.peers.serving import ROOT, InProcessJobRunner, make_settings, make_store, policy_for_base, serve


@pytest.fixture
def store(tmp_path, small_base, deliver) -> Store:
    """A store that serves a version of north and south. It is backed up to `target`, and copied to `store-before`."""
    store = make_store(tmp_path / "store", small_base)
    with closing(open_registry(store.root)) as registry:
        for hospital in ("north", "south"):
            registry.add(deliver(store, small_base, hospital))
        reconcile(store, registry)
    save(str(tmp_path / "target"), store.root, keep_days=30)
    shutil.copytree(store.root, tmp_path / "store-before", symlinks=True)
    assert is_served(store)
    return store


def reconcile(store: Store, registry: SqliteRegistry) -> None:
    Reconciler(store, registry, InProcessJobRunner(store.root)).reconcile()


def start(store: Store, base) -> dict[str, Phase]:
    """Reconcile as a starting aggregator does. Return the versions' phases."""
    with closing(open_registry(store.root)) as registry:
        registry.set_policies([policy_for_base(base)])
        reconcile(store, registry)
        return {version.name: version.status.phase for version in registry.versions()}


def is_served(store: Store) -> bool:
    return (store.root / "releases" / "small").exists()


def lose_and_restore(store: Store) -> None:
    shutil.rmtree(store.root)
    restore(str(store.root.with_name("target")), store.root, at=None, if_empty=True)


def end_hold(store: Store, monkeypatch) -> None:
    async def listen() -> None:
        ended = asyncio.Event()
        watching = asyncio.create_task(RestoreHold(store, ended.set).watch())
        await ended.wait()
        watching.cancel()

    assert store.is_on_hold()
    monkeypatch.setattr("aggregator.store.restore_hold.HOLD_DURATION", timedelta())
    asyncio.run(listen())


def run_documented_block(page: str, mentioning: str, folder: Path) -> None:
    """Run a shell block of a page as it is written."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    (block,) = (block for block in blocks if mentioning in block)
    subprocess.run(["sh", "-c", block], cwd=folder, check=True)


def test_restore_pauses_serving_then_names_unconfirmed_hospitals(
    store, small_base, authority, connect, monkeypatch, capsys
):
    lose_and_restore(store)
    (version,) = start(store, small_base)
    assert not is_served(store)
    with serve(store, make_settings(authority)) as serving:
        south = connect(serving.address, "south")
        with pytest.raises(NotReady):
            south.describe_release("small")
        assert not south.poll("small").version
        connect(serving.address, "north").poll("small", [version], trains=False)  # `release fetch` is no agent
        assert serving.registry.policies()[0].condition("ModelAvailable").reason == "Restored"
        (store.root / "restored").unlink()  # three minutes later
        serving.reconcile()
        assert south.describe_release("small").version == version
        assert is_served(store)
        condition = serving.registry.policies()[0].condition("ConsentConfirmed")
        assert (condition.status, condition.reason) == ("False", "HospitalsNotHeard")
        assert ("north" in condition.message, "south" in condition.message) == (True, False)
        print_status(store.root)
        assert condition.message in capsys.readouterr().out
        connect(serving.address, "north").withdraw()
        serving.reconcile()
        assert serving.registry.policies()[0].condition("ConsentConfirmed").status == "True"
        assert not is_served(store)


@pytest.mark.parametrize("decision", ["withdrawal", "consent"])
def test_hold_lasts_until_the_administrator_decides_on_a_denied_hospital(
    store, small_base, authority, connect, decision
):
    lose_and_restore(store)
    sync_deny_list(store.root, parse_deny_list("south"))
    start(store, small_base)
    with serve(store, make_settings(authority)) as serving:
        north = connect(serving.address, "north")
        north.poll("small")
        (store.root / "restored").unlink()  # three minutes later
        serving.reconcile()
        (policy,) = serving.registry.policies()
        assert not is_served(store)
        assert policy.condition("ModelAvailable").reason == "HospitalsNotHeard"
        assert "south" in policy.condition("ConsentConfirmed").message
        assert "south" not in policy.status.waiting_for, "hospitals can read it"
        with pytest.raises(NotReady):
            north.describe_release("small")
        if decision == "consent":
            (store.root / "unconfirmed" / "south").unlink()
        else:
            serving.registry.withdraw(
                next(data_vector for data_vector in serving.registry.vectors() if data_vector.spec.hospital == "south")
            )
        serving.reconcile()
        assert is_served(store) == (decision == "consent")
        assert serving.registry.policies()[0].condition("ConsentConfirmed").status == "True"


def test_agent_that_never_retrains_confirms_consent_after_restore(store, small_base, authority, connect):
    lose_and_restore(store)
    (version,) = start(store, small_base)
    with serve(store, make_settings(authority)) as serving:
        connect(serving.address, "north").poll("small", [version], trains=False, repeats_withdrawals=True)
    assert [marker.name for marker in (store.root / "unconfirmed").iterdir()] == ["south"]


def test_restore_keeps_denials_but_admits_nobody_by_an_outdated_list(store):
    sync_deny_list(store.root, parse_deny_list("west"))
    save(str(store.root.with_name("target")), store.root, keep_days=30)
    lose_and_restore(store)
    deny_list = DenyList(store.root / "denied")
    assert not deny_list.reload(), "south may have been denied since the backup"
    sync_deny_list(store.root, parse_deny_list("south"))
    assert deny_list.reload()
    assert deny_list.entries == {"south", "west"}


def test_restore_keeps_deny_list_of_standalone_aggregator(store):
    (store.root / "denied").write_text("west")
    save(str(store.root.with_name("target")), store.root, keep_days=30)
    lose_and_restore(store)
    assert (store.root / "denied").read_text() == "west"


def test_denial_long_after_restore_starts_no_hold(store, small_base):
    (store.root / "unconfirmed").mkdir()
    subprocess.run(["touch", "-d", "10 minutes ago", "unconfirmed/south"], cwd=store.root, check=True)
    sync_deny_list(store.root, parse_deny_list("south"))
    start(store, small_base)
    assert is_served(store)


@pytest.mark.parametrize("lost", ["1/model.onnx", "labels.txt", "release.json", ""])
def test_incomplete_release_is_rebuilt(store, small_base, lost):
    path = (store.root / "releases" / "small" / lost).resolve()
    subprocess.run(["rm", "-r", path], check=True)
    assert [*start(store, small_base).values()] == [Phase.READY]
    assert verify_release((store.root / "releases" / "small").resolve(), None).ok


@pytest.mark.parametrize("outdated", ["model.sig", "SHA256SUMS", "release.json"])
def test_release_copied_during_update_is_signed_again(store, small_base, authority, outdated):
    store.signing = Signing(certificate=authority / "releases.crt", key=authority / "releases.key")
    start(store, small_base)
    release = (store.root / "releases" / "small").resolve()
    earlier = (release / outdated).read_bytes()
    finalise_release(View.read(store.root).versions[0], store, {"purpose": "Another one."})
    (release / outdated).write_bytes(earlier)
    assert not verify_release(release, authority / "ca.crt").ok
    start(store, small_base)
    assert verify_release(release, authority / "ca.crt").ok


def test_hold_ends_after_the_receiver_has_listened(store, small_base, monkeypatch):
    lose_and_restore(store)
    end_hold(store, monkeypatch)
    start(store, small_base)
    assert is_served(store)


def test_hold_does_not_expire_while_aggregator_is_stopped(store, small_base):
    lose_and_restore(store)
    subprocess.run(["touch", "-d", "10 minutes ago", "restored", "came-back"], cwd=store.root, check=True)
    start(store, small_base)
    assert not is_served(store)


@pytest.mark.parametrize("reconciled", [True, False], ids=["revoked", "stopped before the revocation"])
def test_documented_rollback_keeps_withdrawal(store, small_base, tmp_path, reconciled):
    ResourceView(store.root).withdraw("north", WithdrawRequest())
    if reconciled:
        start(store, small_base)
    run_documented_block("upgrading.md", "store-before", tmp_path)
    assert not is_served(store), "`datavector serve` may be running"
    assert [*start(store, small_base).values()] == [Phase.REVOKED]
    assert [hospital for hospital, _ in store.blobs()] == ["south"]
    assert not store.versions()


def test_documented_manual_restore_pauses_serving(store, small_base, tmp_path):
    run_documented_block("backup-and-restore.md", "touch store/restored", tmp_path)
    assert not is_served(store)
    start(store, small_base)
    assert not is_served(store)


def test_embedded_aggregator_restores_empty_store_at_start(store, authority, tmp_path, monkeypatch):
    async def serve_nothing(_receiver, _port, reconciling) -> None:
        reconciling.close()

    monkeypatch.setattr("aggregator.embedded.main.serve", serve_nothing)
    policy = tmp_path / "policy.yaml"
    policy.write_text(
        "apiVersion: datavector.dev/v1alpha1\nkind: MergePolicy\nmetadata: {name: small}\nspec: {baseModelRef: small}\n"
    )
    settings = {"tls": make_settings(authority).tls, "store": tmp_path / "new", "policy": policy, "unsigned": True}
    with pytest.raises(TargetError):
        run(AggregatorSettings(**settings, restore_from=str(tmp_path / "unmounted")))
    assert not (tmp_path / "new").exists()
    run(AggregatorSettings(**settings, restore_from=str(tmp_path / "target")))
    assert Store(tmp_path / "new").blobs() == store.blobs()


@pytest.mark.parametrize(
    ("value", "expected"), [("copies", "{}/copies"), ("/mnt/copies", "/mnt/copies"), ("s3://a/b", "s3://a/b"), ("", "")]
)
def test_relative_restore_from_resolves_against_settings_file(tmp_path, value, expected):
    file = tmp_path / "aggregator.toml"
    file.write_text(
        f'store = "s"\npolicy = "p"\nrestore_from = "{value}"\ntls = {{certificate = "c", key = "k", ca = "a"}}\n'
    )
    assert load_aggregator_settings(file, {"unsigned": True}).restore_from == expected.format(tmp_path)
    assert load_aggregator_settings(file, {"unsigned": True, "restore_from": "typed"}).restore_from == "typed"
