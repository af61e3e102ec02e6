"""The ledger: the agent's append-only audit log of uploads and consent decisions."""

import contextlib
import json
import os
import signal
import subprocess
import sys

import pytest

from agent.transport.disclosure_ledger import Ledger, read_ledger
from datavector.errors import AlreadyWithdrawn, UnreadableData


def test_entries_are_written_before_and_after_sending(tmp_path):
    ledger = Ledger(tmp_path / "state" / "ledger.jsonl")
    with ledger.sending("vector", to="here", bytes=3, sha256="ab", base="sha256:cd"):
        assert [entry.state for entry in read_ledger(ledger.path)] == ["sending"]
    before, after = read_ledger(ledger.path)
    assert (after.state, after.what, after.bytes, after.sha256, after.base) == ("sent", "vector", 3, "ab", "sha256:cd")
    assert before.time <= after.time
    assert before.time.endswith("Z")


def test_failed_send_is_logged_as_unconfirmed(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    with pytest.raises(ConnectionError), ledger.sending("visit", to="here"):
        raise ConnectionError
    assert [entry.state for entry in read_ledger(ledger.path)] == ["sending", "unconfirmed"]


def test_size_and_digest_set_during_send_are_in_final_entry(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    with ledger.sending("vector", to="here") as sending:
        sending.update(bytes=7, sha256="ef")
    assert [(entry.bytes, entry.sha256) for entry in read_ledger(ledger.path)] == [(0, ""), (7, "ef")]


def test_recent_excludes_entries_with_future_timestamps(tmp_path, monkeypatch):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    with monkeypatch.context() as patch:
        patch.setattr("agent.transport.disclosure_ledger.timestamp", lambda: "2999-12-31T23:59:59.000Z")
        with ledger.sending("visit", to="ahead"):
            pass
    with ledger.sending("visit", to="today"), ledger.sending("vector", to="today"):
        pass
    assert [entry.to for entry in ledger.recent("visit")] == ["today", "today"]


def test_sending_entry_survives_sigkill(tmp_path):
    path = tmp_path / "ledger.jsonl"
    script = (
        "import os, signal, sys; from pathlib import Path; from agent.transport.disclosure_ledger import Ledger\n"
        "with Ledger(Path(sys.argv[1])).sending('vector', to='here', bytes=5): os.kill(os.getpid(), signal.SIGKILL)"
    )
    process = subprocess.run([sys.executable, "-c", script, str(path)])
    assert process.returncode == -signal.SIGKILL
    assert [(entry.state, entry.bytes) for entry in read_ledger(path)] == [("sending", 5)]


def test_withdrawal_entry_with_unknown_fields_is_honoured(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    ledger.decide("withdrawal")
    ledger.path.write_text(json.dumps(json.loads(ledger.path.read_text()) | {"by": "somebody"}) + "\n")
    with pytest.raises(AlreadyWithdrawn):
        ledger.require_consent("")


def test_truncated_last_line_is_skipped_and_later_entries_are_kept(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    with ledger.sending("vector", to="here"):
        pass
    with ledger.path.open("ab") as file:
        file.write(b'{"time": "2031')
    with ledger.sending("visit", to="here"):
        pass
    assert [entry.what for entry in read_ledger(ledger.path)] == ["vector", "vector", "visit", "visit"]


def test_ledger_is_append_only_with_mode_0600(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    with ledger.sending("vector", to="here"):
        first = ledger.path.read_bytes()
    assert ledger.path.read_bytes().startswith(first)
    assert ledger.path.stat().st_mode & 0o777 == 0o600
    assert all(json.loads(line) for line in ledger.path.read_text().splitlines())


def test_withdrawal_blocks_its_base_model_until_rejoin(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    ledger.require_consent("sha256:a")
    ledger.decide("withdrawal", "sha256:a")
    ledger.require_consent("sha256:b")
    with pytest.raises(AlreadyWithdrawn, match="datavector rejoin"), ledger.sending("visit", to="x", base="sha256:a"):
        pass
    with ledger.sending("withdrawal", to="here", base="sha256:a"):
        pass
    ledger.decide("rejoin")
    ledger.require_consent("sha256:a")


def test_ledger_lists_withdrawn_vectors(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    for kind, base, sha256 in (
        ("announcement", "a", "1"),
        ("announcement", "b", "2"),
        ("withdrawal", "a", ""),
        ("announcement", "a", "3"),
    ):
        with ledger.sending(kind, to="here", base=base, payload={"sha256": sha256}):
            pass
        if kind == "withdrawal":
            ledger.decide("rejoin")
    assert ledger.vectors() == [("a", "1"), ("b", "2"), ("a", "3")]
    assert ledger.vectors(withdrawn=True) == [("a", "1")]


def test_withdrawn_vectors_are_listed_from_old_ledger_format(tmp_path):
    """Old ledgers have no payload (`said`), and an announcement's digest is that of the message."""
    ledger = Ledger(tmp_path / "ledger.jsonl")
    common = {"time": "2026-01-01T00:00:00.000Z", "to": "here", "bytes": 5, "base": "a", "version": ""}
    lines = [
        {**common, "state": state, "what": kind, "sha256": sha256}
        for kind, sha256 in (("announcement", "of the message"), ("vector", "1"), ("withdrawal", "of the message"))
        for state in ("sending", "sent")
    ]
    ledger.path.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    assert ledger.vectors(withdrawn=True) == [("a", "1")]


def test_withdrawal_from_all_base_models_holds_except_for_rejoined_one(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    ledger.decide("withdrawal")
    ledger.decide("rejoin", "sha256:a")
    ledger.require_consent("sha256:a")
    with pytest.raises(AlreadyWithdrawn):
        ledger.require_consent("sha256:b")


@pytest.mark.parametrize("stage", ["sending", "unconfirmed"])
def test_unconfirmed_withdrawal_still_revokes_consent(tmp_path, stage):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    with contextlib.suppress(ConnectionError), ledger.sending("withdrawal", to="here"):
        if stage == "unconfirmed":
            raise ConnectionError
        with pytest.raises(AlreadyWithdrawn):
            ledger.require_consent("sha256:a")
    with pytest.raises(AlreadyWithdrawn):
        ledger.require_consent("sha256:a")


def test_missing_ledger_is_empty_and_unreadable_ledger_raises(tmp_path):
    assert read_ledger(tmp_path / "absent") == []
    with pytest.raises(UnreadableData, match=os.fspath(tmp_path)):
        read_ledger(tmp_path)


@pytest.mark.parametrize("content", [b"", bytes(99), b'{"time": "2031'], ids=["empty", "zeros", "half"])
def test_empty_or_corrupt_ledger_blocks_sending_until_rejoin(tmp_path, content):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    ledger.path.write_bytes(content)
    with pytest.raises(UnreadableData, match="is empty or damaged"), ledger.sending("visit", to="here"):
        pass
    assert ledger.path.read_bytes() == content
    ledger.decide("rejoin")
    ledger.require_consent("sha256:a")


def test_running_send_sees_withdrawal_by_another_process(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    other = Ledger(tmp_path / "ledger.jsonl")
    with ledger.sending("vector", to="here", base="sha256:a") as sending:
        assert sending.has_consent
        other.decide("withdrawal", "sha256:b")
        assert sending.has_consent
        other.decide("withdrawal", "sha256:a")
        assert not sending.has_consent
        with pytest.raises(AlreadyWithdrawn):
            sending.require_consent()
        other.decide("rejoin")
        sending.require_consent()


def test_consent_check_rereads_ledger_only_after_change(tmp_path, monkeypatch):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    reads = []
    monkeypatch.setattr(
        "agent.transport.disclosure_ledger.read_ledger", lambda path: reads.append(path) or read_ledger(path)
    )
    with ledger.sending("vector", to="here") as sending:
        assert all(sending.has_consent for _ in range(9))
        assert len(reads) == 2  # before and after the entry is appended


def test_stored_keys_match_released_versions(tmp_path):
    ledger = Ledger(tmp_path / "ledger.jsonl")
    ledger.decide("guarantee", payload={"auroc": 0.7})
    stored = json.loads(ledger.path.read_bytes())
    assert list(stored) == ["time", "state", "what", "bytes", "sha256", "to", "base", "version", "said"]
    assert stored["said"] == read_ledger(ledger.path)[0].payload == {"auroc": 0.7}
