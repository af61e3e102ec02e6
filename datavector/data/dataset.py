"""A hospital's images, from the files to what a network sees.

Whoever learns from images, judges them or asks about them begins here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from datavector.artifacts.base_model import Input
from datavector.case_pooling import Sizes
from datavector.data.case_input import Case, see_case
from datavector.data.checks.class_counts import DataSummary, summarise
from datavector.data.decode import read_pictures
from datavector.data.index.case_grouping import find_case
from datavector.data.index.dicom_headers import forget_headers
from datavector.data.index.loader import read_records
from datavector.data.index.strict_manifest import read_alone
from datavector.data.input_errors import DecodeFailure
from datavector.data.io.resize import ENOUGH
from datavector.data.notes import Note
from datavector.data.records import Picture, Record, Table, assign_splits, classes_of, count_classes, require_known
from datavector.errors import DataError, UnreadableData
from datavector.labels import UNNAMED_CLASSES, Classes, encode_labels
from datavector.utils.console import Progress
from datavector.utils.fs import can_be_read

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class Images:
    """Images, or cases, that are listed and not yet decoded.

        images = Images.read(Path("scans"), Table(classes=base.classes)).divided(validation=0.2, seed=0)
        training = images.part("train").decoded(base.input)

    Attributes:
        records: one for each image or case, sorted.
        classes: those that labels may have; without any, every label is right.
        source: the folder or table; None if there is none.
        notes: sentences about what `read` left out, and which findings are unknown or ignored.
        left_out: notes on what `find` left out of its case.
    """

    records: Sequence[Record]
    classes: Classes = UNNAMED_CLASSES
    source: Path | None = None
    notes: Sequence[str] = ()
    left_out: Sequence[Note] = ()

    @classmethod
    def read(cls, source: Path, table: Table) -> Images:
        """The labelled images of a folder or a table.

        Raises:
            DataError: there is none, or the list leaves something open.
        """
        notes = list[str]()
        read = read_alone if table.alone else read_records
        return cls(read(source, table, notes.append), table.classes, source, notes)

    @classmethod
    def find(cls, paths: Iterable[Path], classes: Classes, series: str = "") -> Images:
        """The case that somebody asks about, in files and folders.

        Args:
            classes: those of a model of cases.
            series: the SeriesDescription of the series to take; by default the one with most pictures.
        Raises:
            DataError: there is no picture, or there are several studies.
        """
        ((path, frame), *others), notes = find_case(paths, classes.pictures, series)
        return cls([Record(path, (), frame=frame, others=tuple(others))], classes, left_out=notes)

    @classmethod
    def find_sent(cls, paths: Iterable[Path], classes: Classes, series: str = "") -> Images:
        """As `find`, in files that others have sent, of which nothing is remembered."""
        try:
            return cls.find(paths, classes, series)
        finally:
            forget_headers()

    def __len__(self) -> int:
        return len(self.records)

    def __iter__(self) -> Iterator[Record]:
        return iter(self.records)

    @property
    def pictures(self) -> list[Picture]:
        """The pictures of all records, in their order. A case may have several."""
        return [picture for record in self.records for picture in record.pictures]

    @property
    def present(self) -> Classes:
        """The classes that the images have, sorted, whether the base model knows them or not."""
        return classes_of(self.records, self.classes)

    @property
    def counts(self) -> Counter[str]:
        """The number of images of each class. One with several labels counts for each that is known."""
        return count_classes(self.records)

    def require_known(self) -> None:
        """Raises DataError if a label is not among the classes."""
        require_known(self.records, self.classes)

    def summary(self) -> DataSummary:
        """Their numbers, and what is unusual about their list. No image is opened."""
        return summarise(self.records, self.classes, self.source)

    def divided(
        self, *, validation: float, seed: int, test: float = 0, taught: Callable[[Record], bool] = lambda _: False
    ) -> Images:
        """The same images with a split each, as `datavector.data.records.assign_splits` gives it."""
        records = assign_splits(
            self.records, validation=validation, seed=seed, test=test, taught=taught, classes=self.classes
        )
        return replace(self, records=records)

    def part(self, *splits: str) -> Images:
        """The images of some splits: "train" to train on, "val" to choose the best epoch, "test" to try releases."""
        return replace(self, records=[record for record in self.records if record.split in splits])

    def apart(self) -> Images:
        """Each picture for itself, whether labels are of pictures or of cases."""
        if not self.classes.is_case_level:
            return self
        records = [picture for record in self.records for picture in record.apart()]
        return replace(self, records=records, classes=Classes(self.classes, pictures=1))

    # --- What networks see ----------------------------------------------------------------------------------------

    def case(self, input: Input) -> Case:
        """The pictures of the only record, as the graph of a release takes those of a case.

        Raises:
            UnreadableData: none can be read.
        """
        (record,) = self.records
        return see_case(record.pictures, self.left_out, input)

    def largest_side(self, input: Input) -> int:
        """The largest side of the pictures that `case` returns."""
        return ENOUGH * input.size if input.percentiles else input.size

    def most_pixels(self, input: Input) -> int:
        """The number of pixels of the largest picture; those of a packed volume count together. Nothing is decoded."""
        most = 0

        def note(pixels: int) -> None:
            nonlocal most
            most = max(most, pixels)
            raise UnreadableData("this only measures", remedy="")

        for _ in read_pictures(self.pictures, input, reserve=note):
            pass
        return most

    def decoded(
        self, input: Input, *, cache: Path | None = None, max_corrupt: float = 0.05, progress: Progress | None = None
    ) -> Decoded:
        """Decodes all images, in their order, on all CPU cores. A case has those pictures that can be read.

        Args:
            input: how the base model sees images.
            cache: a folder for a file with the pixels, as `datavector.data.decoded_cache.decode_all` has it.
            max_corrupt: the share of undecodable images that is tolerated.
            progress: called with the number of images done and of all.
        """
        import torch  # takes seconds

        from datavector.data.decoded_cache import decode_all

        self.require_known()
        pictures = self.pictures
        images, failed = decode_all(pictures, input, cache, progress)
        corrupt = tuple(failure for _, failure in failed)
        self.require_few(corrupt, max_corrupt)
        records = tuple(_without(self.records, {index for index, _ in failed}))
        labels = encode_labels([record.labels for record in records], self.classes)
        sizes = tuple(len(record.pictures) for record in records) if self.classes.is_case_level else ()
        return Decoded(images, torch.from_numpy(labels), records, corrupt, sizes)

    def require_few(self, corrupt: Sequence[DecodeFailure], max_corrupt: float) -> None:
        """Raises DataError if more than a share `max_corrupt` of the pictures cannot be decoded."""
        count = len(self.pictures)
        if len(corrupt) > max_corrupt * count:
            away = 2 * sum(not can_be_read(failure.path) for failure in corrupt) > len(corrupt)
            raise DataError(
                f"{len(corrupt)} of {count} images cannot be decoded, more than {max_corrupt:.0%}: {corrupt[0]}"
                + ("; ..." if corrupt[1:] else ""),
                remedy="see whether their drive is there, and may be read, then start again"
                if away
                else "replace or remove these files, or raise data.max_corrupt",
            )

    def room(self, input: Input, cache: Path) -> tuple[int, int]:
        """The most bytes that decoding each part adds to the folder `cache`, and those that `clean` removes before."""
        from datavector.data.decoded_cache import cache_size

        needed = sum(cache_size(each, input, cache) for each in self._parts())
        return needed, sum(file.stat().st_size for file in self._unused(input, cache))

    def clean(self, input: Input, cache: Path) -> None:
        """Removes from the folder `cache` all decoded images but those of a part of these."""
        for file in self._unused(input, cache):
            file.unlink()

    def _unused(self, input: Input, cache: Path) -> Sequence[Path]:
        from datavector.data.decoded_cache import unused_caches

        return unused_caches(self._parts(), input, cache)

    def _parts(self) -> Sequence[Sequence[Picture]]:
        return [self.part(split).pictures for split in ("train", "val", "test")]


@dataclass(frozen=True)
class Decoded:
    """Decoded images with their labels.

    Attributes:
        images: uint8, shape (images, 3, size, size), RGB. Changes to it never reach a cache file.
        labels: int64, indices into the classes, as `datavector.labels.Labels`: shape (images,), or (images, findings).
            If labels are of cases, it has a row for each case.
        records: the record of each image, or of each case, without the pictures that could not be decoded.
        corrupt: the files that could not be decoded, each with the reason.
        sizes: the number of images of each case, whose images lie one after the other; empty if each image has its own
            label.
    """

    images: torch.Tensor
    labels: torch.Tensor
    records: tuple[Record, ...]
    corrupt: tuple[DecodeFailure, ...]
    sizes: Sizes = ()

    def __len__(self) -> int:
        return len(self.records)


def _without(records: Sequence[Record], missing: Set[int]) -> Iterator[Record]:
    """The records without the pictures of these numbers. Those that have no other picture are left out."""
    end = 0
    for record in records:
        begin, end = end, end + 1 + len(record.others)
        if missing.isdisjoint(range(begin, end)):
            yield record
        elif left := [each for at, each in enumerate(record.pictures, begin) if at not in missing]:
            (path, frame), *others = left
            yield replace(record, path=path, frame=frame, others=tuple(others))
