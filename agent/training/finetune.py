"""Training at a hospital, from the images to the vector, and the vector's delivery."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from google.protobuf.json_format import MessageToDict

from agent.evaluation.training_history import Taught
from agent.runtime import Agent
from agent.state_folder import read_stored
from agent.training.time_window import Until, must_wait
from agent.transport.upload import Delivery, upload
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.vector import write_vector
from datavector.data import Decoded, Images, about_unreadable, compare
from datavector.errors import DataVectorError, Interrupted, Replaced
from datavector.evaluation.patient_counts import People
from datavector.labels import count_labels
from datavector.utils.console import format_count, print_line, progress
from datavector.utils.fs import write_json
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

if TYPE_CHECKING:
    from datavector.training.trainer import EpochReport

MINUTE = 60.0


@dataclass(frozen=True)
class Ready:
    """The policy, base model and images that the preflight has found. Every image has its split."""

    policy: PolicyInfo
    base: BaseModel
    images: Images


def contribute(agent: Agent, ready: Ready) -> VectorInfo:
    """Trains, and delivers the vector.

    A site takes no vector that a newer one has replaced. If the newer one was of other images or settings, as when a
    drive was away, the next seed gives a new vector.
    """
    state, info = agent.state, train_vector(agent, ready)
    delivery, memory = deliver(agent, info, state.vector), Taught.read(state)
    if delivery is None and memory.delivered not in ("", info.sha256):
        print_line("the newer vector was trained otherwise, so this hospital trains again, with the next seed")
        memory.model_copy(update={"seed": memory.seed + 1}).write(state)
        info = train_vector(agent, ready)
        delivery, memory = deliver(agent, info, state.vector), Taught.read(state)
    if delivery and delivery.vector:
        memory.model_copy(update={"delivered": info.sha256}).write(state)
    return info


def train_vector(agent: Agent, ready: Ready) -> VectorInfo:
    """Trains from the base model. Goes on with a training that was interrupted, and does not repeat a finished one.

    The data vector and its description, which is returned, are then in the state folder.
    """
    state, base, found, memory = agent.state, ready.base, None, Taught.read(agent.state)
    while found is None:
        try:
            seed = agent.settings.training.seed + memory.seed
            found = fine_tune(agent, ready, state.training, state.vector, seed=seed)
        except Interrupted:
            if agent.stop.is_set():
                raise
            _wait_for_hours(agent, base.digest)
    training, sha256 = found
    # The sequence stays with the vector. Where it is lost, the aggregator still knows the vector by its digest.
    before = read_stored(state.announcement, VectorInfo()) or VectorInfo()
    is_same = (before.sha256, before.base_digest) == (sha256, base.digest)
    images, counts = _counts_to_tell(training, base, agent.settings.visits.smallest_class)
    if is_same:  # the site keeps the first announcement, so what that left out stays out
        before_counts = before.class_counts or [0] * len(counts)  # old agents told of no class
        counts = [min(pair) for pair in zip(counts, before_counts, strict=True)]
    known = ready.policy.last_sequence, before.sequence, state.ledger.last_sequence(base.digest)
    info = VectorInfo(
        base_digest=base.digest,
        sha256=sha256,
        size=state.vector.stat().st_size,
        sequence=before.sequence if is_same else 1 + max(known),
        sample_count=images,
        class_counts=counts,
    )
    if before.sha256 and before.sha256 != memory.trained:  # by another version of the agent
        same = all(int(said.get("sampleCount", 0)) == images for said in state.ledger.announced(base.digest))
        memory = memory.model_copy(update={"delivered": before.sha256, "whole": memory.whole and same})
    if not state.ledger.standing():
        memory = memory.withdrawn()
    folder = agent.settings.require_data().folder
    memory.learned(ready.images.part("train", "val").records, folder, sha256).write(state)
    write_json(state.announcement, MessageToDict(info))
    return info


def _wait_for_hours(agent: Agent, base: str) -> None:
    """Waits for the hours in which to train.

    Raises:
        AlreadyWithdrawn: the hospital withdraws meanwhile.
        Interrupted: the agent shall stop.
    """
    from datavector.training.device import give_back_memory

    while must_wait(agent, "training"):
        give_back_memory()
        agent.state.ledger.require_consent(base)
        if agent.stop.wait(MINUTE):
            raise Interrupted("stopped while waiting for the hours of training", remedy="start it again to go on")


def fine_tune(agent: Agent, ready: Ready, folder: Path, vector: Path, **changes: int) -> tuple[Decoded, str]:
    """Fine-tunes from where `ready.base` starts, and writes the data vector.

    Args:
        changes: settings of training that replace the agent's, such as `seed`.
    Returns:
        The training images, and the SHA-256 of the vector.
    """
    from datavector.training.train import train

    settings, base, metrics = agent.settings.training, ready.base, agent.metrics
    ledger = agent.state.ledger
    training, validation = load_images(agent, ready, ("train", "val"))
    _compare(agent, base, [training, validation])

    def show(report: EpochReport) -> None:
        ledger.require_consent(base.digest)  # a withdrawal ends the training after this epoch
        metrics.epoch.set(report.epoch)
        metrics.loss.set(report.train_loss)
        metrics.validation.set(report.val_balanced_accuracy)
        print_line(
            f"epoch {report.epoch} of {report.epochs}: loss {report.train_loss:.3f}, "
            f"validation loss {report.val_loss:.3f}, "
            f"balanced accuracy {report.val_balanced_accuracy:.1%}, {report.images_per_second:.0f} images/s"
        )

    with progress("training") as show_steps:
        result = train(
            base,
            training,
            validation,
            settings.model_copy(update=changes),
            folder,
            on_epoch=show,
            on_step=show_steps,
            stop=Until(agent.stop, settings.hours),
        )
    sha256 = write_vector(vector, base, result.tensors(base))
    taught, size = format_count(result.images, base.classes.unit), vector.stat().st_size
    print_line(f"trained on {taught}, kept epoch {result.epoch}; vector of {size:,} bytes")
    return training, sha256


def deliver(agent: Agent, info: VectorInfo, path: Path) -> Delivery | None:
    """Uploads the vector file `path`, however often the link breaks. None if a newer one has replaced it."""
    uploads = agent.metrics.uploads
    with progress("upload") as show:
        try:
            delivery = upload(agent.client, path, info, on_progress=show)
        except DataVectorError as error:
            uploads.labels(type(error).__name__).inc()
            if not isinstance(error, Replaced):
                raise
            print_line(f"not sent: {error}")
            return None
    uploads.labels("committed" if delivery.sent else "repeated").inc()
    agent.metrics.sent_bytes.inc(delivery.sent)
    print_line(f"{delivery} (sequence {info.sequence}, SHA-256 {info.sha256[:16]}...)")
    return delivery


# --- The images -----------------------------------------------------------------------------------------------


def _counts_to_tell(training: Decoded, base: BaseModel, smallest: int) -> tuple[int, list[int]]:
    """The numbers of training images that the site is told: of all, and of each class.

    A class with fewer than `smallest` patients is told as 0. If there is only one such class, the number of all images
    leaves it out, too. Else its images could be computed. With several labels they could not: a label may be unknown.
    """
    labels, classes = training.labels.numpy(), len(base.classes)
    counts = count_labels(labels, classes)
    told = People.find(labels, [record.group for record in training.records]).tellable(classes, smallest)
    if base.classes.is_multilabel:
        return len(labels), np.where(told, counts, 0).tolist()
    few = counts[~told & (counts > 0)]
    return int(counts.sum() - (few[0] if len(few) == 1 else 0)), np.where(told, counts, 0).tolist()


def load_images(agent: Agent, ready: Ready, splits: Sequence[str]) -> list[Decoded]:
    """The images of each split. Images that were decoded for earlier settings are removed.

    Corrupt images are named, and left out. It is an error if they are too many, as a share of the images of all splits.

    Raises:
        Interrupted: the agent shall stop.
    """
    base, cache, allowed = ready.base, agent.state.images, agent.settings.require_data().max_corrupt
    ready.images.clean(base.input, cache)
    sets: list[Decoded] = []
    for split in splits:
        part = ready.images.part(split)
        with progress(f"decoding {split} images") as show:
            images = part.decoded(
                base.input,
                cache=cache,
                max_corrupt=1,  # judged below, over all splits: one of few validation images may well be corrupt
                progress=partial(advance, agent, show),
            )
        for remark in about_unreadable(part.apart().records, images.corrupt, allowed, base.classes):
            print_line(f"left out: {remark}")
        agent.metrics.corrupt_images.labels(split).set(len(images.corrupt))
        sets.append(images)
    ready.images.require_few([each for images in sets for each in images.corrupt], allowed)
    return sets


def _compare(agent: Agent, base: BaseModel, sets: Sequence[Decoded]) -> None:
    """Prints what is wrong or unusual about the decoded images, as `datavector check` does. Training goes on."""
    allowed = agent.settings.require_data().max_corrupt
    with progress("comparing images") as show:
        remarks = compare(sets, base.classes, base.input, allowed=allowed, progress=partial(advance, agent, show))
    for remark in remarks:
        print_line(f"images: {remark}")


def advance(agent: Agent, show: Callable[[int, int], None], done: int, total: int) -> None:
    """Shows the progress, or raises Interrupted if the agent shall stop."""
    if agent.stop.is_set():
        raise Interrupted("stopped while looking at images", remedy="start it again to go on")
    show(done, total)
