"""Compares the roster with the hospital's data as they are now. Nothing here decodes an image, or writes a file."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from agent.consent.roster import TRAINING_SPLITS, Roster
from agent.consent.samples import Listing, Sample, digest, match
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.data import MANIFEST_FILE, ImageDataset, is_image_folder
from datavector.errors import DataError, UnreadableData
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list

MIN_REMAINING_FRACTION = 0.8  # of the last vector's training images; with fewer, a drive may be unmounted


class ConsentUnknown(UnreadableData):
    """The agent cannot tell which images are excluded. It sends nothing, and discards nothing."""


@dataclass(frozen=True)
class Review:
    """What has become of the roster's images.

    Attributes:
        roster: without the excluded samples.
        current: all images that the data list now, and that pass `data.filter`.
        remaining: those of them that are on the roster, in its order and splits, with their current names and labels.
        excluded, replaced: the samples that have left the data, or have other content, since the roster was written.
        added: the number of current images that are not on the roster.
        relabelled: the number of the first training's images that have another label now.
        corrected_labels: a digest of the new labels, in any split; "" if there are none.
        is_edited: whether any image has another label, patient or split in the data, or other content.
    """

    roster: Roster
    current: ImageDataset
    remaining: ImageDataset
    excluded: Sequence[Sample]
    replaced: Sequence[Sample]
    added: int
    relabelled: int
    corrected_labels: str
    is_edited: bool

    def loss(self, images: ImageDataset) -> ConsentUnknown | None:
        """Return an error if `images` have so much less than the first training that a drive may be unmounted."""
        if not self.roster.has_training:
            return None
        training = images.subset("train")
        class_counts = training.class_counts
        lost_classes = [label for label in self.roster.training_classes if not class_counts[label]]
        return find_loss(self.roster.training_size, len(training), lost_classes, images.classes.unit)

    def why_unusable(self, min_patients: int) -> str:
        """Say why the agent cannot go on with the remaining images; "" if it can."""
        if not len(self.remaining):
            return "none of the earlier images is left"
        if not self.roster.has_training:
            return ""
        if self.relabelled:
            return f"the labels of {format_count(self.relabelled, self.current.classes.unit)} have changed"
        if self.roster.has_lost_training_images and not self.remaining.can_train(min_patients):
            return "too few of the earlier images are left to train on"
        return ""


def review_images(state: StateFolder, roster: Roster, data: Data, classes: Classes, update: int = 0) -> Review:
    """Index the data again, and find the roster's images in them.

    Args:
        update: the number of the aggregator's running or last update; 0 if it is unknown.
    Raises:
        ConsentUnknown: the data cannot be indexed, or their manifest is gone.
    """
    current = _read_index(state, data, classes, is_guest=roster.is_guest)
    listings = [*map(Listing, current)] if roster.samples else []
    pairs = [*zip(roster.samples, match(roster.samples, listings), strict=True)]
    kept = [(sample, listing) for sample, listing in pairs if listing]
    excluded = [sample for sample, listing in pairs if not listing]
    samples = tuple(_refresh(sample, listing) for sample, listing in kept)
    replaced = [old for (old, _), new in zip(kept, samples, strict=True) if old.content != new.content]
    relabelled = [sample._replace(labels=listing.labels) for sample, listing in kept if sample.labels != listing.labels]
    is_regrouped = any(sample.grouping != listing.grouping for sample, listing in kept)

    changes: dict[str, object] = {"samples": samples, "has_replaced_files": roster.has_replaced_files or bool(replaced)}
    if roster.has_lost_training_images or any(sample.split in TRAINING_SPLITS for sample in excluded):
        changes |= {"has_lost_training_images": True, "update": roster.update or update}
    roster = roster.model_copy(update=changes)
    remaining = [replace(listing.record, split=sample.split) for sample, listing in kept if sample.split]
    return Review(
        roster,
        current,
        remaining=replace(current, records=remaining),
        excluded=excluded,
        replaced=replaced,
        added=len({listing for listing in listings if listing.stamp} - {listing for _, listing in kept}),
        relabelled=sum(sample.split in TRAINING_SPLITS for sample in relabelled),
        corrected_labels=digest(*(sample.content + sample.labels for sample in relabelled)) if relabelled else "",
        is_edited=bool(relabelled) or is_regrouped or roster.has_replaced_files,
    )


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


def _refresh(sample: Sample, listing: Listing) -> Sample:
    if (sample.name, sample.stamp, sample.patient) == (listing.name, listing.stamp, listing.patient):
        return sample
    if not listing.content:  # unreadable for now, so it is compared again at the next check
        return sample
    return sample._replace(name=listing.name, stamp=listing.stamp, content=listing.content, patient=listing.patient)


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
