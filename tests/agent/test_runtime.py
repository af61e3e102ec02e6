"""The commands `withdraw` and `rejoin`, and the state folder's lock and cached policy."""

import os
import re
import signal

import pytest

from agent import runtime
from agent import withdrawal as consent
from agent.settings import AgentSettings, Tls
from agent.state_folder import AGENT, StateFolder
from agent.training import preflight
from agent.transport.disclosure_ledger import Entry, timestamp
from datavector.errors import AlreadyWithdrawn, CertificateError, Interrupted, TryAgain, Unreachable, UsageError
from datavector.utils.fs import claim_folder
from tests.agent.conftest import DAMAGED_JSON, make_agent_settings

DIGEST = f"sha256:{'a' * 64}"


@pytest.fixture
def settings_for(authority, tmp_path):
    """A factory for north's settings, with an existing state folder. Restores the signal handlers afterwards."""
    (tmp_path / "state").mkdir()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}

    def make(address, state=tmp_path / "state"):
        tls = Tls(certificate=authority / "north.crt", key=authority / "north.key", ca=authority / "ca.crt")
        return AgentSettings(hospital="north", aggregator=address, state=state, tls=tls)

    yield make
    for number, handler in handlers.items():
        signal.signal(number, handler)


def decisions(settings):
    entries = StateFolder(settings.state).ledger.entries()
    return [(entry.what, entry.base) for entry in entries if entry.state == "decided"]


@pytest.mark.parametrize("base", ["dermatology", DIGEST.upper(), DIGEST[:-1], DIGEST + "\n", DIGEST[7:]])
def test_withdraw_and_rejoin_reject_invalid_base_digest(settings_for, base):
    settings = settings_for("localhost:1")
    with pytest.raises(UsageError, match=f"--base {re.escape(base)} is no digest"):
        consent.withdraw(settings, base_digest=base, reason="")
    with pytest.raises(UsageError, match="leave --base out"):
        consent.rejoin(settings, base_digest=base)
    assert decisions(settings) == []


def test_withdraw_and_rejoin_print_and_record_their_base_digest(receiver, settings_for, capsys):
    settings = settings_for(receiver.address)
    consent.withdraw(settings, base_digest=DIGEST, reason="")
    assert f"nothing for {DIGEST} leaves from here any more" in capsys.readouterr().out
    consent.rejoin(settings, base_digest=DIGEST)
    assert f"takes part again for {DIGEST};" in capsys.readouterr().out
    consent.withdraw(settings, base_digest="", reason="")
    assert "nothing leaves from here any more" in capsys.readouterr().out
    assert decisions(settings) == [("withdrawal", DIGEST), ("rejoin", DIGEST), ("withdrawal", "")]


def test_declined_confirmation_withdraws_nothing(receiver, settings_for, capsys):
    settings = settings_for(receiver.address)
    prompts = []
    consent.withdraw(settings, base_digest="", reason="", confirm=lambda prompt: bool(prompts.append(prompt)))
    assert prompts == ["this permanently withdraws: nothing is there\nand revokes: no model"]
    assert "nothing was withdrawn" in capsys.readouterr().out
    StateFolder(settings.state).ledger.require_consent(DIGEST)


def test_withdraw_rejects_state_folder_with_unrelated_files(settings_for):
    settings = settings_for("localhost:1")
    (settings.state / "notes.txt").touch()
    with pytest.raises(UsageError, match=r"holds other files \(notes.txt\)"):
        consent.withdraw(settings, base_digest="", reason="")
    assert [path.name for path in settings.state.iterdir()] == ["notes.txt"]


def test_state_folder_passes_preflight_after_withdrawal_from_empty_folder(receiver, settings_for):
    settings = settings_for(receiver.address)
    consent.withdraw(settings, base_digest="", reason="")
    preflight.check_state(settings)


def test_withdraw_rejects_missing_state_folder_without_creating_it(receiver, settings_for, tmp_path):
    settings = settings_for(receiver.address, state=tmp_path / "typo")
    with pytest.raises(UsageError, match=f"{tmp_path}/typo is no folder; give the agent's own with --state"):
        consent.withdraw(settings, base_digest="", reason="")
    assert not settings.state.exists()


def test_withdrawal_holds_locally_and_fails_if_aggregator_is_unreachable(settings_for, monkeypatch):
    monkeypatch.setattr(consent, "WITHDRAW_RETRY_SECONDS", 0)
    settings = settings_for("localhost:1")
    with pytest.raises(Unreachable, match=r"nothing leaves from here any more, but .* NOT been told") as caught:
        consent.withdraw(settings, base_digest="", reason="")
    assert caught.value.exit_code == 1
    assert caught.value.remedy.startswith("check the address")
    assert "run `datavector withdraw` again" in caught.value.remedy
    with pytest.raises(AlreadyWithdrawn):
        StateFolder(settings.state).ledger.require_consent(DIGEST)


def test_interrupted_or_rejected_withdrawal_says_aggregator_was_not_notified(
    settings_for, make_link, authority, monkeypatch
):
    monkeypatch.setattr(runtime.logger, "warning", lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    with pytest.raises(Interrupted, match=r"NOT been told yet.*; run `datavector withdraw` again"):
        consent.withdraw(settings_for("localhost:1"), base_digest="", reason="")
    link = make_link("localhost:1")
    link.hang_up(100, authority)
    with pytest.raises(CertificateError, match="NOT been told yet"):
        consent.withdraw(settings_for(link.address), base_digest="", reason="")


def test_second_agent_on_locked_state_folder_gets_retryable_error(tmp_path):
    with runtime.lock_state_folder(StateFolder(tmp_path)):
        with (
            pytest.raises(TryAgain, match="another agent uses the state folder") as refusal,
            runtime.lock_state_folder(StateFolder(tmp_path)),
        ):
            pytest.fail("two agents hold the lock")
        assert refusal.value.exit_code == 1  # 2 would fail a Job permanently
    with runtime.lock_state_folder(StateFolder(tmp_path)):
        pass


@pytest.mark.parametrize("content", DAMAGED_JSON)
def test_corrupt_cached_policy_is_ignored(tmp_path, content):
    StateFolder(tmp_path).policy.write_bytes(content)
    assert runtime.last_policy(make_agent_settings(tmp_path)) is None


@pytest.mark.parametrize(
    ("kind", "payload"), [("guarantee", {"auroc": 0.7, "looks": 4}), ("visit, by the site", {"guest": {"noise": 9}})]
)
def test_former_guest_may_send_nothing_until_it_rejoins_for_all_base_models(
    receiver, settings_for, capsys, kind, payload
):
    settings = settings_for(receiver.address)
    state = StateFolder(settings.state)
    claim_folder(state.root, AGENT)
    state.ledger.decide(kind, payload=payload)
    with pytest.raises(UsageError, match="for all base models"):
        consent.rejoin(settings, base_digest=DIGEST)
    state.ledger.decide("rejoin", DIGEST)
    for what in ("announcement", "vector", "visit"):
        with pytest.raises(AlreadyWithdrawn, match="was a guest"), state.ledger.sending(what, to="", base=DIGEST):
            pass
    consent.rejoin(settings, base_digest="")
    assert "no formal privacy guarantee" in capsys.readouterr().out
    assert not state.ledger.is_former_guest()


def test_former_guest_that_sent_a_vector_under_an_older_release_stays_a_member(tmp_path):
    ledger = StateFolder(tmp_path).ledger
    ledger.decide("guarantee", payload={"auroc": 0.7, "looks": 4})
    ledger.decide("rejoin", DIGEST)
    ledger.append(Entry(timestamp(), "sending", "vector", 1, "ab", "aggregator", DIGEST))
    assert not ledger.is_former_guest()
