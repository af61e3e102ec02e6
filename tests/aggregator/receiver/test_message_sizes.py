"""No reply grows with a hospital's history, and a message that is too large is reported at once."""

import pytest

from aggregator.receiver.resource_view import MAX_WITHDRAWN_PER_REPLY
from aggregator.resources.common import utc_now
from aggregator.store.inbox import Withdrawal
from datavector.errors import MessageTooLarge
from datavector.wire.names import EvaluationReport
from datavector.wire.upload_chunks import MAX_MESSAGE_BYTES
from tests.agent.transport.offline_hospital import OfflineHospital


@pytest.fixture
def patient_client(receiver, connect):
    """A client that would retry for ever."""
    return connect(receiver.address, patience_seconds=None, on_retry=pytest.fail)


@pytest.fixture
def air_gapped(receiver, connect, authority, tmp_path):
    south = OfflineHospital(tmp_path, authority, connect(receiver.address))
    south.sync()
    south.round_trip()
    return south


def test_replies_list_only_the_last_withdrawn_vectors(receiver, patient_client, small_base):
    digests = [f"{number:064x}" for number in range(MAX_WITHDRAWN_PER_REPLY + 5)]
    for digest in digests:
        record = Withdrawal.of("north", small_base.digest, f"sha256:{digest}", utc_now())
        (receiver.store.root / "withdrawn" / f"{digest}.json").write_text(record.model_dump_json(by_alias=True))
    for vectors in (patient_client.poll("small").withdrawn.vectors, patient_client.withdraw().withdrawn):
        assert [vector.sha256 for vector in vectors] == digests[5:]


def test_hospital_with_a_very_long_ledger_can_withdraw(receiver, patient_client, small_base, monkeypatch):
    vectors = [(small_base.digest, f"{number:064x}") for number in range(MAX_MESSAGE_BYTES // 100)]
    monkeypatch.setattr(patient_client.ledger, "vectors", lambda **_: vectors)
    monkeypatch.setattr("aggregator.receiver.resource_view.MAX_UNVERIFIED_WITHDRAWALS", 1)
    patient_client.withdraw()
    assert receiver.records.blocking_withdrawal("north", vectors[-1][1])


def test_request_that_is_too_large_is_not_retried(patient_client):
    with pytest.raises(MessageTooLarge):
        patient_client.poll("x" * MAX_MESSAGE_BYTES)


def test_reply_that_is_too_large_is_logged_and_not_retried(patient_client, monkeypatch, caplog):
    monkeypatch.setattr("datavector.wire.upload_chunks.MAX_MESSAGE_BYTES", 100)
    caplog.set_level("INFO", logger="aggregator")
    with pytest.raises(MessageTooLarge):
        patient_client.describe()
    assert "the reply to Describe" in caplog.text


def test_reply_that_is_too_large_spoils_no_bundle(air_gapped, monkeypatch):
    monkeypatch.setattr("datavector.wire.upload_chunks.MAX_MESSAGE_BYTES", 200)
    air_gapped.round_trip()
    with air_gapped.open_client() as client:
        assert client.poll("small").poll_seconds
        with pytest.raises(MessageTooLarge):
            client.describe()


def test_bundle_takes_the_largest_message_and_no_larger_one(air_gapped, small_base):
    with air_gapped.open_client() as client:
        with pytest.raises(MessageTooLarge):
            client.submit_evaluation(EvaluationReport(refusal="x" * MAX_MESSAGE_BYTES), small_base)
        assert air_gapped.ledger_states("visit") == []
        client.submit_evaluation(EvaluationReport(refusal="x" * (MAX_MESSAGE_BYTES - 5)), small_base)
    air_gapped.round_trip()
    assert air_gapped.ledger_states("visit") == ["sending", "written", "unconfirmed"], "it names no version"
