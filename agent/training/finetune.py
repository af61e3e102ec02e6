"""Fine-tunes a model at a hospital, and uploads the *vector*: tuned minus start weights, plus noise.

The "first vector" is the one trained from the base model. `Participant._contribute` calls `build_first_vector`, and
then `deliver_first_vector`. The module `retraining` makes the later vectors.

Every vector is trained by `train_and_subtract` (next, read `datavector.training.train` and
`datavector.artifacts.vector`), and uploaded by `deliver` (next, read `agent.transport.upload`).

A vector's "announcement" (`VectorInfo`) is its metadata: digest, image counts and sequence number. A vector replaces
the same hospital's vectors with lower sequence numbers.
"""

import json
import logging
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from google.protobuf.json_format import MessageToDict

from agent.catalogue.roles import record_role
from agent.catalogue.roster import ALL_SPLITS, TRAINING_SPLITS
from agent.catalogue.roster_state import Trained, TrainingBegun
from agent.catalogue.tables import Role
from agent.catalogue_file import editing_catalogue, read_catalogue, read_history
from agent.consent.guard import vector_settings_digest
from agent.consent.restarts import reset_restarts
from agent.data.training_history import after_training
from agent.identity import read_vector_secret
from agent.runtime import Agent
from agent.state_folder import OWN_MODEL_FILE, StateFolder, announced_counts
from agent.training.time_window import StopOrWindowEnd
from agent.transport.erasure_request import is_listed
from agent.transport.upload import Delivery, upload
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import write_tensors
from datavector.artifacts.vector import write_vector
from datavector.data import (
    DecodedImages,
    ImageDataset,
    check_decoded_images,
    describe_training_minimum,
    report_decode_failures,
)
from datavector.data.image_identity import short_digest
from datavector.errors import DataError, DataErrorCode, DataVectorError, Interrupted, Replaced
from datavector.evaluation.patient_counts import PatientIndex
from datavector.labels import MIN_TRAINING_IMAGES, count_labels, keep_classes
from datavector.training.disk_usage import RESULT_FILE
from datavector.utils.console import format_count, format_list, progress
from datavector.utils.fs import sha256_file, write_json
from datavector.utils.paths import glob, is_file
from datavector.wire.v1.exchange_pb2 import PolicyInfo, Training, VectorInfo

if TYPE_CHECKING:
    from datavector.training.lr_schedule import BatchSchedule
    from datavector.training.train import TrainResult
    from datavector.training.trainer import EpochReport

logger = logging.getLogger(__name__)

SUPPRESSED = "not training on %s: fewer than %d patients (privacy.min_class_size), whom the vector could reveal"


@dataclass(frozen=True)
class TrainingInputs:
    """What a training needs: the aggregator's merge policy, its base model, and the hospital's images with splits.

    Attributes:
        has_waiting_images: whether the hospital has new or changed images that are left for a later training.
        can_train: False if there are too few images to train on.
        check_consent: called after each epoch except the last. It raises an error to stop the training, for example if
            a training image has lost consent.
        renew_images: checks consent before a second training, and returns `images` with their current paths.
    """

    policy: PolicyInfo
    base: BaseModelFolder
    images: ImageDataset
    has_waiting_images: bool = False
    can_train: bool = True
    check_consent: Callable[[], None] = lambda: None
    renew_images: Callable[[], ImageDataset] | None = None


class TrainedVector(NamedTuple):
    """A vector's SHA-256, the images that it was trained on, and how."""

    sha256: str
    images: DecodedImages
    training: Training


def build_first_vector(agent: Agent, inputs: TrainingInputs) -> VectorInfo:
    """Fine-tune from the base model. An interrupted training is resumed, and a finished one is reused.

    Write the vector, its metadata and the own model to the state folder, record them, and return the metadata.

    Raises:
        Interrupted: the agent is stopped, or there is something to train outside `training.hours`.
    """
    state = agent.state
    previous = state.read_announcement()
    state.ledger.require_consent(inputs.base.digest)
    run = _digest_run(agent, inputs)
    if _is_finished(state, inputs.base, previous):
        with editing_catalogue(state) as catalogue:
            catalogue.note(run=run)  # a migrated catalogue lacks it
        logger.info("nothing to train: reusing the finished training")
        return previous
    vector = _build_announcement(agent, inputs, _train_with_safe_seed(agent, inputs, run, previous), previous)
    # First the catalogue, so that a crash cannot leave a vector ready for upload whose patients are unrecorded.
    with editing_catalogue(state) as catalogue:
        folder = agent.settings.require_data().folder
        record_role(catalogue, inputs.images.subset(*TRAINING_SPLITS).records, Role.TRAINED, folder)
        record_role(catalogue, inputs.images.subset("test").records, Role.HELD_OUT, folder)
        catalogue.history = after_training(catalogue.history, state, inputs.policy, vector, previous.sha256)
    write_json(state.announcement, MessageToDict(vector))
    with editing_catalogue(state) as catalogue:
        if catalogue.roster.base and catalogue.roster.vector != vector.sha256:
            catalogue.roster = catalogue.roster._replace(state=Trained(vector.sha256))
    return vector


def _digest_run(agent: Agent, inputs: TrainingInputs) -> str:
    """Return a digest of all that decides a first vector's weights, apart from the seed's offset."""
    records = inputs.images.subset(*TRAINING_SPLITS)
    parts = (
        part for record in records for part in (record.split, *record.labels, *(image.key for image in record.ids))
    )
    return short_digest(inputs.base.digest, vector_settings_digest(agent.settings), *parts)


def _is_finished(state: StateFolder, base: BaseModelFolder, vector: VectorInfo) -> bool:
    """Whether the roster's training has given this vector, and its files are intact."""
    roster = read_catalogue(state).roster
    if not (
        isinstance(roster.state, Trained) and roster.vector == vector.sha256 and state.find_own_model(base, vector)
    ):
        return False
    try:
        weights_sha256 = json.loads((state.training / RESULT_FILE).read_bytes())["weights_sha256"]
        return (sha256_file(state.vector), sha256_file(state.tuned_weights)) == (vector.sha256, weights_sha256)
    except OSError, ValueError, KeyError, TypeError:
        return False


def _train_with_safe_seed(agent: Agent, inputs: TrainingInputs, run: str, previous: VectorInfo) -> TrainedVector:
    """Record a training's images and seed, and run it. A seed whose vector was sent may only give that vector again.

    With the same seed, a small change to the data would give almost the same vector. Someone who subtracts the releases
    before and after the replacement would see almost nothing of this hospital. The difference could then expose the new
    vector of another hospital.

    Args:
        previous: the metadata of the agent's vector from before this training; empty if there is none.
    """
    state = agent.state
    history = read_history(state)
    # Those of other base models count too: one that differs only in its name or noise gives the same weights.
    sent = [*(sha256 for _, sha256 in state.ledger.vectors()), *filter(None, [inputs.policy.last_vector.sha256])]
    new_seed = int((previous.sha256 or (sent[-1] if sent else "0"))[:7], 16)
    is_spent = (previous.sha256 in sent if previous.sha256 else bool(sent)) and history.seed != new_seed

    def train(seed: int, renew_images: Callable[[], ImageDataset] | None = None) -> TrainedVector:
        with editing_catalogue(state) as catalogue:
            catalogue.note(run=run, seed=seed)
        current = replace(inputs, images=renew_images()) if renew_images else inputs
        return train_and_subtract(agent, current, state, agent.settings.training.seed + seed)

    if not is_spent:
        return train(history.seed)
    # Only a training shows whether it repeats itself: a GPU may not, and the secret of the noise may be lost. A vector
    # that an erasure lists must not be sent again.
    is_current = history.trained in ("", previous.sha256) or not previous.sha256
    is_same_run = is_current and history.run in ("", run)
    may_repeat = is_same_run and not is_listed(state.ledger, inputs.base.digest, history.trained)
    if may_repeat:
        trained = train(history.seed)
        if trained.sha256 in sent and not is_listed(state.ledger, inputs.base.digest, trained.sha256):
            return trained
    logger.info("the images or settings have changed: training a new vector, with a new seed")
    return train(new_seed, inputs.renew_images if may_repeat else None)


def train_and_subtract(agent: Agent, inputs: TrainingInputs, files: StateFolder, seed: int) -> TrainedVector:
    """Fine-tune the model `inputs.base`, and write the vector to `files.vector`.

    Args:
        files: the folder to work in. If it holds a finished training with the same inputs, that training is reused.
        seed: used instead of the setting `training.seed`.
    """
    settings = agent.settings.training
    base = inputs.base
    metrics = agent.metrics
    # 1. Decode and check the images.
    training_images, validation_images = load_images(agent, inputs, ("train", "val"))
    min_patients = agent.settings.privacy.min_class_size
    if training_images.corrupt and not ImageDataset(training_images.records, base.classes).can_train(min_patients):
        raise DataError(
            f"without the images that cannot be decoded, {describe_training_minimum(base.classes, min_patients)}",
            remedy="repair or remove those images; `datavector check` lists them",
        )
    is_first_training = files.training == agent.state.training
    labelled_images = without_suppressed_labels(training_images, base, min_patients)
    _log_suppressed_classes(base, training_images, labelled_images, min_patients)
    has_trained = False

    def on_start(schedule: BatchSchedule) -> None:
        if is_first_training:
            with editing_catalogue(agent.state) as catalogue:
                unread = map(catalogue.digest, _find_unread(inputs.images, [training_images, validation_images]))
                roster = catalogue.roster
                if roster.base:
                    catalogue.roster = roster._replace(state=TrainingBegun(), unread=roster.unread.union(unread))
        logger.info("this training has %d steps, in batches of %d", schedule.total_steps, schedule.batch_size)

    def on_epoch(report: EpochReport) -> None:
        nonlocal has_trained
        has_trained = True
        # Raises if the hospital has withdrawn meanwhile, which ends the training.
        agent.state.ledger.require_consent(base.digest)
        metrics.epoch.set(report.epoch)
        metrics.loss.set(report.train_loss)
        metrics.validation.set(report.val_balanced_accuracy)
        scores = f"loss {report.train_loss:.3f}"
        if len(validation_images):
            scores += f", validation loss {report.val_loss:.3f}, balanced accuracy {report.val_balanced_accuracy:.1%}"
        logger.info("epoch %d of %d: %s, %.0f images/s", report.epoch, report.epochs, scores, report.images_per_second)
        if report.epoch < report.epochs:
            inputs.check_consent()

    # 2. Fine-tune.
    logger.debug("fine-tuning in %s with seed %d", files.training, seed)
    with progress("training") as on_step:
        result = agent.train(
            base,
            labelled_images,
            validation_images,
            settings.model_copy(update={"seed": seed}),
            files.training,
            on_start=on_start,
            on_epoch=on_epoch,
            on_step=on_step,
            stop=StopOrWindowEnd(agent.stop, settings.hours),
        )
    # 3. Subtract the start weights, add the noise, and write the vector.
    sha256 = write_vector(files.vector, base, result.tensors(base), read_vector_secret(agent.state))
    if is_first_training and not is_file(files.own_model(sha256)):
        _write_own_model(agent, base, result, labelled_images, files.own_model(sha256))
    samples = format_count(result.num_samples, base.classes.unit)
    size = format_count(files.vector.stat().st_size, "byte")
    if has_trained:
        logger.info("trained on %s, kept epoch %d; vector of %s", samples, result.epoch, size)
    else:
        logger.info("nothing to train: reusing the finished training (%s); vector of %s", samples, size)
    training = Training(
        epochs=result.epochs, steps=result.steps, learning_rate=result.learning_rate, noise=base.recipe.noise
    )
    return TrainedVector(sha256, training_images, training)


def _write_own_model(
    agent: Agent, base: BaseModelFolder, result: TrainResult, images: DecodedImages, path: Path
) -> None:
    """Replace the own model by the trained weights, with a head that is fitted on the training `images`."""
    from datavector.training.head_init import fit_own_head

    for earlier in glob(path.parent, OWN_MODEL_FILE.format("*")):
        earlier.unlink()
    head = fit_own_head(base, result.weights, images, agent.settings.training, stop=agent.stop)
    tensors = result.tensors(base) | head
    write_tensors(
        path, base.trainable_layout, (tensors[spec.name] for spec in base.trainable_layout.tensors), mode=0o600
    )


def _build_announcement(
    agent: Agent, inputs: TrainingInputs, trained: TrainedVector, previous: VectorInfo
) -> VectorInfo:
    """Return the metadata that the agent sends to the aggregator before it uploads a first vector.

    `previous` is the metadata of the agent's vector from before this training; empty if there is none.
    """
    base = inputs.base
    sha256, images, training = trained
    # An unchanged vector keeps its sequence number. If the state folder has lost the vector's metadata, take the number
    # from the aggregator's copy.
    is_only_at_aggregator = not previous.sha256 and inputs.policy.last_vector.sha256 == sha256
    earlier = inputs.policy.last_vector if is_only_at_aggregator else previous
    is_unchanged = (earlier.sha256, earlier.base_digest) == (sha256, base.digest)
    sample_count, class_counts = disclosable_counts(images, base, agent.settings.privacy.min_class_size)
    # For an unchanged vector, the aggregator keeps the counts of the first upload. So a class that was hidden then, by
    # a count of 0, stays at 0 here, even if `privacy.min_class_size` has been lowered since.
    if is_unchanged:
        class_counts = [min(pair) for pair in zip(class_counts, announced_counts(earlier, base.classes), strict=True)]
    last_sequence = max(inputs.policy.last_sequence, previous.sequence, agent.state.ledger.last_sequence(base.digest))
    return VectorInfo(
        base_digest=base.digest,
        sha256=sha256,
        size=agent.state.vector.stat().st_size,
        sequence=earlier.sequence if is_unchanged else last_sequence + 1,
        sample_count=sample_count,
        class_counts=class_counts,
        training=training,
    )


def deliver_first_vector(agent: Agent, info: VectorInfo) -> None:
    """Upload the vector that `build_first_vector` wrote, and note its delivery in the catalogue."""
    state = agent.state
    delivery = deliver(agent, info, state.vector)
    if delivery and delivery.vector:
        with editing_catalogue(state) as catalogue:
            catalogue.note(delivered=info.sha256)


def deliver(agent: Agent, info: VectorInfo, path: Path) -> Delivery | None:
    """Upload the vector file `path`, retrying after disconnects.

    Return None if the aggregator rejects it because it already has a newer vector of this hospital.
    """
    uploads = agent.metrics.uploads
    ledger = agent.state.ledger
    info = copy(info)  # vector.json must not get `sent_before`, since it outlasts the reason
    # A restored aggregator repeats its requests, which a GPU answers with a nearly equal vector with another digest.
    for earlier in ledger.announcements(info.base_digest):
        is_same_request = (earlier.get("start", ""), int(earlier.get("sequence", 0))) == (info.start, info.sequence)
        info.sent_before |= is_same_request or earlier["sha256"] == info.sha256
    with progress("upload") as on_progress:
        try:
            delivery = upload(agent.client, path, info, on_progress=on_progress)
        except DataVectorError as error:
            uploads.labels(type(error).__name__).inc()
            if not isinstance(error, Replaced):
                raise
            if ledger.last_sequence(info.base_digest) > info.sequence:
                logger.info("not sent: this agent has since sent a top-up in its place")
            else:
                logger.warning("not sent: %s", error)
            return None
    uploads.labels("committed" if delivery.sent else "repeated").inc()
    if delivery.sent:
        reset_restarts(agent.state)
    agent.metrics.sent_bytes.inc(delivery.sent)
    logger.info("%s (sequence %d, SHA-256 %s...)", delivery, info.sequence, info.sha256[:16])
    return delivery


# --- The images -----------------------------------------------------------------------------------------------


def disclosable_counts(training: DecodedImages, base: BaseModelFolder, min_patients: int) -> tuple[int, list[int]]:
    """Return the numbers of training images that may be sent to the aggregator: the total, and one count per class.

    A class with fewer than `min_patients` patients is hidden: its count is reported as 0. If exactly one class is
    hidden, its images are left out of the total too, because subtraction would reveal their number. A multi-label total
    is never reduced, because its class counts do not add up to the total.
    """
    labels = training.labels.numpy()
    class_count = len(base.classes)
    counts = count_labels(labels, class_count)
    patients = [record.patient_id for record in training.records]
    is_reportable = PatientIndex.from_labels(labels, patients).reportable_classes(class_count, min_patients)
    reported = np.where(is_reportable, counts, 0).tolist()
    if base.classes.is_multilabel:
        return len(labels), reported
    total = counts.sum()
    suppressed = counts[~is_reportable & (counts > 0)]
    if len(suppressed) == 1:
        total -= suppressed[0]
    return int(total), reported


def without_suppressed_labels(training: DecodedImages, base: BaseModelFolder, min_patients: int) -> DecodedImages:
    """Mark the labels of classes with fewer than `min_patients` patients as unknown, so that they are not trained on.

    The vector could otherwise reveal those few patients.
    """
    labels = training.labels.numpy()
    patients = PatientIndex.from_labels(labels, [record.patient_id for record in training.records])
    is_large_enough = np.bincount(patients.labels, minlength=len(base.classes)) >= min_patients
    return replace(training, labels=training.labels.new_tensor(keep_classes(labels, is_large_enough)))


def _log_suppressed_classes(
    base: BaseModelFolder, training: DecodedImages, labelled: DecodedImages, min_patients: int
) -> None:
    """Warn about classes that are left out of training because they have too few patients.

    A class that also has too few images is not named here, because the data check already reports it.
    """
    counts, remaining = (count_labels(images.labels.numpy(), len(base.classes)) for images in (training, labelled))
    names = list(compress(base.classes, (counts >= MIN_TRAINING_IMAGES) & (remaining == 0)))
    if names:
        logger.warning(SUPPRESSED, format_list(names), min_patients)


def load_images(agent: Agent, inputs: TrainingInputs, splits: Sequence[str]) -> list[DecodedImages]:
    """Return the decoded images of each of `splits`, without the corrupt ones.

    Every task gets its images here. So whenever they have changed, all splits are first checked as by
    `datavector check`.

    Raises:
        DataError: the images fail that check.
        Interrupted: the agent is stopped.
    """
    images = inputs.images
    fingerprint = hash((inputs.base.digest, *images, *(image.key for record in images for image in record.ids)))
    is_checked = fingerprint == agent.checked_images
    images.prune_cache(inputs.base.input, agent.state.images)
    decoded = {split: _decode_split(agent, inputs, split) for split in (splits if is_checked else ALL_SPLITS)}
    max_corrupt = agent.settings.require_data().max_corrupt
    if is_checked:  # files can become unreadable at any time
        images.require_few_failures([failure for part in decoded.values() for failure in part.corrupt], max_corrupt)
    else:
        with progress("comparing images") as on_progress:
            remarks = check_decoded_images(
                images,
                [*decoded.values()],
                inputs.base.input,
                max_unusable=max_corrupt,
                progress=partial(report_progress, agent, on_progress),
            )
        for remark in remarks:
            if remark.kind != "unreadable":  # `_decode_split` has logged those
                logger.warning("images: %s", remark)
        agent.checked_images = fingerprint
    return [decoded[split] for split in splits]


def _decode_split(agent: Agent, inputs: TrainingInputs, split: str) -> DecodedImages:
    """Decode a split through the cache. Any number of its images may be corrupt, as the limit is for all splits."""
    cache = agent.state.images
    subset = inputs.images.subset(split)
    with progress(f"decoding {split} images") as on_progress:
        images = subset.decode(
            inputs.base.input, cache=cache, max_corrupt=1, progress=partial(report_progress, agent, on_progress)
        )
    for remark in report_decode_failures(subset.split_into_images().records, images.corrupt, 1, inputs.base.classes):
        logger.warning("left out: %s", remark)
    agent.metrics.corrupt_images.labels(split).set(len(images.corrupt))
    # Decoding may have copied images from old cache files into a new one, so prune the cache again.
    inputs.images.prune_cache(inputs.base.input, cache)
    return images


def _find_unread(images: ImageDataset, decoded: Sequence[DecodedImages]) -> set[str]:
    """Return the pixel digests of those `images` that are missing from `decoded` because of a read error."""
    files = {failure.path for part in decoded for failure in part.corrupt if failure.code is DataErrorCode.READ_FAILED}
    if not files:
        return set()
    affected = (record for record in images if any(path in files for path, _ in record.image_refs))
    read = {pixels for part in decoded for record in part.records for pixels in record.pixels}
    return {pixels for record in affected for pixels in record.pixels} - read


def report_progress(agent: Agent, on_progress: Callable[[int, int], None], done: int, total: int) -> None:
    """Report progress, or raise Interrupted if the agent is stopped."""
    if agent.stop.is_set():
        raise Interrupted("stopped while processing images", remedy="start it again to go on")
    on_progress(done, total)
