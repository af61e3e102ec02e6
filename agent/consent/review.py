"""Reads an export, updates the catalogue, and compares the export with the roster.

The resulting `Review` says which images were excluded, edited or added. Nothing is deleted here: `guard` acts on it.

Tests: tests/agent/participant/test_objections.py, tests/agent/participant/test_exports.py.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, NamedTuple

from agent import migrations
from agent.catalogue.export import Export
from agent.catalogue.roles import find_roles
from agent.catalogue.roster import TRAINING_SPLITS, Roster, Sample
from agent.catalogue.roster_state import Abandoned, Outdated, Untrained, after_check
from agent.catalogue.samples import Listing, Matching, follow, list_records, match_samples
from agent.catalogue.tables import Catalogue, Role
from agent.catalogue_file import Inventory, editing_catalogue, read_catalogue, remember_objections, update_catalogue
from agent.consent.errors import ConsentUnknown
from agent.consent.mounts import require_current_mounts
from agent.consent.unreadable_files import (
    find_read_error,
    find_stray_files,
    require_certain_exclusions,
    without_doubtful_stand_ins,
)
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder, Input
from datavector.data import (
    MANIFEST_FILE,
    ImageDataset,
    ImageRecord,
    ManifestOptions,
    SkipNote,
    WarningNote,
    is_image_folder,
)
from datavector.data.image_identity import MAX_EXPORTS, KnownFiles, short_digest
from datavector.data.index.rows import Consent, IndexRow, in_use
from datavector.data.linked_patients import without_leaks
from datavector.errors import DataError
from datavector.utils.console import format_count, format_list
from datavector.utils.cpu_memory import collecting_rarely
from datavector.utils.names import display_name, normalize_name
from datavector.utils.paths import exists, is_dir

# If less than this fraction of the earlier training images is left, the agent suspects an unmounted drive.
MIN_REMAINING_FRACTION = 0.8


class Pair(NamedTuple):
    """One sample (an image, or a case of several images) that a consent check has found again in the hospital's data.

    Attributes:
        before: the agent's stored description of the sample before the check.
        listing: the sample as the hospital's data list it now.
        after: `before`, brought up to date from `listing`.
        record: the dataset entry that tasks read, with the current paths and the split that the agent assigned.
    """

    before: Sample
    listing: Listing
    after: Sample
    record: ImageRecord

    @property
    def is_relabelled(self) -> bool:
        return self.before.labels != self.listing.sample.labels

    @property
    def is_edited(self) -> bool:
        has_other_split = self.before.listed_split != self.listing.record.split
        return self.after.is_edited or self.is_relabelled or has_other_split

    @property
    def has_recovered_images(self) -> bool:
        """Whether an image of the sample is readable now, but is still skipped because it was unreadable earlier."""
        return len(self.record.pixels) < len(self.listing.record.pixels)


@dataclass(frozen=True)
class Review:
    """The result of a consent check.

    Attributes:
        inventory: the export, with the catalogue. That still has the roster from before this check.
        roster: the roster without the samples that are now excluded.
        current: all images of the export that the agent may use.
        pairs: each sample that stays on the roster, with its match in `current`, in the roster's order.
        excluded: the samples that were on the roster, but are not in `current`.
        unpaired_count: the number of samples in `current` that are not on the roster.
        read_error: the error to raise if more of the roster's images have become unreadable than `data.max_corrupt`
            allows; otherwise None.
    """

    inventory: Inventory
    roster: Roster
    current: ImageDataset
    pairs: Sequence[Pair]
    excluded: Sequence[Sample]
    unpaired_count: int
    read_error: ConsentUnknown | None

    @property
    def export(self) -> Export:
        return self.inventory.export

    @property
    def catalogue(self) -> Catalogue:
        return self.inventory.export.catalogue

    @property
    def has_same_settings(self) -> bool:
        """Whether the data were read with the settings of the agent's last consent check."""
        return self.catalogue.redact(self.roster.data) == self.catalogue.redact(self.catalogue.roster.data)

    @cached_property
    def remaining(self) -> ImageDataset:
        """The images that the agent goes on using. They keep their order and splits, with current paths and labels."""
        return without_leaks(replace(self.current, records=[pair.record for pair in self.pairs if pair.record.split]))

    @property
    def overlapping(self) -> list[Sample]:
        """The samples that this check removes from the test split, because their patients were also trained on."""
        return [pair.before for pair in self.pairs if pair.before.split != pair.after.split]

    @property
    def added(self) -> int:
        """The number of samples that are new, or newly readable, since the agent made its list of images to use."""
        return self.unpaired_count + sum(pair.has_recovered_images for pair in self.pairs)

    @property
    def relabelled(self) -> int:
        """The number of training and validation samples that were relabelled since the agent listed its images."""
        return sum(pair.is_relabelled for pair in self.pairs if pair.before.split in TRAINING_SPLITS)

    @property
    def corrected_labels(self) -> str:
        """A digest of all label changes since the agent made its list of images to use; "" if there are none."""
        records = [pair.record for pair in self.pairs if pair.is_relabelled]
        digests = [digest for record in records for digest in (*record.pixels, short_digest(*record.labels))]
        return short_digest(*digests) if records else ""

    @property
    def is_edited(self) -> bool:
        """Whether the hospital has edited any sample since the agent made its list of images to use.

        A sample counts as edited if its image decodes differently, or if it has another label or split now.
        """
        return any(pair.is_edited for pair in self.pairs)

    @property
    def removals(self) -> list[Sample]:
        return [*self.excluded, *self.overlapping]

    @property
    def outdates_work(self) -> bool:
        """Whether results computed before this consent check are invalid, because images were removed or edited."""
        has_new_edits = any(pair.before.images != pair.after.images for pair in self.pairs)
        return bool(self.removals) or has_new_edits

    def usable(self) -> Review:
        """Return this review, unless something stops the agent from using its images."""
        if self.read_error:
            raise self.read_error
        self.current.require_usable()
        return self

    def loss(self, images: ImageDataset) -> ConsentUnknown | None:
        """Return an error if the training split of `images` has shrunk so much that a drive may be unmounted.

        That is so if it has lost a whole class, or over a fifth of its size, since the agent made its list of images to
        use. Patients' objections rarely remove so much. Always return None if no training has begun.
        """
        if isinstance(self.roster.state, Untrained):
            return None
        training = images.subset("train")
        class_counts = training.class_counts
        lost_classes = [label for label in self.roster.training_classes if not class_counts[label]]
        return find_loss(self.roster.training_size, len(training), lost_classes, images.classes.unit)

    def why_unusable(self, min_patients: int) -> str:
        """Return the reason why the agent cannot go on with the remaining images, or "" if it can."""
        if not len(self.remaining):
            return "none of the earlier images is left"
        if isinstance(self.roster.state, Untrained):
            return ""
        if self.relabelled:
            return f"the labels of {format_count(self.relabelled, self.current.classes.unit)} have changed"
        if isinstance(self.roster.state, Abandoned | Outdated) and not self.remaining.can_train(min_patients):
            return "too few of the earlier images are left to train on"
        return ""


@collecting_rarely()
def review_images(
    state: StateFolder,
    data: Data,
    base: BaseModelFolder,
    *,
    update: int = 0,
    read_only: bool = False,
    on_batch: Callable[[], None] = lambda: None,
) -> Review:
    """Read the index, update the catalogue with it, and compare it with the roster.

    Args:
        update: the number of the aggregator's latest update; 0 if it is unknown.
        read_only: save neither the catalogue nor the digests of new files.
        on_batch: called after each batch of files is hashed. It may raise to stop the check.
    Raises:
        ConsentUnknown: the agent cannot tell which images it may still use. For example, the manifest is unreadable or
            gone, or a missing image may be in a file that cannot be read.
        CatalogueLost
    """
    require_current_mounts(data)
    earlier = read_catalogue(state).roster.data
    _require_moved_filter(earlier, data)
    dropped = _find_dropped_consent(earlier, data)
    files = KnownFiles.load(state.known_files, read_only=read_only)
    rows = list[IndexRow]()
    options = replace(
        data.manifest_options(base.classes),
        digest_files=partial(files.digest_files, input=base.input, on_batch=on_batch),
        defers_fault=True,
        allows_unread_consent=bool(dropped),
        on_rows=rows.extend,
    )
    try:
        with files.serving_headers():
            listed = read_index(state, data, options)
    except ConsentUnknown:
        if not read_only and any(row.consent is Consent.OBJECTS for row in rows):
            refused = ImageDataset([row.record for row in in_use(rows)], rows=rows)
            remember_objections(state, refused.identified(base.input, files, on_batch), files, data.folder)
        raise
    if dropped:  # raised only after the other columns' objections are stored, and their images deleted
        listed = replace(listed, fault=dropped)
    listed = listed.identified(base.input, files, on_batch)
    # Saved at once, so that an objection is remembered even if the check fails later on.
    with nullcontext(read_catalogue(state)) if read_only else editing_catalogue(state) as catalogue:
        inventory = update_catalogue(state, catalogue, listed, files, data.folder)
    review = _compare(state, inventory, data, base.input, update)
    return replace(review, roster=review.roster._replace(data=earlier)) if dropped else review


def _find_dropped_consent(earlier: Mapping[str, Any], data: Data) -> ConsentUnknown | None:
    """Return an error if no setting names a column that the `earlier` settings have read as consent."""
    named = {*map(normalize_name, (*data.consent, *data.ignore_columns))}
    if dropped := [repr(column) for column in earlier.get("consent", ()) if normalize_name(column) not in named]:
        return ConsentUnknown(
            f"data.consent no longer names {format_list(dropped)}, by which patients could object",
            remedy="put the entry back; if the column no longer matters, name it in data.ignore_columns",
        )
    return None


def _require_moved_filter(earlier: Mapping[str, Any], data: Data) -> None:
    if dropped := migrations.find_dropped_filter(earlier, data):
        raise ConsentUnknown(
            f"no setting reads {format_list(dropped)} any more, by which data.filter has left images out",
            remedy="move the entry to data.consent if it records consent, or to data.select if it only chooses rows; "
            "if the column no longer matters, name it in data.ignore_columns",
        )


def _compare(state: StateFolder, inventory: Inventory, data: Data, input: Input, update: int) -> Review:
    export, current, _ = inventory
    catalogue, files = export.catalogue, export.files
    roster = catalogue.roster

    # 1. Match each sample of the roster to a record of the export.
    listings = list_records(export, [record for record in current if _exists(record, files)]) if roster.base else []
    matching = match_samples(migrations.import_samples(state, catalogue, listings), listings)
    read_error = find_read_error(matching, files, data.max_corrupt)
    # An unreadable file that was rewritten may hold another image now, so its earlier image may have to count as
    # missing. With a `read_error`, there is no need to decide that yet, because nothing is uploaded.
    if not read_error:
        matching = without_doubtful_stand_ins(matching, files, catalogue)
    # In a new export, a missing image may just have been renamed to a file that cannot be read.
    stray_files = find_stray_files(matching, files)
    is_new_export = matching.has_moved_files or roster.renewals != catalogue.history.renewals
    if stray_files and matching.missing and (is_new_export or not any(matching.listings)):
        require_certain_exclusions(matching, stray_files, roster.stray_file_count)

    # 2. Give each sample its current paths, and keep patients who were trained on out of the test split.
    pairs = _follow_samples(export, matching, current, input)
    if files.unknown:
        current = _with_stand_ins(current, [pair.record for pair in pairs])

    # 3. Remove the excluded samples from the roster.
    excluded = matching.missing
    if excluded:
        text = "Those that were used before count as excluded, without any patient's objection."
        notes = [WarningNote(f"{note} {text}") if isinstance(note, SkipNote) else note for note in current.notes]
        current = replace(current, notes=[*notes, *_warn_of_kept_copies(listings, excluded)])
        roster = _discount_erased(roster, excluded, pairs, catalogue)
    has_lost_training_image = any(sample.split in TRAINING_SPLITS for sample in excluded)
    roster = roster._replace(
        state=after_check(roster.state, update, has_lost_training_image=has_lost_training_image),
        samples=tuple(pair.after for pair in pairs),
        data=describe_data(data),
        unknown_files=frozenset(map(catalogue.digest, files.unknown.values())),
        stray_file_count=len(stray_files),
        renewals=catalogue.history.renewals,
    )
    return Review(inventory, roster, current, pairs, excluded, len(listings) - len(pairs), read_error)


def describe_data(data: Data) -> dict[str, object]:
    """Return the settings as the roster stores them."""
    paths = {"path": data.path.absolute(), "root": data.root and data.root.absolute()}
    return data.model_copy(update=paths).model_dump(mode="json", exclude_defaults=True)


def _discount_erased(roster: Roster, excluded: Sequence[Sample], pairs: Sequence[Pair], catalogue: Catalogue) -> Roster:
    """Return a roster for which erased patients are no loss, since a person has confirmed that."""
    erased = catalogue.erased_pixels()
    missing = [sample for sample in excluded if sample.split == "train"]
    count = sum(not erased.isdisjoint(sample.pixels) for sample in missing)
    classes = roster.training_classes
    if count and count == len(missing):
        labels = {label for pair in pairs if pair.record.split == "train" for label in pair.record.labels}
        classes = tuple(label for label in classes if label in labels)
    return roster._replace(training_size=roster.training_size - count, training_classes=classes)


def _warn_of_kept_copies(listings: Sequence[Listing], excluded: Sequence[Sample]) -> list[WarningNote]:
    """Warn if the hospital has deleted a manifest row or a file, but has overlooked a copy of the image."""
    gone = {sample.pixels for sample in excluded if sample.copies <= MAX_EXPORTS}
    names = [display_name(listing.record.path) for listing in listings if listing.sample.pixels in gone]
    text = (
        f"{format_count(len(names), 'copy', 'copies')} of what was excluded may still be used: {format_list(names)}. "
        "If the patient has objected, exclude those too. `datavector check --write-manifest` lists their files."
    )
    return [WarningNote(text)] if names else []


def _with_stand_ins(current: ImageDataset, on_roster: Sequence[ImageRecord]) -> ImageDataset:
    """Return `current`, in which each file that has become unreadable stands in for the image that it held before.

    Such a file gets its earlier pixel digest from `on_roster`, the records of the images in use. Without a digest, the
    image would be left out the next time that the agent chooses which images to use.
    """
    known = {
        image_ref: image
        for record in on_roster
        for image_ref, image in zip(record.image_refs, record.ids, strict=True)
        if image.pixels
    }
    records = [
        replace(record, ids=tuple(map(known.get, record.image_refs, record.ids, strict=False))) for record in current
    ]
    return replace(current, records=records)


def _exists(record: ImageRecord, files: KnownFiles) -> bool:
    """Whether all image files of `record` exist, readable or not. A broken symbolic link counts as missing."""
    images = zip(record.image_refs, record.ids, strict=True)
    return all(image.pixels or path in files.unreadable for (path, _), image in images)


def _follow_samples(export: Export, matching: Matching, current: ImageDataset, input: Input) -> list[Pair]:
    """Pair each sample with its listing, and keep trained-on patients out of the test split.

    A test sample gets the split "" (unused) if its patient now has a training sample too, or was in an earlier
    training. There are two exceptions: the roster already had that patient in both splits, or it has no training
    sample at all, as at a hospital that only evaluates.
    """
    kept = matching.kept
    training_before = {sample.patient for sample in matching.samples if sample.split in TRAINING_SPLITS}
    untestable = {listing.record.patient for sample, listing in kept if sample.split in TRAINING_SPLITS}
    if training_before:
        tested = {listing.record.patient for sample, listing in kept if sample.split == "test"}
        roles = find_roles(export.catalogue, (record for record in current if record.patient in tested))
        untestable.update(patient for patient in roles if roles[patient] is Role.TRAINED)
    pairs = []
    for sample, listing in kept:
        was_in_both = sample.patient and sample.patient in training_before
        is_trained = listing.record.group and listing.record.patient in untestable
        overlaps = sample.split == "test" and is_trained and not was_in_both
        after, record = follow(export, sample._replace(split="") if overlaps else sample, listing, input)
        pairs.append(Pair(sample, listing, after, record))
    return pairs


def find_loss(before: int, now: int, lost_classes: Sequence[str], unit: str) -> ConsentUnknown | None:
    """Return an error if a whole class, or over a fifth of the training images, is gone; otherwise None.

    `before` is the number of training images at the last training, and `now` is their number in the current data.
    """
    if not lost_classes and now >= MIN_REMAINING_FRACTION * before:
        return None
    lost = f", none of {format_list(lost_classes)}" if lost_classes else ""
    return ConsentUnknown(
        f"{format_count(before, unit)} went into this hospital's last vector, and now there are {now}{lost}",
        remedy="check that the drive is mounted, with all its folders; if the images were "
        "removed on purpose, or `datavector check` skips them as masks, scouts or previews, "
        "set data.allow_fewer_images = true",
    )


def read_index(state: StateFolder, data: Data, options: ManifestOptions) -> ImageDataset:
    """Index the images that the settings in `data` allow. Raise ConsentUnknown if the data cannot be indexed."""
    try:
        if not (exists(state.manifest_marker) and is_dir(data.path)):
            return ImageDataset.read(data.path, options)
        if not is_image_folder(data.path):
            # Pass the manifest's path, not the folder's. If the manifest were deleted just now, reading the folder
            # would return every image in it, including those without consent.
            return ImageDataset.read(data.path / MANIFEST_FILE, options)
    except DataError as error:
        raise ConsentUnknown(error.message, remedy=error.remedy, code=error.code) from error
    except OSError as error:
        remedy = "check that its drive is mounted and readable"
        raise ConsentUnknown(f"{data.path} cannot be read ({error.strerror})", remedy=remedy) from error
    raise ConsentUnknown(
        f"{data.path} has no {MANIFEST_FILE}, but this agent has used a manifest, which may have left patients out",
        remedy="check that the drive is mounted and the export has ended; to use every image of the folder from now "
        f"on, remove the settings that name its columns, and delete {state.manifest_marker}",
    )
