"""A restore keeps the restored releases, and no documented rollback undoes a withdrawal."""

import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from aggregator.control.publishing import finalise_release
from aggregator.control.reconciler import Reconciler
from aggregator.embedded.main import open_registry, run
from aggregator.embedded.registry import SqliteRegistry
from aggregator.embedded.status import print_status
from aggregator.receiver.deny_list import DenyList
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, Phase
from aggregator.settings import AggregatorSettings, Signing, load_aggregator_settings
from aggregator.store.backup import restore, save
from aggregator.store.backup_target import TargetError
from aggregator.store.deny_list import parse_deny_list, sync_deny_list
from aggregator.store.files import Store
from aggregator.store.inbox import View
from aggregator.store.restore_hold import mark_hospitals, predates_restore
from datavector.errors import NotReady
from datavector.release.verify import verify_release
from datavector.wire.v1.exchange_pb2 import (
    FileInfo,
    SentVector,
    UploadFinal,
    UploadOpen,
    UploadRequest,
    VectorInfo,
    WithdrawReply,
    WithdrawRequest,
)
from tests.peers.serving import (
    ROOT,
    InProcessJobRunner,
    Serving,
    announce,
    make_settings,
    make_store,
    policy_for_base,
    serve,
    write_random_vector,
)


@pytest.fixture
def store(tmp_path, small_base, deliver) -> Store:
    """A store that serves a version of north and south. It is backed up to `target`, and copied to `store-before`."""
    store = make_store(tmp_path / "store", small_base)
    with closing(open_registry(store.root)) as registry:
        registry.set_policies([hasty_policy(small_base)])
        for hospital in ("north", "south"):
            registry.add(deliver(store, small_base, hospital))
        reconcile(store, registry)
    save(str(tmp_path / "target"), store.root, keep_days=30)
    shutil.copytree(store.root, tmp_path / "store-before", symlinks=True)
    assert is_served(store)
    return store


def hasty_policy(base) -> MergePolicy:
    """A policy whose updates have one merge, and wait for nobody."""
    return policy_for_base(base, generations={"most": 0, "waitSeconds": 0})


def reconcile(store: Store, registry: SqliteRegistry) -> None:
    Reconciler(store, registry, InProcessJobRunner(store.root)).reconcile()


def start(store: Store, base) -> dict[str, Phase]:
    """Reconcile as a starting aggregator does. Return the versions' phases."""
    with closing(open_registry(store.root)) as registry:
        registry.set_policies([hasty_policy(base)])
        reconcile(store, registry)
        return {version.name: version.status.phase for version in registry.versions()}


def is_served(store: Store) -> bool:
    return (store.root / "releases" / "small").exists()


def lose_and_restore(store: Store) -> None:
    shutil.rmtree(store.root)
    restore(str(store.root.with_name("target")), store.root, at=None, if_empty=True)


def run_documented_block(page: str, mentioning: str, folder: Path) -> None:
    """Run a shell block of a page as it is written."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    (block,) = (block for block in blocks if mentioning in block)
    subprocess.run(["sh", "-c", block], cwd=folder, check=True)


def replay(client, *bases, **fields) -> None:
    """Repeat an agent's withdrawals: by default there are none."""
    request = WithdrawRequest(base_digests=[base.digest for base in bases], **fields)
    client.unary("RepeatWithdrawal", request, WithdrawReply)


def awaited(serving: Serving) -> list[str]:
    """Reconcile, and return the hospitals that the policy's status names."""
    serving.reconcile()
    condition = serving.registry.by_name(MergePolicy)["small"].condition("ConsentConfirmed")
    return [name for name in ("north", "south", "west") if name in condition.message]


@pytest.fixture
def restored(store, small_base, authority) -> Iterator[Serving]:
    lose_and_restore(store)
    start(store, small_base)
    with serve(store, make_settings(authority)) as serving:
        yield serving


def test_nobody_gets_a_model_until_every_contributor_has_repeated_its_withdrawals(
    restored, small_base, connect, capsys, tmp_path
):
    north, south, west = (connect(restored.address, name) for name in ("north", "south", "west"))
    (version,) = restored.registry.by_name(ModelVersion)
    replay(south, small_base)
    assert awaited(restored) == ["north"]
    assert not is_served(restored.store)
    (policy,) = restored.registry.policies()
    assert (policy.condition("ModelAvailable").reason, policy.status.served_version) == ("HospitalsNotHeard", None)
    print_status(restored.store.root)
    assert re.search("arrived: north.*unconfirmed/HOSPITAL", capsys.readouterr().out, re.DOTALL)
    for client in (south, west):
        reply = client.poll("small", [version])
        assert (reply.version, reply.revoked, reply.awaits_withdrawals) == ("", [], False)
        with pytest.raises(NotReady, match="north"):
            client.describe_release("small", allow_none=True)
        for name, source in (("weights.safetensors", "weights_of"), ("release.json", "release")):
            with pytest.raises(NotReady, match="north"):
                client.fetch(FileInfo(name=name, size=1), tmp_path / name, **{source: version})

    replay(north, small_base)
    assert awaited(restored) == []
    assert is_served(restored.store)
    assert south.describe_release("small").version == version
    assert south.poll("small").version == version


def test_only_a_replay_for_the_base_model_confirms_a_hospital(restored, small_base, connect):
    north = connect(restored.address, "north")
    other_base = f"sha256:{'0' * 64}"
    assert north.poll("small", repeats_withdrawals=True).awaits_withdrawals
    north.withdraw(preview=True)
    north.preview_erasure([], [], sends_replacement=True)
    north.withdraw(other_base)
    north.unary("RepeatWithdrawal", WithdrawRequest(base_digests=[other_base]), WithdrawReply)  # its other agent
    assert awaited(restored) == ["north", "south"]
    replay(north, small_base)
    assert awaited(restored) == ["south"]
    assert not north.poll("small").awaits_withdrawals


def test_repeated_withdrawal_revokes_the_withheld_model(restored, small_base, connect):
    sent = [SentVector(base_digest=small_base.digest, sha256=sha256) for _, sha256 in restored.store.blobs()]
    replay(connect(restored.address, "south"), small_base)
    replay(connect(restored.address, "north"), sent=sent)
    assert awaited(restored) == []
    assert [version.status.phase for version in restored.registry.versions()] == [Phase.REVOKED]
    assert not is_served(restored.store)


@pytest.mark.parametrize("decision", ["withdrawal", "consent"])
def test_team_decides_for_a_hospital_that_cannot_connect(restored, small_base, connect, decision):
    replay(connect(restored.address, "north"), small_base)
    assert awaited(restored) == ["south"]
    if decision == "consent":
        (restored.store.root / "unconfirmed" / "south").unlink()
    else:
        (vector,) = (vector for vector in restored.registry.vectors() if vector.spec.hospital == "south")
        restored.registry.withdraw(vector)
    assert awaited(restored) == []
    assert is_served(restored.store) == (decision == "consent")


def test_merge_goes_on_and_does_not_displace_a_model_whose_contributors_have_answered(
    store, small_base, authority, connect, deliver
):
    served = (store.root / "releases" / "small").resolve().name
    for hospital in ("east", "west"):
        (store.root / "seen" / hospital).touch()
    (store.root / "restored").touch()
    with serve(store, make_settings(authority)) as serving:
        for hospital in ("east", "west"):
            serving.registry.add(deliver(store, small_base, hospital))
        for hospital in ("north", "south", "east"):
            (store.root / "unconfirmed" / hospital).unlink()
        north = connect(serving.address, "north")
        assert awaited(serving) == ["west"]
        newest = serving.release()
        assert "west" in newest.hospitals
        assert north.describe_release("small").version == served
        assert is_served(store)
        with pytest.raises(NotReady, match="west"):
            north.describe_release("small", newest=True)
        replay(connect(serving.address, "west"), small_base)
        serving.reconcile()
        assert north.describe_release("small").version == newest.name


@pytest.mark.parametrize("has_started", [False, True], ids=["before the receiver starts", "after it"])
def test_vectors_in_a_restored_backup_are_not_new_in_a_cohort(store, small_base, deliver, authority, has_started):
    with closing(open_registry(store.root)) as registry:
        for hospital in ("east", "west"):
            registry.add(deliver(store, small_base, hospital))
        Reconciler(store, registry, InProcessJobRunner(store.root)).publish()
    save(str(store.root.with_name("target")), store.root, keep_days=30)  # a merge with them may have followed
    lose_and_restore(store)
    if has_started:
        with serve(store, make_settings(authority)):
            pass
    assert len(start(store, small_base)) == 1
    assert View.read(store.root).policies[0].status.training.top_ups == 2


def test_vector_that_is_sent_again_after_a_restore_is_not_new_in_a_cohort(restored, small_base, connect, tmp_path):
    def send(hospital: str, *, sent_before: bool) -> None:
        path = write_random_vector(tmp_path / hospital, small_base, seed=len(hospital))
        info = announce(path, small_base, sequence=2)
        client = connect(restored.address, hospital)
        info.sent_before = sent_before
        client.send_upload(upload_messages(path, info))

    send("west", sent_before=True)
    send("north", sent_before=False)
    restored.reconcile()
    assert len(restored.registry.versions()) == 1
    assert restored.registry.policies()[0].status.update.missing_vectors == 1

    held = restored.store.presumed_merged()
    save(str(tmp_path / "target"), restored.store.root, keep_days=30)
    restore(str(tmp_path / "target"), tmp_path / "again", at=None, if_empty=False)
    (tmp_path / "again/restored").unlink()
    assert (len(held), Store(tmp_path / "again").presumed_merged()) == (3, held)


def test_only_a_restore_makes_a_repeated_upload_count_as_merged(store):
    now = int(time.time())
    assert not predates_restore(store, True, now - 60)
    (store.root / "restored").touch()
    mark_hospitals(store)
    calls = ((True, None), (False, None), (False, now - 60), (False, now + 3600))
    assert [predates_restore(store, *call) for call in calls] == [True, False, True, False]


def upload_messages(path: Path, info: VectorInfo) -> Iterator[bytes]:
    yield UploadRequest(open=UploadOpen(vector=info)).SerializeToString()
    yield UploadRequest(chunk=path.read_bytes()).SerializeToString()
    yield UploadRequest(final=UploadFinal(size=info.size, sha256=info.sha256)).SerializeToString()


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


@pytest.mark.parametrize("lost", ["1/model.onnx", "labels.txt", "release.json", ""])
def test_incomplete_release_is_rebuilt(store, small_base, lost):
    path = (store.root / "releases" / "small" / lost).resolve()
    subprocess.run(["rm", "-r", path], check=True)
    assert [*start(store, small_base).values()] == [Phase.READY]
    assert verify_release((store.root / "releases" / "small").resolve(), None).ok


@pytest.mark.parametrize("outdated", ["model.sig", "SHA256SUMS", "release.json"])
def test_backup_that_mixes_two_states_of_a_release_is_signed_again(store, small_base, authority, outdated):
    store.signing = Signing(certificate=authority / "releases.crt", key=authority / "releases.key")
    start(store, small_base)
    (version,) = View.read(store.root).versions
    earlier = store.release(version.name)
    finalise_release(version, store, {"purpose": "Another one."})
    shutil.copyfile(earlier / outdated, store.release(version.name) / outdated)
    save(str(store.root.with_name("target")), store.root, keep_days=30)
    lose_and_restore(store)
    assert not verify_release(store.release(version.name), authority / "ca.crt").ok
    start(store, small_base)
    assert verify_release(store.release(version.name), authority / "ca.crt").ok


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
    async def serve_nothing(_receiver, _port, *background) -> None:
        for coroutine in background:
            coroutine.close()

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
