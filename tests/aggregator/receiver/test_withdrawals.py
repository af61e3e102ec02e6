"""The aggregator keeps a hospital's withdrawal until a rejoin names it, whatever either side has lost."""

import shutil
from contextlib import suppress
from datetime import timedelta
from itertools import count
from unittest.mock import Mock

import pytest

from agent.offline_relay import relay_bundles
from agent.patient.scheduling import catch_up, send_withdrawals
from agent.runtime import connect, open_agent
from agent.settings import AgentSettings
from agent.state_folder import AGENT, StateFolder
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.upload import upload
from agent.withdrawal import rejoin, withdraw
from aggregator.store import hospital_withdrawals
from aggregator.store.earlier_withdrawals import name_earlier_withdrawals
from aggregator.store.hospital_withdrawals import read_withdrawals
from datavector.errors import AlreadyWithdrawn, NotReady, NotRejoined, ProtocolError, QuotaExceeded, Unreachable
from datavector.utils.clock import utc_now
from datavector.utils.fs import claim_folder
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import Erasure, SentVector, WithdrawReply, WithdrawRequest
from datavector.wire.withdrawals import WithdrawalRecords
from tests.peers.serving import announce, write_random_vector


class Hospital:
    """A state folder and a certificate, with the real commands. An air-gapped one has a `relay`."""

    seeds = count()

    def __init__(self, receiver, authority, folder, name, relay=None):
        self.receiver, self.name, self.relay = receiver, name, relay
        self.state = StateFolder(folder / f"{name}-state")
        self._tls = {"certificate": authority / f"{name}.crt", "key": authority / f"{name}.key"}
        self._tls["ca"] = authority / "ca.crt"
        self._medium = folder / "stick" if relay else None
        self._folder = folder
        if relay:
            self._medium.mkdir()
            shutil.copy(self._tls["certificate"], self._medium)
        self.lose_state()

    @property
    def settings(self):
        address = self.receiver.address
        return AgentSettings(
            aggregator=address, offline_dir=self._medium, state=self.state.root, tls=self._tls, policy="small"
        )

    def lose_state(self):
        shutil.rmtree(self.state.root, ignore_errors=True)
        self.state.root.mkdir()
        claim_folder(self.state.root, AGENT)
        if self.relay:
            (self._medium / f"from-{self.name}.letter").unlink(missing_ok=True)
            self.carry()  # the certificate, whose reply brings the key
            with connect(self.settings, patience_seconds=0):
                pass
            self.carry()

    def carry(self):
        if self.relay:
            relay_bundles(self.relay.settings, self._medium)

    def upload(self, base):
        """Send a new vector without asking first, and return whether the aggregator has taken it."""
        seed = next(self.seeds)
        path = write_random_vector(self._folder / "vector", base, seed=seed)
        self.last_vector = info = announce(path, base, sequence=seed + 1)
        with connect(self.settings, patience_seconds=0) as client, suppress(NotRejoined):
            upload(client, path, info)
        self.carry()
        return self.receiver.store.blob(self.name, info.sha256).exists()

    def withdraw(self, base_digest=""):
        with suppress(NotReady):
            withdraw(self.settings, base_digest=base_digest, reason="")
        self.carry()

    def rejoin(self, base_digest=""):
        rejoin(self.settings, base_digest=base_digest)
        self.carry()

    def repeat(self):
        with open_agent(self.settings, patience_seconds=0) as agent, suppress(NotReady):
            catch_up(self.settings, agent.client)
            send_withdrawals(agent)
        self.carry()

    def call(self, method, **fields):
        with connect(self.settings, patience_seconds=0) as client:
            return client.unary(method, WithdrawRequest(**fields), WithdrawReply)

    def is_barred(self, base):
        return bool(read_withdrawals(self.receiver.store.root, self.name).standing(base.digest))

    @property
    def vectors_in_force(self):
        return sum(
            vector.has_consent for vector in self.receiver.records.vectors() if vector.spec.hospital == self.name
        )


@pytest.fixture
def south(receiver, authority, tmp_path, monkeypatch):
    monkeypatch.setattr("agent.runtime.signal", Mock())
    monkeypatch.setattr("agent.runtime.may_write_spooled_work", lambda _: True)  # these hospitals have no images
    return Hospital(receiver, authority, tmp_path, "south")


@pytest.fixture(params=["connected", "air-gapped"])
def north(request, receiver, authority, tmp_path, south):
    return Hospital(receiver, authority, tmp_path, "north", south if request.param == "air-gapped" else None)


def forget_names(receiver, patterns=("hospital.*", "rejoin.*")):
    for pattern in patterns:
        for path in (receiver.store.root / "withdrawn").glob(pattern):
            path.unlink()


def test_empty_state_folder_uploads_nothing_until_it_rejoins(north, south, small_base):
    assert north.upload(small_base)
    north.withdraw()
    north.lose_state()
    assert not north.upload(small_base)
    assert south.upload(small_base)
    north.rejoin()
    assert north.upload(small_base)


def test_agent_recovers_a_withdrawal_but_no_rejoin(north, small_base):
    north.withdraw()
    north.lose_state()
    north.repeat()
    with pytest.raises(AlreadyWithdrawn):
        north.state.ledger.require_consent(small_base.digest)
    backup = north.state.ledger.path.read_bytes()
    north.rejoin()
    assert north.upload(small_base)

    north.state.ledger.path.write_bytes(backup)
    north.repeat()
    with pytest.raises(AlreadyWithdrawn):
        north.state.ledger.require_consent(small_base.digest)
    assert north.vectors_in_force == 1, "the repeated withdrawal is known to be lifted"


def test_earlier_rejoin_does_not_lift_a_later_withdrawal(north, small_base):
    north.withdraw()
    north.rejoin()
    backup = north.state.ledger.path.read_bytes()
    north.withdraw()
    assert north.is_barred(small_base)
    north.state.ledger.path.write_bytes(backup)
    assert not north.upload(small_base)
    north.repeat()
    assert north.is_barred(small_base)


def test_withdrawal_and_rejoin_have_a_scope(north, small_base, large_base):
    north.withdraw(large_base.digest)
    assert (north.is_barred(small_base), north.is_barred(large_base)) == (False, True)
    north.withdraw()
    north.rejoin(small_base.digest)
    assert (north.is_barred(small_base), north.is_barred(large_base)) == (False, True)
    north.lose_state()
    north.repeat()
    assert north.upload(small_base)


def test_restored_aggregator_gets_back_a_withdrawal_that_lists_no_upload(north, receiver, small_base):
    assert north.upload(small_base)
    north.lose_state()
    north.state.ledger.decide(EntryKind.WITHDRAWAL, payload={"name": "lost"})
    north.repeat()
    assert (north.is_barred(small_base), north.vectors_in_force) == (True, 0)


@pytest.mark.parametrize("lost", [["rejoin.*"], ["hospital.*", "rejoin.*"]])
def test_restored_aggregator_gets_back_a_rejoin(north, receiver, small_base, lost):
    north.withdraw()
    north.rejoin()
    assert north.upload(small_base)
    forget_names(receiver, lost)
    north.repeat()
    assert (north.is_barred(small_base), north.vectors_in_force) == (False, 1)


def test_vector_stays_withdrawn_after_a_lost_state_folder_a_rejoin_and_a_restore(north, receiver, small_base):
    assert north.upload(small_base)
    north.withdraw()
    north.lose_state()
    north.rejoin()
    forget_names(receiver, ["*"])
    receiver.records._inbox._withdrawn.clear()
    assert north.vectors_in_force == 1
    north.repeat()
    assert (north.is_barred(small_base), north.vectors_in_force) == (False, 0)


def test_rejoin_during_an_outage_lifts_only_the_withdrawals_in_the_ledger(south, small_base, monkeypatch):
    south.withdraw()
    with monkeypatch.context() as patch:
        patch.setattr("agent.transport.client.Client.describe", Mock(side_effect=Unreachable("down", remedy="wait")))
        south.rejoin()
        assert south.is_barred(small_base)
    south.repeat()
    assert not south.is_barred(small_base)


def test_withdrawn_vector_is_answered_with_the_setting_and_no_further_rejoin(south, small_base):
    south.upload(small_base)
    south.withdraw()
    south.rejoin()
    with connect(south.settings, patience_seconds=0) as client, pytest.raises(AlreadyWithdrawn) as refusal:
        client.begin_upload(south.last_vector)
    assert ("training.seed" in refusal.value.remedy, "rejoin" in refusal.value.remedy) == (True, False)


def test_rejoin_mends_a_damaged_ledger(south, small_base):
    south.withdraw()
    south.state.ledger.path.write_text("damaged")
    south.rejoin()
    assert south.upload(small_base)


def test_withdrawn_hospital_gets_no_work_and_its_report_is_refused(south, receiver, authority, tmp_path, small_base):
    for name in ("north", "west"):
        assert Hospital(receiver, authority, tmp_path, name).upload(small_base)
    version = receiver.release().name
    south.withdraw()
    south.lose_state()
    with connect(south.settings, patience_seconds=0) as client:
        reply = client.poll("small", repeats_withdrawals=True)
        assert not (reply.version)
        assert not (reply.HasField("network"))
        assert not (reply.HasField("anew"))
        with pytest.raises(NotRejoined):
            client.submit_evaluation(EvaluationReport(version=version), small_base)


@pytest.mark.parametrize("cause", ["withdrawal", "deadline"])
def test_revoked_version_is_unlinked_without_the_reconciler(south, receiver, authority, tmp_path, small_base, cause):
    for hospital in (south, Hospital(receiver, authority, tmp_path, "west")):
        assert hospital.upload(small_base)
    receiver.release()
    link = receiver.store.root / "releases/small"
    receiver.receiver.refresh()
    assert link.is_dir()
    if cause == "withdrawal":
        south.withdraw()
    else:
        erase_last_vector(south, utc_now())
    receiver.receiver.refresh()
    assert not link.is_symlink()


def test_withdraw_names_no_version_that_is_revoked_already(south, receiver, authority, tmp_path, small_base, capsys):
    west = Hospital(receiver, authority, tmp_path, "west")
    assert (south.upload(small_base), west.upload(small_base)) == (True, True)
    version = receiver.release().name
    for hospital, mentions in ((west, 2), (south, 0)):
        withdraw(hospital.settings, base_digest="", reason="", confirm=lambda consequences: not print(consequences))
        assert capsys.readouterr().out.count(version) == mentions


def test_withdrawal_without_a_name_stands_too(south, small_base):
    south.call("Withdraw")
    assert not south.upload(small_base)
    south.rejoin()
    assert south.upload(small_base)


def erase_last_vector(hospital, requested):
    vector = SentVector(base_digest=hospital.last_vector.base_digest, sha256=hospital.last_vector.sha256)
    time = int(requested.timestamp())
    erasure = Erasure(name="a1", requested=time, deadline=1, base_digests=[vector.base_digest], vectors=[vector])
    hospital.call("RepeatWithdrawal", erasures=[erasure])
    assert not hospital.vectors_in_force


def test_erasure_bars_nobody(south, receiver, small_base):
    south.upload(small_base)
    erase_last_vector(south, utc_now())
    name_earlier_withdrawals(receiver.store)
    assert south.upload(small_base)


@pytest.mark.parametrize("fields", [{"name": "../x"}, {"name": ""}, {"name": "a.b"}, {"name": "a", "base_digest": "b"}])
def test_invalid_name_is_rejected(south, fields):
    with pytest.raises(ProtocolError):
        south.call("RepeatWithdrawal", withdrawals=[fields])


def test_records_have_a_quota_which_spares_no_vector(south, small_base, monkeypatch):
    south.upload(small_base)
    monkeypatch.setattr(hospital_withdrawals, "MAX_RECORDS", 1)
    with pytest.raises(QuotaExceeded):
        south.call("Withdraw", withdrawals=[{"name": "a"}, {"name": "b"}])
    assert not south.vectors_in_force


# --- Withdrawals from before they had names


@pytest.mark.parametrize(
    ("events", "barred"),
    [
        ("upload", ""),
        ("withdraw", "small large"),
        ("upload withdraw", "small large"),
        ("upload withdraw-small", "small large"),
        ("upload large withdraw-small", "small"),
        ("upload withdraw upload", ""),
        ("upload withdraw upload erase", ""),
        ("upload withdraw upload withdraw", "small large"),
        ("upload withdraw upload large withdraw-small", "small"),
    ],
)
def test_migration_bars_a_hospital_unless_it_has_uploaded_since(
    south, receiver, small_base, large_base, monkeypatch, events, barred
):
    for event in events.split():
        if event == "upload":
            assert south.upload(small_base)
        elif event == "large":
            assert south.upload(large_base)
        elif event == "erase":
            erase_last_vector(south, utc_now() + timedelta(seconds=1))
        else:
            if event == "withdraw-small":  # a record has whole seconds
                monkeypatch.setattr("aggregator.receiver.resource_view.utc_now", lambda: utc_now() + timedelta(hours=1))
            else:  # the store notes a withdrawal of no results only once a day
                forget_names(receiver, ["results.*"])
            south.call("Withdraw", base_digest=small_base.digest if event == "withdraw-small" else "")
            forget_names(receiver)
    receiver.publish()
    for _ in range(2):
        name_earlier_withdrawals(receiver.store)
        assert [base.name for base in (small_base, large_base) if south.is_barred(base)] == barred.split()


def test_rejoin_from_before_the_migration_holds(south, receiver, small_base):
    south.call("Withdraw")
    forget_names(receiver)
    name_earlier_withdrawals(receiver.store)
    for kind in (EntryKind.WITHDRAWAL, EntryKind.REJOIN):
        south.state.ledger.decide(kind)
    south.repeat()
    assert south.upload(small_base)


def test_migration_of_a_restored_backup_keeps_to_the_named_withdrawals(south, receiver):
    south.withdraw()
    south.rejoin()
    before = read_withdrawals(receiver.store.root, "south")
    name_earlier_withdrawals(receiver.store)
    assert read_withdrawals(receiver.store.root, "south") == before != WithdrawalRecords()


@pytest.mark.parametrize(
    "decisions", ["W", "W R", "W R W", "W R Wa", "W Ra", "W Ra W", "W Ra Wa", "Wa Wb R Wb", "Wa Rb"]
)
def test_unnamed_decisions_stand_as_in_the_ledger(tmp_path, decisions):
    ledger = StateFolder(tmp_path).ledger
    for decision in decisions.split():
        ledger.decide(EntryKind.WITHDRAWAL if decision[0] == "W" else EntryKind.REJOIN, decision[1:])
    for base in "abc":
        assert bool(ledger.withdrawal_records().standing(base)) == bool(ledger.active_withdrawal(base))
