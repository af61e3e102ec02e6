"""The agent's random histories with `patient erase`, which may be killed, and with restores of the aggregator's store.

- After the aggregator's date for a request and one contact, no vector or result that it lists is in force there.
- `patient show` says "complete" only if the patient is in no such upload, and not in the hospital's own model.
- In the end, each request is complete, and the agent contributes again.
"""

import os
import shutil
import signal
import threading
from datetime import UTC, datetime, timedelta

import pytest

from agent.participant import Loop
from agent.participant.failures import Activity
from agent.patient.answer import PatientLookup
from agent.patient.erase import erase_patients
from agent.patient.plan import Order
from agent.state_folder import StateFolder
from agent.transport.erasure_request import UNKNOWN_ID, ErasureRequest, read_erasures
from aggregator.store.result_withdrawals import ResultWithdrawals
from aggregator.store.scheduled_withdrawals import read_scheduled
from datavector.errors import DataVectorError, Unreachable
from datavector.utils.fs import sha256_file
from tests.agent.histories import test_agent_histories
from tests.agent.histories.archive import BLANK
from tests.agent.histories.scripted_receiver import ScriptedReceiver
from tests.agent.histories.test_agent_histories import MAX_OBJECTIONS, History, Killed, serving  # noqa: F401
from tests.agent.histories.witness import sha256_of, wrap
from tests.harness.seeds import history_seeds

EVENTS = 45
MIN_REQUESTS = 2
RESTORED_FOLDERS = ("inbox", "withdrawn", "blobs", "uploads", "versions/*/evaluations")


class ErasingReceiver(ScriptedReceiver):
    """Also stores results, as their reports' digests, and goes back to a backup, even with its withdrawals."""

    def carry_out_erasures(self):
        """Do what the planner does once nobody needs the uploads."""
        for erasure in read_scheduled(self.store.root):
            if not erasure.withdrawn_at:
                erasure.carry_out(self.store.root, self.resources.versions(), datetime.now(UTC))

    async def _submit_evaluation(self, report, call):
        receipt = await super()._submit_evaluation(report, call)
        if report.HasField("validation"):
            path = self.store.version(report.version) / "evaluations/north.json"
            path.parent.mkdir(exist_ok=True)
            path.write_text(sha256_of(report))
            received_at = ResultWithdrawals(self.store.root).last_time("north", report.version) + 1
            os.utime(path, ns=2 * (max(received_at, path.stat().st_mtime_ns),))
        return receipt

    def results_in_force(self):
        versions = ResultWithdrawals(self.store.root).versions_with_results("north")
        return {name: (self.store.version(name) / "evaluations/north.json").read_text() for name in versions}

    def vectors_in_force(self):
        return {vector.blob_key[1] for vector in self.resources.vectors() if vector.has_consent}

    def back_up(self, folder):
        _mirror(self.store.root, folder)

    def restore(self, folder):
        _mirror(folder, self.store.root)
        self.resources.__init__(self.store.root)


def _mirror(source, target):
    for pattern in RESTORED_FOLDERS:
        for folder in target.glob(pattern):
            shutil.rmtree(folder)
            folder.mkdir()
        for folder in source.glob(pattern):
            shutil.copytree(folder, target / folder.relative_to(source), dirs_exist_ok=True)


class ErasureHistory(History):
    def __init__(self, seed, serving, relay, authority, folder, monkeypatch):  # noqa: F811
        super().__init__(seed, serving, relay, authority, folder, monkeypatch)
        self.archive.keeps_pseudonyms = True
        self.events_left = EVENTS
        self.state = StateFolder(self.settings.state)
        self.backup = folder / "backup"
        self.days = 0
        self.disturbances = 0
        self.asking = {}  # the scans of each patient who has asked
        self.is_store_behind = self.needs_restart = False
        self.counts = dict.fromkeys(("killed commands", "restores", "contacts after a deadline"), 0)
        history = self

        class Clock(datetime):
            @classmethod
            def now(cls, zone):
                return datetime.now(zone) + timedelta(history.days)

        self.clock = Clock
        aggregator = ("aggregator.receiver.accounts", "aggregator.receiver.resource_view", "aggregator.store.inbox")
        for module in ("agent.patient.scheduling", ErasureRequest.__module__, *aggregator):
            monkeypatch.setattr(f"{module}.utc_now", lambda: Clock.now(UTC))
        monkeypatch.setattr("agent.patient.erase.WITHDRAW_RETRY_SECONDS", 0)
        monkeypatch.setattr("agent.transport.withdrawal_replay.MINUTE", 0)  # the agent's pauses take no time
        wrap(monkeypatch, Loop, "_poll_and_erase", self._contact)

    # --- Events

    def happen(self):
        super().happen()
        agent_thread = self._agent_thread
        self._agent_thread = None
        if self.events_left and self.state.ledger.entries():
            self._erasure_event()
        if self.events_left == 1 and len(read_erasures(self.state.ledger)) < MIN_REQUESTS:
            self.events_left += 1  # objections can delay the first upload, and so the requests, until the end
        self._assert_not_complete_early()
        self._agent_thread = agent_thread

    def _erasure_event(self):
        is_request_due = len(read_erasures(self.state.ledger)) < MIN_REQUESTS and self.events_left < EVENTS / 2
        events = ("request", "backup", "restore", "a week", "a week", "replaced", *4 * ["calm"])
        match self._choose(*(["request"] if is_request_due else events)):
            case "request":
                self._ask()
            case "backup":
                self.aggregator.back_up(self.backup)
            case "restore" if self.backup.exists():
                before = self.aggregator.vectors_in_force()
                self.aggregator.restore(self.backup)
                self.counts["restores"] += 1
                self.disturbances += 1
                self.archive.additions += 1  # for the witness, which wants a reason for a new vector
                self.is_store_behind = True
                self.needs_restart |= not before <= self.aggregator.vectors_in_force()  # only a start sends them again
            case "a week":
                self.days += 7
            case "replaced":
                self.aggregator.carry_out_erasures()

    def _ask(self):
        """Exclude a patient and run the command, or run it again for an earlier one."""
        archive = self.archive
        if archive.is_away or archive.pending:
            return
        is_first = len(self.asking) < MIN_REQUESTS
        if is_first or (archive.objections < MAX_OBJECTIONS and self.random.random() < 0.3):
            unfit = {scan.patient for scan in archive.consenting if archive.twins(scan) or scan in archive.failing}
            scans = [scan for scan in archive.consenting if scan.patient not in unfit and scan.colour != BLANK]
            patient = self.random.choice([scan for scan in scans if scan in self.witness.used] or scans).patient
            self.asking[patient] = {scan for scan in archive.consenting_of(patient) if scan.colour != BLANK}
            archive.exclude(patient, ("no",) if self.reads_consent else ())
        else:
            patient = self.random.choice(sorted(self.asking))
        days = self.random.choice((0, 10, 28))
        self._erase(patient, days, self.random.choice((None, None, self.random.randint(1, 8))))

    def _erase(self, patient, days, writes_until_kill=None):
        self.archive.additions += 1  # for the witness
        self.disturbances += 1
        order = Order([self.archive.pseudonym(patient)], timedelta(days), [UNKNOWN_ID])
        agent = self._agent_thread, self.writes_until_kill
        self._agent_thread, self.writes_until_kill = threading.current_thread(), writes_until_kill
        try:
            erase_patients(self.settings, order, lambda _: True)
        except Killed:
            self.counts["killed commands"] += 1
        except (DataVectorError, OSError) as error:
            print("the command fails:", error)
        self._agent_thread, self.writes_until_kill = agent

    def _on_call(self, *, is_reply):
        try:
            super()._on_call(is_reply=is_reply)
        except Unreachable:
            self.disturbances += 1
            raise

    def run_agent(self, sleep):
        self.needs_restart = False
        super().run_agent(lambda seconds: sleep(seconds) or self.needs_restart)

    # --- Promises

    def _contact(self, poll_and_erase, loop, **options):
        disturbances = self.disturbances
        overdue = [request for request in read_erasures(self.state.ledger) if request.agreed < self.clock.now(UTC)]
        poll_and_erase(loop, **options)
        is_calm = disturbances == self.disturbances and not self.troubles["full disk"]
        if loop._reply and is_calm and self.mode != "offline" and Activity.ERASURE not in loop._retries:
            self.is_store_behind = False
            self.counts["contacts after a deadline"] += bool(overdue)
            for request in overdue:
                self._assert_withdrawn(request)

    def _assert_withdrawn(self, request):
        assert self.aggregator.vectors_in_force().isdisjoint(sha256 for _, sha256 in request.vectors)
        entries = self.state.ledger.entries()
        last_sent = {entry.sha256: entry.time for entry in entries if entry.payload}
        for version, sha256 in self.aggregator.results_in_force().items():
            assert version not in request.results or last_sent[sha256] > request.requested

    def _assert_not_complete_early(self):
        lookup = self.asking and PatientLookup(self.settings)
        for patient, scans in self.asking.items():
            if not any(record.is_complete for record in lookup.answer(self.archive.pseudonym(patient)).erasures):
                continue
            works = {sha256_file(self.state.vector)} if self.state.vector.exists() else set()
            if not self.is_store_behind:
                works |= {*self.aggregator.vectors_in_force(), *self.aggregator.results_in_force().values()}
            # An evaluation may decode the training images too, but its results are about the tested ones.
            tested = {report: images for report, images in self.witness.tested_by_report.items() if images}
            held = self.witness.images_by_work | tested
            assert not [work for work in works if scans & held.get(work, set())]

    def _ask_for_everything(self):
        self.days += 29
        return super()._ask_for_everything()

    def _has_contributed_to(self, version):
        """A person also runs each command again that has recorded nothing."""
        lookup = PatientLookup(self.settings)
        records = {patient: lookup.answer(self.archive.pseudonym(patient)).erasures for patient in self.asking}
        print("missing:", [record.missing for erasures in records.values() for record in erasures])
        for patient in (patient for patient, erasures in records.items() if not erasures):
            self._erase(patient, 0)
            self.aggregator.to_evaluate = self.aggregator.to_train_from = version
        is_complete = all(erasures and all(record.is_complete for record in erasures) for erasures in records.values())
        if not (is_complete and super()._has_contributed_to(version)):
            return False
        self.is_store_behind = False
        self._assert_not_complete_early()
        for request in read_erasures(self.state.ledger):
            self._assert_withdrawn(request)
        return True


@pytest.fixture(autouse=True)
def erasing_receiver(monkeypatch):
    monkeypatch.setattr(test_agent_histories, "ScriptedReceiver", ErasingReceiver)
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # the command's handlers would outlast the test


@pytest.mark.parametrize("seed", history_seeds(core=[1], count=6))
def test_listed_uploads_end_in_time_and_the_record_is_true(seed, serving, connect, authority, tmp_path, monkeypatch):  # noqa: F811
    relay = connect(serving.address, "serving", reading=True)
    history = ErasureHistory(seed, serving, relay, authority, tmp_path, monkeypatch)
    history.run()
    requests = read_erasures(history.state.ledger)
    print("erasures:", history.mode, len(requests), history.counts)
    assert len(requests) >= MIN_REQUESTS
