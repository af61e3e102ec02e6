"""Watches what an agent reads and sends, by the pixels and the bytes, and asserts the promises about consent.

- No work leaves that has read an excluded image, and no version is evaluated both before and after an exclusion.
  Under `data.consent`, an image is excluded if any row of its patient refuses, or has refused at a check.
- No work is discarded without a real exclusion or edit.
- No trained patient is tested.
"""

import hashlib
from contextlib import contextmanager

import datavector.training.train
from agent.catalogue.roster_state import Untrained
from agent.consent import guard
from agent.consent.errors import WorkOutdated
from agent.evaluation import evaluator
from agent.training import finetune
from agent.transport import offline_spool
from agent.transport.client import Client
from agent.transport.connection import Connection
from datavector.data import ImageDataset
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import Part, VectorInfo
from tests.agent.histories.archive import BLANK


class Witness:
    """Wraps the trainer, the decoder and the transport, which all still run.

    Args:
        meanwhile: called wherever time passes during a task.
        on_call: called before each RPC, and after it with `is_reply`; it may raise.

    Attributes:
        images_by_work: what each vector and report has read, by its SHA-256.
        tested_by_report: those of a report's images that its results are about.
        used: the images of all work that has left, and of all personalised fits.
        begun: those of all work that was about to leave, or to be fitted. A kill may have prevented that.
        checked_patients: those whom a check has found in the data.
        seen_objectors: those whose objections a check has read.
    """

    def __init__(self, monkeypatch, archive, meanwhile, on_call):
        self.images_by_work = {}
        self.used = set()
        self.begun = set()
        self.checked_patients = set()
        self.seen_objectors = set()
        self._archive = archive
        self._meanwhile = meanwhile
        self._on_call = on_call
        self._images_by_version = {}
        self._read = self._tested = frozenset()
        self.tested_by_report = {}
        self._trained = set()
        self._changes_at_check = self._changes_at_permit = 0
        self._changes_at_roster = self._first_training = None
        for owner, name, wrapper in (
            (ImageDataset, "decode", self._decode),
            (datavector.training.train, "train", self._train),
            (finetune, "write_vector", self._write_vector),
            (evaluator.ReleaseEvaluator, "evaluate", self._evaluate),
            (Client, "submit_evaluation", self._submit_evaluation),
            (guard, "delete_reports", self._discard),
            (guard, "discard_spooled_work", self._discard),
            (guard.ConsentGuard, "check", self._check),
            (guard.ConsentGuard, "permit", self._permit),
            (guard.ConsentGuard, "draw_up_roster", self._draw_up_roster),
            (guard.Permit, "record", self._record),
            (guard.Permit, "require_valid", self._require_valid),
            (Connection, "unary", self._unary),
            (offline_spool, "write_bundle", self._write_bundle),
        ):
            wrap(monkeypatch, owner, name, wrapper)

    def _scans(self, images):
        by_path = {scan.path: scan for scan in self._archive.scans}
        scans = [by_path[record.path] for record in images.records]
        assert [scan.colour for scan in scans] == images.images[:, 0, 0, 0].tolist(), "a record has other pixels"
        return frozenset(scans)

    def _decode(self, decode, *arguments, **options):
        images = decode(*arguments, **options)
        scans = self._scans(images)
        self._read |= scans
        if {record.split for record in images.records} == {"test"}:
            self._tested = scans
        assert not [scan for scan in scans if scan.is_excluded], "a task begins with an excluded image"
        return images

    def _train(self, train, base, training, validation, settings, folder, *, on_epoch, **options):
        self._read = self._scans(training) | self._scans(validation)
        colours = training.images[:, 0, 0, 0].tolist()
        is_first = folder.parent.name == "state"
        assert not is_first or self._first_training in (None, colours), "a training cannot resume"

        def after_epoch(report):
            if is_first:
                self._first_training = colours
            on_epoch(report)
            self._meanwhile()

        return train(base, training, validation, settings, folder, on_epoch=after_epoch, **options)

    def _write_vector(self, write, *arguments):
        sha256 = write(*arguments)
        self.images_by_work.setdefault(sha256, self._read)
        return sha256

    def _evaluate(self, evaluate, *arguments):
        self._read = self._tested = frozenset()
        return evaluate(*arguments)

    def _submit_evaluation(self, complete, client, report, base):
        if self._read:  # otherwise it is a refusal
            self.images_by_work[sha256_of(report)] = self._read
            self.tested_by_report[sha256_of(report)] = self._tested
        self._meanwhile()
        return complete(client, report, base)

    def _discard(self, discard, state):
        assert not self._archive.is_away, "work is discarded although consent cannot be checked"
        assert self._archive.changes > self._changes_at_check, "work is discarded without an exclusion or edit"
        discard(state)

    def _check(self, check, consent_guard):
        review = check(consent_guard)
        self._archive.last_checked = self._archive.consenting
        if not self._archive.failing:
            self._changes_at_check = self._archive.changes
            self.seen_objectors |= self._archive.objectors
        read = {record.path for record in review.current if record.pixels}
        for scan in self._archive.consenting:
            if scan.path in read and scan not in self._archive.failing:
                scan.has_evident_patient = True
                self.checked_patients.add(scan.patient)
        return review

    def _permit(self, permit, *arguments, **options):
        granted = permit(*arguments, **options)
        self._changes_at_permit = self._changes_at_check
        return granted

    def _record(self, record, permit, catalogue, name, uses, vector=None):
        self.begun |= self.images_by_work.get(name, set()) if vector is None else self._read
        record(permit, catalogue, name, uses, vector)

    def _require_valid(self, require_valid, *arguments):
        try:
            require_valid(*arguments)
        except WorkOutdated:
            assert self._archive.changes > self._changes_at_permit, "a task is repeated without an exclusion or edit"
            raise

    def _draw_up_roster(self, draw_up, consent_guard, review, listed, assigned):
        archive = self._archive
        changes = archive.changes, archive.additions
        has_training = not isinstance(review.roster.state, Untrained)
        assert not (has_training and changes == self._changes_at_roster), "a vector is replaced for no reason"
        self._first_training = None
        draw_up(consent_guard, review, listed, assigned)
        has_all_images = len(listed) == len(archive.consenting) and not archive.failing
        self._changes_at_roster = changes if has_all_images else None

    def _unary(self, unary, client, method, request, reply_type):
        self._on_call(is_reply=False)
        self._leaves(request)  # each attempt to upload a vector begins with its announcement
        reply = unary(client, method, request, reply_type)
        self._on_call(is_reply=True)
        return reply

    @contextmanager
    def _write_bundle(self, write_bundle, *arguments, **options):
        def add_part(content):
            part = Part.FromString(content)
            if part.method == "Upload":
                self._leaves(VectorInfo(sha256=part.call))
            elif kind := {"BeginUpload": VectorInfo, "CompleteVisit": EvaluationReport}.get(part.method):
                self._leaves(kind.FromString(part.message))
            add(content)

        with write_bundle(*arguments, **options) as add:
            yield add_part

    def _leaves(self, message):
        if isinstance(message, VectorInfo):
            self._assert_consent(self.images_by_work[message.sha256])
            self._trained |= self.images_by_work[message.sha256]
            self.used |= self._trained
        elif isinstance(message, EvaluationReport) and not message.refusal:
            images = self.images_by_work[sha256_of(message)]
            self._assert_consent(images)
            self.used |= images
            if message.HasField("validation"):
                self._assert_independence(message)
                earlier = self._images_by_version.setdefault(message.version, set())
                assert not self._excluded(earlier), "results are sent before and after an exclusion"
                earlier |= images

    def _assert_independence(self, report):
        tested = self.tested_by_report[sha256_of(report)]
        # After new pseudonyms, nothing recognises a patient of whom only a blank was trained on.
        traceable = (scan for scan in self._trained if scan.colour != BLANK or self._archive.has_stable_ids)
        trained_patients = {scan.patient for scan in traceable if not scan.is_confusable}
        assert not [scan for scan in tested if scan.patient in trained_patients], "a trained patient is tested"
        assert not report.touched, "the test split is lost"

    def _excluded(self, scans):
        """Of equal images that nothing tells apart, any may stand in for the others."""

        def has_stand_in(scan):
            return scan.is_confusable and bool(self._archive.twins(scan))

        return [scan for scan in scans if scan.is_excluded and not has_stand_in(scan)]

    def _assert_consent(self, images):
        assert not self._excluded(images), "work leaves that has read an excluded image"
        assert not self._archive.is_away, "work leaves although consent cannot be checked"


def wrap(monkeypatch, owner, name, wrapper):
    """Replace a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


def sha256_of(report) -> str:
    return hashlib.sha256(report.SerializeToString(deterministic=True)).hexdigest()
