"""Decode images once, at the network's input size, and keep them in memory or in a memory-mapped cache file.

A cache entry consists of `KEY.pixels` and its metadata `KEY.json`. While it is being written, these are `KEY.part` and
the checkpoint `KEY.begun`, from which an interrupted run resumes.
"""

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
from datavector.data.decode import MAX_IMAGE_PIXELS, read_images
from datavector.data.input_errors import DecodeFailure
from datavector.data.io.formats import RASTER_EXTENSIONS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, extension
from datavector.data.io.resize import to_network_input
from datavector.data.mapped_tensor import map_tensor, stack_on_disk
from datavector.data.records import ImageRef
from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils.console import ProgressCallback
from datavector.utils.cpu_memory import available_cores
from datavector.utils.fs import atomic_write, canonical_json, is_readable_file, sha256_file, translate_disk_full

DECODE_BATCH_SIZE = 256  # images in memory at once while a cache is written
CACHE_FORMAT = "datavector-images/4"
MIN_JPEG_OVERSAMPLING = 4  # a large JPEG is downscaled while decoding, to no less than this times the input size
CHECKPOINT_INTERVAL_IMAGES = 1024  # decoded images, after which progress is saved
_CACHE_FILE_NAME = re.compile(r"[0-9a-f]{64}\.(pixels|json|part|begun)")


Failures = list[tuple[int, DecodeFailure]]
"""The indices of the images that failed to decode, with the reasons."""
StoredFailures = list[tuple[int, DecodeFailure, bool]]
"""Failures as the cache stores them: index, reason, and whether the cause may be transient."""


def decode_all(
    image_refs: Sequence[ImageRef],
    input: Input,
    cache: Path | None,
    progress: ProgressCallback | None,
    scratch: Path | None = None,
) -> tuple[torch.Tensor, Failures]:
    """Decode images in order, on all CPU cores, skipping those that fail.

    At most MAX_IMAGE_PIXELS pixels are being decoded at any time, regardless of the number of cores.

    Args:
        cache: a folder for a memory-mapped file of the pixels (3 x size x size bytes per image). A later call with the
            same images reuses the file, or resumes it after an interruption. Everything is decoded again if any file's
            path, size or modification time has changed, or if a previously inaccessible file has become readable. The
            file is readable only by its owner, and may be deleted at any time (see `unused_caches`).
        progress: called with the number of finished images and the total.
        scratch: without a cache, a folder on whose disk the pixels stay while they are in use; None for memory.
    Returns:
        The images, and the failures. Images are uint8, shape (images, 3, size, size), RGB; writing to the tensor never
        changes the cache file.
    """
    if cache is None:
        return _decode_without_cache(image_refs, input, scratch, progress)
    return _decode_with_cache(image_refs, input, cache, progress)


def cache_size(image_refs: Sequence[ImageRef], input: Input, cache: Path) -> int:
    """Return an upper bound on the bytes that `decode_all` would add to `cache`; 0 if the images are cached."""
    pixels_path, metadata_path = _cache_paths(image_refs, input, cache)
    if _load_failures(image_refs, metadata_path) is not None:
        return 0
    partial_path = pixels_path.with_suffix(".part")
    return len(image_refs) * 3 * input.size**2 - (partial_path.stat().st_size if partial_path.is_file() else 0)


def unused_caches(used: Iterable[Sequence[ImageRef]], input: Input, cache: Path) -> list[Path]:
    """List the files in `cache` that belong to none of the image lists in `used`."""
    needed = set[Path]()
    for image_refs in used:
        pixels_path, metadata_path = _cache_paths(image_refs, input, cache)
        needed |= {pixels_path.with_suffix(".part"), metadata_path.with_suffix(".begun")}
        if _load_failures(image_refs, metadata_path) is not None:
            needed |= {pixels_path, metadata_path}
    return [file for file in sorted(cache.glob("*")) if _CACHE_FILE_NAME.fullmatch(file.name) and file not in needed]


def _decode_without_cache(
    image_refs: Sequence[ImageRef], input: Input, scratch: Path | None, progress: ProgressCallback | None
) -> tuple[torch.Tensor, Failures]:
    shape = (3, input.size, input.size)
    failures: Failures = []

    def readable_images() -> Iterator[NDArray[np.uint8]]:
        for index, image in _iter_decoded(image_refs, input, 0, progress):
            if isinstance(image, UnreadableData):
                failures.append((index, DecodeFailure.from_error(image_refs[index][0], image)))
            else:
                yield image

    if scratch:
        return stack_on_disk(readable_images(), shape, scratch), failures
    images = torch.empty((len(image_refs), *shape), dtype=torch.uint8)
    for position, image in enumerate(readable_images()):
        images[position] = torch.from_numpy(image)
    return images[: len(image_refs) - len(failures)], failures


def _decode_with_cache(
    image_refs: Sequence[ImageRef], input: Input, cache: Path, progress: ProgressCallback | None
) -> tuple[torch.Tensor, Failures]:
    pixels_path, metadata_path = _cache_paths(image_refs, input, cache)
    failures = _load_failures(image_refs, metadata_path)
    if failures is None or not _is_intact(pixels_path, metadata_path):
        for damaged in (metadata_path, pixels_path):
            damaged.unlink(missing_ok=True)
        failures = _write_pixels(image_refs, input, pixels_path, metadata_path, progress)
    elif progress:
        progress(len(image_refs), len(image_refs))
    shape = (len(image_refs) - len(failures), 3, input.size, input.size)
    with pixels_path.open("rb") as file:
        return map_tensor(file, shape, torch.uint8), failures


def _write_pixels(
    image_refs: Sequence[ImageRef],
    input: Input,
    pixels_path: Path,
    metadata_path: Path,
    progress: ProgressCallback | None,
) -> Failures:
    """Decode into the cache file, resuming an interrupted run if possible, and then write the metadata."""
    partial_path = pixels_path.with_suffix(".part")
    checkpoint_path = metadata_path.with_suffix(".begun")
    done, stored_failures, digest = _resume_checkpoint(image_refs, input, partial_path, checkpoint_path)
    partial_path.parent.mkdir(parents=True, exist_ok=True)
    with translate_disk_full(partial_path), open(partial_path, "ab", opener=partial(os.open, mode=0o600)) as file:
        for index, image in _iter_decoded(image_refs, input, done, progress):
            if isinstance(image, UnreadableData):
                failure = DecodeFailure.from_error(image_refs[index][0], image)
                stored_failures.append((index, failure, image.is_transient))
            else:
                file.write(image.data)
                digest.update(image.data)
            if (index + 1) % CHECKPOINT_INTERVAL_IMAGES == 0:
                file.flush()
                _write_metadata(checkpoint_path, stored_failures, digest.hexdigest(), index + 1)
        file.flush()
        os.fsync(file.fileno())
    partial_path.replace(pixels_path)
    _write_metadata(metadata_path, stored_failures, digest.hexdigest(), len(image_refs))
    checkpoint_path.unlink(missing_ok=True)
    return [(index, failure) for index, failure, _ in stored_failures]


def _resume_checkpoint(
    image_refs: Sequence[ImageRef], input: Input, partial_path: Path, checkpoint_path: Path
) -> tuple[int, StoredFailures, Any]:
    """Return an interrupted run's image count, failures and pixel digest, or a fresh start if it is unusable."""
    try:
        content = json.loads(checkpoint_path.read_bytes())
        if _load_failures(image_refs, checkpoint_path) is not None:
            done = content["done"]
            stored_failures = _parse_failures(image_refs, content)
            with partial_path.open("r+b") as file:
                file.truncate((done - len(stored_failures)) * 3 * input.size**2)
                digest = hashlib.file_digest(file, "sha256")
            if digest.hexdigest() == content["sha256"]:
                return done, stored_failures, digest
    except (OSError, ValueError, KeyError, TypeError):
        pass
    partial_path.unlink(missing_ok=True)
    return 0, [], hashlib.sha256()


def _is_intact(pixels_path: Path, metadata_path: Path) -> bool:
    """Return whether the pixel file has the recorded digest. A zeroed file would otherwise pass as black images."""
    expected_digest = json.loads(metadata_path.read_bytes()).get("sha256")  # missing in the metadata of early releases
    return pixels_path.is_file() and sha256_file(pixels_path) == expected_digest


def _write_metadata(metadata_path: Path, stored_failures: StoredFailures, sha256: str, done: int) -> None:
    """Store which images failed, why, and whether the cause may be transient. No file names are stored.

    Args:
        sha256: the digest of the pixels written so far.
        done: the number of images processed, including the failed ones.
    """
    with atomic_write(metadata_path, mode=0o600) as file:
        content = {
            "format": CACHE_FORMAT,
            # Earlier releases append the reason to the file's name, so it begins with a space.
            "corrupt": [
                (index, f" {failure.reason}", is_transient) for index, failure, is_transient in stored_failures
            ],
            "codes": [failure.code for _, failure, _ in stored_failures],
            "sha256": sha256,
            "done": done,
        }
        file.write(json.dumps(content).encode())


def _parse_failures(image_refs: Sequence[ImageRef], content: Mapping[str, Any]) -> StoredFailures:
    """Parse the failures that `_write_metadata` stored. Releases up to 0.13 stored no error codes."""
    codes = content.get("codes", [DataErrorCode.OTHER] * len(content["corrupt"]))
    stored_failures: StoredFailures = []
    for (index, reason, is_transient), code in zip(content["corrupt"], codes, strict=True):
        failure = DecodeFailure(image_refs[index][0], str(reason).lstrip(), DataErrorCode(code))
        stored_failures.append((index, failure, is_transient))
    return stored_failures


def _load_failures(image_refs: Sequence[ImageRef], metadata_path: Path) -> Failures | None:
    """Load the failures of an earlier run; None if its metadata is missing, damaged or outdated."""
    try:
        content = json.loads(metadata_path.read_bytes())
        stored_failures = _parse_failures(image_refs, content)
        is_outdated = any(
            is_transient and is_readable_file(failure.path) for _, failure, is_transient in stored_failures
        )
        if content["format"] != CACHE_FORMAT or is_outdated:
            return None
        return [(index, failure) for index, failure, _ in stored_failures]
    except (OSError, ValueError, KeyError, TypeError, IndexError):
        return None


def _cache_paths(image_refs: Sequence[ImageRef], input: Input, cache: Path) -> tuple[Path, Path]:
    """Return the paths of the pixel file and of the metadata that is written once the pixels are complete."""
    preprocessing = [input.size, input.values, input.window, input.percentiles, input.fit]
    content = canonical_json(
        [CACHE_FORMAT, preprocessing, [_image_fingerprint(*image_ref) for image_ref in image_refs]]
    )
    key = hashlib.sha256(content).hexdigest()
    return cache / f"{key}.pixels", cache / f"{key}.json"


def _image_fingerprint(path: Path, frame: int) -> list[object]:
    """Return an image's part of the cache key.

    `decoder_revision` is an arbitrary tag for each format whose decoding has changed. It changes the key, so that
    pixels cached by earlier DataVector releases are not reused.
    """
    name = os.fsencode(path.absolute()).hex()  # paths need not be UTF-8
    try:
        status = path.stat()
    except OSError:
        return [name, frame, -1, -1]
    suffix = extension(path.name)
    decoder_revision = []
    if suffix in VIDEO_EXTENSIONS:  # earlier releases ignored the pixel aspect ratio
        decoder_revision = ["square pixels"]
    elif suffix not in (*RASTER_EXTENSIONS, *VOLUME_EXTENSIONS):  # DICOM: 0.13 scaled display lookup tables wrongly
        decoder_revision = ["used bits"]
    return [name, frame, status.st_size, status.st_mtime_ns, *decoder_revision]


def _iter_decoded(
    image_refs: Sequence[ImageRef], input: Input, start: int, progress: ProgressCallback | None
) -> Iterator[tuple[int, NDArray[np.uint8] | UnreadableData]]:
    """Yield the index of each image from `start` on, with its pixels of shape (3, size, size) or its error."""
    budget = _PixelBudget(MAX_IMAGE_PIXELS)

    def load(file_refs: Sequence[ImageRef]) -> list[NDArray[np.uint8] | UnreadableData]:
        with budget.reservation() as reserve:
            images = read_images(file_refs, input, reserve=reserve, min_side=MIN_JPEG_OVERSAMPLING * input.size)
            return [image if isinstance(image, UnreadableData) else to_network_input(image, input) for image in images]

    pending = islice(image_refs, start, None)
    done = start
    with ThreadPoolExecutor(available_cores()) as pool:
        while batch := list(islice(pending, DECODE_BATCH_SIZE)):
            refs_per_file = [list(file_refs) for _, file_refs in groupby(batch, key=lambda image_ref: image_ref[0])]
            for image in chain.from_iterable(pool.map(load, refs_per_file)):
                done += 1
                if progress:
                    progress(done, len(image_refs))
                yield done - 1, image


class _PixelBudget:
    """A counting semaphore that limits the total number of pixels that decoder threads hold in memory."""

    def __init__(self, pixel_count: int) -> None:
        self._free = pixel_count
        self._changed = Condition()

    @contextmanager
    def reservation(self) -> Iterator[Callable[[int], None]]:
        """Yield a function that blocks until a number of pixels is free, and holds them until the context ends.

        Each call first releases the previous reservation, so threads cannot deadlock.
        """
        reserved = 0

        def reserve(pixel_count: int) -> None:
            nonlocal reserved
            with self._changed:
                self._free += reserved
                reserved = 0
                self._changed.notify_all()
                self._changed.wait_for(lambda: pixel_count <= self._free)
                self._free -= pixel_count
                reserved = pixel_count

        try:
            yield reserve
        finally:
            with self._changed:
                self._free += reserved
                self._changed.notify_all()
