"""One identity for an image: its stored pixels. Names, UIDs, pseudonyms, permissions and times are no part of it.

    known = KnownFiles.load(path)
    with known.serving_headers():
        images = ImageDataset.read(source, options)
    records = known.identify(images.records, base.input)

The agent's catalogue and the cache of decoded images all go by the resulting `ImageRecord.ids`.
"""

import hashlib
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
from pydantic import BaseModel, ValidationError

from datavector.artifacts.base_model import Input
from datavector.data.decode import read_images
from datavector.data.index.dicom_headers import read_header_if_dicom, reading_headers_with
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.stored_pixels import DIGEST_LENGTH, FileDigest, digest_file
from datavector.data.patient_identity import MAX_EXPORTS as MAX_EXPORTS
from datavector.data.records import DigestFiles as DigestFiles
from datavector.data.records import ImageId, ImageRecord, ImageRef
from datavector.errors import UnreadableData
from datavector.utils.console import ProgressCallback
from datavector.utils.console import progress as progress_bar
from datavector.utils.cpu_memory import available_cores
from datavector.utils.fs import atomic_write
from datavector.utils.paths import glob

VERSION = metadata.version("datavector")
BATCH_FILES = 64  # a stop signal takes effect between batches
SAVE_SECONDS = 60  # how much hashing a killed process loses
RENDERING_LENGTH = 8  # hexadecimal digits; only the versions of one image must differ in them
ANY_INPUT = Input(32, (0.5,) * 3, (0.5,) * 3, orient_dicom=False)  # stored pixels depend on no base model


class _Stamp(NamedTuple):
    """While these stay the same, a file is not opened again. A copy can keep the first two, but never the last."""

    size: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, path: Path) -> _Stamp:
        status = path.stat()
        return cls(status.st_size, status.st_mtime_ns, status.st_ctime_ns)


class _Record(BaseModel):
    """The stored form of `KnownFiles`. Its keys are digests of paths.

    Attributes:
        version: of the DataVector that has parsed the headers. Another may find more in them.
    """

    format: Literal["datavector-files/1", "datavector-files/2"] = "datavector-files/2"
    version: str = ""
    digests: dict[str, tuple[_Stamp, FileDigest]] = {}
    headers: dict[str, tuple[_Stamp, DicomInfo]] = {}


class KnownFiles:
    """The digests and DICOM headers of a hospital's files, as they were last read. No failure is remembered.

    A file that cannot be read now is taken to be what it was, unless its size or modification time has changed.

    Attributes:
        unreadable: the files that gave a read error, or are damaged.
        unknown: those of them that are not taken for what they were, each with a digest of its name, size and time.
    """

    def __init__(self, record: _Record | None = None, save_to: Path | None = None) -> None:
        self._record = record or _Record()
        self._saved = self._snapshot()
        self._save_to = save_to
        self._identified = dict[str, Path]()
        self._compared = set[str]()  # the keys that `digest_files` has needed
        self._headers = dict[str, tuple[_Stamp, DicomInfo]]()  # those that an index has asked for
        self.unreadable = set[Path]()
        self.unknown = dict[Path, str]()

    @classmethod
    def load(cls, path: Path, *, read_only: bool = False) -> KnownFiles:
        """Read what an earlier `identify` has saved. Without it, all files are read again."""
        try:
            record = _Record.model_validate_json(path.read_bytes())
        except OSError, ValidationError:
            record = _Record()
        if record.format == "datavector-files/1":
            digests = {key: (stamp, file._replace(orientation=None)) for key, (stamp, file) in record.digests.items()}
            record = _Record(digests=digests)
        if record.version != VERSION:
            record = _Record(version=VERSION, digests=record.digests)
        return cls(record, None if read_only else path)

    def serving_headers(self) -> AbstractContextManager[None]:
        """Within the block, an index takes its DICOM headers from here. So a read error changes no patient or case."""
        return reading_headers_with(self._read_header)

    def identify(
        self, records: Sequence[ImageRecord], input: Input, progress: ProgressCallback = lambda _done, _total: None
    ) -> list[ImageRecord]:
        """Return the records with their `ids`. An interrupted call resumes."""
        last_frames = dict(image_ref for record in records for image_ref in record.image_refs)
        keys = {path: path_digest(path) for path in last_frames}
        files = dict[Path, tuple[_Stamp | None, FileDigest | None]]()
        for path, key in keys.items():
            known = self._record.digests.get(key)
            is_complete = known and not (input.orient_dicom and known[1].orientation is None)
            if known and is_complete and _try_stamp(path) == known[0]:
                files[path] = known
        pending = [path for path in keys if path not in files]
        self._identified = {key: path for path, key in keys.items()}
        self._record.headers |= self._needed_headers()
        saved_at = time.monotonic()
        try:
            with ThreadPoolExecutor(available_cores()) as pool:
                for start in range(0, len(pending), BATCH_FILES):
                    batch = pending[start : start + BATCH_FILES]
                    digests = pool.map(lambda path: self._read_digest(path, last_frames[path], input), batch)
                    files.update(zip(batch, digests, strict=True))
                    progress(start + len(batch), len(pending))
                    if time.monotonic() > saved_at + SAVE_SECONDS:
                        self._save()
                        saved_at = time.monotonic()
        finally:
            self._save()
        return [
            replace(record, ids=tuple(_image_id(*files[path], frame, input) for path, frame in record.image_refs))
            for record in records
        ]

    def digest_files(
        self,
        records: Sequence[ImageRecord],
        refused: Set[Path],
        input: Input = ANY_INPUT,
        on_batch: Callable[[], None] = lambda: None,
    ) -> Mapping[Path, str]:
        """Return the last known pixel digests of objectors' files; if there are any, also of the records' files.

        An objector's file that is gone or damaged keeps its digest only if it had a copy. Otherwise that may be
        the digest of another patient's image, which had this name before an export renumbered the files.
        """
        digests = self._record.digests
        file_counts = Counter(file.pixels for _, file in digests.values())
        pixels = {}
        for path in refused:
            on_batch()
            key = short_digest("refused", str(path))  # the path's own key must keep its stamp, for `untouched_files`
            known = digests.get(key) or digests.get(path_digest(path))
            current = _try_digest(path, known)
            if known and file_counts[known[1].pixels] > 1 and (not current or current[1].is_malformed):
                current = known
            if current:
                digests[key] = current
                pixels[path] = current[1].pixels
                self._compared.add(key)
            elif known:
                digests.pop(key if key in digests else path_digest(path))
        if pixels:
            with progress_bar("looking for copies") as show:

                def on_progress(done: int, total: int) -> None:
                    on_batch()
                    show(done, total)

                self.identify(records, input, on_progress)
            self._compared |= self._identified.keys()
            pixels |= {path: digests[key][1].pixels for key, path in self._identified.items() if key in digests}
        return pixels

    def read_pixels(self, path: Path, frame: int = 0) -> str:
        """Return the pixel digest of an image that need not be in use; "" if it cannot be read."""
        digests = self._record.digests
        key = path_digest(path)
        if key not in self._identified:
            key = short_digest("refused", str(path))
        current = _try_digest(path, digests.get(key))
        if current is None or current[1].is_malformed:
            return ""
        if key not in self._identified:
            digests[key] = current
            self._compared.add(key)
        return _image_id(*current, frame, ANY_INPUT).pixels

    def last_id(self, image_ref: ImageRef, input: Input) -> ImageId:
        """Return what a file held when it could last be read."""
        path, frame = image_ref
        _, file = self._record.digests.get(path_digest(path), (None, None))
        return _image_id(None, file, frame, input)

    def untouched_files(self) -> set[str]:
        """Return the path digests of the files that are no longer listed, but lie unchanged beside identified ones."""
        folders = {path.parent for path in self._identified.values()}
        paths = {path_digest(path): path for folder in folders for path in glob(folder, "*")}
        known = self._record.digests
        unlisted = (paths.keys() & known.keys()) - self._identified.keys() - self._compared
        return {key for key in unlisted if _try_stamp(paths[key]) == known[key][0]}

    def forget_others(self) -> None:
        """Forget the files that were neither identified nor compared, and do not belong to an identified study."""
        record = self._record
        needed = self._identified.keys() | self._compared
        record.digests = {key: known for key, known in record.digests.items() if key in needed}
        record.headers = self._needed_headers()
        self._save()

    def _needed_headers(self) -> dict[str, tuple[_Stamp, DicomInfo]]:
        """A study's other files decide what its case consists of. No header of an unlisted study is stored."""
        studies = {header.study for key, (_, header) in self._headers.items() if key in self._identified} - {""}
        return {
            key: known for key, known in self._headers.items() if key in self._identified or known[1].study in studies
        }

    def _read_digest(self, path: Path, frame: int, input: Input) -> tuple[_Stamp | None, FileDigest | None]:
        """Return a file's digest if it is known, with its stamp if it is readable."""
        key = path_digest(path)
        try:
            stamp = _Stamp.of(path)
            file = digest_file(path)
        except FileNotFoundError:
            return None, None
        except OSError:
            known_stamp, known_file = self._record.digests.get(key, (None, None))
            self._note_unreadable(path, known_stamp)
            return None, None if path in self.unknown else known_file
        if file.is_malformed and isinstance(next(read_images([(path, frame)], input)), UnreadableData):
            self._note_unreadable(path, None)
        if path in self.unknown:  # also if only its header has failed: it may be listed for the wrong patient
            return None, None
        self._record.digests[key] = stamp, file
        return stamp, file

    def _read_header(self, path: Path) -> DicomInfo | None:
        """Return a file's header; if it has become unreadable, the last one, so that it stays in the index."""
        key = path_digest(path)
        known = self._headers.get(key) or self._record.headers.get(key)
        try:
            stamp = _Stamp.of(path)
            header = known[1] if known and known[0] == stamp else read_header_if_dicom(path)
            if header:
                known = stamp, header
            elif known and digest_file(path).is_malformed:
                self._note_unreadable(path, None)
            else:
                return None
        except FileNotFoundError:
            return None
        except OSError:
            self._note_unreadable(path, known[0] if known else None)
        if known:
            self._headers[key] = known
        return known[1] if known else None

    def _note_unreadable(self, path: Path, known: _Stamp | None) -> None:
        self.unreadable.add(path)
        stamp = _try_stamp(path) or known
        size_and_time = stamp[:2] if stamp else None
        if known is None or size_and_time != known[:2]:
            self.unknown[path] = short_digest(str(path), str(size_and_time))

    def _snapshot(self) -> object:
        return dict(self._record.digests), dict(self._record.headers)

    def _save(self) -> None:
        if self._save_to and self._snapshot() != self._saved:
            with atomic_write(self._save_to, mode=0o600) as file:
                file.write(self._record.model_dump_json().encode())
            self._saved = self._snapshot()


def has_changed(path: Path, frame: int, image: ImageId, input: Input) -> bool:
    """Whether a file is gone, or has another image than when it was identified. Raise OSError if that is unknown."""
    try:
        stamp = _Stamp.of(path)
        return stamp != image.stamp and _image_id(stamp, digest_file(path), frame, input).key != image.key
    except FileNotFoundError:
        return True


def has_one_colour(image_ref: ImageRef) -> bool:
    """Whether an image is a blank by its content. An unreadable one is not."""
    image = next(read_images([image_ref], ANY_INPUT))
    return not isinstance(image, UnreadableData) and not np.ptp(np.asarray(image), axis=(0, 1)).any()


def short_digest(*parts: str) -> str:
    """Hash names or labels, to keep them out of stored files. It is unsalted, so a guess can be confirmed."""
    return hashlib.sha256("\0".join(parts).encode(errors="surrogateescape")).hexdigest()[:DIGEST_LENGTH]


def _image_id(stamp: _Stamp | None, file: FileDigest | None, frame: int, input: Input) -> ImageId:
    if file is None:
        return ImageId()
    pixels = short_digest(file.pixels, str(frame)) if frame > 1 else file.pixels
    window = "" if input.values == "measured" else file.window
    # Only an image that may be turned gets another key, so the cache cannot give one base model another's pixels.
    turns = [str(file.orientation)] if input.orient_dicom and file.orientation != "" else []
    return ImageId(pixels, short_digest(file.rendering, window, str(frame), *turns)[:RENDERING_LENGTH], stamp)


def path_digest(path: Path) -> str:
    return short_digest(os.fspath(path))


def _try_digest(path: Path, known: tuple[_Stamp, FileDigest] | None) -> tuple[_Stamp, FileDigest] | None:
    """Return a file's digest, which is `known` if the file has not changed; None if it is unreadable or empty."""
    with suppress(OSError, ValueError):  # a manifest may name an invalid path
        stamp = _Stamp.of(path)
        if known and known[0] == stamp:
            return known
        if stamp.size:
            return stamp, digest_file(path)
    return None


def _try_stamp(path: Path) -> _Stamp | None:
    try:
        return _Stamp.of(path)
    except OSError:
        return None
