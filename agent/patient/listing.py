"""One pass over the data for the `patient` commands: each image that they name, and what the agent does with it."""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field

from agent.catalogue.export import Export, Person
from agent.catalogue.objections import bar_people
from agent.catalogue.roster import TRAINING_SPLITS
from agent.catalogue.roster_state import Untrained
from agent.catalogue.tables import Catalogue
from agent.catalogue_file import CatalogueLost, read_catalogue
from agent.consent.review import Review, review_images
from agent.data.splits import assign_splits
from agent.patient.finding import Image
from agent.runtime import last_policy
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, ImageRecord, Reason
from datavector.data.image_identity import KnownFiles
from datavector.data.index.rows import NO_FILE
from datavector.errors import DataVectorError, NotReady
from datavector.utils.paths import is_dir

SPLITS = {"train": "in the training split", "val": "in the validation split", "test": "in the test split"}


@dataclass(frozen=True)
class Listing:
    """The data and the catalogue, as a consent check would find them now. Nothing is saved.

    Attributes:
        stored: the catalogue as its file has it; None if it is lost.
        export: with that catalogue brought up to date. It lists nobody if the data cannot be read.
        error: why they cannot be read, if so.
        splits: of the records that are on the roster.
    """

    stored: Catalogue | None
    export: Export
    base: BaseModelFolder | None = None
    review: Review | None = None
    error: DataVectorError | None = None
    splits: Mapping[ImageRecord, str] = field(default_factory=dict)

    @classmethod
    def read(cls, settings: AgentSettings) -> Listing:
        state = StateFolder(settings.state)
        policy = last_policy(settings)
        stored = None
        try:
            stored = read_catalogue(state)
            base_digest = stored.roster.base or (policy and policy.base_digest)
            if not (base_digest and is_dir(state.base(base_digest))):
                raise NotReady(f"{state.root} has no base model", remedy="give the agent's own --config, or start it")
            base = BaseModelFolder.load_description(state.base(base_digest))
            review = review_images(state, settings.require_data(), base, read_only=True)
        except DataVectorError as error:
            export = Export(stored.copy() if stored else Catalogue(), None, KnownFiles())
            bar_people(export)
            return cls(None if isinstance(error, CatalogueLost) else stored, export, error=error)
        if not review.has_same_settings:  # they may name an older export, whose yes must end no objection
            objections = review.catalogue.objections
            objections += [earlier for earlier in stored.objections if earlier not in objections]
        return cls(
            stored, review.export, base, review, splits={pair.listing.record: pair.after.split for pair in review.pairs}
        )

    @property
    def doubts(self) -> Sequence[str]:
        if self.review is None:
            problem = (
                "the data cannot be read, so the patient may have another ID by now"
                if self.stored
                else "the catalogue is lost"
            )
            return [f"{problem}: {self.error}"]
        unit = self.review.current.id_unit
        return [f"the IDs stand for {unit}, and a patient may have several"] if unit else []

    def describe(self, person: Person) -> Iterator[Image]:
        """Yield the images that the data name for a person, each with what the agent does with it."""
        bar = self.review and self.review.inventory.bars.get(person)
        for record in person.records:
            status = f"left out: {bar}" if bar else self._find_status(record)
            yield from (Image(str(path), frame, not bar, status) for path, frame in record.image_refs)
        used = {row.record.path for row in person.rows if row.reason is None}
        rows = (row for row in person.rows if row.record.path not in used)
        left_out = {row.record.path: row for row in rows if row.file != NO_FILE or row.reason is not Reason.NO_IMAGE}
        for path, row in left_out.items():
            yield Image(str(path) if row.has_image else "", 0, False, f"left out: {row.explanation}")

    def _find_status(self, record: ImageRecord) -> str:
        roster = self.export.catalogue.roster
        split = self.splits.get(record)
        if not record.pixels:
            return "left out: it cannot be read"
        if split is None:
            return "waits: the agent has not begun to work with it"
        if split:
            is_trained = split in TRAINING_SPLITS and not isinstance(roster.state, Untrained)
            return SPLITS[split] + (", and trained on" if is_trained else "")
        if roster.training_classes and {*record.labels}.isdisjoint(roster.training_classes):
            return "left out: its class has too few patients to train on"
        return "left out: its patient was trained on, and so cannot be tested"

    def can_train(self, settings: AgentSettings, erased: Set[Person]) -> bool:
        """Whether enough images are left without these people. True if the data cannot be read."""
        if self.review is None or self.base is None:
            return True
        records = {*self.review.current}.difference(*(person.records for person in erased))
        remaining = assign_splits(
            ImageDataset(sorted(records), self.base.classes), settings, self.base.recipe, self.export.catalogue
        )
        return remaining.can_train(settings.privacy.min_class_size)
