"""Reads what older agents have recorded about their images, so that an upgrade is not mistaken for an exclusion.

The old digests cannot be converted to today's pixel digests. So the agent hashes the current files in the old way, and
looks for the old digests among the results.

Version 0.19 kept a roster (a list of the images in use), with digests of excerpts of each file. Earlier versions kept
no such list. For them, only the file name of the image cache shows which images they used.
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
    """An image or a case as version 0.19 stored it in `roster.json`. `content` is "" if its files were unreadable."""

    name: str
    stamp: str
    content: str
    patient: str
    labels: str
    grouping: str
    split: str = ""
    is_edited: bool = False


def upgrade_fields(content: bytes) -> dict[str, Any] | None:
    """Convert a roster file of version 0.19 to the fields of today's `Roster`. Return None for any other format."""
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
    """Convert the samples that version 0.19 stored to today's form, by finding each in the current data, `listings`.

    A sample that is not found gets a pixel digest that matches no image, so that it counts as excluded.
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
    """Count the `unreadable` files that version 0.19 had already recorded with the same name and content.

    Those files have not changed since, so an image that is missing now cannot have been moved into them.
    """
    known = {(sample.name, sample.content) for sample in samples}
    files = set[Path]()
    for listing in (*filter(None, matching.listings), *matching.unmatched):
        paths = {path for path, _ in listing.record.image_refs if path in unreadable}
        if paths and (_describe(listing).name, _hash_content(listing.record)) in known:
            files |= paths
    return len(files)


def with_legacy_filter(data: Data) -> Data:
    """Return data settings that treat `data.filter` as version 0.19 did, where it only selected rows.

    With these settings, a manifest row that fails the filter is just skipped. Its images are still used if other rows
    list them. The exception is a filter column that is also in `data.consent`: it keeps today's meaning, so a failing
    row excludes its images.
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
    """Whether the image cache of an agent before 0.19 proves that all of that agent's images are still in `records`.

    The cache's file name is a hash of its list of images, so compute that hash again and compare. Try all of `records`
    first. Images may have been added since, so also try only the files that are older than the cache.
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
