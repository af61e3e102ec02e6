"""The consent checks, which ensure that no vector or report is sent if one of its images has been excluded.

An image is *excluded* if it is gone from the hospital's data, or if the settings no longer allow its use, for example
because its patient objects or is erased. If there is a manifest, "gone" means that no row lists the image.

The agent checks its roster against the data:

1. before a task reads any image (`ConsentGuard.permit`);
2. before each attempt to send the task's result (`ConsentGuard.sending`);
3. before results are written to a file for offline transfer (`may_write_spooled_work`).

Tasks get their images only from `permit`. `DecodedCache` gives them the pixels that were checked, even if the files
change afterwards.

A check first deletes what was computed from excluded images, and only then removes those images from the roster. If the
agent is killed in between, its next check finishes the deleting.

Tests: tests/agent/participant/test_objections.py, tests/agent/participant/test_exports.py,
tests/agent/histories/test_agent_histories.py.
"""

import hashlib
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from google.protobuf.message import Message
from pydantic import ValidationError

from agent import migrations
from agent.catalogue.roster import TRAINING_SPLITS, Roster, Sample
from agent.catalogue.roster_state import Trained, TrainingBegun
from agent.catalogue.samples import list_records
from agent.catalogue.tables import Catalogue, Selection, Use
from agent.catalogue_file import editing_catalogue, is_history_whole, read_catalogue, require_exclusions
from agent.consent.answers import Answers
from agent.consent.deletion import delete_reports, delete_trainings
from agent.consent.errors import ConsentUnknown, RosterOutdated, StaleMount, WorkOutdated
from agent.consent.restarts import record_restart
from agent.consent.review import Review, describe_data, review_images
from agent.data.splits import assign_splits, without_untrained
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind, timestamp
from agent.transport.offline_spool import discard_spooled_work
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, WarningNote, is_image_folder, trainable_classes
from datavector.data.image_identity import short_digest
from datavector.errors import DataVectorError, ImagesChanged, Interrupted
from datavector.training.settings import TrainSettings
from datavector.utils.console import format_count
from datavector.utils.fs import atomic_write
from datavector.utils.paths import exists
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import VectorInfo

logger = logging.getLogger(__name__)

EARLIER_UPLOADS = (
    "earlier uploads still contain the excluded patients, and so do the models built from them: `datavector lineage` "
    "lists these, and `datavector patient erase` replaces them"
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
# When images are missing, the agent reads the hospital's data again after SECOND_LOOK_SECONDS. If the number of images
# has grown by more than this fraction by then, the hospital is probably still copying files into the folder.
MAX_USUAL_GROWTH = 0.001
TRAINING_CHECK_SECONDS = 600.0


@dataclass(frozen=True)
class Permit:
    """The images that one task may read, as returned by a consent check.

    Attributes:
        roster: as it was at that check.
        splits: the splits that the task reads, such as "train" or "test".
        selections: the catalogue's numbers of `images`, by split.
        remaining: all that passed the check, also those that the task has no use for.
    """

    images: ImageDataset
    roster: Roster
    splits: tuple[str, ...]
    selections: Mapping[str, Selection | None]
    remaining: ImageDataset

    def record(self, catalogue: Catalogue, name: str, uses: Mapping[str, Use], vector: str | None = None) -> None:
        """Record that an upload or a fit has read these splits. See `Work` for the other arguments."""
        for split, use in uses.items():
            if selection := self.selections.get(split):
                catalogue.add_work(name, use, selection, vector, timestamp())

    def require_valid(self, review: Review) -> None:
        """Raise WorkOutdated if `review`, a later consent check, finds an image of the task excluded or edited.

        New file names or patient IDs do not matter. Changed labels matter only if the task reads the test split: a
        training may finish with its old labels.
        """
        is_valid = review.roster.images(self.splits) == self.roster.images(self.splits)
        if "test" in self.splits:
            is_valid = is_valid and _labels(review.remaining) == _labels(self.remaining)
        if not is_valid:
            raise WorkOutdated(
                "nothing is sent, as images were excluded or changed meanwhile", remedy="the work is done again"
            )


class ConsentGuard:
    """Checks that the images which the agent works with are still in the hospital's data, and still have consent.

    A check raises ConsentUnknown if it cannot find that out, for example because the manifest is unreadable.

    Args:
        stop: the agent's stop signal, which interrupts a running check.
        update: the number of the aggregator's latest update; 0 if it is unknown.
    """

    def __init__(self, settings: AgentSettings, base: BaseModelFolder, stop: threading.Event, update: int = 0) -> None:
        self._settings = settings
        self._data = settings.require_data()
        self._state = StateFolder(settings.state)
        self._base = base
        self._stop = stop
        self._update = update

    def permit(self, splits: tuple[str, ...], *, learns: bool = False) -> Permit:
        """Check consent, and return the images that a task may read now.

        Args:
            learns: whether the task fits something anew, and so must not read patients whose labels it cannot use.
        Raises:
            RosterOutdated: the agent must draw up a new roster, for example because too few images are left.
        """
        min_patients = self._settings.privacy.min_class_size
        review = self.check()
        if reason := review.why_unusable(min_patients):
            raise RosterOutdated(reason, remedy="starting again with the current images")
        roster = review.roster
        if isinstance(roster.state, Trained) and self._update > roster.state.last_update:
            self._save(roster._replace(state=replace(roster.state, last_update=self._update)))
        images = without_untrained(review.remaining, min_patients) if learns else review.remaining
        selections = {split: review.catalogue.select(images.subset(split)) for split in splits}
        return Permit(images, roster, splits, selections, review.remaining)

    def renew(self, permit: Permit) -> ImageDataset:
        """Check consent before a task reads its images once more, and return them, or raise WorkOutdated."""
        review = self.check()
        permit.require_valid(review)
        return review.remaining

    @contextmanager
    def sending(self, client: Client, permit: Permit, own_vector: str = "") -> Iterator[None]:
        """Within the `with` block, make `client` check consent again before each attempt to send something.

        If an image in `permit` has since been excluded or edited, the client raises WorkOutdated and sends nothing. If
        the check passes, the upload's patients are recorded for `datavector patient show`.

        Args:
            own_vector: the SHA-256 of the own model's vector. Results with a baseline hold its patients too.
        """

        def check_and_record(message: Message | None) -> None:
            review = self.check()
            permit.require_valid(review)
            with editing_catalogue(self._state) as catalogue:
                if catalogue.exclusions != review.catalogue.exclusions:
                    raise WorkOutdated("nothing is sent, as a patient was just erased", remedy="checking again")
                if isinstance(message, VectorInfo):
                    permit.record(catalogue, message.sha256, dict.fromkeys(TRAINING_SPLITS, Use.TRAINING))
                elif isinstance(message, EvaluationReport) and not message.refusal:
                    sha256 = hashlib.sha256(message.SerializeToString(deterministic=True)).hexdigest()
                    permit.record(catalogue, sha256, {"test" if len(permit.images.subset("test")) else "val": Use.TEST})
                    trainings = [work for work in catalogue.works if work.name == own_vector]
                    for work in trainings if message.HasField("baseline") else ():
                        catalogue.add_work(sha256, work.use, catalogue.selections[work.selection], None, timestamp())

        with client.checking(check_and_record):
            yield

    def record_fit(self, permit: Permit, name: str, vector: str) -> None:
        """Record that the patients in `permit` are used to personalise a released model, for `datavector patient show`.

        Call this twice: before the personalisation begins, and again before the personalised model is installed.

        Args:
            name: the version of the released model in the first call, and of the personalised model in the second.
            vector: the SHA-256 of the hospital's own vector, which the personalisation may also use; "" if no such
                vector is available.
        """
        with editing_catalogue(self._state) as catalogue:
            permit.record(catalogue, name, {"train": Use.TRAINING, "test": Use.TEST}, vector)

    @contextmanager
    def training(self, permit: Permit) -> Iterator[Callable[[], None]]:
        """Yield a callback that the trainer calls after each epoch, to check consent during a long training.

        The callback checks at most once in TRAINING_CHECK_SECONDS. It raises WorkOutdated if one of the training's
        images was excluded or edited, apart from its label. That stops the training early, since its vector could never
        be sent.
        """
        checked_at = time.monotonic()
        review: Review | None = None  # the result of the latest check, until `_apply` has acted on it

        def check_if_due() -> None:
            nonlocal checked_at, review
            if time.monotonic() < checked_at + TRAINING_CHECK_SECONDS:
                return
            try:
                review = self._look_twice()
            except StaleMount:
                raise
            except (ConsentUnknown, ImagesChanged) as error:
                logger.info("the training goes on, and consent is checked before it is sent: %s", error.message)
            else:
                permit.require_valid(review)
                self._apply(review)
                review = None
            checked_at = time.monotonic()

        try:
            yield check_if_due
        except WorkOutdated:
            # `_apply` deletes the checkpoints that used excluded images. Call it only now that training has stopped,
            # because a running training could write another checkpoint.
            if review:
                self._apply(review)
            raise

    def check(self) -> Review:
        """Find the newly excluded images, delete what was computed from them, and stop using them.

        Raises:
            ImagesChanged: the data keep changing, probably because the hospital is exporting its images right now.
        """
        review = self._look_twice()
        self._apply(review)
        return review.usable()

    def preview(self) -> Review:
        """Find the excluded images, as `check` does, but read the data only once and change no file.

        That makes it safe to call while another agent process is using the state folder.
        """
        return self._look(read_only=True).usable()

    def draw_up_roster(self, review: Review, listed: ImageDataset, assigned: ImageDataset) -> None:
        """Replace the roster.

        Args:
            review: the result of the preceding consent check.
            listed: all images to put on the new roster.
            assigned: those images of `listed` that belong to a split (train, val or test), with their split set.
        """
        splits = {record.image_refs: record.split for record in assigned}
        current = {
            record.image_refs: sample for record, sample, _ in list_records(review.export, review.current.records)
        }
        samples = [current[record.image_refs]._replace(split=splits.get(record.image_refs, "")) for record in listed]
        earlier = Counter(sample.pixels for sample in review.roster.samples if sample.pixels)
        # Later checks cover only the new roster, so treat the images that it drops as if their patients had objected.
        if earlier - Counter(sample.pixels for sample in samples) or self._may_lack_earlier_images(review):
            self._stop_repeats()
            self._delete_all_but(assigned)
        training = assigned.subset("train")
        roster = review.roster._replace(
            state=Roster().state,
            samples=_keep_training_order(samples, review.roster.samples),
            base=self._base.digest,
            settings=vector_settings_digest(self._settings),
            training_size=len(training),
            training_classes=tuple(sorted(trainable_classes(training, self._settings.privacy.min_class_size))),
            unread=frozenset(),
        )
        self._save(roster, is_whole=is_history_whole(review.export))

    # --- Reading the hospital's data

    def _look_twice(self) -> Review:
        """Check that the roster's images are still in the data. If some are missing, wait and check again.

        The hospital may just be emptying and refilling its image folder. Raise ImagesChanged if it looks that way:
        images are missing both times, and either they are different ones, or the total number of images is growing.
        """
        review = self._look()
        if not (removals := review.removals):
            return review
        size = len(review.current)
        del review  # free its memory before `_look` builds another one, which is large at a big hospital
        count = format_count(len(removals), self._base.classes.unit)
        logger.info("no longer listed as before: %s; looking again in %g s", count, SECOND_LOOK_SECONDS)
        self._wait_for_second_look()
        review = self._look()
        is_filling = len(review.current) > (1 + MAX_USUAL_GROWTH) * size
        if review.removals and (review.removals != removals or is_filling):
            raise ImagesChanged(
                "the images keep changing, as during an export", remedy="nothing is sent or deleted yet"
            )
        return review

    def _wait_for_second_look(self) -> None:
        self._stop.wait(SECOND_LOOK_SECONDS)
        self._require_running()

    def _require_running(self) -> None:
        if self._stop.is_set():
            raise Interrupted("stopped while checking the images", remedy="start it again to go on")

    def _look(self, *, read_only: bool = False) -> Review:
        settings = self._settings
        state = self._state
        review = review_images(
            state, self._data, self._base, update=self._update, read_only=read_only, on_batch=self._require_running
        )
        require_exclusions(state, review.catalogue)
        roster = review.roster
        is_withdrawn = (roster.base, roster.vector) in state.ledger.vectors(withdrawn=True)
        has_work_to_lose = settings.training.enabled and roster.base == self._base.digest and not is_withdrawn
        is_suspicious = has_work_to_lose and not self._data.allow_fewer_images and review.loss(review.remaining)
        # If over a fifth of the training images, or a whole class, is gone, a drive may be unmounted. Raise an error,
        # unless new images make up for the loss: a hospital may routinely replace its oldest images with new ones.
        if is_suspicious:
            readable = replace(review.current, records=[record for record in review.current if record.pixels])
            if loss := review.loss(assign_splits(readable, settings, self._base.recipe, review.catalogue)):
                raise loss
        return review

    # --- Acting on the result of a check

    def _apply(self, review: Review) -> None:
        """Delete what was computed from the images that are excluded or edited, and then save the roster."""
        state = self._state
        if review.outdates_work:
            self._stop_repeats()
        if review.removals:
            self._delete_all_but(review.remaining)
        excludes_training_image = any(sample.split in TRAINING_SPLITS for sample in review.excluded)
        was_training = isinstance(review.catalogue.roster.state, TrainingBegun)
        if excludes_training_image and (delete_trainings(state) or was_training):
            record_restart(state)
        if review.corrected_labels:
            Answers(state).note_corrected_labels(review.corrected_labels)
        if not (exists(state.manifest_marker) or is_image_folder(self._data.path)):
            with atomic_write(state.manifest_marker) as file:
                file.write(b"While this file exists, the agent does not read its images without a manifest.\n")
        if review.roster.base:
            self._save(review.roster, is_whole=bool(review.read_error) or is_history_whole(review.export))
        review.export.files.forget_others()
        if review.excluded:
            self._log_exclusion(review)
        if review.overlapping:
            count = format_count(len(review.overlapping), self._base.classes.unit)
            logger.warning("taken out of the test split, as their patients turn out to be trained on: %s", count)

    def _save(self, roster: Roster, *, is_whole: bool = True) -> None:
        """Store the roster. If the history is not `is_whole` now, it never is again."""
        with editing_catalogue(self._state) as catalogue:
            if catalogue.history.whole and not is_whole:
                logger.warning(UNRECOGNISED_IMAGES)
            catalogue.roster = roster
            catalogue.note(whole=catalogue.history.whole and is_whole, is_importing=False)
        migrations.delete_old_records(self._state)

    def _stop_repeats(self) -> None:
        """Discard the uploads that await offline transfer, and forbid repeating any earlier evaluation report."""
        discard_spooled_work(self._state.root)
        Answers(self._state).close()

    def _delete_all_but(self, images: ImageDataset) -> None:
        images.prune_cache(self._base.input, self._state.images)
        delete_reports(self._state)

    def _log_exclusion(self, review: Review) -> None:
        count = format_count(len(review.excluded), self._base.classes.unit)
        logger.info("excluded from now on, and deleted from the state folder: %s", count)
        log_warnings(review.current)
        ledger = self._state.ledger
        has_uploads = ledger.active_vectors() or any(entry.what == EntryKind.EVALUATION for entry in ledger.entries())
        erased = review.catalogue.erased_pixels()
        if all(erased.intersection(sample.pixels) for sample in review.excluded):
            return
        if has_uploads:
            logger.warning(EARLIER_UPLOADS)
        if self._state.serves_personalised_model:
            logger.warning(MODEL_IN_USE)

    def _may_lack_earlier_images(self, review: Review) -> bool:
        """Whether the agent has worked on images that no roster lists, and that the hospital may since have removed.

        Checkpoints need no deleting then, because the trainer never resumes one with different images.
        """
        if review.roster.base or not self._state.ledger.entries():
            return False
        if migrations.has_all_earlier_images(self._state, review.current.records, self._base.input, self._data.folder):
            return False
        logger.info("some earlier images may be gone, so the local report is deleted, and no result is repeated")
        return True


def may_write_spooled_work(settings: AgentSettings) -> bool:
    """Whether the queued uploads may be written into a bundle, the file that an offline hospital sends by hand.

    Return False, and log why, if an image in use has been excluded or edited, or if that cannot be checked.

    The `datavector` command that writes the bundle may run with other data settings than the agent did. So check with
    both: the command's `settings`, and those that the agent saved in the roster.
    """
    state = StateFolder(settings.state)
    reason = "it is not known which images they have read"
    try:
        settings.require_known()
        catalogue = read_catalogue(state)
        roster = catalogue.roster
        if "path" in roster.data and (removed := migrations.find_removed_settings(roster.data)):
            reason = f"their images were chosen by data.{removed[0]}, which no longer exists"
        elif roster.base and "path" in roster.data:
            base = BaseModelFolder.load(state.base(roster.base))
            sources = [migrations.upgrade_settings(roster.data)]
            if settings.data and describe_data(settings.data) != roster.data:
                sources.append(settings.data)
            require_exclusions(state, catalogue)
            reviews = (review_images(state, data, base, read_only=True) for data in sources)
            if not any(review.outdates_work or review.read_error for review in reviews):
                return True
            reason = "some of their images are excluded, edited or missing"
    except (DataVectorError, ValidationError) as error:
        reason = str(error)
    logger.warning("the bundle leaves out vectors and reports: %s; run `datavector agent --once`", reason)
    return False


def vector_settings_digest(settings: AgentSettings) -> str:
    """Return a digest of the settings that affect the trained weights. If it changes, the agent must train again."""
    fields = {
        "training": TrainSettings.model_fields.keys() - {"device", "processes"},
        "data": {"validation", "test"},
        "privacy": {"min_class_size"},
    }
    return short_digest(settings.model_dump_json(include=fields, exclude_defaults=True))


def _keep_training_order(samples: Sequence[Sample], earlier: Sequence[Sample]) -> tuple[Sample, ...]:
    """Return `samples`, reordered to match `earlier` if both have the same training images.

    Renamed files may sort differently. Training in another order would give different weights from the same data.
    """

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
    """Count each (pixel digests, labels) pair, so that two datasets can be compared regardless of their order."""
    return Counter((record.pixels, record.labels) for record in images if record.pixels)


def log_warnings(images: ImageDataset) -> None:
    """Log the warnings from indexing the data, for example that two manifest rows disagree on an image's consent."""
    for note in images.notes:
        if isinstance(note, WarningNote):
            logger.warning("images: %s", note)
