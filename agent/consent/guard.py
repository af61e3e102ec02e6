"""The promise: no work leaves the hospital that has read an image which is excluded by then.

An image is excluded if its rows are gone, or the settings no longer admit it, as when its patient refuses in any row;
without a manifest, if its file is gone. Three checks keep the promise:

1. `ConsentGuard.permit`, before a task computes. Tasks get their images only from it, and
   `DecodedCache` gives them these pixels, whatever the files hold by then.
2. `ConsentGuard.sending`, before each attempt to send the result.
3. `may_write_spooled_work`, before each offline bundle.

Whatever the state folder holds was computed from images on the roster, because a check erases before it shortens the
roster. So a killed agent finds the same exclusion again.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from google.protobuf.message import Message
from pydantic import ValidationError

from agent.compat.roster import has_cached_only
from agent.consent.answers import Answers
from agent.consent.erasure import erase_reports, erase_trainings
from agent.consent.errors import ConsentUnknown, RosterOutdated, StaleMount, WorkOutdated
from agent.consent.restarts import record_restart
from agent.consent.review import Review, review_images
from agent.consent.roster import TRAINING_SPLITS, Roster
from agent.consent.roster_state import Trained, TrainingBegun
from agent.consent.samples import Sample, list_records
from agent.data.patient_record import PatientRecord, Use, record_upload
from agent.data.splits import assign_splits
from agent.data.training_history import TrainingHistory
from agent.local_head.files import erase_local_heads
from agent.settings import AgentSettings, Data
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.erasure_request import read_erasures
from agent.transport.offline_spool import discard_spooled_work
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, OverrideWarning, WarningNote, is_image_folder
from datavector.data.image_identity import short_digest
from datavector.errors import DataError, DataVectorError, ImagesChanged, Interrupted
from datavector.training.settings import TrainSettings
from datavector.utils.console import format_count
from datavector.utils.fs import atomic_write

logger = logging.getLogger(__name__)

EARLIER_UPLOADS = (
    "earlier uploads still contain the excluded patients, and so do the models built from them: `datavector lineage` "
    "lists these, and `datavector patient erase` replaces them"
)
UPLOADS_AFTER_OVERRIDE = (
    "earlier uploads still contain the excluded images; only if their patients have refused, see docs/erasure.md"
)
MODEL_IN_USE = (
    "the personalised model stays in use. Later thresholds and detectors read no excluded image, but this hospital's "
    "own model in it still holds the patients that it was trained on, as the delivered vector does"
)
UNRECOGNISED_IMAGES = (
    "over a fifth of the images that were trained on are gone, and there are unknown patients, as after an export in "
    "another format; from now on, evaluation results are marked as possibly overlapping training"
)
SECOND_LOOK_SECONDS = 60.0
MAX_USUAL_GROWTH = 0.001  # between two looks; a hospital's routine adds less, and must not delay an exclusion
TRAINING_CHECK_SECONDS = 600.0


@dataclass(frozen=True)
class Permit:
    """The images that have passed a check, the roster after it, and the splits that the task reads."""

    images: ImageDataset
    roster: Roster
    splits: tuple[str, ...]

    def require_valid(self, review: Review) -> None:
        """Raise WorkOutdated unless a later review has the same images. Their names and patients may have changed.

        A training may end with its old labels, as the next vector corrects them. Evaluation results may not.
        """
        is_valid = review.roster.images(self.splits) == self.roster.images(self.splits)
        if "test" in self.splits:
            is_valid = is_valid and _labels(review.remaining) == _labels(self.images)
        if not is_valid:
            raise WorkOutdated(
                "nothing is sent, as images were excluded or changed meanwhile", remedy="the work is done again"
            )


class ConsentGuard:
    """Checks the roster against the hospital's data. Every check raises ConsentUnknown if it cannot tell.

    Args:
        stop: interrupts a check.
        update: the number of the aggregator's running or last update; 0 if it is unknown.
    """

    def __init__(self, settings: AgentSettings, base: BaseModelFolder, stop: threading.Event, update: int = 0) -> None:
        self._settings = settings
        self._data = settings.require_data()
        self._state = StateFolder(settings.state)
        self._base = base
        self._stop = stop
        self._update = update

    def permit(self, splits: tuple[str, ...]) -> Permit:
        """Run `check`, and return the images that a task may read now. Raise RosterOutdated if they are of no use."""
        review = self.check()
        if reason := review.why_unusable(self._settings.privacy.min_class_size):
            raise RosterOutdated(reason, remedy="starting again with the current images")
        roster = review.roster
        if isinstance(roster.state, Trained) and self._update > roster.state.last_update:
            roster.model_copy(update={"state": replace(roster.state, last_update=self._update)}).write(self._state)
        return Permit(review.remaining, roster, splits)

    @contextmanager
    def sending(self, client: Client, permit: Permit) -> Iterator[None]:
        """Within the block, the client raises WorkOutdated instead of sending, if the permit no longer holds.

        The patients of each vector and report are recorded before it is sent.
        """

        def check_and_record(message: Message | None) -> None:
            review = self.check()
            permit.require_valid(review)
            if message:
                record_upload(self._state, message, review.remaining)

        with client.checking(check_and_record):
            yield

    def record_fit(self, permit: Permit, name: str, vector: str) -> None:
        """Record the patients of a personalised fit: before it begins, and again before its model is installed.

        Args:
            name: the release's version at first, and then the model's.
            vector: the SHA-256 of the vector whose network the model may contain, or "".
        """
        record = PatientRecord.read(self._state)
        record.add_work(name, permit.images, {"train": Use.TRAINING, "test": Use.TEST}, vector)
        record.write(self._state)

    @contextmanager
    def training(self, permit: Permit) -> Iterator[Callable[[], None]]:
        """Yield a function for each epoch's end. Now and then it checks, so that a doomed training ends early."""
        checked_at = time.monotonic()
        review: Review | None = None  # until it is applied

        def check_if_due() -> None:
            nonlocal checked_at, review
            if time.monotonic() < checked_at + TRAINING_CHECK_SECONDS:
                return
            stored = Roster.read(self._state)
            try:
                review = self._look_twice(stored)
            except StaleMount:
                raise
            except (ConsentUnknown, ImagesChanged) as error:
                logger.info("the training goes on, and consent is checked before it is sent: %s", error.message)
            else:
                permit.require_valid(review)
                self._apply(review, stored)
                review = None
            checked_at = time.monotonic()

        try:
            yield check_if_due
        except WorkOutdated:
            if review:  # only now, when no process of the training can write another checkpoint
                self._apply(review, Roster.read(self._state))
            raise

    def check(self) -> Review:
        """Take the excluded images off the roster, and erase what was computed from them.

        Raises:
            ImagesChanged: an export seems to be running.
        """
        stored = Roster.read(self._state)
        review = self._look_twice(stored)
        self._apply(review, stored)
        if review.read_error:
            raise review.read_error
        self._require_erased_patients_gone(review)
        return review

    def preview(self) -> Review:
        """Return what `check` would at its first look, but change nothing: an agent may be at work in the folder."""
        review = self._look(Roster.read(self._state), read_only=True)
        if review.read_error:
            raise review.read_error
        return review

    def draw_up_roster(self, review: Review, listed: ImageDataset, assigned: ImageDataset) -> None:
        """Replace the roster after a check.

        Args:
            listed: those of the review's current images to work with from now on.
            assigned: the same with their splits, without those that are in none.
        """
        splits = {record.image_refs: record.split for record in assigned}
        current = {record.image_refs: sample for record, sample in list_records(review.current.records)}
        samples = [current[record.image_refs]._replace(split=splits.get(record.image_refs, "")) for record in listed]
        earlier = Counter(sample.pixels for sample in review.roster.samples if sample.pixels)
        if not review.roster.base:
            self._adopt_state_folder(review, assigned)
        elif earlier - Counter(sample.pixels for sample in samples):
            self._stop_repeats()  # no later check would notice their exclusion
            self._erase_all_but(assigned)
        self._save_history(review.history)
        training = assigned.subset("train")
        Roster(
            samples=_keep_training_order(samples, review.roster.samples),
            unknown_files=review.roster.unknown_files,
            stray_file_count=review.roster.stray_file_count,
            base=self._base.digest,
            settings=vector_settings_digest(self._settings),
            data=review.roster.data,
            is_guest=review.roster.is_guest,
            training_size=len(training),
            training_classes=_large_classes(training, self._settings.privacy.min_class_size),
        ).write(self._state)

    # --- Looking

    def _look_twice(self, stored: Roster) -> Review:
        """Believe a removal only if it lasts: an export may have emptied the folder, and be filling it again."""
        review = self._look(stored)
        if not (removals := review.removals):
            return review
        size = len(review.current)
        del review  # a large hospital's takes much memory
        count = format_count(len(removals), self._base.classes.unit)
        logger.info("no longer listed as before: %s; looking again in %g s", count, SECOND_LOOK_SECONDS)
        self._wait_for_second_look()
        review = self._look(stored)
        is_filling = len(review.current) > (1 + MAX_USUAL_GROWTH) * size
        if review.removals and (review.removals != removals or is_filling):
            raise ImagesChanged("the images keep changing, as during an export", remedy="nothing is sent or erased yet")
        return review

    def _wait_for_second_look(self) -> None:
        self._stop.wait(SECOND_LOOK_SECONDS)
        self._require_running()

    def _require_running(self) -> None:
        if self._stop.is_set():
            raise Interrupted("stopped while checking the images", remedy="start it again to go on")

    def _look(self, stored: Roster, *, read_only: bool = False) -> Review:
        settings = self._settings
        state = self._state
        roster = stored.model_copy(update={"data": _describe(self._data), "is_guest": settings.privacy.as_guest})
        review = review_images(
            state,
            roster,
            self._data,
            self._base,
            update=self._update,
            read_only=read_only,
            on_batch=self._require_running,
        )
        is_withdrawn = (roster.base, roster.vector) in state.ledger.vectors(withdrawn=True)
        has_work_to_lose = settings.training.enabled and roster.base == self._base.digest and not is_withdrawn
        is_suspicious = has_work_to_lose and not self._data.allow_fewer_images and review.loss(review.remaining)
        if is_suspicious:  # new images may make up for the loss, as in an export of the last twelve months
            readable = replace(review.current, records=[record for record in review.current if record.pixels])
            if loss := review.loss(assign_splits(readable, settings, self._base.recipe)):
                raise loss
        return review

    def _require_erased_patients_gone(self, review: Review) -> None:
        """An export may bring a patient back. Until their uploads are withdrawn and replaced, that is no consent."""
        for request in read_erasures(self._state.ledger):
            if request.withdrawn and request.replaced:
                continue
            if count := PatientRecord.read(self._state).count_images_of({*request.patients}, review.current.records):
                raise DataError(
                    f"the data have {format_count(count, 'image')} of a patient of {request} again, so no vector or "
                    "report is sent",
                    remedy="exclude the patient again; the erasure's uploads are withdrawn in any case",
                )

    # --- Acting

    def _apply(self, review: Review, stored: Roster) -> None:
        state = self._state
        if review.outdates_work:
            self._stop_repeats()
        if review.removals:
            self._erase_all_but(review.remaining)
        if any(sample.split in TRAINING_SPLITS for sample in review.excluded):
            erase_local_heads(state)
            if erase_trainings(state) or isinstance(stored.state, TrainingBegun):
                record_restart(state)
        if review.corrected_labels:
            Answers(state).note_corrected_labels(review.corrected_labels)
        if not (state.manifest_marker.exists() or is_image_folder(self._data.path)):
            with atomic_write(state.manifest_marker) as file:
                file.write(b"While this file exists, the agent does not read its images without a manifest.\n")
        patients = PatientRecord.read(state)
        with review.files.serving_headers():
            has_changed = patients.add_patients(review.current.records)
        if not review.read_error:
            has_changed |= patients.note_exclusions(review.current.records)
        if has_changed:
            patients.write(state)
        if stored.base and not review.read_error:
            self._save_history(review.history)
        if stored.base and review.roster != stored:
            review.roster.write(state)
        review.files.forget_others()
        if review.excluded:
            self._log_exclusion(review)
        if review.overlapping:
            count = format_count(len(review.overlapping), self._base.classes.unit)
            logger.warning("taken out of the test split, as their patients turn out to be trained on: %s", count)

    def _save_history(self, history: TrainingHistory) -> None:
        stored = TrainingHistory.read(self._state)
        if history != stored:
            history.write(self._state)
        if stored.whole and not history.whole:
            logger.warning(UNRECOGNISED_IMAGES)

    def _stop_repeats(self) -> None:
        """Make sure that no spooled call, and no earlier answer, is sent again."""
        discard_spooled_work(self._state.root)
        Answers(self._state).close()

    def _erase_all_but(self, images: ImageDataset) -> None:
        images.prune_cache(self._base.input, self._state.images)
        erase_reports(self._state)

    def _log_exclusion(self, review: Review) -> None:
        count = format_count(len(review.excluded), self._base.classes.unit)
        logger.info("excluded from now on, and erased from the state folder: %s", count)
        log_warnings(review.current)
        ledger = self._state.ledger
        has_uploads = ledger.active_vectors() or any(entry.what == EntryKind.EVALUATION for entry in ledger.entries())
        if has_uploads and all(request.replaced for request in read_erasures(ledger)):  # or a request lists them all
            may_be_a_selection = any(isinstance(note, OverrideWarning) for note in review.current.notes)
            logger.warning(UPLOADS_AFTER_OVERRIDE if may_be_a_selection else EARLIER_UPLOADS)
        if self._state.serves_personalised_model:
            logger.warning(MODEL_IN_USE)

    def _adopt_state_folder(self, review: Review, assigned: ImageDataset) -> None:
        """Without a roster, as after an upgrade or a restore, assume an exclusion unless all earlier images are there.

        Checkpoints may stay in any case: the trainer resumes one only with the same pixels.
        """
        state = self._state
        records = review.current.records
        if not state.ledger.entries() or review.history.last_samples(records):
            return
        if not review.history.images and has_cached_only(records, self._base.input, state.images):
            return
        logger.info("some earlier images may be gone, so the local report is erased, and no earlier result is repeated")
        self._stop_repeats()
        self._erase_all_but(assigned)
        if review.history.has_removed_images(records):
            erase_local_heads(state)


def may_write_spooled_work(settings: AgentSettings) -> bool:
    """Whether spooled vectors and reports may go into an offline bundle. If not, log why; they stay in the spool.

    Every command writes a bundle, perhaps with other settings than the agent's. Both must list the roster's images.
    """
    state = StateFolder(settings.state)
    roster = Roster.read(state)
    reason = "it is not known which images they have read"
    try:
        if roster.base:
            base = BaseModelFolder.load(state.base(roster.base))
            sources = [Data.model_validate(roster.data)]
            if settings.data and _describe(settings.data) != roster.data:
                sources.append(settings.data)
            reviews = (review_images(state, roster, data, base, read_only=True) for data in sources)
            if not any(review.outdates_work or review.read_error for review in reviews):
                return True
            reason = "some of their images are excluded, edited or missing"
    except (DataVectorError, ValidationError) as error:
        reason = str(error)
    logger.warning("the bundle leaves out vectors and reports: %s; run `datavector agent --once`", reason)
    return False


def vector_settings_digest(settings: AgentSettings) -> str:
    """Return a digest of the settings that call for another first vector when they change."""
    fields = {
        "training": TrainSettings.model_fields.keys() - {"workers", "device", "processes"},
        "data": {"validation", "test"},
        "privacy": {"min_class_size", "dp_max_auroc"},
    }
    return short_digest(settings.model_dump_json(include=fields, exclude_defaults=True))


def _keep_training_order(samples: Sequence[Sample], earlier: Sequence[Sample]) -> tuple[Sample, ...]:
    """If the same images train, keep their order. That of their new names would give another vector."""

    def by_images(roster: Sequence[Sample]) -> dict[object, Sample]:
        training = (sample for sample in roster if sample.split in TRAINING_SPLITS)
        return {frozenset(zip(sample.files, sample.images, strict=True)): sample for sample in training}

    new = by_images(samples)
    old = by_images(earlier)
    others = [sample for sample in samples if sample.split not in TRAINING_SPLITS]
    if new.keys() != old.keys() or len(new) + len(others) != len(samples):
        return tuple(samples)
    return (*(new[key]._replace(images=sample.images, files=sample.files) for key, sample in old.items()), *others)


def _labels(images: ImageDataset) -> Counter[object]:
    """Count the labelled images in any order: after a new export, equal ones may have changed places."""
    return Counter((record.pixels, record.labels) for record in images if record.pixels)


def _large_classes(images: ImageDataset, min_patients: int) -> tuple[str, ...]:
    patients = defaultdict[str, set[object]](set)
    for record in images:
        for label in record.labels:
            patients[label].add(record.group or record)
    return tuple(label for label in patients if len(patients[label]) >= min_patients)


def log_warnings(images: ImageDataset) -> None:
    """Log the warnings from indexing, such as the rows of a refusal that has overridden a consent."""
    for note in images.notes:
        if isinstance(note, WarningNote):
            logger.warning("images: %s", note)


def _describe(data: Data) -> dict[str, object]:
    paths = {"path": data.path.absolute(), "root": data.root and data.root.absolute()}
    return data.model_copy(update=paths).model_dump(mode="json", exclude_defaults=True)
