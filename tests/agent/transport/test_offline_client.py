"""Offline bundles between an air-gapped hospital and a real receiver, relayed by a read-only client."""

import hashlib
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.offline_client import OfflineClient
from agent.transport.offline_spool import CALLS
from agent.transport.upload import upload
from aggregator.control.publishing import finalise_release
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    CertificateError,
    DataVectorError,
    Denied,
    DiskFull,
    NotReady,
    ProtocolError,
    Replaced,
    UsageError,
)
from datavector.pki.authority import issue_hospital
from datavector.release.checksums import hash_files
from datavector.release.signature import read_signature
from datavector.release.states import list_states
from datavector.wire.names import PollRequest
from tests.agent.transport.offline_hospital import OfflineHospital, consents, queue_rejoin, queue_withdrawal
from tests.peers.serving import Serving, announce, make_base, write_random_vector


@pytest.fixture
def south(tmp_path: Path, authority: Path, receiver: Serving, connect: Callable[..., Client]) -> OfflineHospital:
    certificates = Path(shutil.copytree(authority, tmp_path / "certificates"))
    return OfflineHospital(tmp_path, certificates, connect(receiver.address, "serving", reading=True))


@pytest.fixture
def vector_file(tmp_path: Path, small_base: BaseModelFolder) -> Path:
    return write_random_vector(tmp_path / "tau", small_base)


def test_relaying_certificate_alone_fetches_base_model(
    south: OfflineHospital, receiver: Serving, small_base: BaseModelFolder, tmp_path
):
    south.relay(south.certificates / "south.crt")
    with south.open_client() as client:
        small, large = sorted(client.describe().policies, key=lambda policy: -len(policy.name))[::-1]
        (policy,) = (candidate for candidate in (small, large) if candidate.name == "small")
        for file in policy.base_files:
            client.fetch(file, tmp_path / file.name, base_digest=policy.base_digest)
            assert (tmp_path / file.name).read_bytes() == (small_base.path / file.name).read_bytes()
    assert not (receiver.store.root / "seen" / "south").exists(), "the hospital has made no call"


def test_call_raises_not_ready_until_bundle_is_relayed(south: OfflineHospital, capsys):
    with (
        south.open_client() as client,
        pytest.raises(NotReady, match="the aggregator has not answered that yet; carry this"),
    ):
        client.describe()
    assert f"{south.bundle} has nothing new: " in capsys.readouterr().out
    south.relay()
    with south.open_client() as client:
        assert client.describe().hospital == "south"


def test_ledger_marks_vector_written_then_sent_once_reply_arrives(
    south: OfflineHospital, receiver: Serving, small_base: BaseModelFolder, vector_file: Path
):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    assert south.ledger_states("vector") == ["sending", "written"]
    south.relay()
    (vector,) = receiver.records.vectors()
    assert (vector.spec.hospital, vector.spec.artifact.size) == ("south", vector_file.stat().st_size)
    assert south.ledger_states("vector") == ["sending", "written"], "the hospital has not read the reply yet"
    with south.open_client() as client:
        assert upload(client, vector_file, announce(vector_file, small_base)).vector == vector.name
    assert south.ledger_states("vector") == ["sending", "written", "sent"]
    assert south.bundle.stat().st_size < vector_file.stat().st_size


def test_retraining_is_offered_only_once_per_merged_model(south: OfflineHospital, start_receiver, connect, tmp_path):
    base = make_base(tmp_path / "base", trained=("head", "mix", "rest"))
    receiver = start_receiver(base, store=tmp_path / "teaching")
    south.relay_client = connect(receiver.address, "serving", reading=True)
    south.sync()
    south.round_trip()
    south.queue_upload(write_random_vector(tmp_path / "south", base, seed=1), base)
    upload(
        connect(receiver.address), path := write_random_vector(tmp_path / "north", base, seed=2), announce(path, base)
    )
    south.relay()
    receiver.release()
    south.relay()
    with south.open_client() as client:
        network = client.poll().network
        client.fetch(network.weights, tmp_path / "start", weights_of=network.version)
        info = announce(path := write_random_vector(tmp_path / "next", base, seed=3), base, sequence=2)
        info.start, info.generation = network.version, network.generation
        assert upload(client, path, info).vector == ""
        assert not client.poll().HasField("network")
    south.relay()
    assert {vector.spec.start for vector in receiver.records.vectors()} == {None, network.version}


def test_unknown_call_in_bundle_does_not_block_other_calls(
    south: OfflineHospital, receiver: Serving, small_base, vector_file, monkeypatch
):
    monkeypatch.setitem(CALLS, "Greet", "a greeting")
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    with south.open_client() as client:
        client._spool.enqueue("Greet", hashlib.sha256(b"hello").hexdigest(), [b"hello"])
    south.relay()
    assert len(receiver.records.vectors()) == 1


def test_release_that_gets_a_new_state_meanwhile_is_bundled_whole(
    south: OfflineHospital, receiver: Serving, connect, small_base, vector_file, tmp_path, monkeypatch
):
    for hospital, seed in (("north", 1), ("west", 2)):
        path = write_random_vector(tmp_path / hospital, small_base, seed=seed)
        upload(connect(receiver.address, hospital), path, announce(path, small_base))
    version = receiver.release()

    def list_after_a_new_state(home: Path) -> list[Path]:
        finalise_release(version, receiver.store, {"purpose": f"Purpose {len(list_states(home))}."})
        return list_states(home)

    monkeypatch.setattr("aggregator.receiver.service.list_states", list_after_a_new_state)
    south.sync()
    south.round_trip()
    south.relay()
    assert len(list_states(receiver.store.release_home(version.name))) > 2
    with south.open_client() as client:
        for file in client.describe_release("small").files:
            client.fetch(file, tmp_path / "model" / file.name)
    assert read_signature(tmp_path / "model", south.certificates / "ca.crt") == hash_files(tmp_path / "model")


def test_vector_is_delivered_once_despite_lost_bundle_and_reply(
    south: OfflineHospital, receiver, small_base, vector_file
):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.bundle.unlink()
    south.sync()
    south.relay()
    south.reply.unlink()
    south.sync()
    south.round_trip()
    assert len(receiver.records.vectors()) == 1
    assert south.ledger_states("vector")[-1] == "sent"


def test_relaying_bundle_twice_is_idempotent_and_older_bundle_is_rejected(
    south, receiver, small_base, vector_file, tmp_path
):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    old = Path(shutil.copy(south.bundle, tmp_path / "old.letter"))
    south.relay()
    south.round_trip()
    assert south.ledger_states("vector")[-1] == "sent"
    queue_withdrawal(south)
    withdrawal = Path(shutil.copy(south.bundle, tmp_path / "withdrawal.letter"))
    south.round_trip()
    queue_rejoin(south)
    other = write_random_vector(tmp_path / "other", small_base, seed=2)
    south.queue_upload(other, small_base, sequence=2)
    south.round_trip()
    assert [vector.has_consent for vector in receiver.records.vectors()].count(True) == 1
    for bundle in (old, withdrawal):
        with pytest.raises(Replaced, match="south has written a newer bundle; deliver that one"):
            south.relay(bundle)
    assert [vector.has_consent for vector in receiver.records.vectors()].count(True) == 1


def test_offline_withdrawal_takes_effect_when_relayed(south, receiver, small_base, vector_file):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.round_trip()
    south.ledger.decide("withdrawal")
    with south.open_client() as client, pytest.raises(NotReady, match="the aggregator has not answered that yet"):
        client.withdraw()
    assert receiver.records.vectors()[0].has_consent
    south.relay()
    assert not receiver.records.vectors()[0].has_consent
    with south.open_client() as client:
        assert client.withdraw().vectors == [receiver.records.vectors()[0].name]
        with pytest.raises(AlreadyWithdrawn):
            upload(client, vector_file, announce(vector_file, small_base))


@pytest.fixture
def withdraw_and_resend(
    south: OfflineHospital, receiver: Serving, small_base: BaseModelFolder, vector_file: Path
) -> Callable[[], None]:
    """Deliver a vector, and return a function that withdraws it, rejoins and queues another one."""
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.round_trip()

    def withdraw_rejoin_upload() -> None:
        queue_withdrawal(south)
        queue_rejoin(south)
        south.queue_upload(
            write_random_vector(vector_file.with_name("other"), small_base, seed=2), small_base, sequence=2
        )

    return withdraw_rejoin_upload


def test_resent_withdrawal_does_not_affect_later_vector(south: OfflineHospital, receiver: Serving, withdraw_and_resend):
    withdraw_and_resend()
    south.relay()
    assert consents(receiver) == [False, True]
    south.reply.unlink()
    south.sync()
    south.round_trip()
    assert consents(receiver) == [False, True]


def test_withdrawal_is_applied_once_if_aggregator_crashes_during_bundle(
    south: OfflineHospital, receiver: Serving, withdraw_and_resend, monkeypatch
):
    withdraw_and_resend()
    with monkeypatch.context() as patched:
        patched.setattr("aggregator.receiver.offline.referenced_files", lambda _: 1 / 0)
        with pytest.raises(DataVectorError):
            south.relay()
    south.round_trip()
    assert consents(receiver) == [False, True]


def test_second_withdrawal_is_not_deduplicated_with_first(
    south: OfflineHospital, receiver: Serving, withdraw_and_resend
):
    withdraw_and_resend()
    south.round_trip()
    queue_withdrawal(south)
    south.relay()
    assert consents(receiver) == [False, False]


def test_withdrawn_vector_is_not_sent_after_rejoin(south: OfflineHospital, receiver: Serving, small_base, vector_file):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.ledger.decide("withdrawal")
    south.ledger.decide("rejoin")
    with (
        south.open_client() as client,
        pytest.raises(AlreadyWithdrawn, match="this vector was withdrawn; train with another"),
    ):
        upload(client, vector_file, announce(vector_file, small_base))
    south.relay()
    assert receiver.records.vectors() == []


def test_ledger_marks_vector_sent_if_delivered_before_withdrawal(south: OfflineHospital, small_base, vector_file):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.relay()
    south.ledger.decide("withdrawal")
    south.sync()
    assert south.ledger_states("vector")[-1] == "sent"


def test_corrupt_spooled_withdrawal_does_not_withdraw_everything(
    south: OfflineHospital, receiver: Serving, withdraw_and_resend
):
    south.ledger.decide("withdrawal", "sha256:" + "0" * 64)
    with south.open_client() as client, pytest.raises(NotReady):
        client.withdraw("sha256:" + "0" * 64)
    (spooled,) = (south.state / "post" / "calls").glob("Withdraw-*/*")
    spooled.write_bytes(b"")
    south.round_trip()
    assert consents(receiver) == [True]


def test_replies_are_separate_per_policy(south: OfflineHospital):
    south.sync()
    south.round_trip()
    south.round_trip()
    with south.open_client() as client:
        assert client.poll("small").poll_seconds
        with pytest.raises(NotReady, match="has not answered that yet"):
            client.poll("large")
    south.round_trip()
    with south.open_client() as client:
        assert client.poll("large").poll_seconds


def test_revocations_are_queried_for_all_held_releases_and_filtered_per_call(
    south: OfflineHospital, receiver, connect, small_base, vector_file
):
    north = connect(receiver.address)
    upload(north, vector_file, announce(vector_file, small_base))
    north.withdraw()
    south.sync()
    south.round_trip()
    for held in (["small-1", "small-2"], ["small-1"]):
        with south.open_client() as client, suppress(NotReady):
            client.poll("small", held)
    south.round_trip()
    with south.open_client() as client:
        assert client.poll("small", ["small-2"]).revoked == ["small-2"], "the aggregator has no record of small-2"


def test_busy_aggregator_leaves_previous_replies_usable(south: OfflineHospital, receiver: Serving, capsys):
    south.sync()
    south.round_trip()
    gate = receiver.receiver._gate
    gate._limits = gate._limits.model_copy(update={"calls": 1})
    south.relay()
    with south.open_client() as client:
        assert client.describe().hospital == "south"
    assert "the aggregator's reply to a question: the aggregator is busy" in capsys.readouterr().out


def test_reply_is_accepted_after_restore_of_aggregator_whose_clock_was_ahead(
    south: OfflineHospital, receiver: Serving, monkeypatch, capsys
):
    with monkeypatch.context() as patched:
        patched.setattr("datavector.pki.sealed_bundle.time.time", lambda: 4e9)
        south.sync()
        south.round_trip()
    (receiver.store.root / "post" / "south.json").unlink()
    south.round_trip()
    assert "is not taken" not in capsys.readouterr().out


def test_withdrawal_removes_queued_vector_from_bundle(south, receiver, small_base, vector_file):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.ledger.decide("withdrawal")
    south.sync()
    assert south.bundle.stat().st_size < vector_file.stat().st_size
    south.relay()
    assert receiver.records.vectors() == []


def test_deny_list_applies_to_relayed_bundles(
    south, start_receiver, small_base, vector_file, connect, tmp_path, capsys
):
    denied = tmp_path / "denied"
    denied.touch()
    receiver = start_receiver(small_base, store=tmp_path / "guarded", deny_list=denied)
    south.relay_client = connect(receiver.address, "serving", reading=True)
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    denied.write_text("south\n")
    south.relay()
    assert receiver.records.vectors() == []
    with south.open_client() as client, pytest.raises(Denied, match="on the deny list"):
        client.describe()
    with pytest.raises(Denied, match="on the deny list"):
        south.relay(south.certificates / "south.crt")


def test_truncated_reply_is_ignored_until_copied_again(south: OfflineHospital, capsys):
    south.sync()
    south.relay()
    complete = south.reply.read_bytes()
    south.reply.write_bytes(complete[:-1000])
    south.sync()
    assert "to-south.letter is not taken: the bundle was modified or truncated in transit; copy it again" in (
        capsys.readouterr().out
    )
    south.reply.write_bytes(complete)
    with south.open_client() as client:
        assert client.describe().hospital == "south"


def test_outdated_reply_is_ignored(south: OfflineHospital, capsys):
    south.sync()
    south.relay()
    old = south.reply.read_bytes()
    south.round_trip()
    south.reply.write_bytes(old)
    south.sync()
    assert "to-south.letter is not taken: a newer one was here before" in capsys.readouterr().out


def test_reply_encrypted_for_another_hospital_is_ignored(south: OfflineHospital, capsys):
    south.relay(south.certificates / "north.crt")
    south.sync()
    assert "to-south.letter is not taken: it is sealed for somebody else" in capsys.readouterr().out


def test_reply_not_signed_by_aggregator_is_ignored(south: OfflineHospital, capsys):
    south.sync()
    shutil.copy(south.bundle, south.reply)
    south.sync()
    assert "to-south.letter is not taken: it is by south; do not trust it" in capsys.readouterr().out


def test_bundle_is_delivered_after_certificate_renewal_in_transit(
    south: OfflineHospital, receiver, small_base, vector_file
):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    issue_hospital(south.certificates, "south")
    south.round_trip()
    assert south.ledger_states("vector")[-1] == "sent"


def test_bundle_is_resent_after_aggregator_loses_decryption_key(
    south: OfflineHospital, receiver, small_base, vector_file, capsys
):
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    (receiver.store.root / "post" / "key.pem").unlink()
    south.round_trip()
    assert "could not decrypt the last bundle, because it has lost the key; deliver the next" in capsys.readouterr().out
    south.round_trip()
    assert len(receiver.records.vectors()) == 1


def test_hospital_recovers_from_lost_state_and_clock_set_back(south, small_base, vector_file, monkeypatch):
    south.sync()
    south.round_trip()
    shutil.rmtree(south.state)
    south.reply.unlink()
    monkeypatch.setattr("datavector.pki.sealed_bundle.time.time", lambda: 1000.0)
    south.sync()
    with pytest.raises(Replaced, match=r"if it is lost, deliver south.crt instead"):
        south.relay()
    south.relay(south.certificates / "south.crt")
    south.sync()
    south.round_trip()
    south.queue_upload(vector_file, small_base)
    south.round_trip()
    assert south.ledger_states("vector")[-1] == "sent"


def test_read_only_client_cannot_write_bundles(south: OfflineHospital):
    files = (south.certificates / name for name in ("serving.crt", "serving.key", "ca.crt"))
    with pytest.raises(UsageError, match="only hospitals write offline bundles"):
        OfflineClient(
            south.medium,
            south.state,
            PollRequest(),
            CertificateFiles(*files),
            ledger=south.ledger,
            may_write_work=bool,
            reading=True,
        )


def test_missing_medium_is_reported_on_open_and_on_close(south: OfflineHospital):
    south.medium.rmdir()
    with pytest.raises(UsageError, match="is no folder; plug in the removable medium"):
        south.sync()
    south.medium.mkdir()
    with pytest.raises(UsageError, match="is gone, and no bundle is written; plug the medium in"), south.open_client():
        south.medium.rmdir()
    assert not south.medium.exists()


def test_full_medium_keeps_previous_bundle_and_queued_vector(south, small_base, large_base, tmp_path, small_disk):
    south.sync()
    south.round_trip()
    small_disk(south.medium, 1)
    south.sync()
    before = south.bundle.read_bytes()
    path = write_random_vector(tmp_path / "large", large_base)
    with pytest.raises(DiskFull):
        south.queue_upload(path, large_base)
    assert south.bundle.read_bytes() == before
    assert south.ledger_states("vector") == ["sending", "written"]


def test_oversized_bundle_is_rejected(south: OfflineHospital, monkeypatch):
    south.sync()
    monkeypatch.setattr("aggregator.receiver.offline.MAX_BUNDLE_BYTES", 100)
    with pytest.raises(ProtocolError, match="a bundle has at most 100 bytes"):
        south.relay()


@pytest.mark.parametrize(
    "content", [b"", b"no letter", b"-----BEGIN CERTIFICATE-----\nno\n-----END CERTIFICATE-----\n"]
)
def test_malformed_bundle_is_rejected_and_not_stored(south: OfflineHospital, receiver: Serving, content: bytes):
    south.bundle.write_bytes(content)
    with pytest.raises((ArtifactError, CertificateError)):
        south.relay()
    assert [path.name for path in (receiver.store.root / "post").iterdir()] == [], "nothing stays"


def test_only_bundle_written_after_restore_confirms_consent(south: OfflineHospital, receiver: Serving, monkeypatch):
    def spool_replay():
        with south.open_client() as client, suppress(NotReady):
            client.replay_withdrawals(even_if_empty=True)

    south.sync()
    unsealed = Path(shutil.copy(south.bundle, south.medium.with_name("unsealed")))
    south.round_trip()
    spool_replay()
    restored_at = int(time.time()) + 100
    marker = receiver.store.root / "unconfirmed" / "south"
    marker.parent.mkdir()
    marker.touch()
    os.utime(marker, (restored_at, restored_at))
    for bundle in (south.certificates / "south.crt", unsealed, south.bundle, south.bundle):
        south.relay(bundle)
        assert marker.exists(), bundle
    monkeypatch.setattr("agent.transport.offline_spool.next_sequence_number", lambda last: max(last, restored_at) + 1)
    spool_replay()
    (receiver.store.root / "post" / "key.pem").unlink()
    south.round_trip()
    assert marker.exists(), "the aggregator could not decrypt that bundle"
    south.relay()
    assert not marker.exists()
