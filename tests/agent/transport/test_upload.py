"""Uploading a vector over reliable and unreliable links."""

import threading

import pytest

from agent.transport.disclosure_ledger import Ledger, read_ledger
from agent.transport.upload import upload
from aggregator.store.files import PARTIAL_FILE
from datavector.errors import AlreadyWithdrawn, ArtifactError, Interrupted, ProtocolError, TryAgain, Unreachable
from datavector.wire.upload_chunks import CHUNK_BYTES, serialize_chunk
from datavector.wire.v1.exchange_pb2 import UploadOpen, UploadRequest
from tests.peers.serving import announce, make_store, start_process, write_random_vector

IN_FLIGHT = 8 << 20  # the most that socket buffers and gRPC's windows hold on loopback


@pytest.fixture
def vector(large_base, tmp_path):
    path = write_random_vector(tmp_path / "tau.safetensors", large_base)
    return path, announce(path, large_base)


def test_upload_stores_vector_and_wakes_reconciler(receiver, connect, vector):
    path, info = vector
    delivery = upload(connect(receiver.address), path, info)
    assert [stored.name for stored in receiver.records.vectors()] == [delivery.vector]
    assert delivery.sent == info.size
    assert receiver.store.blob("north", info.sha256).read_bytes() == path.read_bytes()
    assert not receiver.store.upload("north", info.sha256).exists()
    assert receiver.wake_count == 1
    assert receiver.metric("uploads_total", outcome="committed") == 1
    assert receiver.metric("received_bytes_total") == info.size


def test_repeated_upload_is_idempotent_and_sends_no_bytes(receiver, connect, vector):
    path, info = vector
    client = connect(receiver.address)
    first = upload(client, path, info)
    second = upload(client, path, info)
    assert (second.vector, second.sent) == (first.vector, 0)
    assert receiver.metric("received_bytes_total") == info.size
    assert len(receiver.records.vectors()) == 1


def test_upload_progress_is_monotonic_and_ends_at_file_size(receiver, connect, vector):
    path, info = vector
    progress = []
    upload(connect(receiver.address), path, info, on_progress=lambda done, total: progress.append((done, total)))
    assert progress == sorted(progress)
    assert progress[-1] == (info.size, info.size)


@pytest.mark.parametrize("outage", ["open", "refuse", "reset"])
def test_cut_upload_resumes_from_durable_offset(receiver, connect, make_link, vector, outage):
    path, info = vector
    link = make_link(receiver.address)
    link.cut_at(9 << 20, then=outage)
    retry_messages = []

    def restore_link(message):
        retry_messages.append(message)
        link.set("open")

    client = connect(link.address, patience_seconds=None, on_retry=restore_link)
    upload(client, path, info)
    assert receiver.store.blob("north", info.sha256).read_bytes() == path.read_bytes()
    assert retry_messages
    assert "next try in" in retry_messages[0]
    resumed = receiver.metric("resumed_bytes_total")
    assert resumed >= CHUNK_BYTES
    assert receiver.metric("received_bytes_total") == info.size
    assert link.sent < info.size + CHUNK_BYTES + IN_FLIGHT


def test_upload_restarts_if_partial_file_is_corrupt(receiver, connect, vector):
    path, info = vector
    client = connect(receiver.address, patience_seconds=30)
    client.begin_upload(info)
    arrived = path.read_bytes()[: 5 << 20] + bytes(4 << 20)
    (receiver.store.upload("north", info.sha256) / PARTIAL_FILE).write_bytes(arrived)
    assert upload(client, path, info).sent == 2 * info.size - len(arrived)
    assert receiver.store.blob("north", info.sha256).read_bytes() == path.read_bytes()


def test_slow_link_does_not_trigger_keepalive_timeout(receiver, connect, make_link, large_base, vector, tmp_path):
    """Network buffers hold seconds of a slow link's data, and every ping queues behind it."""
    path, info = vector
    link = make_link(receiver.address, speed=4e6)
    retry_messages = []
    client = connect(link.address, patience_seconds=None, keepalive_seconds=1, on_retry=retry_messages.append)
    (policy,) = (candidate for candidate in client.describe().policies if candidate.base_digest == large_base.digest)
    for file in policy.base_files:
        client.fetch(file, tmp_path / "base" / file.name, base_digest=large_base.digest)
    upload(client, path, info)
    assert retry_messages == []


def test_upload_resumes_after_link_silently_freezes(receiver, connect, make_link, vector):
    path, info = vector
    link = make_link(receiver.address)
    link.cut_at(9 << 20, then="freeze")
    upload(connect(link.address, patience_seconds=None, keepalive_seconds=1), path, info)
    assert receiver.metric("received_bytes_total") == info.size
    assert receiver.metric("resumed_bytes_total") >= CHUNK_BYTES


def test_upload_resumes_after_receiver_is_killed(authority, connect, make_link, large_base, tmp_path, vector):
    path, info = vector
    store = make_store(tmp_path / "store", large_base)
    process, address = start_process(store.root, authority)
    link = make_link(address)
    link.cut_at(9 << 20, then="refuse")
    restarted = []

    def restart(_message):
        if not restarted:
            process.kill()
            process.wait()
            restarted.append(start_process(store.root, authority, f"listen=127.0.0.1:{address.rpartition(':')[2]}"))
            link.set("open")

    client = connect(link.address, patience_seconds=None, on_retry=restart)
    try:
        upload(client, path, info)
    finally:
        for started, _ in restarted:
            started.kill()
            started.wait()
    assert store.blob("north", info.sha256).read_bytes() == path.read_bytes()
    assert link.sent < info.size + CHUNK_BYTES + IN_FLIGHT


def test_upload_without_retries_raises_unreachable_if_connection_is_refused(connect, make_link, vector):
    path, info = vector
    link = make_link("localhost:1")
    link.set("refuse")
    with pytest.raises(Unreachable, match="not reachable"):
        upload(connect(link.address), path, info)


def test_interrupted_upload_resumes_on_next_attempt(receiver, connect, make_link, vector):
    path, info = vector
    link = make_link(receiver.address)
    link.cut_at(9 << 20, then="freeze")
    client = connect(link.address, patience_seconds=None)
    threading.Thread(target=lambda: (link.was_cut.wait(), client.interrupt()), daemon=True).start()
    with pytest.raises(Interrupted):
        upload(client, path, info)
    upload(connect(receiver.address), path, info)
    assert receiver.metric("received_bytes_total") <= info.size + CHUNK_BYTES
    assert receiver.metric("resumed_bytes_total") > 0


def test_file_with_wrong_digest_is_rejected_and_not_stored(receiver, connect, large_base, vector, tmp_path):
    path, info = vector
    other = write_random_vector(tmp_path / "other", large_base, seed=2)
    with pytest.raises(ArtifactError, match="send the vector again"):
        upload(connect(receiver.address), other, info)
    assert not receiver.store.upload("north", info.sha256).exists()
    assert receiver.records.vectors() == []
    upload(connect(receiver.address), path, info)


def test_withdrawn_vector_is_rejected_from_another_hospital(receiver, connect, vector):
    path, info = vector
    client = connect(receiver.address)
    name = upload(client, path, info).vector
    client.withdraw()
    with pytest.raises(AlreadyWithdrawn, match=name):
        upload(connect(receiver.address, "south"), path, info)


def test_replay_restores_withdrawal_that_aggregator_lost(receiver, connect, vector):
    client = connect(receiver.address)
    upload(client, *vector)
    client.withdraw()
    for path in (receiver.store.root / "withdrawn").iterdir():
        path.unlink()
    receiver.records._inbox._withdrawn.clear()
    client.replay_withdrawals()
    assert len(list((receiver.store.root / "withdrawn").iterdir())) == 1


def test_upload_is_blocked_after_withdrawal_until_rejoin(receiver, connect, vector, large_base, tmp_path):
    client = connect(receiver.address)
    upload(client, *vector)
    client.ledger.decide("withdrawal")
    client.withdraw()
    other = write_random_vector(tmp_path / "other", large_base, seed=2)
    info = announce(other, large_base, sequence=2)
    before = read_ledger(client.ledger.path)
    with pytest.raises(AlreadyWithdrawn, match="datavector rejoin"):
        upload(client, other, info)
    assert read_ledger(client.ledger.path) == before
    client.ledger.decide("rejoin")
    client.replay_withdrawals()
    assert upload(client, other, info).sent == info.size


def test_withdrawal_aborts_running_upload(receiver, connect, vector, tmp_path):
    path, info = vector
    client = connect(receiver.address, patience_seconds=None)
    ledger = Ledger(tmp_path / "north.jsonl")
    progress = []

    def withdraw_at_once(done, _total):
        if not progress:
            ledger.decide("withdrawal")
        progress.append(done)

    with pytest.raises(AlreadyWithdrawn, match="nothing leaves any more"):
        upload(client, path, info, on_progress=withdraw_at_once)
    assert progress == [CHUNK_BYTES]
    assert receiver.records.vectors() == []
    last = read_ledger(ledger.path)[-1]
    assert (last.what, last.state, last.bytes) == ("vector", "unconfirmed", CHUNK_BYTES)


def test_withdrawal_at_last_chunk_prevents_commit(receiver, connect, vector):
    path, info = vector
    client = connect(receiver.address, patience_seconds=None)

    def withdraw_at_the_end(done, total):
        if done == total:
            client.ledger.decide("withdrawal", info.base_digest)

    with pytest.raises(AlreadyWithdrawn):
        upload(client, path, info, on_progress=withdraw_at_the_end)
    assert receiver.records.vectors() == []


@pytest.mark.parametrize("cut_at", [0, 9 << 20])
def test_withdrawal_aborts_upload_that_waits_for_retry(receiver, connect, make_link, vector, cut_at):
    path, info = vector
    link = make_link(receiver.address)

    def withdraw_and_restore_link(_message):
        if not ledger.active_withdrawal(info.base_digest):
            ledger.decide("withdrawal", info.base_digest)
        link.set("open")

    client = connect(link.address, patience_seconds=None, on_retry=withdraw_and_restore_link)
    ledger = client.ledger
    client.server_identity()
    if cut_at:
        link.cut_at(cut_at, then="refuse")
    else:
        link.set("refuse")
    with pytest.raises(AlreadyWithdrawn):
        upload(client, path, info)
    assert receiver.records.vectors() == []
    assert link.sent < (9 << 20) + CHUNK_BYTES + IN_FLIGHT


def test_ledger_entry_is_written_before_vector_is_sent(receiver, connect, make_link, vector, tmp_path):
    path, info = vector
    link = make_link(receiver.address)
    client = connect(link.address)
    before = []
    upload(client, path, info, on_progress=lambda *_: before.append(read_ledger(tmp_path / "north.jsonl")))
    announcing, announced, first, last = read_ledger(tmp_path / "north.jsonl")
    assert before[0] == [announcing, announced, first]
    assert (announcing.state, announced.state, announced.what) == ("sending", "sent", "announcement")
    assert announced.bytes == len(info.SerializeToString())
    assert (first.state, first.what, first.bytes, first.sha256) == ("sending", "vector", info.size, info.sha256)
    assert first.base == info.base_digest
    assert first.to == f"{link.address} (spiffe://datavector.local/aggregator)"
    assert last.state == "sent"


def test_duplicate_upload_logs_only_announcement(receiver, connect, vector, tmp_path):
    path, info = vector
    upload(connect(receiver.address), path, info)
    before = len(read_ledger(tmp_path / "north.jsonl"))
    upload(connect(receiver.address), path, info)
    new_entries = read_ledger(tmp_path / "north.jsonl")[before:]
    assert [(entry.what, entry.state) for entry in new_entries] == [
        ("announcement", "sending"),
        ("announcement", "sent"),
    ]


def test_rejected_announcement_is_logged_as_unconfirmed(receiver, connect, vector, tmp_path):
    path, info = vector
    info.sample_count = 0
    with pytest.raises(ProtocolError):
        upload(connect(receiver.address), path, info)
    entries = read_ledger(tmp_path / "north.jsonl")
    assert [(entry.what, entry.state) for entry in entries] == [
        ("announcement", "sending"), ("announcement", "unconfirmed"),
    ]  # fmt: skip


def test_ledger_counts_only_bytes_sent_by_resumed_upload(receiver, connect, vector, tmp_path):
    path, info = vector
    with pytest.raises(TryAgain):
        connect(receiver.address).send_upload(
            iter([open_request(info), serialize_chunk(path.read_bytes()[:CHUNK_BYTES])])
        )
    upload(connect(receiver.address), path, info)
    first, last = read_ledger(tmp_path / "north.jsonl")[2:]
    assert (first.bytes, last.bytes) == (info.size, info.size - CHUNK_BYTES)


def open_request(info):
    return UploadRequest(open=UploadOpen(vector=info)).SerializeToString()


def test_failed_upload_is_logged_as_unconfirmed(receiver, connect, vector, tmp_path, large_base):
    _, info = vector
    with pytest.raises(ArtifactError, match="the sender announced"):
        upload(connect(receiver.address), write_random_vector(tmp_path / "other", large_base, seed=2), info)
    assert [entry.state for entry in read_ledger(tmp_path / "north.jsonl")][2:] == ["sending", "unconfirmed"]
