"""Random histories of the real agent: its loop, state folder, ledger, trainer and transport.

Events happen while it sleeps, after an epoch, between two looks at its images, during an outage, and
before a report or a bundle leaves. After each, `inquiries` asks what has happened to three patients.
"""

import builtins
import errno
import io
import os
import random
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest

from agent.evaluation.evaluator import ReleaseEvaluator
from agent.metrics import Metrics
from agent.participant import Loop, Participant
from agent.patient.answer import PatientLookup, Verdict
from agent.runtime import Agent, connect, lock_state_folder
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Ledger
from datavector.artifacts.base_model import BASE_GRAPH_FILE
from datavector.errors import DataVectorError, Interrupted, Unreachable
from tests.agent.histories.archive import BLANK, CLASSES, SIZE, Archive
from tests.agent.histories.inquiries import Inquiries
from tests.agent.histories.scripted_receiver import ScriptedReceiver
from tests.agent.histories.witness import Witness, wrap
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base
from tests.harness.seeds import history_seeds

MODES = ("running", "once", "offline", "once", "watching", "evaluating")
THEMES = ("patients", "images", "rolling")  # the first and the last add their own events
EVENTS = 70
MAX_OBJECTIONS = 7  # images; more could need data.allow_fewer_images
CALM_POLLS = 15  # longer than the longest back-off


class Killed(BaseException):
    """Ends the agent as SIGKILL does: every later write of it fails too."""


class History:
    """One hospital, and what happens to it. A trouble lasts for a number of events."""

    def __init__(self, seed, serving, relay, authority, folder, monkeypatch):
        self.random = random.Random(seed)
        self.mode = MODES[seed % len(MODES)]
        self.trains = self.mode != "evaluating"
        self.theme = THEMES[seed // len(MODES) % len(THEMES)]
        has_manifest = self.theme == "patients" or not self.trains or self.random.random() < 0.6
        is_dicom = self.random.random() < 0.5 or (self.theme == "rolling" and not has_manifest)
        self.archive = Archive(folder / "images", self.random, has_manifest=has_manifest, is_dicom=is_dicom)
        self.archive.keeps_pseudonyms = self.theme == "rolling"
        self.reads_consent = self.theme == "patients" or (has_manifest and self.random.random() < 0.6)
        if self.reads_consent:
            self.archive.record_consent()
        self.aggregator = serving.receiver
        self.relay = relay
        self.events_left = EVENTS
        self.troubles = dict.fromkeys(("archive away", "outage", "full disk", "daytime", "read errors"), 0)
        self.writes_until_kill = None
        self.settings = AgentSettings(
            aggregator=serving.address,
            offline_dir=folder / "stick" if self.mode == "offline" else None,
            state=folder / "state",
            tls={"certificate": authority / "north.crt", "key": authority / "north.key", "ca": authority / "ca.crt"},
            data={
                "path": self.archive.folder,
                "consent": {"consent": "yes"} if self.reads_consent else {},
                "select": {"view": "front"} if self.theme == "patients" else {},
                "one_image_per_patient": True,
                "watch": self.mode == "watching",
            },
            training={"enabled": self.mode != "evaluating", "epochs": 2, "batch_size": 32, "device": "cpu"},
            privacy={"max_update_norm_ratio": 1000, "min_class_size": 2},
        )
        for name in ("state", "stick"):
            (folder / name).mkdir()
        self.witness = Witness(monkeypatch, self.archive, self.happen, self._on_call)
        self.inquiries = Inquiries(seed, self.archive, self.witness)
        for module in (io, builtins):
            wrap(monkeypatch, module, "open", self.archive.open)
        wrap(monkeypatch, os, "fsync", self._on_write)
        for module in ("agent.training.time_window", "agent.participant.tasks"):
            monkeypatch.setattr(f"{module}.is_within_hours", lambda _: not self.troubles["daytime"])
        self._agent_thread = None

    # --- Events

    def happen(self):
        """Let time pass, with one event."""
        agent_thread = self._agent_thread
        self._agent_thread = None  # the events' own writes never fail
        self.troubles = {name: max(0, left - 1) * bool(self.events_left) for name, left in self.troubles.items()}
        if not self.troubles["archive away"]:
            self.archive.come_back()
        if not self.troubles["read errors"]:
            self.archive.failing = []
        self.archive.refill()
        if self.events_left:
            self.events_left -= 1
            self.random.choices((self._change_images, self._request, self._begin_trouble), (5, 4, 3))[0]()
        self.inquiries.ask(self.settings, 3)
        self._agent_thread = agent_thread

    def _choose(self, *events):
        event = self.random.choice(events)
        print("event:", event)
        return event

    def _change_images(self):
        archive = self.archive
        if archive.is_away or archive.pending:
            return
        # A single file that is renamed while it cannot be read is beyond recognition.
        scans = [scan for scan in archive.consenting if scan.colour != BLANK and scan not in archive.failing]
        (scan,) = self.random.choices(scans, [5 if archive.twins(scan) else 1 for scan in scans])
        objections = ("objection", "objection", "renumbering") * (archive.objections < MAX_OBJECTIONS)
        edits = ("relabelling", *["merge"] * (archive.has_patient_ids and not archive.failing))
        others = ("new images", "twin", "renaming", "export", "export", "refill", "chmod")
        match self._choose(*objections, *edits, *others, *self._events_of_theme()):
            case "one row refuses":
                with_several = [scan for scan in scans if len(archive.consenting_of(scan.patient)) > 1]
                archive.refuse_in_one_row(self.random.choice(with_several or scans).patient)
            case "refused copy":
                archive.add_refused_copy(scan)
            case "unselected row" | "unselected refusal" as event:
                archive.add_unselected_row(scan, "yes" if event == "unselected row" else "no")
            case "deleted objection":
                archive.delete_objection(self.random.choice(sorted(archive.objectors & self.witness.seen_objectors)))
            case "deselection":
                archive.deselect(scan.patient)
            case "next month":
                archive.roll(4)
            case "objection":
                rows = self._choose((), ("no",), ("yes", "no"), ("no", "yes")) if self.reads_consent else ()
                archive.exclude(scan.patient, rows)
            case "renumbering":
                archive.exclude_and_renumber(scan)
            case "merge":
                first, second = self.random.sample([scan for scan in scans if not archive.twins(scan)], 2)
                archive.merge(first.patient, into=second.patient)
            case "new images":
                archive.add(2)
            case "twin":
                archive.add_twin(scan)
            case "export":
                archive.export()
            case "refill":
                archive.begin_refill()
            case "chmod":
                archive.chmod()
            case event:
                archive.move(scan, relabels=event == "relabelling")

    def _events_of_theme(self):
        archive = self.archive
        if self.theme != "patients":
            return 4 * ["next month"] if self.theme == "rolling" else []
        events = ["unselected row"]
        # With few of them, the index takes blanks for copies, but the catalogue does not remember that.
        if (
            archive.objectors & self.witness.seen_objectors
            and sum(scan.colour == BLANK and bool(scan.answers) for scan in archive.scans) > 5
        ):
            events += 4 * ["deleted objection"]
        if archive.objections < MAX_OBJECTIONS:
            events += 2 * ["one row refuses", "refused copy"] + ["deselection", "unselected refusal"]
        return events

    def _request(self):
        aggregator = self.aggregator
        match self._choose("new version", "new version", "same version", "retraining", "top-up", "update"):
            case "new version":
                aggregator.to_evaluate = aggregator.publish()
            case "same version":
                aggregator.to_evaluate = aggregator.reports[-1].version if aggregator.reports else None
            case "retraining":
                aggregator.to_train_from = aggregator.to_evaluate = aggregator.publish()
            case "top-up":
                aggregator.to_train_from = ""
            case "update":
                aggregator.update.number += aggregator.update.new_images_wait
                aggregator.update.new_images_wait ^= True

    def _begin_trouble(self):
        trouble = self._choose(*self.troubles, "kill")
        if trouble == "kill":
            self.writes_until_kill = self.random.randint(1, 12)
            return
        if trouble == "archive away":
            # Without data.consent, an agent that has never worked with the archive cannot miss a part of it.
            if self.archive.is_away or self.archive.pending or not (self.reads_consent or self.witness.images_by_work):
                return
            self.archive.go_away()
        if trouble == "read errors":
            if self.archive.is_away or self.archive.pending or self.archive.failing:
                return
            self.archive.failing = self.random.sample(self.archive.consenting, 2)
            self.archive.chmod()  # or the agent would not open them
        self.troubles[trouble] = self.random.randint(1, 4)

    def _on_write(self, _fsync, _descriptor):
        if threading.current_thread() is not self._agent_thread:
            return
        if self.writes_until_kill is not None:
            self.writes_until_kill -= 1
            if self.writes_until_kill <= 0:
                raise Killed
        if self.troubles["full disk"]:
            raise OSError(errno.ENOSPC, "No space left on device")

    def _on_call(self, *, is_reply):
        is_reply_lost = is_reply and self.events_left and self.random.random() < 0.1
        if self.troubles["outage"] or is_reply_lost:
            raise Unreachable("an outage", remedy="wait")

    # --- The agent

    def run_agent(self, sleep):
        """Run one process of the agent to its end. `sleep` returns whether it is stopped."""
        once = self.mode in ("once", "offline")
        print("the agent starts")
        self._agent_thread = threading.current_thread()
        try:
            with (
                lock_state_folder(StateFolder(self.settings.state)),
                connect(self.settings, patience_seconds=None) as client,
            ):
                client._stopping = SimpleNamespace(wait=lambda _: self.happen(), is_set=bool)
                agent = Agent(self.settings, client, Metrics())
                agent.stop.wait = sleep
                with suppress(Interrupted):
                    Loop(Participant(agent, scans=not once), once=once).run()
                self.happen()
        except Killed:
            self.writes_until_kill = None
        except (DataVectorError, OSError) as error:
            print("the agent exits:", error)
            is_member = any(entry.state == "sent" and entry.what in ("vector", "visit") for entry in self._ledger())
            assert once or not is_member, "a member's agent has ended"
        finally:
            self._agent_thread = None
        self.happen()
        self._carry_bundle()

    def _ledger(self):
        return StateFolder(self.settings.state).ledger.entries()

    def _carry_bundle(self):
        stick = self.settings.offline_dir
        is_forgotten = self.events_left and self.random.random() < 0.3
        if stick and (stick / "from-north.letter").is_file() and not is_forgotten:
            self.relay.relay(stick / "from-north.letter", stick / "to-north.letter", lambda *_: None)

    def run(self):
        """Run the events, and then ask for one more contribution, from the process that is running by then."""
        last_version = None
        calm_polls = 0

        def has_ended():
            nonlocal last_version, calm_polls
            if self.events_left or any(self.troubles.values()) or self.archive.pending:
                return False
            self.writes_until_kill = None
            last_version = last_version or self._ask_for_everything()
            calm_polls += 1
            has_contributed = self._has_contributed_to(last_version)
            assert has_contributed or calm_polls <= CALM_POLLS, "the agent does not contribute again"
            return has_contributed

        if self.reads_consent and self.random.random() < 0.3:  # the first export is late
            self.archive.go_away()
            self.troubles["archive away"] = 3
        while not has_ended():
            self.run_agent(sleep=lambda _: self.happen() or has_ended())
        assert not self.aggregator.work_while_withdrawn
        self.inquiries.ask(self.settings)
        print("verdicts:", self.mode, dict(self.inquiries.verdicts))

    def _ask_for_everything(self):
        self.aggregator.to_evaluate = self.aggregator.to_train_from = version = self.aggregator.publish()
        return version

    def _has_contributed_to(self, version):
        evaluated = {report.version for report in self.aggregator.reports if report.HasField("validation")}
        has_reported = version in evaluated
        has_retrained = any(vector.spec.start == version for vector in self.aggregator.resources.vectors())
        return has_reported and has_retrained == self.trains


@pytest.fixture
def serving(start_receiver, tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("tests.peers.serving.Receiver", ScriptedReceiver)
    monkeypatch.setattr("agent.training.image_watch.DAY", 0)
    monkeypatch.setattr("agent.consent.guard.TRAINING_CHECK_SECONDS", 0)
    monkeypatch.setattr(
        "datavector.data.checks.pixels._check_constant", lambda *_: []
    )  # every scan is nearly of one colour
    # So the check skips nearly all scans, and a relabelled twin would stop the agent only for a few colours.
    monkeypatch.setattr("datavector.data.checks.pixels._check_duplicates", lambda *_: [])
    monkeypatch.setattr(Ledger, "recent", lambda *_: [])  # as if a day passed between tasks
    monkeypatch.setattr(ReleaseEvaluator, "_write_local_report", lambda *_: None)  # it would take most of the time
    base = small_base(tmp_path / "base", CLASSES, SIZE)
    (base.path / BASE_GRAPH_FILE).touch()  # no Job runs here
    serving = start_receiver(base, poll_seconds=60)
    serving.receiver.begin(base)
    return serving


# The core seeds cover every theme. In 190, an objection follows many failures. In 1022, images go between a
# training that was to repeat a vector and the one with a new seed. In 1281, objections shrink the test split.
@pytest.mark.parametrize("seed", history_seeds(core=[2, 12, 190, 1022, 1281], count=18))
def test_no_work_of_an_excluded_image_leaves_and_the_agent_recovers(
    seed, serving, connect, authority, tmp_path, monkeypatch
):
    relay = connect(serving.address, "serving", reading=True)
    History(seed, serving, relay, authority, tmp_path, monkeypatch).run()


def test_kill_between_the_catalogue_and_the_ledger_counts_as_a_use(serving, authority, tmp_path, monkeypatch):
    def kill(*_arguments, **_options):
        raise Killed

    history = History(0, serving, None, authority, tmp_path, monkeypatch)
    history.events_left = 0
    monkeypatch.setattr(Ledger, "sending", kill)
    history.run_agent(sleep=lambda _: True)
    lookup = PatientLookup(history.settings)
    verdicts = {lookup.answer(history.archive.pseudonym(scan.patient)).verdict for scan in history.witness.begun}
    assert (verdicts, lookup.uploads) == ({Verdict.USED}, [])
