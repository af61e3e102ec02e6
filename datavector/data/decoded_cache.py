"""Decodes images once, to the size that the network sees, and keeps them in memory or in a memory-mapped file."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import chain, groupby, islice
from pathlib import Path
from threading import Condition
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.data.decode import MOST_PIXELS, read_pictures
from datavector.data.input_errors import DecodeFailure
from datavector.data.io.formats import CLIPS, PICTURES, VOLUMES, extension
from datavector.data.io.resize import see
from datavector.data.records import Picture
from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils.console import Progress
from datavector.utils.cpu_memory import available_cores
from datavector.utils.fs import atomic_write, can_be_read, canonical_json, disk_full_at, sha256_file

DECODED_AT_ONCE = 256  # images in memory at once while a cache is written
CACHE_FORMAT = "datavector-images/4"
ENOUGH = 4  # a JPEG is decoded at this many times the network's size or more, even if it is larger
NOTED_EVERY = 1024  # decoded images, after which a kill loses none of them
_CACHE = re.compile(r"[0-9a-f]{64}\.(pixels|json|part|begun)")


Corrupt = list[tuple[int, DecodeFailure]]
"""Indices of pictures that cannot be decoded, with the reasons."""
Unreadable = list[tuple[int, DecodeFailure, bool]]
"""The same, and whether the reason may pass."""


def decode_all(
    pictures: Sequence[Picture], input: Input, cache: Path | None, progress: Progress | None
) -> tuple[torch.Tensor, Corrupt]:
    """Decodes pictures, in their order, on all CPU cores. Those that cannot be decoded are missing.

    At most MOST_PIXELS pixels are decoded at once, however many cores there are.

    Args:
        cache: a folder for a file with the pixels (3 x size x size bytes an image), which is mapped into memory. The
            next call with the same pictures uses that file again, or goes on with it if this one is killed. All are
            decoded anew if the path, length or modification time of any has changed, or if one can be read that the
            operating system could not read before. Only the owner may read the file. It may be deleted at any time
            (`unused_caches`).
        progress: called with the number of pictures done and of all.
    Returns:
        uint8, shape (images, 3, size, size), RGB. Changes to it never reach the file.
    """
    if cache is None:
        return _in_memory(pictures, input, progress)
    return _mapped(pictures, input, cache, progress)


def cache_size(pictures: Sequence[Picture], input: Input, cache: Path) -> int:
    """The most bytes that `decode_all` would write into the folder `cache`; 0 if the pixels are there already."""
    pixels, note = _files(pictures, input, cache)
    if _recall(pictures, note) is not None:
        return 0
    part = pixels.with_suffix(".part")
    return len(pictures) * 3 * input.size**2 - (part.stat().st_size if part.is_file() else 0)


def unused_caches(used: Iterable[Sequence[Picture]], input: Input, cache: Path) -> list[Path]:
    """Files in the folder `cache` that `decode_all` needs for none of the lists in `used`."""
    kept = set[Path]()
    for pictures in used:
        pixels, note = _files(pictures, input, cache)
        kept |= {pixels.with_suffix(".part"), note.with_suffix(".begun")}
        if _recall(pictures, note) is not None:
            kept |= {pixels, note}
    return [file for file in sorted(cache.glob("*")) if _CACHE.fullmatch(file.name) and file not in kept]


def _in_memory(pictures: Sequence[Picture], input: Input, progress: Progress | None) -> tuple[torch.Tensor, Corrupt]:
    images = torch.empty((len(pictures), 3, input.size, input.size), dtype=torch.uint8)
    corrupt: Corrupt = []
    for index, image in _decoded(pictures, input, 0, progress):
        if isinstance(image, UnreadableData):
            corrupt.append((index, DecodeFailure.from_error(pictures[index][0], image)))
        else:
            images[index - len(corrupt)] = torch.from_numpy(image)
    return images[: len(pictures) - len(corrupt)], corrupt


def _mapped(
    pictures: Sequence[Picture], input: Input, cache: Path, progress: Progress | None
) -> tuple[torch.Tensor, Corrupt]:
    pixels, note = _files(pictures, input, cache)
    corrupt = _recall(pictures, note)
    if corrupt is None or not _is_whole(pixels, note):
        for damaged in (note, pixels):
            damaged.unlink(missing_ok=True)
        corrupt = _write_pixels(pictures, input, pixels, note, progress)
    elif progress:
        progress(len(pictures), len(pictures))
    shape = (len(pictures) - len(corrupt), 3, input.size, input.size)
    if not shape[0]:
        return torch.empty(shape, dtype=torch.uint8), corrupt
    # shared=False maps copy-on-write: pages come from the file and are dropped under memory pressure.
    flat = torch.from_file(str(pixels), shared=False, size=int(np.prod(shape)), dtype=torch.uint8)
    return flat.reshape(shape), corrupt


def _write_pixels(
    pictures: Sequence[Picture], input: Input, pixels: Path, note: Path, progress: Progress | None
) -> Corrupt:
    """Decodes into the file `pixels`, from where an earlier call ended that was killed, and then writes the note."""
    part, begun = pixels.with_suffix(".part"), note.with_suffix(".begun")
    done, unreadable, digest = _begun(pictures, input, part, begun)
    part.parent.mkdir(parents=True, exist_ok=True)
    with disk_full_at(part), open(part, "ab", opener=partial(os.open, mode=0o600)) as file:
        for index, image in _decoded(pictures, input, done, progress):
            if isinstance(image, UnreadableData):
                failure = DecodeFailure.from_error(pictures[index][0], image)
                unreadable.append((index, failure, image.may_pass))
            else:
                file.write(image.data)
                digest.update(image.data)
            if (index + 1) % NOTED_EVERY == 0:
                file.flush()
                _write_note(begun, unreadable, digest.hexdigest(), index + 1)
        file.flush()
        os.fsync(file.fileno())
    part.replace(pixels)
    _write_note(note, unreadable, digest.hexdigest(), len(pictures))
    begun.unlink(missing_ok=True)
    return [(index, failure) for index, failure, _ in unreadable]


def _begun(pictures: Sequence[Picture], input: Input, part: Path, begun: Path) -> tuple[int, Unreadable, Any]:
    """The number of pictures that an earlier call has done, which of them are corrupt, and the digest of the pixels."""
    try:
        content = json.loads(begun.read_bytes())
        if _recall(pictures, begun) is not None:
            done, unreadable = content["done"], _parse_unreadable(pictures, content)
            with part.open("r+b") as file:
                file.truncate((done - len(unreadable)) * 3 * input.size**2)
                digest = hashlib.file_digest(file, "sha256")
            if digest.hexdigest() == content["sha256"]:
                return done, unreadable, digest
    except (OSError, ValueError, KeyError, TypeError):
        pass
    part.unlink(missing_ok=True)
    return 0, [], hashlib.sha256()


def _is_whole(pixels: Path, note: Path) -> bool:
    """True if the pixels are those that the note was written for. Zeros would pass as black images."""
    noted = json.loads(note.read_bytes()).get("sha256")  # early notes have none
    return pixels.is_file() and sha256_file(pixels) == noted


def _write_note(note: Path, unreadable: Unreadable, sha256: str, done: int) -> None:
    """Writes which images are missing and why, without the files' names, and whether that may pass.

    Args:
        sha256: of the pixels.
        done: number of pictures that they are of, the missing ones included.
    """
    with atomic_write(note, mode=0o600) as file:
        content = {
            "format": CACHE_FORMAT,
            # Earlier releases append the reason to the file's name, so it begins with a space.
            "corrupt": [(index, f" {failure.reason}", may_pass) for index, failure, may_pass in unreadable],
            "codes": [failure.code for _, failure, _ in unreadable],
            "sha256": sha256,
            "done": done,
        }
        file.write(json.dumps(content).encode())


def _parse_unreadable(pictures: Sequence[Picture], content: Mapping[str, Any]) -> Unreadable:
    """Parse the failures that `_write_note` has stored. Releases up to 0.13 stored no codes."""
    codes = content.get("codes", [DataErrorCode.OTHER] * len(content["corrupt"]))
    unreadable: Unreadable = []
    for (index, reason, may_pass), code in zip(content["corrupt"], codes, strict=True):
        failure = DecodeFailure(pictures[index][0], str(reason).lstrip(), DataErrorCode(code))
        unreadable.append((index, failure, may_pass))
    return unreadable


def _recall(pictures: Sequence[Picture], note: Path) -> Corrupt | None:
    """The corrupt files that an earlier call noted; None if the note is absent, damaged or no longer true."""
    try:
        content = json.loads(note.read_bytes())
        unreadable = _parse_unreadable(pictures, content)
        is_outdated = any(may_pass and can_be_read(failure.path) for _, failure, may_pass in unreadable)
        if content["format"] != CACHE_FORMAT or is_outdated:
            return None
        return [(index, failure) for index, failure, _ in unreadable]
    except (OSError, ValueError, KeyError, TypeError, IndexError):
        return None


def _files(pictures: Sequence[Picture], input: Input, cache: Path) -> tuple[Path, Path]:
    """The file for the pixels, and the note that is written once they are complete."""
    seen = [input.size, input.values, input.window, input.percentiles, input.fit]
    content = canonical_json([CACHE_FORMAT, seen, [_identity(*picture) for picture in pictures]])
    key = hashlib.sha256(content).hexdigest()
    return cache / f"{key}.pixels", cache / f"{key}.json"


def _identity(path: Path, frame: int) -> list[object]:
    name = os.fsencode(path.absolute()).hex()  # paths need not be UTF-8
    try:
        status = path.stat()
    except OSError:
        return [name, frame, -1, -1]
    changed = ["square pixels"] if extension(path.name) in CLIPS else []  # earlier versions left clips as they are
    if extension(path.name) not in (*PICTURES, *VOLUMES, *CLIPS):  # DICOM, whose VOI LUT 0.13 scaled by its descriptor
        changed = ["used bits"]
    return [name, frame, status.st_size, status.st_mtime_ns, *changed]


def _decoded(
    pictures: Sequence[Picture], input: Input, begin: int, progress: Progress | None
) -> Iterator[tuple[int, NDArray[np.uint8] | UnreadableData]]:
    """Yields the images from the picture `begin` on, with their indices: shape (3, size, size), or the error."""
    room = _Room(MOST_PIXELS)

    def load(run: Sequence[Picture]) -> list[NDArray[np.uint8] | UnreadableData]:
        with room.share() as reserve:
            images = read_pictures(run, input, reserve=reserve, enough=ENOUGH * input.size)
            return [image if isinstance(image, UnreadableData) else see(image, input) for image in images]

    waiting, done = islice(pictures, begin, None), begin
    with ThreadPoolExecutor(available_cores()) as pool:
        while batch := list(islice(waiting, DECODED_AT_ONCE)):
            runs = [list(run) for _, run in groupby(batch, key=lambda picture: picture[0])]
            for image in chain.from_iterable(pool.map(load, runs)):
                done += 1
                if progress:
                    progress(done, len(pictures))
                yield done - 1, image


class _Room:
    """A number of pixels that threads may have in memory at once, all together."""

    def __init__(self, pixels: int) -> None:
        self._free = pixels
        self._changed = Condition()

    @contextmanager
    def share(self) -> Iterator[Callable[[int], None]]:
        """Yields a function that waits until so many pixels are free, and takes them until the block ends.

        Each call gives back what the last one took, so that threads never wait for each other.
        """
        taken = 0

        def reserve(pixels: int) -> None:
            nonlocal taken
            with self._changed:
                self._free += taken
                taken = 0
                self._changed.notify_all()
                self._changed.wait_for(lambda: pixels <= self._free)
                self._free -= pixels
                taken = pixels

        try:
            yield reserve
        finally:
            with self._changed:
                self._free += taken
                self._changed.notify_all()
