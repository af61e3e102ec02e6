"""Decides which images the agent trains and evaluates on. This is the preflight check `data`.

The agent either keeps the images that it has used so far (its "roster"), or switches to the hospital's current images.

Tests: tests/agent/training/test_preflight.py, tests/agent/participant/test_objections.py,
tests/integration/test_growing_hospitals.py.
"""

import logging
import shutil
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from agent.catalogue.roster_state import Abandoned, Outdated, Trained, TrainingBegun, Untrained
from agent.catalogue.tables import Catalogue, Role
from agent.consent.guard import log_warnings, vector_settings_digest
from agent.consent.review import Review, find_loss
from agent.data.splits import (
    all_for_testing,
    assign_splits,
    choose_test_fraction,
    has_trained,
    is_evaluation_only,
    without_untrained,
)
from agent.data.training_history import delivered_vectors, has_foreign_vector, names_last_vector
from agent.settings import AgentSettings
from agent.state_folder import StateFolder, read_stored
from agent.training.finetune import SUPPRESSED, TrainingInputs
from agent.transport.erasure_request import is_listed, read_erasures
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, WarningNote
from datavector.errors import DataError, DiskFull
from datavector.training.disk_usage import estimate_state_bytes
from datavector.utils.console import format_count, format_list
from datavector.utils.paths import is_file
from datavector.wire.v1.exchange_pb2 import NextUpdate, PolicyInfo, VectorInfo

logger = logging.getLogger(__name__)

REMOVED_IMAGES = (
    "Images that were used in training are gone. `datavector lineage` lists the models that depend on them. "
    "To erase a patient from them, run `datavector patient erase`."
)


class ImageChoice(NamedTuple):
    """The images chosen for training and evaluation (in `inputs`), and a summary for the preflight output.

    Attributes:
        new_roster: the new list of images for the caller to save, without splits; None if the agent keeps the images
            that it has used so far.
    """

    inputs: TrainingInputs
    summary: str
    new_roster: ImageDataset | None = None


def choose_images(settings: AgentSettings, base: BaseModelFolder, policy: PolicyInfo, review: Review) -> ImageChoice:
    """Decide whether to keep the images used so far (the roster), or to switch to the hospital's current images.

    Also check that the chosen images suit the base model, and that there is enough disk space to decode them.
    """
    if not can_keep_roster(settings, base, policy, review):
        return take_current_images(settings, base, policy, review)
    is_announced = (base.digest, review.roster.vector) in StateFolder(settings.state).ledger.vectors()
    # The vector of the current training has not been sent yet, so keep its images. If every new image restarted the
    # training, a training that takes several nights might never finish.
    if not is_announced:
        return keep_roster(settings, base, policy, review, until="the next vector, as a training has begun")
    if _must_wait(settings, policy) or not calls_for_new_vector(review, policy.next_update):
        return keep_roster(settings, base, policy, review, until=_describe_update(policy.next_update))
    return take_current_images(settings, base, policy, review)


def calls_for_new_vector(review: Review, update: NextUpdate) -> bool:
    """Whether the hospital's images have changed enough to train a new vector from the base model.

    True if images were added or edited, or if many were lost. The removal of only a few training images counts only
    from the next update onwards. If it counted at once, a single
    patient who withdraws consent would make all hospitals train again.
    """
    state = review.roster.state
    has_outdated_vector = isinstance(state, Outdated) and 0 < state.kept_for_update < update.number
    return bool(review.added or review.is_edited or review.loss(review.remaining) or has_outdated_vector)


def can_keep_roster(settings: AgentSettings, base: BaseModelFolder, policy: PolicyInfo, review: Review) -> bool:
    """Whether the agent can keep the images that it has used so far (its roster).

    It can if a training on them can be resumed, or if the vector trained on them is still valid.
    """
    roster = review.roster
    state = StateFolder(settings.state)
    is_same_task = (roster.base, roster.settings) == (base.digest, vector_settings_digest(settings))
    if not is_same_task or review.why_unusable(settings.privacy.min_class_size):
        return False
    match roster.state:
        case Untrained() | Abandoned():
            return False
        case TrainingBegun():
            return settings.training.enabled
        case Trained(vector):
            return _is_current_vector(state, base, policy, vector)
        # `Outdated`: one of the vector's training images has since been excluded, so the vector must not be sent again.
        # It stays valid only while the aggregator still has its copy.
        case Outdated(vector):
            return _is_current_vector(state, base, policy, vector) and _aggregator_has_vector(state, policy)


def _is_current_vector(state: StateFolder, base: BaseModelFolder, policy: PolicyInfo, sha256: str) -> bool:
    is_withdrawn = (base.digest, sha256) in state.ledger.vectors(withdrawn=True)
    is_to_be_replaced = is_withdrawn or is_listed(state.ledger, base.digest, sha256)
    has_files = is_file(state.vector) and state.read_announcement().sha256 == sha256
    return has_files and not (is_to_be_replaced or has_foreign_vector(state, policy))


def _aggregator_has_vector(state: StateFolder, policy: PolicyInfo) -> bool:
    """Whether the hospital's latest vector was delivered, and the aggregator still has it.

    The aggregator names its newest usable vector from this hospital in `policy.last_vector`. If it names an earlier
    one, it has lost the latest, or has set it aside as faulty.
    """
    announced = state.read_announcement()
    is_missing = names_last_vector(policy) and policy.last_vector.sequence < announced.sequence
    return announced.sha256 in delivered_vectors(state) and not is_missing


def keep_roster(
    settings: AgentSettings, base: BaseModelFolder, policy: PolicyInfo, review: Review, *, until: str
) -> ImageChoice:
    """Choose the images used so far (the roster), in their existing splits, minus those that are now excluded.

    `until` tells the user when new images will be used, for example "later". It appears in the summary.
    """
    images = review.remaining
    summary = _check_for_training(settings, base, images) + _describe_waiting(review.added, base, until)
    is_waiting = calls_for_new_vector(review, policy.next_update)
    return ImageChoice(TrainingInputs(policy, base, images, has_waiting_images=is_waiting), summary)


def take_current_images(
    settings: AgentSettings, base: BaseModelFolder, policy: PolicyInfo, review: Review
) -> ImageChoice:
    """Choose the hospital's current images, and assign them to the training, validation and test splits.

    If the aggregator does not want new images yet, leave out those that are not on the roster. But if a training image
    is gone or relabelled, use the new images too.
    """
    state = StateFolder(settings.state)
    catalogue = review.catalogue
    listed = review.current
    is_unchanged = not (isinstance(review.roster.state, Abandoned | Outdated) or review.relabelled)
    if _must_wait(settings, policy) and catalogue.history.trained and review.pairs and is_unchanged:
        on_roster = {pair.listing.record for pair in review.pairs}
        listed = replace(listed, records=[record for record in listed if record in on_roster])
    try:
        images, summary = _split_and_check(settings, base, policy, listed, catalogue)
    except DataError:
        log_warnings(listed)  # the warnings from indexing may explain the error
        raise
    # Without a roster, the consent check cannot tell the user that images of an earlier training are gone.
    trained = (image.pixels for image in catalogue.images if image.role is Role.TRAINED)
    if not review.roster.base and state.ledger.active_vectors() and {*trained} - review.export.by_pixels.keys():
        summary += f" {REMOVED_IMAGES}"
    waiting = len(review.current) - len(listed)
    summary += _describe_waiting(waiting, base, _describe_update(policy.next_update))
    can_train = images.can_train(settings.privacy.min_class_size)
    inputs = TrainingInputs(policy, base, images, has_waiting_images=bool(waiting), can_train=can_train)
    return ImageChoice(inputs, summary, new_roster=listed)


def _must_wait(settings: AgentSettings, policy: PolicyInfo) -> bool:
    """Whether new images must stay unused until the next update.

    An offline agent never waits. Its messages travel on removable media, so it would hear of that update too late.
    """
    return policy.next_update.new_images_wait and not settings.offline_dir


def _describe_update(update: NextUpdate) -> str:
    date = f"{datetime.fromtimestamp(min(update.not_before, 1 << 33), UTC):%Y-%m-%d %H:%M:%SZ}"
    return "the next update, " + (
        f"which can begin at {date}" if update.not_before else "which follows the running one"
    )


def _describe_waiting(count: int, base: BaseModelFolder, until: str) -> str:
    return f" Left for {until}: {format_count(count, f'new {base.classes.unit}')}." if count else ""


def _split_and_check(
    settings: AgentSettings, base: BaseModelFolder, policy: PolicyInfo, listed: ImageDataset, catalogue: Catalogue
) -> tuple[ImageDataset, str]:
    """Assign the splits and check the images. Return them with a summary for the preflight output.

    Before the hospital's first training, also save the fraction of patients that is held out for testing.
    """
    data = settings.require_data()
    state = StateFolder(settings.state)
    unit = base.classes.unit
    if not (is_evaluation_only(settings) or has_trained(state)):
        state.test_split_marker.write_text(
            str(choose_test_fraction(listed, data, base.recipe, state)), encoding="utf-8"
        )
    images = assign_splits(listed, settings, base.recipe, catalogue)
    if is_evaluation_only(settings):
        images.require_known_labels()
        return images, _with_notes(f"{format_count(len(images), unit)} to evaluate releases on", images)
    if settings.training.enabled and not data.allow_fewer_images:
        _require_no_data_loss(state, base, policy, images, catalogue)
    if images.can_train(settings.privacy.min_class_size):
        trained = without_untrained(images, settings.privacy.min_class_size)
        if left_out := images.class_counts - trained.class_counts:
            logger.warning(SUPPRESSED, format_list(sorted(left_out)), settings.privacy.min_class_size)
        return trained, _check_for_training(settings, base, images)
    images.summary().raise_for_faults()
    # The hospital has too few images to train on, and has no vector, so all its images can be used to test releases.
    if not is_file(state.vector):
        images = all_for_testing(images)
    _require_disk_space(state, base, images)
    return images, _with_notes(f"{format_count(len(images), unit)}: too few to train on.", images)


def _check_for_training(settings: AgentSettings, base: BaseModelFolder, images: ImageDataset) -> str:
    summary = images.summary().raise_for_faults()
    cache_bytes = _training_cache_bytes(settings, base, len(images.image_refs))
    _require_disk_space(StateFolder(settings.state), base, images, cache_bytes)
    return " ".join((_with_notes(f"{summary}.", images), *map(str, summary.remarks)))


def _with_notes(text: str, images: ImageDataset) -> str:
    """Append the informational notes in `images.notes` to `text`. Skip warnings, which are logged separately."""
    return " ".join((text, *(note for note in images.notes if not isinstance(note, WarningNote))))


def _training_cache_bytes(settings: AgentSettings, base: BaseModelFolder, image_count: int) -> int:
    """Estimate the size of the copy of the images that several training processes share."""
    from datavector.training.device import choose_device, count_processes  # imports torch, which takes seconds

    training = settings.training
    is_shared = training.enabled and count_processes(training, choose_device(training.device)) > 1
    return estimate_state_bytes(0, image_count, base.input.size) if is_shared else 0


def _require_disk_space(state: StateFolder, base: BaseModelFolder, images: ImageDataset, extra_bytes: int = 0) -> None:
    """Raise DiskFull unless the state folder has space for the decoded images plus `extra_bytes`."""
    needed, freed = images.cache_requirements(base.input, state.images)
    if shutil.disk_usage(state.root).free + freed < needed + extra_bytes:
        raise DiskFull(state.root, needed=needed + extra_bytes)


def _require_no_data_loss(
    state: StateFolder, base: BaseModelFolder, policy: PolicyInfo, images: ImageDataset, catalogue: Catalogue
) -> None:
    """Raise DataError if a class, or over a fifth of the images, is gone since the last vector was trained.

    The cause may just be an unmounted drive. Training anyway would permanently replace the last vector with a worse
    one. The check is skipped if the last vector was withdrawn, or belongs to another base model. Erased
    patients' images are no loss.
    """
    last = read_stored(state.announcement, VectorInfo())
    is_foreign = policy.HasField("last_vector") and has_foreign_vector(state, policy)
    if last is None or is_foreign:
        last = policy.last_vector
    if last.base_digest != base.digest:
        return
    if (last.base_digest, last.sha256) in state.ledger.vectors(withdrawn=True):
        return
    # A vector that the training history does not name may have been trained without a test split. So compare its image
    # counts with all images.
    is_in_history = is_foreign or catalogue.history.trained in ("", last.sha256)
    training = images.subset("train") if is_in_history else images
    current_counts = training.class_counts
    last_counts = zip(base.classes, last.class_counts, strict=False)
    lost_classes = [label for label, count in last_counts if count and not current_counts[label]]
    erasures = {
        request.name for request in read_erasures(state.ledger) if (base.digest, last.sha256) in request.vectors
    }
    erased = len(catalogue.erased_pixels(erasures))
    if loss := find_loss(last.sample_count - erased, len(training), [] if erased else lost_classes, base.classes.unit):
        raise loss
