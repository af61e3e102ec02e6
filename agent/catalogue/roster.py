"""The roster: the images that the agent trains and evaluates on, with their splits.

The agent draws up a new roster before it trains from the base model. Images are removed from it, for example when a
patient objects, but none is ever added. New images wait for the next roster.

Tests: tests/agent/participant/test_objections.py, tests/released/test_state_folders.py.
"""

from typing import Annotated, Any, NamedTuple

from pydantic import Field

from agent.catalogue.roster_state import Outdated, RosterState, Trained, Untrained

TRAINING_SPLITS = ("train", "val")
ALL_SPLITS = (*TRAINING_SPLITS, "test")


class Sample(NamedTuple):
    """An image, or a case. Texts are keyed digests, apart from the splits.

    Attributes:
        images: for each image, its pixels, and the metadata that affect its decoding.
        files: as of the last consent check.
        patient: the patient's number; 0 if there is no ID, or if equal images leave it open.
        labels, listed_split: what the data stated when the roster was drawn up.
        split: the split that the agent has assigned; "" if none.
        copies: how many samples of the export had exactly these pixels at the last consent check.
        is_edited: whether an image now decodes differently than when the roster was drawn up.
    """

    images: tuple[tuple[str, str], ...]
    files: tuple[str, ...]
    patient: int
    labels: str
    listed_split: str
    split: str = ""
    copies: int = 1
    is_edited: bool = False

    @property
    def pixels(self) -> tuple[str, ...]:
        """The sorted pixel digests of the sample's images. Images that the agent could never read are left out."""
        return tuple(filter(None, self.content))

    @property
    def content(self) -> tuple[str, ...]:
        """The sorted pixel digests of all the sample's images, with "" for each image that could never be read."""
        return tuple(sorted([pixels for pixels, _ in self.images]))

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self.files))


class Roster(NamedTuple):
    """The samples, and what the last consent check has seen beside them.

    Attributes:
        samples: in training order, because a checkpoint can be resumed only with the same order.
        base: the digest of the base model; "" if no roster has been drawn up yet.
        settings: a digest of the settings that affect the trained vector.
        data: the settings `data`, so that other commands can check consent in the same way. They may name patients
            and paths, so they are stored beside the catalogue. If that file is lost, this is `Catalogue.redact`'s part.
        training_size, training_classes: of the training split when it was drawn up, without suppressed classes.
        unread: the pixels of the images that the training from the base model could not read. They stay unused.
        unknown_files: a digest of each new or rewritten file that could not be read.
        stray_file_count: how many of those matched no sample; see `agent.consent.unreadable_files`.
        renewals: `History.renewals` at that check.
    """

    state: Annotated[RosterState, Field(discriminator="name")] = Untrained()
    samples: tuple[Sample, ...] = ()
    base: str = ""
    settings: str = ""
    data: dict[str, Any] = {}  # noqa: RUF012  never changed in place
    training_size: int = 0
    training_classes: tuple[str, ...] = ()
    unread: frozenset[str] = frozenset()
    unknown_files: frozenset[str] = frozenset()
    stray_file_count: int = 0
    renewals: int = 0

    @property
    def vector(self) -> str:
        """The SHA-256 of the vector that was trained from the base model on these images; "" if there is none yet."""
        return self.state.vector if isinstance(self.state, Trained | Outdated) else ""

    def images(self, splits: tuple[str, ...]) -> list[object]:
        """Return the digests of the images in `splits`. Two results differ if an image was removed or edited."""
        return [sample.images for sample in self.samples if sample.split in splits and sample.pixels]
