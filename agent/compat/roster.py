"""What earlier agents knew of their images. Their digests cannot be converted, so each is matched once by its old rule.

0.19 kept a roster with excerpts of files. Before it, only the name of a cache shows what was evaluated.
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

EXCERPT_BYTES = 1 << 14  # read at the start, the middle and the end of a file


class LegacySample(NamedTuple):
    """A sample of `datavector-roster/1`. Its `content` is "" if it could not be read."""

    name: str
    stamp: str
    content: str
    patient: str
    labels: str
    grouping: str
    split: str = ""
    is_edited: bool = False


def upgrade_fields(content: bytes) -> dict[str, Any] | None:
    """Return the fields of today's roster for a file of `datavector-roster/1`, and None for any other."""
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
    """Give each sample the pixels of its listing. One without a listing gets pixels that no image has."""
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

    pair(lambda sample: (sample.name, sample.stamp))  # untouched
    if len(matches) < len(samples):
        free = {number: old._replace(content=_hash_content(listings[number].record)) for number, old in free.items()}
        pair(lambda sample: (sample.name, sample.content))  # written again
        pair(lambda sample: (sample.content, sample.patient))  # renamed
        pair(lambda sample: sample.content)
        free = {number: old for number, old in free.items() if old.content}
        pair(lambda sample: sample.patient != NO_PATIENT and (sample.name, sample.patient))  # with another header
    return [_upgrade(sample, matches.get(position)) for position, sample in enumerate(samples)]


def count_known_damage(samples: Sequence[LegacySample], matching: Matching, unreadable: Set[Path]) -> int:
    """Count the unreadable files that 0.19 has listed just as they are, so that no other image can hide in them."""
    known = {(sample.name, sample.content) for sample in samples}
    files = set[Path]()
    for listing in (*filter(None, matching.listings), *matching.unmatched):
        paths = {path for path, _ in listing.record.image_refs if path in unreadable}
        if paths and (_describe(listing).name, _hash_content(listing.record)) in known:
            files |= paths
    return len(files)


def with_legacy_filter(data: Data) -> Data:
    """Return settings in which `data.filter` only chooses rows, as in 0.19, unless `data.consent` has the column."""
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
    """Whether a cache of `datavector-images/4` was made of exactly these images, or of those that are older than it."""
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
