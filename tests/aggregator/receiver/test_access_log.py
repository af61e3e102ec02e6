"""The receiver's access log, and the time of each hospital's last call."""

import json
import logging
import os
import time
from typing import Any

import pytest

from agent.transport.upload import upload
from aggregator.receiver.access_log import AccessLog, AccessLogEntry
from datavector.errors import AlreadyWithdrawn, Denied, NotReady, Unreachable
from datavector.release import MODEL_FILE
from datavector.utils.log import PACKAGES, LogFields, LogFormatter, configure_logging
from datavector.wire.upload_chunks import CHUNK_BYTES
from tests.integration.processes import Process, serving, until
from tests.peers.serving import announce, write_random_vector

DAY = 86400


@pytest.fixture
def log_entries(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    """A list that collects the access log's entries as they are written."""
    caplog.set_level(logging.INFO, logger="aggregator.receiver.access_log")
    log_entries: list[dict[str, Any]] = []
    logger = logging.getLogger("aggregator.receiver.access_log")
    logger.addFilter(capture := lambda record: log_entries.append(record.msg) or True)
    yield log_entries
    logger.removeFilter(capture)


def test_access_log_records_uploads_model_downloads_and_withdrawals(
    start_receiver, small_base, connect, log_entries, tmp_path
):
    receiver = start_receiver(small_base)
    north = connect(receiver.address)
    south = connect(receiver.address, "south")
    with pytest.raises(NotReady):
        south.describe_release()
    path, south_path = (write_random_vector(tmp_path / f"tau-{seed}", small_base, seed=seed) for seed in (1, 2))
    vector = upload(north, path, announce(path, small_base)).vector
    upload(north, path, announce(path, small_base))
    upload(south, south_path, announce(south_path, small_base))
    release = receiver.release()
    reply = south.describe_release()
    for info in reply.files:
        south.fetch(info, tmp_path / "release" / info.name, release=reply.version)
    north.withdraw(reason="a patient\nasked")
    with pytest.raises(AlreadyWithdrawn):
        upload(south, path, announce(path, small_base, sequence=2))

    sent, repeated, _, fetched, withdrawn, refused = log_entries
    size = small_base.vector_layout.size
    common_fields = {"hospital": "north", "vector": vector, "base": small_base.digest, "outcome": "done"}
    assert (
        sent.items()
        >= {**common_fields, "method": "Upload", "digest": f"sha256:{announce(path, small_base).sha256}"}.items()
    )
    assert size <= sent["bytes"] < size + 1000
    assert sent["seconds"] > 0
    assert repeated.items() >= {**common_fields, "method": "BeginUpload"}.items(), "nothing was sent"
    model_size = (tmp_path / "release" / MODEL_FILE).stat().st_size
    assert (
        fetched.items() >= {"hospital": "south", "version": release.name, "file": MODEL_FILE, "outcome": "done"}.items()
    )
    assert model_size <= fetched["bytes"] < model_size + 1000
    assert withdrawn.items() >= {"vectors": vector, "revoked": release.name, "reason": "a patient asked"}.items()
    assert (refused["hospital"], refused["outcome"]) == ("south", "AlreadyWithdrawn")


def test_access_log_records_interrupted_upload(start_receiver, large_base, connect, make_link, log_entries, tmp_path):
    receiver = start_receiver(large_base)
    link = make_link(receiver.address)
    path = write_random_vector(tmp_path / "tau", large_base)
    link.cut_at(4 * CHUNK_BYTES, then="refuse")
    with pytest.raises(Unreachable):
        upload(connect(link.address), path, announce(path, large_base))
    until(lambda: log_entries, "the line")
    assert log_entries[0].items() >= {"hospital": "north", "method": "Upload"}.items()
    if log_entries[0]["outcome"] != "interrupted":  # the end of the stream was noticed before the end of the call
        assert log_entries[0]["outcome"] == "TryAgain"
        assert log_entries[0]["error"].startswith("the stream ended without its final record")


def test_log_formatter_writes_key_value_text_or_json():
    formatter = LogFormatter()
    fields = LogFields(hospital="north", outcome="TryAgain", error="wait a minute", bytes=7)
    record = logging.makeLogRecord({"msg": fields, "levelname": "INFO", "created": 0.5})
    assert formatter.format(record) == (
        '1970-01-01T00:00:00Z hospital=north outcome=TryAgain error="wait a minute" bytes=7'
    )
    formatter.log_format = "json"
    envelope = {"timestamp": "1970-01-01T00:00:00.500+00:00", "severity": "info"}
    assert json.loads(formatter.format(record)) == {**envelope, **fields}
    assert json.loads(formatter.format_text("50 % done"))["message"] == "50 % done"


def test_receiver_with_json_log_format_writes_only_json_lines(authority, tmp_path):
    settings = serving(authority, store=tmp_path / "store", log_format="json")
    receiver = Process(["receiver", *settings], tmp_path / "log")
    receiver.wait_for("waiting for ")
    assert receiver.terminate() == 0
    messages = [json.loads(line)["message"] for line in receiver.output.splitlines()]
    assert messages[-1] == "stopped; the next start resumes from here"


def test_last_seen_metric_survives_restart_and_omits_withdrawn_and_denied_hospitals(
    start_receiver, small_base, connect, tmp_path
):
    (tmp_path / "denied").touch()
    receiver = start_receiver(small_base, deny_list=tmp_path / "denied")
    for hospital in ("north", "south", "west"):
        path = write_random_vector(tmp_path / "tau", small_base, seed=len(hospital) + ord(hospital[0]))
        upload(connect(receiver.address, hospital), path, announce(path, small_base))
    long_ago = time.time() - 40 * DAY
    os.utime(receiver.store.root / "seen" / "south", (long_ago, long_ago))
    connect(receiver.address).withdraw()

    receiver = start_receiver(small_base, deny_list=tmp_path / "denied")

    def last_seen() -> dict[str, float]:
        receiver.receiver.refresh()
        names = ("north", "south", "west")
        timestamps = {name: receiver.metric("hospital_last_seen_timestamp_seconds", hospital=name) for name in names}
        return {name: value for name, value in timestamps.items() if value}

    assert last_seen() == {"south": pytest.approx(long_ago), "west": pytest.approx(time.time(), abs=100)}
    (tmp_path / "denied").write_text("west")
    with pytest.raises(Denied):
        connect(receiver.address, "west").describe()
    assert last_seen().keys() == {"south"}
    assert "west" in receiver.store.hospitals(), "a denied hospital's name must not look like a typo"
    connect(receiver.address, "south").describe()
    assert last_seen() == {"south": pytest.approx(time.time(), abs=100)}


@pytest.mark.parametrize("log_level", ["warning", "error"])
def test_access_log_is_written_at_every_log_level(caplog, log_level):
    for name in (*PACKAGES, "aggregator.receiver.access_log"):
        caplog.set_level(logging.NOTSET, logger=name)  # restores the levels after the test
    configure_logging(log_level=log_level)
    logging.getLogger("aggregator.receiver.service").info("hidden")
    AccessLog().log_end(AccessLogEntry("Withdraw", b"", fields={"vectors": "north-1"}))
    assert [record.msg["method"] for record in caplog.records] == ["Withdraw"]
