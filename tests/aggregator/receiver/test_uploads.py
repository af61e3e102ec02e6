"""Uploads at the receiver: malformed streams, takeover, quotas, crashes and a full disk."""

import asyncio
import contextlib
import math
import subprocess
import threading
from dataclasses import replace
from datetime import timedelta
from queue import SimpleQueue

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from agent.transport.upload import upload
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import ResourceView
from aggregator.receiver.uploads import Uploads, parse_announcement
from aggregator.resources.common import utc_now
from aggregator.settings import Limits
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    BaseModelError,
    DiskFull,
    ProtocolError,
    QuotaExceeded,
    Refused,
    TryAgain,
    WrongLayout,
)
from datavector.utils.digest_cache import cached_sha256
from datavector.wire.upload_chunks import CHUNK_BYTES, serialize_chunk
from datavector.wire.v1.exchange_pb2 import (
    SentVector,
    Training,
    UploadFinal,
    UploadOpen,
    UploadRequest,
    VectorInfo,
    WithdrawReply,
    WithdrawRequest,
)
from tests.datavector.artifacts.retired import retire
from tests.integration.processes import until
from tests.peers.serving import announce, make_base, make_store, write_random_vector


@pytest.fixture
def vector(small_base, tmp_path):
    path = write_random_vector(tmp_path / "tau.safetensors", small_base)
    return path.read_bytes(), announce(path, small_base)


@pytest.fixture
def large_vector(large_base, tmp_path):
    path = write_random_vector(tmp_path / "large.safetensors", large_base)
    return path.read_bytes(), announce(path, large_base)


def test_announced_training_is_stored_with_the_vector(start_receiver, small_base, connect, tmp_path):
    receiver = start_receiver(small_base)
    path = write_random_vector(tmp_path / "tau", small_base)
    info = announce(path, small_base)
    info.training.CopyFrom(Training(epochs=4, steps=28, learning_rate=3e-5))
    upload(connect(receiver.address), path, info)
    receiver.reconcile()
    (stored,) = receiver.registry.vectors()
    assert stored.spec.training.model_dump() == {"epochs": 4, "steps": 28, "learning_rate": 3e-5, "noise": 0}


@pytest.mark.parametrize(
    "training",
    [
        None,
        Training(noise=0.04),
        Training(noise=math.nan),
        Training(noise=0.08, learning_rate=math.nan),
        Training(noise=0.08, learning_rate=math.inf),
        Training(noise=0.08, learning_rate=-1),
        Training(noise=0.08, steps=2**32 - 1),
    ],
    ids=lambda training: " ".join(str(training).split()),
)
def test_announcement_with_an_impossible_training_or_other_noise_is_rejected(small_base, vector, training):
    noisy = replace(small_base, recipe=replace(small_base.recipe, noise=0.08))
    _, info = vector
    info.training.noise = 0.08
    assert parse_announcement("north", noisy, info).spec.training.noise == 0.08
    info.ClearField("training")
    info.MergeFrom(VectorInfo(training=training))
    with pytest.raises(ProtocolError, match=r"but the recipe of small has 8%|invalid announcement of a training"):
        parse_announcement("north", noisy, info)


def test_vector_for_a_retired_base_model_is_refused_with_the_remedy(start_receiver, connect, tmp_path):
    base = retire(make_base(tmp_path / "old"))
    receiver = start_receiver(base)
    path = write_random_vector(tmp_path / "tau", base)
    with pytest.raises(BaseModelError, match=r"small is retired.*`datavector base upgrade`"):
        upload(connect(receiver.address), path, announce(path, base))
    assert (receiver.store.blobs(), receiver.store.all_uploads()) == (set(), [])


def open_message(info, offset=0):
    return UploadRequest(open=UploadOpen(vector=info, offset=offset)).SerializeToString()


def final_message(info):
    return UploadRequest(final=UploadFinal(size=info.size, sha256=info.sha256)).SerializeToString()


def chunks(data, size=CHUNK_BYTES):
    return [serialize_chunk(data[begin : begin + size]) for begin in range(0, len(data), size)]


class OpenUpload:
    """An upload whose messages the test sends one by one, from a separate client."""

    def __init__(self, client, info, offset=0):
        self._messages = SimpleQueue()
        self._messages.put(open_message(info, offset))
        self.error = None
        self._thread = threading.Thread(target=self._run, args=(client,), daemon=True)
        self._thread.start()

    def _run(self, client):
        try:
            client.send_upload(iter(self._messages.get, None))
        except Exception as error:
            self.error = error

    def send(self, *messages):
        for message in messages:
            self._messages.put(message)

    def end(self):
        """Wait until the receiver has ended the upload, and return the error."""
        self._thread.join()
        self._messages.put(None)
        return self.error


def wait_for_offset(client, info, at_least):
    """Poll the durable offset until it reaches `at_least`."""

    def poll_offset():
        offset = client.begin_upload(info).offset
        return offset if offset >= at_least else None

    return until(poll_offset, f"{at_least} durable bytes")


def wait_until_stored(receiver, hospital, info, size):
    """Wait until `size` bytes are on disk. BeginUpload is avoided because it would end the stream."""
    path = receiver.store.upload(hospital, info.sha256) / "part"
    until(lambda: path.is_file() and path.stat().st_size >= size, f"{size} bytes")


# --- Invalid uploads ------------------------------------------------------------------------------------------


def test_stream_without_final_record_is_not_committed_and_can_be_resumed(receiver, connect, vector):
    data, info = vector
    client = connect(receiver.address)
    with pytest.raises(TryAgain, match="without its final record"):
        client.send_upload(iter([open_message(info), *chunks(data)]))
    assert receiver.records.vectors() == []
    assert client.begin_upload(info).offset == len(data)
    assert client.send_upload(iter([open_message(info, len(data)), final_message(info)])).vector


def test_truncated_vector_is_rejected_and_removed(receiver, connect, vector):
    data, info = vector
    with pytest.raises(ArtifactError, match="the sender announced"):
        connect(receiver.address).send_upload(iter([open_message(info), *chunks(data[:-4]), final_message(info)]))
    assert not receiver.store.upload("north", info.sha256).exists()


def test_oversized_vector_is_rejected(receiver, connect, vector):
    data, info = vector
    with pytest.raises(WrongLayout, match="longer than"):
        connect(receiver.address).send_upload(iter([open_message(info), *chunks(data + b"\0"), final_message(info)]))


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 3e38, -1e13])
def test_non_finite_or_huge_values_are_rejected_with_learning_rate_advice(receiver, connect, vector, value):
    data, info = vector
    bad = data[:-4] + np.float32(value).tobytes()
    client = connect(receiver.address)
    with pytest.raises(ArtifactError, match="lower learning_rate"):
        client.send_upload(iter([open_message(info), *chunks(bad), final_message(info)]))
    assert not receiver.store.upload("north", info.sha256).exists()
    assert client.begin_upload(info).offset == 0


def test_same_size_vector_of_other_architecture_is_rejected_by_header(receiver, connect, vector, tmp_path):
    data, info = vector
    other = make_base(tmp_path / "other", name="other")
    foreign = write_random_vector(tmp_path / "foreign", other).read_bytes()
    assert len(foreign) == len(data)
    with pytest.raises(WrongLayout, match="header"):
        connect(receiver.address).send_upload(iter([open_message(info), *chunks(foreign), final_message(info)]))


def test_begin_upload_rejects_wrong_vector_size(receiver, connect, vector):
    _, info = vector
    info.size += 4
    with pytest.raises(WrongLayout, match="bytes, but vectors of small have"):
        connect(receiver.address).begin_upload(info)


def test_unknown_base_model_error_lists_available_digests(receiver, connect, vector, small_base):
    _, info = vector
    info.base_digest = "sha256:" + "0" * 64
    with pytest.raises(BaseModelError, match=small_base.digest):
        connect(receiver.address).begin_upload(info)


@pytest.mark.parametrize(
    "change",
    [
        {"sha256": "../../etc/passwd"},
        {"sequence": 0},
        {"sequence": 2**63},
        {"sample_count": 0},
        {"sample_count": 2**40},
        {"class_counts": [10]},
        {"class_counts": [6, 5]},
    ],
)
def test_begin_upload_rejects_invalid_vector_info(receiver, connect, vector, change):
    _, info = vector
    fields = {field.name: value for field, value in info.ListFields()}
    with pytest.raises(ProtocolError):
        connect(receiver.address).begin_upload(VectorInfo(**(fields | change)))


@pytest.mark.parametrize(
    "first", [b"", b"\xff\xff", serialize_chunk(b"data"), UploadRequest(final={}).SerializeToString()]
)
def test_stream_without_open_message_is_rejected(receiver, connect, first):
    with pytest.raises(ProtocolError):
        connect(receiver.address).send_upload(iter([first]))


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    sizes=st.lists(st.integers(1, 5000), min_size=1, max_size=8),
    position=st.integers(min_value=0),
    flip=st.integers(1, 255),
)
def test_any_corrupted_byte_is_rejected_for_any_chunking(receiver, connect, vector, sizes, position, flip):
    data, info = vector
    altered = bytearray(data)
    altered[position % len(data)] ^= flip
    client = shared_client(connect, receiver)
    with pytest.raises(ArtifactError):
        client.send_upload(iter([open_message(info), *split_into_chunks(bytes(altered), sizes), final_message(info)]))
    assert receiver.records.vectors() == []
    assert not receiver.store.upload("north", info.sha256).exists()


@settings(max_examples=20, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(sizes=st.lists(st.integers(0, 5000), min_size=1, max_size=8), cut=st.integers(0, 4200))
def test_resumed_upload_is_stored_intact_for_any_chunking_and_cut(receiver, connect, vector, sizes, cut):
    data, info = vector
    client = shared_client(connect, receiver)
    cut = min(cut, len(data))
    with pytest.raises(TryAgain):
        client.send_upload(iter([open_message(info), *split_into_chunks(data[:cut], sizes)]))
    offset = client.begin_upload(info).offset
    assert offset == cut
    client.send_upload(
        iter([open_message(info, offset), *split_into_chunks(data[offset:], sizes), final_message(info)])
    )
    blob = receiver.store.blob("north", info.sha256)
    assert blob.read_bytes() == data
    remove_vector(receiver, blob)


def split_into_chunks(data, sizes):
    """Return chunks of these sizes, and one more with the remainder."""
    pieces = []
    for size in (*sizes, len(data)):
        pieces.append(serialize_chunk(data[:size]))
        data = data[size:]
    return pieces


_clients = {}


def shared_client(connect, receiver):
    """Return one client for all examples of a property test."""
    if receiver.address not in _clients:
        _clients[receiver.address] = connect(receiver.address)
    return _clients[receiver.address]


def remove_vector(receiver, blob):
    """Remove a stored vector as if it had never been uploaded."""
    for path in (receiver.store.root / "inbox").iterdir():
        path.unlink()
    (receiver.store.root / "view.json").touch()
    blob.unlink()


# --- Concurrent streams ---------------------------------------------------------------------------------------


def test_new_stream_takes_over_stalled_upload(receiver, connect, large_vector):
    data, info = large_vector
    stalled = OpenUpload(connect(receiver.address), info)
    stalled.send(*chunks(data[: 3 * CHUNK_BYTES]))
    wait_until_stored(receiver, "north", info, 3 * CHUNK_BYTES)
    client = connect(receiver.address)
    offset = client.begin_upload(info).offset
    assert offset == 3 * CHUNK_BYTES
    assert isinstance(stalled.end(), TryAgain)
    assert "took over" in stalled.error.message
    client.send_upload(iter([open_message(info, offset), *chunks(data[offset:]), final_message(info)]))
    assert receiver.store.blob("north", info.sha256).read_bytes() == data


def test_stream_at_stale_offset_is_rejected_with_correct_offset(receiver, connect, vector):
    data, info = vector
    client = connect(receiver.address)
    with pytest.raises(TryAgain, match="at byte 0, not 8"):
        client.send_upload(iter([open_message(info, 8), *chunks(data[8:]), final_message(info)]))


def test_idle_stream_times_out_and_keeps_received_bytes(start_receiver, small_base, large_base, connect, large_vector):
    data, info = large_vector
    receiver = start_receiver(small_base, large_base, idle_timeout_seconds=1)
    idle = OpenUpload(connect(receiver.address), info)
    idle.send(*chunks(data[:CHUNK_BYTES]))
    assert "nothing arrived for 1 seconds" in idle.end().message
    assert connect(receiver.address).begin_upload(info).offset == CHUNK_BYTES


def test_concurrent_uploads_of_two_hospitals_are_stored_separately(receiver, connect, large_vector):
    data, info = large_vector
    north = OpenUpload(connect(receiver.address, "north"), info)
    south = OpenUpload(connect(receiver.address, "south"), info)
    for piece in chunks(data):
        north.send(piece)
        south.send(piece)
    north.send(final_message(info))
    south.send(final_message(info))
    assert (north.end(), south.end()) == (None, None)
    assert {vector.spec.hospital for vector in receiver.records.vectors()} == {"north", "south"}
    assert receiver.store.blob("north", info.sha256) != receiver.store.blob("south", info.sha256)


def test_open_uploads_are_limited_per_hospital(start_receiver, small_base, connect, tmp_path):
    receiver = start_receiver(small_base, uploads_per_hospital=1)
    first, second = (
        announce(write_random_vector(tmp_path / str(seed), small_base, seed=seed), small_base) for seed in (1, 2)
    )
    running = OpenUpload(connect(receiver.address), first)
    running.send(serialize_chunk(b""))
    wait_until_stored(receiver, "north", first, 0)
    with pytest.raises(QuotaExceeded, match="1 open uploads"):
        connect(receiver.address).begin_upload(second)
    assert connect(receiver.address, "south").begin_upload(second).offset == 0


def test_abandoned_upload_is_evicted_by_new_one(start_receiver, small_base, connect, tmp_path):
    receiver = start_receiver(small_base, uploads_per_hospital=1)
    client = connect(receiver.address)
    vectors = [write_random_vector(tmp_path / str(seed), small_base, seed=seed) for seed in (1, 2)]
    first, second = (announce(path, small_base) for path in vectors)
    with pytest.raises(TryAgain):
        client.send_upload(iter([open_message(first), serialize_chunk(vectors[0].read_bytes()[:100])]))
    data = vectors[1].read_bytes()
    client.send_upload(iter([open_message(second), *chunks(data), final_message(second)]))
    assert not receiver.store.upload("north", first.sha256).exists()


def test_stored_vectors_are_limited_per_hospital(start_receiver, small_base, connect, tmp_path):
    receiver = start_receiver(small_base, vectors_per_hospital=1)
    client = connect(receiver.address)
    for seed in (1, 2):
        path = write_random_vector(tmp_path / str(seed), small_base, seed=seed)
        info = announce(path, small_base, sequence=seed)
        if seed == 1:
            client.send_upload(iter([open_message(info), *chunks(path.read_bytes()), final_message(info)]))
    with pytest.raises(QuotaExceeded, match="has 1 vectors stored"):
        client.begin_upload(info)


def test_vectors_with_future_timestamps_do_not_count_towards_daily_quota(
    receiver, connect, small_base, tmp_path, monkeypatch
):
    monkeypatch.setattr("aggregator.receiver.uploads.MAX_VECTORS_PER_DAY", 1)
    client = connect(receiver.address)

    def send(seed):
        path = write_random_vector(tmp_path / str(seed), small_base, seed=seed)
        info = announce(path, small_base, sequence=seed)
        client.send_upload(iter([open_message(info), *chunks(path.read_bytes()), final_message(info)]))

    with monkeypatch.context() as clock_ahead:
        clock_ahead.setattr("aggregator.receiver.uploads.utc_now", lambda: utc_now() + timedelta(days=300))
        send(1)
    send(2)
    with pytest.raises(QuotaExceeded, match="has sent 1 vectors within a day"):
        send(3)


def complete_stream(vector):
    data, info = vector
    return iter([open_message(info), *chunks(data), final_message(info)])


def test_resending_replaced_vector_is_rejected_with_seed_advice(receiver, connect, small_base, vector, tmp_path):
    client = connect(receiver.address)
    client.send_upload(complete_stream(vector))
    path = write_random_vector(tmp_path / "newer", small_base, seed=2)
    newer = announce(path, small_base, sequence=2)
    client.send_upload(complete_stream((path.read_bytes(), newer)))
    data, info = vector
    info.sequence = 3
    with pytest.raises(Refused, match=r"was replaced by a newer vector; .*change training\.seed"):
        client.begin_upload(info)
    with pytest.raises(Refused, match="was replaced by a newer vector"):
        client.send_upload(complete_stream((data, info)))
    assert client.begin_upload(newer).committed


def test_begin_upload_rejects_outdated_sequence_number(receiver, connect, small_base, vector, tmp_path):
    client = connect(receiver.address)
    path = write_random_vector(tmp_path / "newer", small_base, seed=2)
    client.send_upload(complete_stream((path.read_bytes(), announce(path, small_base, sequence=2))))
    _, info = vector
    assert info.sequence == 1
    with pytest.raises(Refused, match=r"has sent a newer vector \(sequence 2\) than this one \(1\)"):
        client.begin_upload(info)
    info.sequence = 3
    assert not client.begin_upload(info).committed


def test_vector_with_lost_or_corrupt_blob_can_be_uploaded_again(receiver, connect, vector):
    data, info = vector
    client = connect(receiver.address)
    client.send_upload(complete_stream(vector))
    assert client.begin_upload(info).committed
    blob = receiver.store.blob("north", info.sha256)
    for damage in (blob.unlink, lambda: blob.write_bytes(b""), lambda: blob.write_bytes(bytes(len(data)))):
        damage()
        assert not client.begin_upload(info).committed
        client.send_upload(complete_stream(vector))
        assert blob.read_bytes() == data


def test_withdrawal_aborts_running_upload_and_blocks_resending(receiver, connect, large_vector):
    data, info = large_vector
    running = OpenUpload(connect(receiver.address), info)
    running.send(*chunks(data[:CHUNK_BYTES]))
    wait_until_stored(receiver, "north", info, CHUNK_BYTES)
    (name,) = connect(receiver.address).withdraw().vectors
    assert isinstance(running.end(), AlreadyWithdrawn)
    assert_withdrawn(receiver, connect, info, name)


def test_withdrawal_covers_interrupted_upload(receiver, connect, large_vector):
    data, info = large_vector
    client = connect(receiver.address)
    with pytest.raises(TryAgain):
        client.send_upload(iter([open_message(info), *chunks(data[:CHUNK_BYTES])]))
    (name,) = client.withdraw().vectors
    assert_withdrawn(receiver, connect, info, name)


def test_repeated_withdrawal_covers_only_listed_vectors(receiver, connect, small_base, large_vector, vector):
    data, info = large_vector
    client = connect(receiver.address)
    with pytest.raises(TryAgain):
        client.send_upload(iter([open_message(info), *chunks(data[:CHUNK_BYTES])]))
    client.begin_upload(vector[1])
    sent = [SentVector(base_digest=info.base_digest, sha256=info.sha256)]
    (name,) = client.unary("Withdraw", WithdrawRequest(sent=sent, only_sent=True), WithdrawReply).vectors
    assert_withdrawn(receiver, connect, info, name)
    assert not client.begin_upload(vector[1]).committed


def test_withdrawal_covers_vector_that_was_only_announced(receiver, connect, vector):
    client = connect(receiver.address)
    client.begin_upload(vector[1])
    (name,) = client.withdraw().vectors
    assert_withdrawn(receiver, connect, vector[1], name)


def test_withdrawal_covers_blob_left_unrecorded_by_crash(receiver, connect, vector):
    data, info = vector
    client = connect(receiver.address)
    leave_unrecorded_blob(receiver.store, client, info, data)
    (name,) = client.withdraw().vectors
    assert_withdrawn(receiver, connect, info, name)


def assert_withdrawn(receiver, connect, info, name):
    """Assert that only the withdrawal record remains, and that the vector cannot be uploaded again."""
    assert receiver.records.vectors() == []
    assert [path.name for path in receiver.store.upload("north", info.sha256).iterdir()] == ["vector.json"]
    assert not receiver.store.blob("north", info.sha256).exists()
    with pytest.raises(AlreadyWithdrawn, match=name):
        connect(receiver.address).begin_upload(info)


def test_withdrawal_for_one_base_model_keeps_uploads_for_another(receiver, connect, small_base, large_vector, vector):
    data, info = large_vector
    running = OpenUpload(connect(receiver.address), info)
    running.send(*chunks(data[:CHUNK_BYTES]))
    wait_until_stored(receiver, "north", info, CHUNK_BYTES)
    client = connect(receiver.address)
    client.begin_upload(vector[1])
    assert len(client.withdraw(small_base.digest).vectors) == 1
    running.send(*chunks(data[CHUNK_BYTES:]), final_message(info))
    assert running.end() is None
    assert [record.has_consent for record in receiver.records.vectors()] == [True]


# --- Crashes and disks ----------------------------------------------------------------------------------------


def leave_unrecorded_blob(store, client, info, data):
    """Put a vector's blob in place without recording it, as a crash after the rename does."""
    client.begin_upload(info)
    blob = store.blob("north", info.sha256)
    blob.parent.mkdir(parents=True, exist_ok=True)
    blob.write_bytes(data)


def test_retry_commits_blob_left_unrecorded_by_crash(receiver, connect, vector):
    data, info = vector
    client = connect(receiver.address)
    leave_unrecorded_blob(receiver.store, client, info, data)
    reply = client.begin_upload(info)
    assert reply.committed
    assert [stored.name for stored in receiver.records.vectors()] == [reply.vector]
    assert not receiver.store.upload("north", info.sha256).exists()
    assert receiver.wake_count == 1


def test_unrecorded_blob_is_removed_when_hospital_uploads_another_vector(start_receiver, small_base, connect, tmp_path):
    receiver = start_receiver(small_base, uploads_per_hospital=1)
    client = connect(receiver.address)
    first, second = (write_random_vector(tmp_path / str(seed), small_base, seed=seed) for seed in (1, 2))
    orphan = announce(first, small_base)
    leave_unrecorded_blob(receiver.store, client, orphan, first.read_bytes())
    client.send_upload(complete_stream((second.read_bytes(), announce(second, small_base))))
    assert not receiver.store.blob("north", orphan.sha256).exists()
    assert len(receiver.records.vectors()) == 1


@pytest.mark.parametrize("fault", [DiskFull, TryAgain])
def test_blob_is_removed_if_vector_cannot_be_recorded(receiver, connect, vector, fault, monkeypatch):
    data, info = vector
    client = connect(receiver.address)

    def failing(_):
        raise fault(receiver.store.root) if fault is DiskFull else TryAgain("locked", remedy="later")

    with monkeypatch.context() as broken:
        broken.setattr(receiver.records, "add", failing)
        with pytest.raises(fault):
            client.send_upload(complete_stream(vector))
    assert not receiver.store.blob("north", info.sha256).exists()
    offset = client.begin_upload(info).offset
    assert offset == (0 if fault is DiskFull else len(data)), "a full disk keeps nothing"
    assert client.send_upload(iter([open_message(info, offset), *chunks(data[offset:]), final_message(info)])).vector


def test_unrecorded_blob_counts_towards_vector_quota(start_receiver, small_base, connect, vector, tmp_path):
    receiver = start_receiver(small_base, vectors_per_hospital=1)
    client = connect(receiver.address)
    client.send_upload(complete_stream(vector))
    path = write_random_vector(tmp_path / "left", small_base, seed=2)
    info = announce(path, small_base, sequence=2)
    path.rename(receiver.store.blob("north", info.sha256))
    with pytest.raises(QuotaExceeded, match="has 1 vectors stored"):
        client.begin_upload(info)


@pytest.fixture
def uploads(small_base, tmp_path):
    """An `Uploads` without a server, for tests that depend on the order of single steps."""
    store = make_store(tmp_path / "steps", small_base)
    records = ResourceView(store.root)
    wake_calls = []
    uploads = Uploads(store, records, Metrics(), lambda: wake_calls.append(len(records.vectors())), Limits())
    return uploads, store, records, wake_calls


def test_commit_wakes_reconciler_even_if_call_is_cancelled(uploads, small_base, vector):
    uploads, _, records, wake_calls = uploads
    data, info = vector
    messages = [*chunks(data), final_message(info)]

    all_read = asyncio.Event()

    async def read():
        message = messages.pop(0)
        if not messages:
            all_read.set()
        return message

    async def cut_after_final():
        vector = parse_announcement("north", small_base, info)
        call = asyncio.create_task(uploads.receive(vector, small_base.vector_layout, 0, read))
        await all_read.wait()
        call.cancel()
        await uploads.finish_commits()

    asyncio.run(cut_after_final())
    assert len(records.vectors()) == 1
    assert wake_calls == [1]


def test_withdrawal_during_recovery_of_unrecorded_blob_erases_it(uploads, small_base, vector, monkeypatch):
    uploads, store, records, _ = uploads
    data, info = vector
    announced = parse_announcement("north", small_base, info)

    def withdraw_after_hashing(path):
        digest = cached_sha256(path)
        uploads.withdraw("north", WithdrawRequest())
        return digest

    async def recover():
        await uploads.begin(announced)
        blob = store.blob("north", info.sha256)
        blob.parent.mkdir(parents=True)
        blob.write_bytes(data)
        monkeypatch.setattr("aggregator.receiver.uploads.cached_sha256", withdraw_after_hashing)
        await uploads.begin(announced)

    with pytest.raises(AlreadyWithdrawn):
        asyncio.run(recover())
    assert records.vectors() == []
    assert not store.blob("north", info.sha256).exists()


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 20 MiB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", folder], capture_output=True)
    if mount.returncode:
        pytest.skip("only root can mount a small file system")
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)


def fill_disk(path):
    """Write to a file until the disk is full."""
    with path.open("wb", buffering=0) as file:
        for size in (1 << 20, 4096):
            with contextlib.suppress(OSError):
                while file.write(bytes(size)):
                    pass


def test_upload_without_disk_space_is_rejected_early_and_shown_in_policy_status(
    start_receiver, small_base, large_base, connect, large_vector, small_disk
):
    receiver = start_receiver(large_base, store=small_disk)
    client = connect(receiver.address)
    with pytest.raises(DiskFull, match="the aggregator's disk is full"):
        client.begin_upload(large_vector[1])
    receiver.reconcile()
    (policy,) = receiver.registry.policies()
    room = {condition.type: condition for condition in policy.status.conditions}["StoreHasRoom"]
    assert (room.status, room.reason) == ("False", "DiskFull")
    assert policy.status.waiting_for == room.message
    assert "enlarge its volume" in room.message


def test_disk_full_during_upload_discards_partial_file_and_allows_retry(
    start_receiver, small_base, large_base, connect, large_vector, vector, small_disk
):
    receiver = start_receiver(small_base, store=small_disk)
    client = connect(receiver.address)
    data, info = vector
    path = receiver.store.upload("north", info.sha256)
    client.begin_upload(info)
    fill_disk(small_disk / "filler")
    with pytest.raises(DiskFull, match="nothing of this call was kept"):
        client.send_upload(iter([open_message(info), *chunks(data), final_message(info)]))
    assert not path.exists()
    assert client.describe().hospital == "north"
    (small_disk / "filler").unlink()
    assert client.send_upload(iter([open_message(info), *chunks(data), final_message(info)])).vector
