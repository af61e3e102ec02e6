"""Compares the roster with the hospital's data as they are now. Nothing here decodes an image, or erases anything."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace

from agent.consent.errors import ConsentUnknown
from agent.consent.legacy_roster import upgrade_samples
from agent.consent.mounts import require_current_mounts
from agent.consent.roster import TRAINING_SPLITS, Roster
from agent.consent.roster_state import Abandoned, Outdated, Untrained, after_check
from agent.consent.samples import NO_PATIENT, Listing, Matching, Sample, follow, list_records
from agent.consent.unreadable_files import (
    drop_doubtful_stand_ins,
    find_read_error,
    find_stray_files,
    require_certain_exclusions,
)
from agent.data.patient_recognition import Role
from agent.data.training_history import TrainingHistory
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModel
from datavector.data import MANIFEST_FILE, ImageDataset, ImageRecord, is_image_folder
from datavector.data.image_identity import KnownFiles, short_digest
from datavector.errors import DataError
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list

MIN_REMAINING_FRACTION = 0.8  # of the last vector's training images; with fewer, a drive may be unmounted


@dataclass(frozen=True)
class Review:
    """What has become of the roster's images.

    Attributes:
        roster: without the excluded samples.
        history: with the IDs that its patients have now.
        files: what is known of the current files, and of earlier ones.
        current: all images that the data list now, and that pass `data.filter`.
        remaining: those of them that are on the roster, in its order and splits, with their current names and labels.
        excluded: the samples that have left the data since the roster was written.
        overlapping: the samples that leave the test split, as their patients turn out to be trained on.
        has_new_edits: whether an image decodes differently since the roster was written.
        added: the number of current images that wait for the next roster.
        relabelled: the number of the first training's images that have another label now.
        corrected_labels: a digest of the new labels, in any split; "" if there are none.
        is_edited: whether any image decodes differently, or has another label or split in the data, than at first.
        read_error: if more of the roster's images have become unreadable than `data.max_corrupt` allows.
    """

    roster: Roster
    history: TrainingHistory
    files: KnownFiles
    current: ImageDataset
    remaining: ImageDataset
    excluded: Sequence[Sample]
    overlapping: Sequence[Sample]
    has_new_edits: bool
    added: int
    relabelled: int
    corrected_labels: str
    is_edited: bool
    read_error: ConsentUnknown | None

    @property
    def removals(self) -> list[Sample]:
        return [*self.excluded, *self.overlapping]

    @property
    def outdates_work(self) -> bool:
        return bool(self.removals) or self.has_new_edits

    def loss(self, images: ImageDataset) -> ConsentUnknown | None:
        """Return an error if `images` have so much less than the first training that a drive may be unmounted."""
        if isinstance(self.roster.state, Untrained):
            return None
        training = images.subset("train")
        class_counts = training.class_counts
        lost_classes = [label for label in self.roster.training_classes if not class_counts[label]]
        return find_loss(self.roster.training_size, len(training), lost_classes, images.classes.unit)

    def why_unusable(self, min_patients: int) -> str:
        """Say why the agent cannot go on with the remaining images; "" if it can."""
        if not len(self.remaining):
            return "none of the earlier images is left"
        if isinstance(self.roster.state, Untrained):
            return ""
        if self.relabelled:
            return f"the labels of {format_count(self.relabelled, self.current.classes.unit)} have changed"
        if isinstance(self.roster.state, Abandoned | Outdated) and not self.remaining.can_train(min_patients):
            return "too few of the earlier images are left to train on"
        return ""


def review_images(
    state: StateFolder,
    roster: Roster,
    data: Data,
    base: BaseModel,
    *,
    update: int = 0,
    read_only: bool = False,
    on_batch: Callable[[], None] = lambda: None,
) -> Review:
    """Index the data again, and find the roster's images in them.

    Args:
        update: the number of the aggregator's running or last update; 0 if it is unknown.
        read_only: do not save the digests of new files.
        on_batch: as for `ImageDataset.identified`.
    Raises:
        ConsentUnknown: the data cannot be indexed, their manifest is gone, their mount is stale, or the missing images
            may be in unreadable files.
    """
    history = TrainingHistory.read(state)
    files = KnownFiles.load(state.known_files, read_only=read_only)
    require_current_mounts(data)
    with files.serving_headers():
        current = _read_index(state, data, base.classes, is_guest=roster.is_guest)
    is_first_preview = read_only and not (roster.base or history.images)  # with nothing to compare the pixels with
    if not is_first_preview:
        current = current.identified(base.input, files, on_batch)
    return _compare(roster, history, current, files, data, update)


def _compare(
    roster: Roster, history: TrainingHistory, current: ImageDataset, files: KnownFiles, data: Data, update: int
) -> Review:
    # 1. Pair the samples with the records.
    listings = list_records([record for record in current if _exists(record, files)]) if roster.base else []
    samples = upgrade_samples(roster.legacy_samples, listings) if roster.legacy_samples else roster.samples
    matching = Matching(samples, listings)
    read_error = find_read_error(matching, files, data.max_corrupt)
    if not read_error:  # otherwise nothing is sent anyway
        drop_doubtful_stand_ins(matching, files, roster)
    stray_files = find_stray_files(matching, files)
    require_certain_exclusions(matching, stray_files, roster)
    excluded = matching.missing
    kept = [(sample, listing) for sample, listing in zip(samples, matching.listings, strict=True) if listing]

    # 2. Keep trained patients out of the test split.
    history, recognition = history.follow(current.records, data.folder)
    overlapping = _find_overlap(
        samples, kept, {short_digest(record.group) for record in recognition.records(Role.TRAINED)}
    )
    followed = [
        follow(sample._replace(split="") if position in overlapping else sample, listing, roster.unread)
        for position, (sample, listing) in enumerate(kept)
    ]
    new_samples = tuple(sample for sample, _ in followed)
    records = [record for _, record in followed]

    # 3. Sum up.
    relabelled = [(sample, listing) for sample, listing in kept if sample.labels != listing.sample.labels]
    new_labels = [digest for sample, listing in relabelled for digest in (*sample.pixels, listing.sample.labels)]
    has_other_splits = any(sample.listed_split != listing.record.split for sample, listing in kept)
    recovered = sum(
        len(record.pixels) < len(listing.record.pixels) for record, (_, listing) in zip(records, kept, strict=True)
    )
    has_lost_training_image = any(sample.split in TRAINING_SPLITS for sample in excluded)
    state = after_check(roster.state, update, has_lost_training_image=has_lost_training_image)
    changes = {
        "state": state,
        "samples": new_samples,
        "legacy_samples": (),
        "unknown_files": frozenset(files.unknown.values()),
        "stray_file_count": len(stray_files),
    }
    return Review(
        roster.model_copy(update=changes),
        history,
        files,
        _with_stand_ins(current, records) if files.unknown else current,
        remaining=replace(current, records=[record for record in records if record.split]),
        excluded=excluded,
        overlapping=[kept[position][0] for position in sorted(overlapping)],
        has_new_edits=[sample.images for sample, _ in kept] != [sample.images for sample in new_samples],
        added=len(listings) - len(kept) + recovered,
        relabelled=sum(sample.split in TRAINING_SPLITS for sample, _ in relabelled),
        corrected_labels=short_digest(*new_labels) if relabelled else "",
        is_edited=bool(relabelled) or has_other_splits or any(sample.is_edited for sample in new_samples),
        read_error=read_error,
    )


def _with_stand_ins(current: ImageDataset, on_roster: Sequence[ImageRecord]) -> ImageDataset:
    """Give unknown files the images that they stand in for, so that these get onto the next roster too."""
    known = {
        image_ref: image
        for record in on_roster
        for image_ref, image in zip(record.image_refs, record.ids, strict=True)
        if image.pixels
    }
    records = [replace(record, ids=tuple(map(known.get, record.image_refs, record.ids))) for record in current]
    return replace(current, records=records)


def _exists(record: ImageRecord, files: KnownFiles) -> bool:
    """Whether none of a record's files is gone, as the target of a link can be."""
    images = zip(record.image_refs, record.ids, strict=True)
    return all(image.pixels or path in files.unreadable for (path, _), image in images)


def _find_overlap(samples: Sequence[Sample], kept: Sequence[tuple[Sample, Listing]], trained: Set[str]) -> set[int]:
    """Return the positions in `kept` of the test samples whose patients train now, or are among the `trained`.

    Patients whom the data have put into both splits from the start stay, with warnings in the check and the reports.
    """
    earlier = {sample.patient for sample in samples if sample.split in TRAINING_SPLITS}
    if not earlier:  # a hospital that only evaluates
        return set()
    training = {listing.sample.patient for sample, listing in kept if sample.split in TRAINING_SPLITS}
    patients = (training | trained) - {NO_PATIENT}
    in_both = earlier - {NO_PATIENT}
    return {
        position
        for position, (sample, listing) in enumerate(kept)
        if sample.split == "test" and listing.sample.patient in patients and sample.patient not in in_both
    }


def find_loss(before: int, now: int, lost_classes: Sequence[str], unit: str) -> ConsentUnknown | None:
    """Return an error if a class, or over a fifth of the training images, is gone."""
    if not lost_classes and now >= MIN_REMAINING_FRACTION * before:
        return None
    lost = f", none of {format_list(lost_classes)}" if lost_classes else ""
    return ConsentUnknown(
        f"{format_count(before, unit)} went into this hospital's last vector, and now there are {now}{lost}",
        remedy="check that the drive is mounted, with all its folders; if the images were "
        "removed on purpose, set data.allow_fewer_images = true",
    )


def _read_index(state: StateFolder, data: Data, classes: Classes, *, is_guest: bool) -> ImageDataset:
    options = replace(data.manifest_options(classes), strict=is_guest)
    try:
        if not (state.manifest_marker.exists() and data.path.is_dir()):
            return ImageDataset.read(data.path, options)
        if not is_image_folder(data.path):
            # By its name, so that the folder is not read in its place if an export deletes it just now.
            return ImageDataset.read(data.path / MANIFEST_FILE, options)
    except DataError as error:
        raise ConsentUnknown(error.message, remedy=error.remedy, code=error.code) from error
    except OSError as error:
        remedy = "check that its drive is mounted and readable"
        raise ConsentUnknown(f"{data.path} cannot be read ({error.strerror})", remedy=remedy) from error
    raise ConsentUnknown(
        f"{data.path} has no {MANIFEST_FILE}, but this agent has used a manifest, which may have left patients out",
        remedy="check that the drive is mounted and the export has ended; to use every image of the folder from now "
        f"on, remove any data.filter, and delete {state.manifest_marker}",
    )
