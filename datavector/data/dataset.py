"""A hospital's dataset, from files on disk to network input: the entry point for training, evaluation and inference.

Tests: tests/datavector/data/test_decoded_cache.py, tests/agent/data/test_splits.py.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from datavector.artifacts.base_model import Input
from datavector.data.case_input import Case, load_case
from datavector.data.checks.class_counts import DataSummary, can_train, summarise
from datavector.data.decode import read_images
from datavector.data.index.case_grouping import find_case
from datavector.data.index.dicom_headers import clear_header_cache
from datavector.data.index.loader import read_index
from datavector.data.index.rows import IndexRow
from datavector.data.input_errors import DecodeFailure
from datavector.data.input_warning import InputWarning, warn_of_unreadable
from datavector.data.notes import Note
from datavector.data.records import (
    ImageId,
    ImageRecord,
    ImageRef,
    ManifestOptions,
    assign_splits,
    collect_classes,
    count_classes,
    require_known_labels,
)
from datavector.data.study_inspection import StudyInspection
from datavector.errors import DataError, DataErrorCode, UnreadableData
from datavector.head.case_pooling import CaseSizes
from datavector.labels import UNNAMED_CLASSES, Classes, encode_labels
from datavector.utils.console import ProgressCallback
from datavector.utils.console import progress as progress_bar
from datavector.utils.fs import is_readable_file

if TYPE_CHECKING:
    import torch

    from datavector.data.image_identity import KnownFiles

SPLITS = ("train", "val", "test")


@dataclass(frozen=True)
class ImageDataset:
    """An index of images or cases that have not been decoded yet.

        dataset = ImageDataset.read(Path("scans"), ManifestOptions(classes=base.classes))
        training = dataset.with_splits(validation=0.2, seed=0).subset("train").decode(base.input)

    Attributes:
        records: one record per image or case, sorted.
        classes: the valid labels. If empty, every label is accepted.
        source: the image folder or manifest, if there is one.
        notes: messages from `read` about skipped files and about unknown or ignored multi-label findings.
        case_notes: notes on the files that `from_case_files` skipped.
        inspection: what `from_case_files` found in the headers.
        rows, consent, id_units, root, fault: as in the `Index` that `read` has made. They do not follow `records`.
        one_image_per_patient: as in `ManifestOptions`.
    """

    records: Sequence[ImageRecord]
    classes: Classes = UNNAMED_CLASSES
    source: Path | None = None
    notes: Sequence[str] = ()
    case_notes: Sequence[Note] = ()
    inspection: StudyInspection = field(default_factory=StudyInspection)
    rows: Sequence[IndexRow] = field(default=(), repr=False)
    consent: str = ""
    id_units: Set[str] = frozenset()
    root: Path | None = None
    fault: DataError | None = None
    one_image_per_patient: bool = False

    @classmethod
    def read(cls, source: Path, options: ManifestOptions) -> ImageDataset:
        """Index the labelled images of an image folder or a manifest.

        Raises:
            DataError: there are no images, or the manifest is ambiguous.
        """
        notes = list[str]()
        index = read_index(source, options, notes.append)
        dataset = cls(**index._asdict(), classes=options.classes, source=source, notes=notes)
        return replace(dataset, one_image_per_patient=options.one_image_per_patient)

    @classmethod
    def from_case_files(cls, paths: Iterable[Path], classes: Classes, series: str = "") -> ImageDataset:
        """Index the files and folders of one unlabelled case, for inference.

        Args:
            classes: the classes of a case-level model.
            series: the SeriesDescription of the series to use; by default the series with the most images.
        Raises:
            DataError: there are no images, or they belong to more than one study.
        """
        ((path, frame), *others), notes, inspection = find_case(paths, classes.max_images, series)
        record = ImageRecord(path, (), frame=frame, extra_images=tuple(others))
        return cls([record], classes, case_notes=notes, inspection=inspection)

    @classmethod
    def from_uploaded_files(cls, paths: Iterable[Path], classes: Classes, series: str = "") -> ImageDataset:
        """Index one case like `from_case_files`, then clear the header cache so that no trace of the upload remains."""
        try:
            return cls.from_case_files(paths, classes, series)
        finally:
            clear_header_cache()

    def __len__(self) -> int:
        return len(self.records)

    def __iter__(self) -> Iterator[ImageRecord]:
        return iter(self.records)

    @property
    def image_refs(self) -> list[ImageRef]:
        """The images of all records, in order. A case contributes several."""
        return [image_ref for record in self.records for image_ref in record.image_refs]

    @property
    def observed_classes(self) -> Classes:
        """The sorted classes that occur in the labels, including any that the base model lacks."""
        return collect_classes(self.records, self.classes)

    @property
    def class_counts(self) -> Counter[str]:
        """The number of records per class. A multi-label record counts once for each of its labels."""
        return count_classes(self.records)

    def can_train(self, min_patients: int) -> bool:
        """Return whether the training split has enough to learn from, without classes of fewer patients."""
        return can_train(self.records, self.classes, min_patients)

    def require_known_labels(self) -> None:
        """Raise DataError if a label is not one of `classes`."""
        require_known_labels(self.records, self.classes)

    def require_usable(self) -> None:
        """Raise what stops an agent although its index is whole: the `fault`, or that no image has a patient ID.

        A study's ID is none, since a patient may have several.
        """
        if self.fault:
            raise self.fault
        if not self.one_image_per_patient and self.id_units.isdisjoint(("patient", "lesion", "folder")):
            unit = self.classes.unit
            raise DataError(
                f"no {unit} of {self.source} has a patient ID, so one patient could be in both training and test data, "
                "or pass for a whole class",
                remedy="name the manifest's column of the patients in data.columns.patient, or give each patient a "
                f"folder; if each patient has only one {unit} or study, set data.one_image_per_patient = true",
            )

    def summary(self, min_patients: int = 1, *, trains: bool = True) -> DataSummary:
        """Count the records and run the checks that need no decoding. `summarise` describes the arguments."""
        needs_ids = not self.one_image_per_patient
        return summarise(self.records, self.classes, self.source, min_patients, trains=trains, needs_ids=needs_ids)

    def with_splits(
        self,
        *,
        validation: float,
        seed: int,
        test: float = 0,
        was_trained_on: Callable[[ImageRecord], bool] = lambda _: False,
        train_on_validation: bool = False,
    ) -> ImageDataset:
        """Return the dataset with a split assigned to every record. See `datavector.data.records.assign_splits`."""
        records = assign_splits(
            self.records,
            validation=validation,
            seed=seed,
            test=test,
            was_trained_on=was_trained_on,
            classes=self.classes,
            train_on_validation=train_on_validation,
        )
        return replace(self, records=records)

    def identified(
        self, input: Input, known: KnownFiles | None = None, on_batch: Callable[[], None] = lambda: None
    ) -> ImageDataset:
        """Return the dataset with `ImageRecord.ids`. This reads every file that is not `known`, but decodes none.

        Args:
            on_batch: called every few files. It may raise, to stop.
        """
        from datavector.data.image_identity import KnownFiles  # imports pydantic, which predictions do without

        if all(record.ids for record in self.records):
            return self
        with progress_bar("identifying images") as show:

            def on_progress(done: int, total: int) -> None:
                on_batch()
                show(done, total)

            return replace(self, records=(known or KnownFiles()).identify(self.records, input, on_progress))

    @property
    def id_unit(self) -> str:
        """What IDs stand for of which a patient may have several, such as "lesions"; otherwise ""."""
        return next((f"{unit}s" for unit in ("examination", "lesion") if unit in self.id_units), "")

    def subset(self, *splits: str) -> ImageDataset:
        """Return the records of some splits: "train", "val" (selects the epoch) or "test" (evaluates releases)."""
        return replace(self, records=[record for record in self.records if record.split in splits])

    def split_into_images(self) -> ImageDataset:
        """Return an image-level dataset, in which each image of a case is a separate record."""
        if not self.classes.is_case_level:
            return self
        records = [image_record for record in self.records for image_record in record.split_into_images()]
        return replace(self, records=records, classes=Classes(self.classes, max_images=1))

    # --- Decoding -------------------------------------------------------------------------------------------------

    def load_case(self, input: Input) -> Case:
        """Decode the dataset's only record as the input of a released case-level model.

        Raises:
            UnreadableData: none of its images can be decoded.
        """
        (record,) = self.records
        return load_case(record.image_refs, self.case_notes, input)

    def input_warnings(self, case: Case) -> list[InputWarning]:
        """Return the warnings for a prediction on what `load_case` has returned."""
        unreadable_count = len(self.image_refs) - len(case.pictures)
        return self.inspection.warnings(path for path, _ in case.pictures) + warn_of_unreadable(unreadable_count)

    def max_pixel_count(self, input: Input) -> int:
        """Return the pixel count of the largest image, without decoding. A compressed volume counts as one image."""
        largest = 0

        def measure(pixels: int) -> None:
            nonlocal largest
            largest = max(largest, pixels)
            # `read_images` calls this just before it decodes an image, so raising here skips the decoding.
            raise UnreadableData("decoding was skipped: only the size is needed", remedy="")

        for _ in read_images(self.image_refs, input, reserve=measure):
            pass
        return largest

    def decode(
        self,
        input: Input,
        *,
        cache: Path | None = None,
        scratch: Path | None = None,
        max_corrupt: float = 0.05,
        progress: ProgressCallback | None = None,
    ) -> DecodedImages:
        """Decode all images in order, on all CPU cores. A case keeps those of its images that can be decoded.

        Args:
            input: the base model's input specification.
            cache: a folder for a memory-mapped file of the decoded pixels, which later calls use again.
            scratch: a folder for such a file that is not kept. With neither folder, the pixels are in memory.
            max_corrupt: the fraction of images that may fail to decode.
            progress: called with the number of finished images and the total.

        Raises:
            DataError: a label is not one of `classes`, or more than `max_corrupt` of the images fail to decode.
            ImagesChanged: with a cache, a file is no longer the one that was identified.
        """
        import torch  # imported lazily, because the import takes seconds

        from datavector.data.decoded_cache import DecodedCache
        from datavector.data.parallel_decode import decode_all

        self.require_known_labels()
        if cache:
            ids = [image for record in self.identified(input) for image in record.ids]
            images, failed = DecodedCache(cache, input).decode(self.image_refs, ids, progress)
        else:
            images, failed = decode_all(self.image_refs, input, scratch, progress)
        corrupt = tuple(failure for _, failure in failed)
        self.require_few_failures(corrupt, max_corrupt)
        records = tuple(_drop_images(self.records, {index for index, _ in failed}))
        labels = encode_labels([record.labels for record in records], self.classes)
        sizes = tuple(len(record.image_refs) for record in records) if self.classes.is_case_level else ()
        return DecodedImages(images, torch.from_numpy(labels), records, corrupt, sizes)

    def require_few_failures(self, corrupt: Sequence[DecodeFailure], max_corrupt: float) -> None:
        """Raise DataError if more than the fraction `max_corrupt` of the images failed to decode."""
        count = len(self.image_refs)
        if len(corrupt) <= max_corrupt * count:
            return
        inaccessible_count = sum(not is_readable_file(failure.path) for failure in corrupt)
        # If most of the files cannot even be opened, the drive is the likely cause.
        if 2 * inaccessible_count > len(corrupt):
            remedy = "check that their drive is mounted and readable, then start again"
            code = DataErrorCode.READ_FAILED
        else:
            code = DataErrorCode.OTHER
            remedy = "replace or remove these files, or raise data.max_corrupt"
        ellipsis = "; ..." if len(corrupt) > 1 else ""
        raise DataError(
            f"{len(corrupt)} of {count} images cannot be decoded, more than {max_corrupt:.0%}: {corrupt[0]}{ellipsis}",
            remedy=remedy,
            code=code,
        )

    def cache_requirements(self, input: Input, cache: Path) -> tuple[int, int]:
        """Return the bytes that `cache` lacks for all splits, and the bytes that `prune_cache` frees."""
        from datavector.data.decoded_cache import DecodedCache

        entries = DecodedCache(cache, input)
        splits = self._keys_per_split()
        return sum(map(entries.missing_bytes, splits)), sum(
            path.stat().st_size for path in entries.unused_files(splits)
        )

    def count_corrupt(self, input: Input, cache: Path) -> dict[str, int]:
        """Return for each split how many images are known to be corrupt, without decoding any."""
        from datavector.data.decoded_cache import DecodedCache

        return dict(zip(SPLITS, map(DecodedCache(cache, input).count_failures, self._keys_per_split()), strict=True))

    def prune_cache(self, input: Input, cache: Path) -> None:
        """Delete from `cache` the pixels of all images but the identified ones in this dataset's splits."""
        from datavector.data.decoded_cache import DecodedCache

        DecodedCache(cache, input).prune(self._keys_per_split())

    def _keys_per_split(self) -> Sequence[Sequence[str]]:
        return [
            [image.key for record in self.subset(split) for image in record.ids or len(record.image_refs) * [ImageId()]]
            for split in SPLITS
        ]


@dataclass(frozen=True)
class DecodedImages:
    """Decoded images with their labels.

    Attributes:
        images: uint8, shape (images, 3, size, size), RGB. Writing to the tensor never changes a cache file.
        labels: int64 class indices, shape (records,); for multi-label data (records, findings).
        records: one record per image or case, without the images that failed to decode.
        corrupt: the files that failed to decode, with the reasons.
        case_sizes: the number of images in each case, which are stored consecutively; empty for image-level labels.
    """

    images: torch.Tensor
    labels: torch.Tensor
    records: tuple[ImageRecord, ...]
    corrupt: tuple[DecodeFailure, ...]
    case_sizes: CaseSizes = ()

    def __len__(self) -> int:
        return len(self.records)


def _drop_images(records: Sequence[ImageRecord], missing: Set[int]) -> Iterator[ImageRecord]:
    """Remove the images whose dataset-wide indices are in `missing`, and drop the records that become empty."""
    end = 0
    for record in records:
        begin = end
        end = begin + 1 + len(record.extra_images)
        if missing.isdisjoint(range(begin, end)):
            yield record
        elif remaining := [
            image_ref for index, image_ref in enumerate(record.image_refs, begin) if index not in missing
        ]:
            (path, frame), *others = remaining
            ids = tuple(image for index, image in enumerate(record.ids, begin) if index not in missing)
            yield replace(record, path=path, frame=frame, extra_images=tuple(others), ids=ids)
