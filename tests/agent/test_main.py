"""The agent's polling loop: which releases it evaluates, and how it handles withdrawals and revocations."""

import json
import shutil
import time
from dataclasses import replace
from math import inf

import pytest

from agent.metrics import Metrics
from agent.participant.polling import poll_aggregator
from agent.runtime import Agent
from agent.state_folder import StateFolder
from agent.training.finetune import TrainingInputs
from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.withdrawal_replay import WithdrawalReplay
from datavector.data import ImageDataset
from datavector.errors import AlreadyWithdrawn, CertificateError, DiskFull, Interrupted, Unreachable
from datavector.pki.authority import issue_hospital
from datavector.release import DESCRIPTION_FILE
from datavector.utils.fs import write_json
from datavector.utils.log import configure_logging
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo
from tests.agent.conftest import make_agent_settings
from tests.agent.loops import draw_up_roster, poll_releases, stand_by


@pytest.fixture
def poll_args(aggregator, records, tmp_path):
    """The arguments of `poll_releases` after north's upload: its agent, training inputs and announcement."""
    settings = make_agent_settings(tmp_path / "state", tmp_path / "data")
    settings.state.mkdir()
    StateFolder(settings.state).vector.symlink_to(aggregator.vector)
    inputs = TrainingInputs(
        PolicyInfo(name=aggregator.base.name), aggregator.base, ImageDataset(records[1:], aggregator.base.classes)
    )
    settings = settings.model_copy(update={"privacy": settings.privacy.model_copy(update={"min_class_size": 1})})
    return Agent(settings, aggregator.client, Metrics()), inputs, VectorInfo(sha256="0" * 64, class_counts=(9, 9, 8))


def poll_outcomes(agent: Agent) -> dict[str, float]:
    """Return the non-zero poll counts by outcome."""
    outcomes = ("none", "done", "failed")
    counts = {
        outcome: agent.metrics.registry.get_sample_value("datavector_agent_visits_total", {"outcome": outcome})
        for outcome in outcomes
    }
    return {outcome: count for outcome, count in counts.items() if count}


def test_polling_evaluates_each_release_once_until_stopped(aggregator, poll_args, monkeypatch, capsys):
    (north, inputs, announcement), pauses = poll_args, []

    def wait(seconds):
        pauses.append(seconds)
        if len(pauses) == 1:
            aggregator.release()
        return len(pauses) == 3

    monkeypatch.setattr(north.stop, "wait", wait)
    with pytest.raises(Interrupted, match="while waiting for a newer release"):
        poll_releases(north, inputs, announcement, once=False)
    assert poll_outcomes(north) == {"none": 2, "done": 1}
    assert pauses == [15, 15, 15]  # the aggregator's poll interval
    assert "evaluation of colours-1: results for 2 images accepted" in capsys.readouterr().out


def test_release_is_evaluated_on_test_split_if_present(aggregator, poll_args, tmp_path, capsys):
    north, inputs, announcement = poll_args
    records = [replace(record, split="test") if record.split == "val" else record for record in inputs.images]
    records[0] = replace(records[0], split="val")
    aggregator.release()
    poll_releases(
        north,
        TrainingInputs(inputs.policy, inputs.base, ImageDataset(records, inputs.base.classes)),
        announcement,
        once=True,
    )
    assert "results for 2 images accepted" in capsys.readouterr().out


def test_single_poll_returns_without_a_release_and_fails_without_an_answer(poll_args, connect, capsys):
    north, inputs, announcement = poll_args
    poll_releases(north, inputs, announcement, once=True)
    with pytest.raises(Unreachable):
        poll_releases(Agent(north.settings, connect("localhost:1"), north.metrics), inputs, announcement, once=True)
    assert poll_outcomes(north) == {"none": 1, "failed": 1}
    assert "the newest release could not be evaluated: the aggregator at" in capsys.readouterr().out


def test_no_evaluation_is_uploaded_after_withdrawal(aggregator, poll_args):
    aggregator.release()
    StateFolder(poll_args[0].settings.state).ledger.decide("withdrawal")
    with pytest.raises(AlreadyWithdrawn):
        poll_releases(*poll_args, once=True)
    assert aggregator.receiver.store.load_evaluations("colours-1") == {}


def test_agent_starts_over_when_policy_changes_base_model(aggregator, poll_args, monkeypatch, capsys):
    north, inputs, announcement = poll_args
    data = north.settings.data.model_copy(update={"allow_fewer_images": True})  # than the uploaded vector announces
    north.settings = north.settings.model_copy(update={"data": data})
    monkeypatch.setattr("agent.participant.tasks.HOUR", -1)
    policy = PolicyInfo(name=aggregator.base.name, base_digest=aggregator.base.digest)
    monkeypatch.setattr(north.stop, "wait", lambda _: True)
    with pytest.raises(Interrupted):
        poll_releases(north, replace(inputs, policy=policy), announcement, once=False)
    assert "has another base model now" not in capsys.readouterr().out
    policy.base_digest = f"sha256:{'0' * 64}"
    with pytest.raises(Interrupted):
        poll_releases(north, replace(inputs, policy=policy), announcement, once=False)
    assert "has another base model now" in capsys.readouterr().out


def test_withdrawn_hospital_is_warned_once_of_revoked_release(aggregator, poll_args, monkeypatch, capsys):
    north, _, _ = poll_args
    aggregator.release()
    fetched = north.settings.state / "model"
    write_json(fetched / DESCRIPTION_FILE, {"version": "colours-1"})
    write_json(StateFolder(north.settings.state).releases, [str(fetched)])
    aggregator.client.withdraw()
    pauses = iter((False, False, True))
    monkeypatch.setattr(north.stop, "wait", lambda _: next(pauses))
    with pytest.raises(Interrupted):
        stand_by(north)
    warnings = [line for line in capsys.readouterr().out.splitlines() if "STOP USING" in line]
    assert len(warnings) == 1, "one warning for all polls"
    assert f"{fetched}: colours-1 is revoked" in warnings[0]


def test_withdrawal_is_resent_after_aggregator_disk_was_full(aggregator, poll_args, monkeypatch, capsys):
    north, _, _ = poll_args
    aggregator.client.ledger.decide("withdrawal")
    errors = [DiskFull(aggregator.receiver.store.root)]
    real_withdraw = aggregator.receiver.records.withdraw

    def withdraw(*arguments):
        if errors:
            raise errors.pop()
        return real_withdraw(*arguments)

    monkeypatch.setattr(aggregator.receiver.records, "withdraw", withdraw)
    monkeypatch.setattr("agent.transport.withdrawal_replay.MINUTE", 0)
    pauses = iter((False, True))
    monkeypatch.setattr(north.stop, "wait", lambda _: next(pauses))
    with pytest.raises(Interrupted):
        stand_by(north)
    output = capsys.readouterr().out
    assert "did not accept this hospital's list of withdrawals and erasures, which will be sent again: " in output
    assert "the aggregator has confirmed this hospital's list of withdrawals" in output
    assert [vector.has_consent for vector in aggregator.receiver.records.vectors()] == [False]


def test_withdrawal_by_aggregator_is_recorded_and_replayed_after_restore(
    aggregator, poll_args, start_receiver, connect, tmp_path, capsys
):
    north, inputs, announcement = poll_args
    draw_up_roster(north, inputs)
    StateFolder(north.settings.state).ledger.path.symlink_to(aggregator.client.ledger.path)
    aggregator.receiver.reconcile()
    (vector,) = aggregator.receiver.registry.vectors()
    shutil.copytree(aggregator.receiver.store.root, tmp_path / "backup")
    aggregator.receiver.registry.withdraw(vector)  # as kubectl patch does
    aggregator.receiver.reconcile()
    with pytest.raises(AlreadyWithdrawn, match="the aggregator withdrew this hospital's vector on"):
        poll_releases(north, inputs, announcement, once=True)
    assert f"the aggregator has withdrawn vector {vector.blob_key[1][:16]}" in capsys.readouterr().out

    restored = start_receiver(store=tmp_path / "backup")
    assert [stored.has_consent for stored in restored.records.vectors()] == [True]
    with pytest.raises(AlreadyWithdrawn):
        poll_releases(
            Agent(
                north.settings, connect(restored.address), north.metrics, withdrawal_replay=WithdrawalReplay(due=inf)
            ),
            inputs,
            announcement,
            once=True,
        )
    assert [stored.has_consent for stored in restored.records.vectors()] == [False]


def test_withdrawal_replay_is_immediate_after_restore_and_backs_off_if_repeated():
    replays = []
    replay = WithdrawalReplay()
    for is_missing in (True, False, True, False, True, True, True):
        replay.update(is_missing=is_missing)
        replay.replay_if_due(lambda: replays.append("again"))
    assert len(replays) == 3, "the last two came within the same minute"


def test_agent_warns_of_expiring_certificate_and_resumes_after_renewal(
    aggregator, poll_args, authority, tmp_path, monkeypatch, capsys
):
    folder = tmp_path / "tls"
    shutil.copytree(authority, folder)
    issue_hospital(folder, "north", days=2 / 86_400)
    files = CertificateFiles(folder / "north.crt", folder / "north.key", folder / "ca.crt")
    with Client(aggregator.receiver.address, files, ledger=aggregator.client.ledger, patience_seconds=0) as client:
        north = replace(poll_args[0], client=client)
        poll_aggregator(north, "")
        assert "north.crt expires in 0 days, on 20" in capsys.readouterr().out
        while time.time() <= client.expiry():
            time.sleep(0.05)
        with pytest.raises(CertificateError, match="certificate expired on"):
            client.describe()
        waits = iter((lambda: False, lambda: issue_hospital(folder, "north") and False, lambda: True))
        monkeypatch.setattr(north.stop, "wait", lambda _: next(waits)())
        with pytest.raises(Interrupted):
            poll_releases(north, *poll_args[1:], once=False)
        assert poll_outcomes(north) == {"failed": 2, "none": 1}
        assert "waiting for another certificate" in capsys.readouterr().out
        poll_aggregator(north, "")
        assert "expire" not in capsys.readouterr().out


def test_disabled_evaluations_are_logged_and_upload_no_evaluation(aggregator, poll_args, capsys):
    north, inputs, announcement = poll_args
    aggregator.release()
    evaluation = north.settings.evaluation.model_copy(update={"enabled": False})
    settings = north.settings.model_copy(update={"evaluation": evaluation})
    poll_releases(Agent(settings, aggregator.client, north.metrics), inputs, announcement, once=True)
    assert "releases are not evaluated: evaluation.enabled is false" in capsys.readouterr().out
    assert poll_outcomes(north) == {"none": 1}, "it still polls for revocations"
    assert aggregator.receiver.store.load_evaluations("colours-1") == {}


def test_revocation_warning_is_critical_in_json_log_at_error_level(aggregator, poll_args, capsys):
    north, _, _ = poll_args
    aggregator.release()
    fetched = north.settings.state / "model"
    write_json(fetched / DESCRIPTION_FILE, {"version": "colours-1"})
    write_json(north.state.releases, [str(fetched)])
    aggregator.client.withdraw()
    configure_logging("json", "error")
    capsys.readouterr()
    poll_aggregator(north, aggregator.base.name)
    (record,) = map(json.loads, capsys.readouterr().out.splitlines())
    assert record["severity"] == "critical"
    assert record["message"].startswith(f"STOP USING {fetched}: colours-1")
