"""Finds an erased patient in each export: by the ID, by another spelling of it, and by the pixels.

Whoever is listed with one of the patient's images is the patient, so the exclusion takes in that ID and its images.
A *blank* identifies nobody: an image of one colour, or one that many patients share.

Tests: tests/agent/patient/test_exclusion.py.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field

import numpy as np
from pydantic import BaseModel

from datavector.data import ImageDataset, ImageRecord, ImageRef, Reason
from datavector.data.decode import read_images
from datavector.data.image_identity import ANY_INPUT, MAX_EXPORTS, KnownFiles
from datavector.errors import UnreadableData


@dataclass(eq=False)
class Person:
    """What an export lists under one ID, or in one file or case without an ID. Texts are keyed digests.

    Attributes:
        id: "" if there is none.
        images: a file and frame for each image.
    """

    id: str
    spellings: Sequence[str] = ()
    images: dict[str, ImageRef] = field(default_factory=dict)
    records: list[ImageRecord] = field(default_factory=list)


class Exclusion(BaseModel):
    """An erased patient. Texts are keyed digests, apart from the name of the `erasure`.

    Attributes:
        named: the ID as it was given.
        ids, spellings: those that are excluded now.
    """

    erasure: str
    named: set[str]
    ids: set[str]
    spellings: set[str] = set()
    images: set[str] = set()

    def release(self, people: Iterable[Person]) -> None:
        """Give up the IDs of these people, who have received them from others."""
        for person in people:
            self.ids.discard(person.id)
            self.spellings.difference_update(person.spellings)


class Export:
    """The people whom the data list now."""

    def __init__(self, people: Sequence[Person]) -> None:
        self._by_id = {person.id: person for person in people if person.id}
        by_spelling = defaultdict[str, list[Person]](list)
        by_image = defaultdict[str, list[Person]](list)
        for person in people:
            for spelling in person.spellings:
                by_spelling[spelling].append(person)
            for image in person.images:
                by_image[image].append(person)
        self._by_spelling: Mapping[str, Sequence[Person]] = dict(by_spelling)
        self.by_image: Mapping[str, Sequence[Person]] = dict(by_image)

    def named(self, ids: Set[str]) -> list[Person]:
        return [self._by_id[digest] for digest in ids if digest in self._by_id]

    def has_one_colour(self, image: str) -> bool:
        """Whether the data list an image, and it has a single colour."""
        if image not in self.by_image:
            return False
        pixels = next(read_images([self.by_image[image][0].images[image]], ANY_INPUT))
        return not isinstance(pixels, UnreadableData) and not np.ptp(np.asarray(pixels), axis=(0, 1)).any()

    def find(self, exclusion: Exclusion) -> set[Person]:
        """Return the people who are an erased patient, and add their IDs and images to the exclusion."""
        matches = {*self.named(exclusion.ids)}
        matches.update(*(self._by_spelling.get(spelling, ()) for spelling in exclusion.spellings))
        pending = exclusion.images.union(*(person.images for person in matches))
        seen = set[str]()
        blanks = set[str]()
        while pending:
            image = pending.pop()
            seen.add(image)
            others = [person for person in self.by_image.get(image, ()) if person not in matches]
            if others and (len(others) >= MAX_EXPORTS or self.has_one_colour(image)):
                blanks.add(image)
                continue
            matches.update(others)
            pending.update(*(person.images.keys() - seen for person in others))
        exclusion.ids.update(person.id for person in matches if person.id)
        exclusion.images = seen - blanks
        return matches


def identify_copies(images: ImageDataset) -> list[ImageRecord]:
    """Return the copies that objections have taken out of `images`. They may show an erased patient's other ID."""
    copies = [row.record for row in images.rows if row.reason is Reason.COPY and row.has_image]
    return KnownFiles().identify(copies, ANY_INPUT) if copies else []
