"""The promise: no work leaves the hospital that has read an image which is excluded by then.

An image is excluded if its row is gone or fails `data.filter`; without a manifest, if its file is gone. Three checks
keep the promise:

1. `ConsentGuard.permit`, before a task computes. Tasks get their images only from it.
2. `ConsentGuard.sending`, before each attempt to send the result.
3. `may_write_spooled_work`, before each offline bundle.

Whatever the state folder holds was computed from images on the roster, because a check erases before it shortens the
roster. So a killed agent finds the same exclusion again.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from pydantic import ValidationError

from agent.consent.answers import Answers
from agent.consent.erasure import erase_caches_and_reports, erase_local_heads, erase_trainings
from agent.consent.review import Review, review_images
from agent.consent.roster import Roster
from agent.consent.samples import NO_PATIENT, describe_samples, digest
from agent.data.splits import assign_splits
from agent.data.training_history import TrainingHistory
from agent.settings import AgentSettings, Data
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.offline_spool import discard_spooled_work
from datavector.artifacts.base_model import BaseModel
from datavector.data import ImageDataset, is_image_folder
from datavector.errors import DataVectorError
from datavector.training.settings import TrainSettings
from datavector.utils.console import format_count
from datavector.utils.fs import atomic_write

logger = logging.getLogger(__name__)

EARLIER_UPLOADS = (
    "earlier uploads still contain the excluded patients, and so do the models built from them: `datavector lineage` "
    "lists these, and `datavector withdraw` withdraws them"
)


class WorkOutdated(DataVectorError):
    """An image that a task has read is excluded now, or its file has changed. The task must be done again."""


class RosterOutdated(DataVectorError):
    """The roster's images have changed too much to go on with. The agent must choose its images again."""


@dataclass(frozen=True)
class Permit:
    """The images that have passed a check, the roster after it, and the splits that the task reads."""

    images: ImageDataset
    roster: Roster
    splits: tuple[str, ...]


class ConsentGuard:
    """Checks the roster against the hospital's data. Every check raises ConsentUnknown if it cannot tell.

    Args:
        update: the number of the aggregator's running or last update; 0 if it is unknown.
    """

    def __init__(self, settings: AgentSettings, base: BaseModel, update: int = 0) -> None:
        self._settings = settings
        self._data = settings.require_data()
        self._state = StateFolder(settings.state)
        self._base = base
        self._update = update

    def permit(self, splits: tuple[str, ...]) -> Permit:
        """Run `check`, and return the images that a task may read now. Raise RosterOutdated if they are of no use."""
        review = self.check()
        if reason := review.why_unusable(self._settings.privacy.min_class_size):
            raise RosterOutdated(reason, remedy="starting again with the current images")
        roster = review.roster
        if roster.vector and not roster.has_lost_training_images and self._update > roster.update:
            roster.model_copy(update={"update": self._update}).write(self._state)
        return Permit(review.remaining, review.roster, splits)

    @contextmanager
    def sending(self, client: Client, permit: Permit) -> Iterator[None]:
        """Within the block, the client raises WorkOutdated instead of sending, if the permit's files have changed.

        A renaming counts too: the task may have read another patient's image under the old name. It is then repeated,
        and the trainer reuses its result if the pixels are the same.
        """

        def require_same_images() -> None:
            if self.check().roster.files(permit.splits) != permit.roster.files(permit.splits):
                raise WorkOutdated(
                    "nothing is sent, as images were excluded or changed meanwhile", remedy="the work is done again"
                )

        with client.checking(require_same_images):
            yield

    def check(self) -> Review:
        """Take the excluded images off the roster, and erase what was computed from them."""
        stored = Roster.read(self._state)
        review = self._review(stored)
        if review.excluded or review.replaced:  # a replaced file may have been another patient's
            self._stop_repeats()
        if review.excluded:
            self._erase(review)
        if any(sample.patient == NO_PATIENT for sample in review.replaced):
            erase_caches_and_reports(self._state)
            erase_local_heads(self._state)
        if review.corrected_labels:
            Answers(self._state).note_corrected_labels(review.corrected_labels)
        if not (self._state.manifest_marker.exists() or is_image_folder(self._data.path)):
            with atomic_write(self._state.manifest_marker) as file:
                file.write(b"While this file exists, the agent does not read its images without a manifest.\n")
        if stored.base and review.roster != stored:
            review.roster.write(self._state)
        if review.excluded:
            self._log_exclusion(review)
        return review

    def preview(self) -> Review:
        """Return what `check` would, but change nothing: an agent may be at work in the state folder."""
        return self._review(Roster.read(self._state))

    def draw_up_roster(self, review: Review, listed: ImageDataset, assigned: ImageDataset) -> None:
        """Replace the roster after a check.

        Args:
            listed: the images to work with from now on, as the data have them.
            assigned: the same with their splits, without those that are in none.
        """
        samples = describe_samples(listed.records, assigned.records, known=review.roster.samples)
        if not review.roster.base:
            self._adopt_state_folder(review.current)
        elif {sample.name for sample in review.roster.samples} - {sample.name for sample in samples}:
            self._stop_repeats()  # no later check would notice their exclusion
            erase_caches_and_reports(self._state)
        training = assigned.subset("train")
        Roster(
            samples=samples,
            base=self._base.digest,
            settings=vector_settings_digest(self._settings),
            data=review.roster.data,
            is_guest=review.roster.is_guest,
            training_size=len(training),
            training_classes=_large_classes(training, self._settings.privacy.min_class_size),
        ).write(self._state)

    def _review(self, stored: Roster) -> Review:
        settings = self._settings
        roster = stored.model_copy(update={"data": _describe(self._data), "is_guest": settings.privacy.as_guest})
        review = review_images(self._state, roster, self._data, self._base.classes, self._update)
        is_withdrawn = (roster.base, roster.vector) in self._state.ledger.vectors(withdrawn=True)
        has_work_to_lose = settings.training.enabled and roster.base == self._base.digest and not is_withdrawn
        is_suspicious = has_work_to_lose and not self._data.allow_fewer_images and review.loss(review.remaining)
        # New images may make up for the loss, as in an export of the last twelve months.
        if is_suspicious and (loss := review.loss(assign_splits(review.current, settings, self._base.recipe))):
            raise loss
        return review

    def _stop_repeats(self) -> None:
        """Make sure that no spooled call, and no earlier answer, is sent again."""
        discard_spooled_work(self._state.root)
        Answers(self._state).close()

    def _erase(self, review: Review) -> None:
        erase_caches_and_reports(self._state)
        if any(sample.split != "test" for sample in review.excluded):
            erase_local_heads(self._state)
            if erase_trainings(self._state):
                logger.warning("the training starts from the beginning, because some of its images are excluded")

    def _log_exclusion(self, review: Review) -> None:
        count = format_count(len(review.excluded), self._base.classes.unit)
        logger.info("excluded from now on, and erased from the state folder: %s", count)
        ledger = self._state.ledger
        if ledger.active_vectors() or any(entry.what == EntryKind.EVALUATION for entry in ledger.entries()):
            logger.warning(EARLIER_UPLOADS)

    def _adopt_state_folder(self, current: ImageDataset) -> None:
        """Without a roster, as after an upgrade or a restore, only the training history can show that nobody has left.

        Checkpoints may stay in any case: the trainer resumes one only with the same pixels.
        """
        history = TrainingHistory.read(self._state)
        if self._state.ledger.entries() and not history.last_samples(current.records, self._data.folder):
            self._stop_repeats()
            erase_caches_and_reports(self._state)
            if history.has_removed_images(current.records, self._data.folder):
                erase_local_heads(self._state)


def may_write_spooled_work(settings: AgentSettings) -> bool:
    """Whether spooled vectors and reports may go into an offline bundle. If not, log why; they stay in the spool.

    Every command writes a bundle, perhaps with other settings than the agent's. Both must list the roster's images.
    """
    state = StateFolder(settings.state)
    roster = Roster.read(state)
    reason = "it is not known which images they have read"
    try:
        if roster.base:
            classes = BaseModel.load(state.base(roster.base)).classes
            sources = [Data.model_validate(roster.data)]
            if settings.data and _describe(settings.data) != roster.data:
                sources.append(settings.data)
            reviews = (review_images(state, roster, data, classes) for data in sources)
            if not any(review.excluded or review.replaced for review in reviews):
                return True
            reason = "some of their images are excluded, replaced or missing"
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
    return digest(settings.model_dump_json(include=fields, exclude_defaults=True))


def _large_classes(images: ImageDataset, min_patients: int) -> tuple[str, ...]:
    patients = defaultdict[str, set[object]](set)
    for record in images:
        for label in record.labels:
            patients[label].add(record.group or record)
    return tuple(label for label in patients if len(patients[label]) >= min_patients)


def _describe(data: Data) -> dict[str, object]:
    paths = {"path": data.path.absolute(), "root": data.root and data.root.absolute()}
    return data.model_copy(update=paths).model_dump(mode="json", exclude_defaults=True)
