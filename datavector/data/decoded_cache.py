"""A cache of decoded images, at the network's input size. It knows each image by `ImageId.key`, under any name.

An entry is a memory-mapped file `NAME.pixels`, with one row per image, and its index `NAME.json`. A training needs its
images in one file, in order, so another list of images gets another entry, whose rows are copied, not decoded again.
An excluded image's row is zeroed at once, and the gap is closed in place at the next use.
The files are readable only by their owner, hold no file names, and may be deleted at any time.
"""

import hashlib
import os
import re
import shutil
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, groupby
from pathlib import Path
from typing import BinaryIO, Literal

import torch
from pydantic import BaseModel, ValidationError

from datavector.artifacts.base_model import Input
from datavector.data.image_identity import has_changed
from datavector.data.input_errors import DecodeFailure
from datavector.data.mapped_tensor import map_tensor
from datavector.data.parallel_decode import Failures, iter_decoded
from datavector.data.records import ImageId, ImageRef
from datavector.errors import DataErrorCode, ImagesChanged, UnreadableData
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, canonical_json, translate_disk_full
from datavector.utils.paths import exists, glob

CHECKPOINT_INTERVAL_IMAGES = 1024  # decoded images, after which progress is saved
ERASED = "erased"  # the key of a row that is overwritten with zeros
UNIDENTIFIED = "could not be read when the images were checked; check that its drive is mounted and readable"
_CACHE_FILE_NAME = re.compile(r"[0-9a-f]{64}\.(pixels|json|part|begun)")  # a stored cache may have any of them


class _Index(BaseModel):
    """The content of `NAME.json`. Raise the format's number when a decoder's results change.

    Attributes:
        keys, checksums: of each row. A row that a power failure has zeroed would otherwise pass as a black image.
        failures: by key, why an image cannot be decoded. Read errors are not among them.
    """

    format: Literal["datavector-images/5"] = "datavector-images/5"
    preprocessing: str
    row_bytes: int
    keys: list[str] = []
    checksums: list[int] = []
    failures: dict[str, tuple[str, DataErrorCode]] = {}


class _Entry:
    """A file of rows. Rows beyond those of its index are left by an interruption, and count for nothing."""

    def __init__(self, path: Path, index: _Index) -> None:
        self.path = path
        self.index_path = path.with_suffix(".json")
        self.index = index

    @contextmanager
    def appending(self) -> Iterator[BinaryIO]:
        """Open the file for `append`, and save the index after the block."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with translate_disk_full(self.path), open(self.path, "ab", opener=partial(os.open, mode=0o600)) as file:
            size = len(self.index.keys) * self.index.row_bytes
            if file.tell() != size:
                file.truncate(size)
            length = len(self.index.keys) + len(self.index.failures)
            yield file
            if len(self.index.keys) + len(self.index.failures) > length:
                self.save(file)

    def append(self, file: BinaryIO, key: str, row: bytes) -> None:
        file.write(row)
        self.index.keys.append(key)
        self.index.checksums.append(zlib.crc32(row))

    def save(self, file: BinaryIO) -> None:
        file.flush()
        os.fsync(file.fileno())
        with atomic_write(self.index_path, mode=0o600) as index_file:
            index_file.write(self.index.model_dump_json().encode())

    def read(self, rows: Iterable[int]) -> Iterator[bytes]:
        with self.path.open("rb") as file:
            for row in rows:
                file.seek(row * self.index.row_bytes)
                yield file.read(self.index.row_bytes)

    def is_intact(self, keys: Set[str]) -> bool:
        """Whether the rows with these keys have their checksums."""
        rows = [row for row, key in enumerate(self.index.keys) if key in keys]
        return [*map(zlib.crc32, self.read(rows))] == [self.index.checksums[row] for row in rows]

    def delete_others(self, keys: Set[str]) -> None:
        """Overwrite every row that has none of these keys."""
        index = self.index
        rows = [row for row, key in enumerate(index.keys) if key not in keys and key != ERASED]
        size = len(index.keys) * index.row_bytes
        if not rows and self.path.stat().st_size <= size:
            return
        with translate_disk_full(self.path), self.path.open("r+b") as file:
            file.truncate(size)
            for row in rows:
                file.seek(row * index.row_bytes)
                file.write(bytes(index.row_bytes))
                index.keys[row] = ERASED
            self.save(file)

    def close_gaps(self) -> None:
        """Move the rows up over the deleted ones. Unlike a copy, that needs no room on the disk."""
        index = self.index
        rows = [row for row, key in enumerate(index.keys) if key != ERASED]
        first_gap = index.keys.index(ERASED)
        self.index_path.unlink()  # after a crash, it would name the wrong rows
        with translate_disk_full(self.path), self.path.open("r+b") as file:
            file.seek(first_gap * index.row_bytes)
            file.writelines(self.read(rows[first_gap:]))
            file.truncate()
            index.keys = [index.keys[row] for row in rows]
            index.checksums = [index.checksums[row] for row in rows]
            self.save(file)


class DecodedCache:
    """The entries in a folder that have the preprocessing of `input`."""

    def __init__(self, folder: Path, input: Input) -> None:
        self._folder = folder
        self._input = input
        self._row_bytes = 3 * input.size**2
        settings = [input.size, input.values, input.window, input.percentiles, input.fit]
        self._preprocessing = canonical_json(settings).decode()
        self._entries = list[_Entry]()
        for path in sorted(glob(folder, "*.pixels")):
            with suppress(FileNotFoundError, ValidationError):
                index = _Index.model_validate_json(path.with_suffix(".json").read_bytes())
                if index.preprocessing == self._preprocessing:
                    self._entries.append(_Entry(path, index))

    def decode(
        self, image_refs: Sequence[ImageRef], ids: Sequence[ImageId], progress: ProgressCallback | None
    ) -> tuple[torch.Tensor, Failures]:
        """Return what `decode_all` does, but decode only the images that the cache lacks. An interrupted call resumes.

        The pixels are those that `ids` name, whatever their files hold by now. Writing to them changes no file.

        Raises:
            ImagesChanged: a file that had to be decoded was moved or replaced since it was identified.
        """
        keys = [image.key for image in ids]
        sources = [entry for entry in self._entries if not set(keys).isdisjoint(entry.index.keys)]
        for entry in sources:
            if ERASED in entry.index.keys:
                entry.close_gaps()
        self._drop_unusable(sources, keys)
        known = self._rows().keys() | self._failures().keys()
        missing = [position for position, key in enumerate(keys) if key not in known]
        report = progress or (lambda _done, _total: None)
        reasons = self._decode_missing(image_refs, ids, missing, report) if missing else {}
        if not missing:
            report(len(keys), len(keys))

        rows = self._rows()
        failures = self._failures()
        failed = [
            (position, reasons.get(position) or DecodeFailure(image_refs[position][0], *failures[key]))
            for position, key in enumerate(keys)
            if key not in rows
        ]
        decoded = [key for key in keys if key in rows]
        shape = (len(decoded), 3, self._input.size, self._input.size)
        if not decoded:
            return torch.empty(shape, dtype=torch.uint8), failed
        entry = self._find(decoded) or self._assemble(keys)
        with entry.path.open("rb") as file:
            return map_tensor(file, shape, torch.uint8), failed

    def missing_bytes(self, keys: Iterable[str]) -> int:
        """Return how much larger a pruned cache must become for these images."""
        known = self._rows().keys() | self._failures().keys()
        return self._row_bytes * sum(key not in known for key in keys)

    def count_failures(self, keys: Iterable[str]) -> int:
        """Return how many of these images are unidentified, or have failed to decode."""
        failures = self._failures()
        return sum(not key or key in failures for key in keys)

    def unused_files(self, splits: Sequence[Sequence[str]]) -> list[Path]:
        """List the files without which no image of these lists of keys would have to be decoded or copied again."""
        rows = self._rows()
        used = [entry for keys in splits if keys and (entry := self._find([key for key in keys if key in rows]))]
        lacking = {key for keys in splits for key in keys}
        for entry in (*used, *self._entries):
            if provided := lacking & {*entry.index.keys, *entry.index.failures}:
                used.append(entry)
                lacking -= provided
        needed = {path for entry in used for path in (entry.path, entry.index_path)}
        return sorted(path for path in {*glob(self._folder, "*")} - needed if _CACHE_FILE_NAME.fullmatch(path.name))

    def prune(self, splits: Sequence[Sequence[str]]) -> None:
        """Delete the pixels of every image that is in none of these lists of keys.

        Tensors that hold such an image must not be used afterwards.
        """
        for path in self.unused_files(splits):
            path.unlink()
        self._entries = [entry for entry in self._entries if exists(entry.path)]
        wanted = {key for keys in splits for key in keys}
        for entry in self._entries:
            entry.delete_others(wanted)

    def _drop_unusable(self, sources: Sequence[_Entry], keys: Sequence[str]) -> None:
        """Delete the damaged sources of these images; or all, if the disk has no room for copies of their rows."""
        wanted = set(keys)
        beginning = self._find_beginning(keys)
        in_place = set(beginning.index.keys if beginning else ())
        needs_copy = any(key not in in_place for key in wanted & self._rows().keys())
        copy_bytes = len(keys) * self._row_bytes + self.missing_bytes(keys)
        lacks_room = needs_copy and shutil.disk_usage(self._folder).free < copy_bytes
        for entry in sources:
            if lacks_room or not entry.is_intact(wanted):
                entry.index_path.unlink()
                entry.path.unlink()
                self._entries.remove(entry)

    def _decode_missing(
        self, image_refs: Sequence[ImageRef], ids: Sequence[ImageId], missing: Sequence[int], report: ProgressCallback
    ) -> dict[int, DecodeFailure]:
        """Decode the images at the positions `missing` into an entry, and return the failures by position."""
        keys = [image.key for image in ids]
        entry = self._find_beginning(keys) or self._create(keys)
        failures = {}
        results = iter_decoded([image_refs[position] for position in missing], self._input)
        with entry.appending() as file:
            for done, (position, result) in enumerate(zip(missing, results, strict=True), 1):
                report(len(ids) - len(missing) + done, len(ids))
                path, frame = image_refs[position]
                image = ids[position]
                is_verified = self._verify(path, frame, image)
                if isinstance(result, UnreadableData):
                    failures[position] = failure = DecodeFailure.from_error(path, result)
                    if is_verified and not result.is_transient:
                        entry.index.failures[image.key] = failure.reason, failure.code
                elif is_verified:
                    entry.append(file, image.key, result.tobytes())
                else:
                    failures[position] = DecodeFailure(path, UNIDENTIFIED, DataErrorCode.READ_FAILED)
                if done % CHECKPOINT_INTERVAL_IMAGES == 0:
                    entry.save(file)
        return failures

    def _verify(self, path: Path, frame: int, image: ImageId) -> bool:
        """Whether the file that was just decoded has this image. An export may have given its name to another."""
        try:
            is_same = bool(image.key) and not has_changed(path, frame, image, self._input)
        except OSError:
            return False
        if image.is_readable and not is_same:
            raise ImagesChanged("images were moved or replaced while they were read", remedy="read them again")
        return is_same

    def _assemble(self, keys: Sequence[str]) -> _Entry:
        """Copy the rows and failures with these keys into a new entry."""
        rows = self._rows()
        failures = self._failures()
        entry = self._create(keys)
        entry.index.failures = {key: failures[key] for key in keys if key in failures}
        with entry.appending() as file:
            for source, group in groupby((key for key in keys if key in rows), key=lambda key: rows[key][0]):
                source_keys = [*group]
                for key, row in zip(source_keys, source.read(rows[key][1] for key in source_keys), strict=True):
                    entry.append(file, key, row)
        return entry

    def _create(self, keys: Sequence[str]) -> _Entry:
        index = _Index(preprocessing=self._preprocessing, row_bytes=self._row_bytes)
        names = (hashlib.sha256(canonical_json([self._preprocessing, keys, number])).hexdigest() for number in count())
        taken = {entry.path.stem for entry in self._entries}
        path = self._folder / f"{next(name for name in names if name not in taken)}.pixels"
        for leftover in (path.with_suffix(".json"), path):
            leftover.unlink(missing_ok=True)
        self._entries.append(_Entry(path, index))
        return self._entries[-1]

    def _find(self, keys: Sequence[str]) -> _Entry | None:
        return next((entry for entry in self._entries if entry.index.keys == keys), None)

    def _find_beginning(self, keys: Sequence[str]) -> _Entry | None:
        """Find an entry that these images continue, such as an interrupted one."""
        failures = self._failures()
        rows = [key for key in keys if key and key not in failures]
        beginnings = (entry for entry in self._entries if entry.index.keys == rows[: len(entry.index.keys)])
        return max(beginnings, key=lambda entry: len(entry.index.keys), default=None)

    def _rows(self) -> Mapping[str, tuple[_Entry, int]]:
        return {key: (entry, row) for entry in self._entries for row, key in enumerate(entry.index.keys)}

    def _failures(self) -> Mapping[str, tuple[str, DataErrorCode]]:
        return {key: failure for entry in self._entries for key, failure in entry.index.failures.items()}
