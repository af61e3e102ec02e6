"""One pass over the data for the `patient` commands: each image that they name, and what the agent does with it."""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from agent.consent.review import Review, review_images
from agent.consent.roster import TRAINING_SPLITS, Roster
from agent.consent.roster_state import Untrained
from agent.data.splits import assign_splits
from agent.data.training_history import TrainingHistory
from agent.patient.exclusion import identify_copies
from agent.runtime import last_policy
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, ImageRecord, Reason
from datavector.data.index.rows import NO_FILE
from datavector.errors import DataVectorError, NotReady
from datavector.utils.paths import is_dir

SPLITS = {"train": "in the training split", "val": "in the validation split", "test": "in the test split"}


class ListedImage(NamedTuple):
    record: ImageRecord
    is_admitted: bool
    status: str


@dataclass(frozen=True)
class Listing:
    """The data, as a consent check would read them now.

    Attributes:
        records: those that the settings allow, with erased patients'.
        copies: those that are left out only as copies of an objector's.
        images: all, also those that the settings leave out.
        cached_pixels: the digests of the images that the state folder may have decoded.
        has_removals: whether the next check will delete some of these.
        error: why the data cannot be read, if so.
    """

    cached_pixels: Set[str]
    base: BaseModelFolder | None = None
    records: Sequence[ImageRecord] = ()
    copies: Sequence[ImageRecord] = ()
    images: Sequence[ListedImage] = ()
    left_out_spellings: Mapping[str, Set[str]] = field(default_factory=dict)
    history: TrainingHistory | None = None
    has_removals: bool = False
    doubts: Sequence[str] = ()
    error: DataVectorError | None = None

    @classmethod
    def read(cls, settings: AgentSettings) -> Listing:
        state = StateFolder(settings.state)
        roster = Roster.read(state)
        listing = cls({image for sample in roster.samples for image in sample.pixels})
        policy = last_policy(settings)
        base_digest = roster.base or (policy and policy.base_digest)
        try:
            if not (base_digest and is_dir(state.base(base_digest))):
                raise NotReady(f"{state.root} has no base model", remedy="give the agent's own --config, or start it")
            return listing._with_data(settings, roster, BaseModelFolder.load_description(state.base(base_digest)))
        except DataVectorError as error:
            doubt = f"the data cannot be read, so the patient may have another ID by now: {error}"
            return replace(listing, doubts=[doubt], error=error)

    def _with_data(self, settings: AgentSettings, roster: Roster, base: BaseModelFolder) -> Listing:
        data = settings.require_data()
        review = review_images(StateFolder(settings.state), roster, data, base, read_only=True)
        rows, unit = review.current.rows, review.current.id_unit
        used = {row.record.path for row in rows if row.reason is None}
        left_out = {
            (row.record.path, row.record.group): row
            for row in rows
            if row.reason
            and row.record.path not in used
            and not (row.reason is Reason.NO_IMAGE and row.file == NO_FILE)
        }.values()
        spellings = {row.record.group: row.keys for row in left_out if row.record.group}
        images = [
            *_describe_admitted(review),
            *(ListedImage(record, False, "left out: the patient is erased") for record in review.erased),
            *(ListedImage(row.record, False, f"left out: {row.explanation}") for row in left_out),
        ]
        doubts = [f"the IDs stand for {unit}, and a patient may have several"] if unit else []
        return Listing(
            self.cached_pixels,
            base=base,
            records=review.listed,
            copies=identify_copies(review.current),
            images=images,
            left_out_spellings=spellings,
            history=review.history,
            has_removals=bool(review.excluded),
            doubts=doubts,
        )

    def can_train(self, settings: AgentSettings, erased: Set[ImageRecord]) -> bool:
        """Whether enough images are left without these. True if the data cannot be read."""
        if self.base is None:
            return True
        remaining = ImageDataset([record for record in self.records if record not in erased], self.base.classes)
        return assign_splits(remaining, settings, self.base.recipe).can_train(settings.privacy.min_class_size)


def _describe_admitted(review: Review) -> Iterator[ListedImage]:
    splits = {pair.listing.record.image_refs: pair.after.split for pair in review.pairs}
    has_trained = not isinstance(review.roster.state, Untrained)
    for record in review.current:
        split = splits.get(record.image_refs)
        if not record.pixels:
            status = "left out: it cannot be read"
        elif split is None:
            status = "waits: the agent has not begun to work with it"
        elif not split:
            status = "left out: its patient was trained on, and so cannot be tested"
        else:
            status = SPLITS[split] + (", and trained on" if has_trained and split in TRAINING_SPLITS else "")
        yield ListedImage(record, True, status)
