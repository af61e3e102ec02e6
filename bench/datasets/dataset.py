"""The definition of a data set: its sources, the images that it selects from them, and its credits."""

import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from PIL import Image

from bench.datasets.repository import RepositoryFile, Source
from datavector.errors import UnreadableData

MANIFEST = "manifest.csv"


@dataclass(frozen=True)
class Sample:
    """An image of a source, and its row in a manifest. The column `file` says where the image is written."""

    original: RepositoryFile
    row: Mapping[str, str]

    def at(self, hospital: str) -> Sample:
        """Return the same image at another hospital."""
        return Sample(self.original, {**self.row, "hospital": hospital})


Manifests = Mapping[str, Sequence[Sample]]
"""Samples by the name of their manifest. MANIFEST has all images of the set."""


@dataclass(frozen=True)
class Dataset:
    """A benchmark's data set.

    Attributes:
        name: the name of its folder.
        select: takes a `Repository` for each source, and chooses images, labels, splits and hospitals.
        mode: Pillow's mode of the written images.
        longest_side: in pixels; larger images are scaled down.
        credits: Markdown with the authors, the licence, and what was changed.
    """

    name: str
    sources: Sequence[Source]
    select: Callable[..., Manifests]
    mode: str
    longest_side: int
    credits: str


def decode(file: RepositoryFile, content: bytes, mode: str) -> Image.Image:
    """Decode the content of a source's image to one of Pillow's modes."""
    try:
        return Image.open(io.BytesIO(content)).convert(mode)
    except OSError as error:
        source = file.repository.source
        raise UnreadableData(
            f"{file.path} of {source.owner}/{source.name} is not a readable image",
            remedy="check that Pillow was built with JPEG and PNG support",
        ) from error
