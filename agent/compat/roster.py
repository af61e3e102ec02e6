"""Reads the image lists of older agents, so that images do not seem to have lost consent after a software upgrade.

Older agents hashed files, whereas today's agent hashes pixels. To compare the two, this module hashes the hospital's
current files in the old way.

Version 0.19 listed its images in `roster.json`. Earlier versions kept no list, so only the file name of their image
cache shows which images they used.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import defaultdict, deque
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from agent.consent.roster_state import Abandoned, Outdated, RosterState, Trained, TrainingBegun, Untrained
from agent.consent.samples import NO_PATIENT, Listing, Matching, Sample
from agent.settings import Data
from datavector.artifacts.base_model import Input
from datavector.data import RASTER_EXTENSIONS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, ImageRecord, extension
from datavector.data.image_identity import short_digest
from datavector.utils.fs import canonical_json
from datavector.utils.names import normalize_name

EXCERPT_BYTES = 1 << 14  # version 0.19 hashed this many bytes from each of a file's start, middle and end


class LegacySample(NamedTuple):
    """An image, or a group of images that are classified together, as version 0.19 stored it in `roster.json`.

    `content` is a digest of excerpts of its files, or "" if they were unreadable.
    """

    name: str
    stamp: str
    content: str
    patient: str
    labels: str
    grouping: str
    split: str = ""
    is_edited: bool = False


def upgrade_fields(content: bytes) -> dict[str, Any] | None:
    """Convert the content of a `roster.json` (the list of images in use) from version 0.19's format to today's.

    Return the fields for a `Roster`, or None if the file is not in version 0.19's format.
    """
    if not content.startswith(b'{"format":"datavector-roster/1"'):
        return None
    old = json.loads(content)
    has_lost_images = old.get("has_lost_training_images")
    state: RosterState = Untrained()
    if old.get("vector"):
        state = (Outdated if has_lost_images else Trained)(old["vector"], old.get("update", 0))
    elif old.get("is_training"):
        state = Abandoned() if has_lost_images else TrainingBegun()
    samples = [(*sample, old.get("has_replaced_files", False)) for sample in old.pop("samples", ())]
    return {**old, "format": "datavector-roster/2", "state": state, "legacy_samples": samples}


def upgrade_samples(samples: Sequence[LegacySample], listings: Sequence[Listing]) -> list[Sample]:
    """Convert the images that version 0.19 stored (`samples`) to today's format, which needs pixel digests.

    Each sample takes its digests from the matching entry of `listings`, the hospital's current data. A sample without a
    match gets a digest that fits no image, so the agent stops using it.
    """
    matches = dict[int, Listing]()
    free = {number: _describe(listing) for number, listing in enumerate(listings)}

    def pair(key: Callable[[LegacySample], object]) -> None:
        candidates = defaultdict[object, deque[int]](deque)
        for number, described in free.items():
            candidates[key(described)].append(number)
        for position, sample in enumerate(samples):
            if position not in matches and sample.content and key(sample) and (numbers := candidates[key(sample)]):
                matches[position] = listings[numbers[0]]
                del free[numbers.popleft()]

    pair(lambda sample: (sample.name, sample.stamp))  # the file is unchanged: same name, size and times
    if len(matches) < len(samples):
        free = {number: old._replace(content=_hash_content(listings[number].record)) for number, old in free.items()}
        pair(lambda sample: (sample.name, sample.content))  # the file was written again with the same content
        pair(lambda sample: (sample.content, sample.patient))  # the file was renamed
        pair(lambda sample: sample.content)
        free = {number: old for number, old in free.items() if old.content}
        # The file has changed, for example in its header, but has the same name and patient.
        pair(lambda sample: sample.patient != NO_PATIENT and (sample.name, sample.patient))
    return [_upgrade(sample, matches.get(position)) for position, sample in enumerate(samples)]


def count_known_damage(samples: Sequence[LegacySample], matching: Matching, unreadable: Set[Path]) -> int:
    """Count the files in `unreadable` that have not changed since version 0.19 stored them in `samples`.

    When an image is missing, the caller asks whether its file was merely renamed, and is now one of the unreadable
    files. A file that has not changed cannot be such a renamed file.
    """
    known = {(sample.name, sample.content) for sample in samples}
    files = set[Path]()
    for listing in (*filter(None, matching.listings), *matching.unmatched):
        paths = {path for path, _ in listing.record.image_refs if path in unreadable}
        if paths and (_describe(listing).name, _hash_content(listing.record)) in known:
            files |= paths
    return len(files)


def with_legacy_filter(data: Data) -> Data:
    """Return a copy of the settings in which `data.filter` works as it did in version 0.19.

    Today, a manifest row that fails the filter bans its images, even if other rows list them too. In 0.19, the row was
    merely skipped, as with `data.select`. Columns that are also in `data.consent` keep today's behaviour.
    """
    consent_columns = {*map(normalize_name, data.consent)}
    stated = {column: values for column, values in data.filter.items() if normalize_name(column) in consent_columns}
    return data.model_copy(update={"filter": stated, "select": {**data.select, **data.filter}})


def _upgrade(old: LegacySample, listing: Listing | None) -> Sample:
    if listing is None:
        return Sample(((old.content, ""),), (old.name,), old.patient, old.labels, "", old.split)
    record = listing.record
    has_other_split = old.patient == listing.sample.patient and old.grouping != short_digest(record.group, record.split)
    is_edited = old.is_edited or has_other_split
    return listing.sample._replace(patient=old.patient, labels=old.labels, split=old.split, is_edited=is_edited)


def _describe(listing: Listing) -> LegacySample:
    record = listing.record
    stamps = {
        path: " ".join(map(str, image.stamp or ()))
        for (path, _), image in zip(record.image_refs, record.ids, strict=True)
    }
    name = short_digest(*(f"{path} {frame}" for path, frame in record.image_refs))
    return LegacySample(name, short_digest(*stamps.values()), "", listing.sample.patient, listing.sample.labels, "")


def _hash_content(record: ImageRecord) -> str:
    paths = dict.fromkeys(path for path, _ in record.image_refs)
    try:
        return short_digest(*map(_hash_excerpts, paths), *(str(frame) for _, frame in record.image_refs))
    except OSError:
        return ""


def _hash_excerpts(path: Path) -> str:
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        excerpts = hashlib.sha256(str(size).encode())
        for offset in (0, size // 2, max(0, size - EXCERPT_BYTES)):
            file.seek(offset)
            excerpts.update(file.read(EXCERPT_BYTES))
    return excerpts.hexdigest()


def has_cached_only(records: Sequence[ImageRecord], input: Input, cache: Path) -> bool:
    """Whether `records` still contain every image that an agent older than 0.19 put into its image cache.

    That agent named its cache file after a hash of its image list. So hash the images of `records` in the same way, and
    compare. If the hashes differ, images may have been added since, so try again without files newer than the cache.
    """
    preprocessing = [input.size, input.values, input.window, input.percentiles, input.fit]
    with suppress(OSError):
        images = [(path, frame, path.stat()) for record in records for path, frame in record.image_refs]
        for index in cache.glob("*.json"):
            written_at = index.stat().st_mtime_ns
            for candidates in (images, [image for image in images if image[2].st_mtime_ns <= written_at]):
                key = canonical_json(
                    ["datavector-images/4", preprocessing, [_cache_key(*image) for image in candidates]]
                )
                if candidates and hashlib.sha256(key).hexdigest() == index.stem:
                    return True
    return False


def _cache_key(path: Path, frame: int, status: os.stat_result) -> list[object]:
    suffix = extension(path.name)
    decoder_revision = []
    if suffix in VIDEO_EXTENSIONS:
        decoder_revision = ["square pixels"]
    elif suffix not in (*RASTER_EXTENSIONS, *VOLUME_EXTENSIONS):
        decoder_revision = ["used bits"]
    return [os.fsencode(path.absolute()).hex(), frame, status.st_size, status.st_mtime_ns, *decoder_revision]
