"""Upgrades the state folders of earlier versions. No other module of the agent knows their formats.

`migrate` runs at each start of the agent, under the folder's lock. Each step can be repeated, and the marker is raised
last, so a kill at any point is harmless.

The other functions need the hospital's images or settings, so a consent check calls them. They upgrade in memory, and
the first check of a running agent saves the result. So commands that only read work on a folder of any version.

Tests: tests/agent/test_migrations.py, tests/released/test_state_folders.py.
"""

import hashlib
import json
import logging
import os
import shutil
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from agent.consent.errors import ConsentUnknown
from agent.consent.roster_state import Abandoned, Outdated, RosterState, Trained, TrainingBegun, Untrained
from agent.consent.samples import NO_PATIENT, Listing, Matching, Sample, match_samples
from agent.consent.unreadable_files import find_stray_files, require_certain_exclusions
from agent.data.file_digests import FileDigests, file_tails
from agent.data.patient_recognition import group_by_patient
from agent.data.training_history import MAX_VANISHED_FRACTION, TrainingHistory, label_pixels
from agent.settings import Data
from agent.state_folder import AGENT, StateFolder
from agent.transport.offline_spool import discard_spooled_work
from datavector.artifacts.base_model import Input
from datavector.data import RASTER_EXTENSIONS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, ImageRecord, extension
from datavector.data.image_identity import KnownFiles, short_digest
from datavector.release import CURRENT_LINK
from datavector.utils.console import format_list
from datavector.utils.fs import canonical_json, write_json
from datavector.utils.names import normalize_name
from datavector.utils.paths import exists, glob, is_dir

logger = logging.getLogger(__name__)

MARKER = {"format": "datavector-agent/2", "needs": "0.23.0"}
LOCAL_LAYERS_FILE = "vector.local.safetensors"
EXCERPT_BYTES = 1 << 14  # version 0.19 hashed this many bytes from each of a file's start, middle and end
UNMATCHED = 0  # as `Sample.copies`: the sample is still a `LegacySample`
REMOVED_EARLIER = "removed"  # stands for the pixels of training images that were deleted before the upgrade


def migrate(state: StateFolder) -> None:
    """Upgrade a claimed folder, so that earlier versions refuse it. The caller holds its lock."""
    marker = state.root / f".datavector-{AGENT}"
    if MARKER["format"].encode() in marker.read_bytes():
        return
    delete_old_heads(state)
    discard_spooled_work(state.root)  # feature statistics, and vectors of base models that are retired now
    for activations in glob(state.training, "frozen-*.bin"):
        activations.unlink()
    for name in ("frequencies.json", "runs.json"):
        (state.root / name).unlink(missing_ok=True)
    # Up to 0.22, a fit that found the release worse than chance gave no model, but rejected nothing. So repeat it.
    with suppress(FileNotFoundError, ValueError, KeyError, TypeError):
        if json.loads(state.last_fit.read_bytes())["reason"]:
            state.last_fit.unlink()
    write_json(marker, MARKER)


def delete_old_heads(state: StateFolder) -> None:
    """Delete the heads that versions up to 0.22 fitted or kept out of vectors, and their exports.

    They hold patients' features. The own model loses nothing, since its training's weights have all its layers.
    """
    releases = [*map(Path, state.release_folders())]
    exports = {Path(f"{release.resolve()}.local.onnx") for release in releases}
    exports.update(*(glob(link.parent, "*.local.onnx") for link in releases if link.name == CURRENT_LINK))
    local_layers = [state.root / LOCAL_LAYERS_FILE, *glob(state.retrainings, f"*/{LOCAL_LAYERS_FILE}")]
    for path in (state.root / "local-heads", *local_layers, *exports):
        try:
            if is_dir(path):
                shutil.rmtree(path)
            elif exists(path):  # a read-only mount refuses even to unlink a missing file
                path.unlink()
        except OSError as error:
            logger.warning(
                "%s holds patients' features, and cannot be deleted (%s): delete it by hand", path, error.strerror
            )


# --- The setting `data.filter`, up to 0.22


def upgrade_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade a roster's `data`, for counting. Only `select` drops a filter's rows without making patients objectors.

    That may admit an image which the filter refused, so it must not decide what is sent.
    """
    settings = {**stored}
    if rules := settings.pop("filter", None):
        settings["select"] = {**settings.get("select", {}), **rules}
    return settings


def require_moved_filter(stored: Mapping[str, Any], data: Data) -> None:
    """Raise ConsentUnknown if no setting names a column that the last consent check has filtered on."""
    named = {*map(normalize_name, (*data.consent, *data.select, *data.ignore_columns))}
    if dropped := [repr(column) for column in stored.get("filter", ()) if normalize_name(column) not in named]:
        raise ConsentUnknown(
            f"no setting reads {format_list(dropped)} any more, by which data.filter has left images out",
            remedy="move the entry to data.consent if it records consent, or to data.select if it only chooses rows; "
            "if the column no longer matters, name it in data.ignore_columns",
        )


# --- The training history, up to 0.19


def read_history(state: StateFolder, records: Sequence[ImageRecord], folder: Path) -> TrainingHistory:
    """Read the history. If it has only `FileDigests`, add the pixels of the images that they name among `records`.

    Args:
        folder: the dataset's root.
    """
    history = TrainingHistory.read(state)
    if history.unrevoked_pixels is not None or not history.images:
        return history
    stored = json.loads(state.training_history.read_bytes())
    samples = {*stored.get("samples", ())}
    files = FileDigests(folder)
    trained, held_out = files.find(group_by_patient(records), history.images, history.held_out)
    last = [record for record in records if short_digest(*files.names_and_ids([record]), *record.labels) in samples]
    may_be_transcoded = len(trained) + len(held_out) < min(len(records), (1 - MAX_VANISHED_FRACTION) * len(samples))
    has_lost_file = _lacks_trained_file(records, files, stored.get("unrevoked"), history.images)
    changes = {
        "unrevoked_pixels": frozenset([REMOVED_EARLIER] if has_lost_file else ()),
        "labelled_pixels": frozenset(label_pixels(last) if len(last) == len(samples) else ()),
        "whole": history.whole and not may_be_transcoded,
    }
    return history.model_copy(update=changes).with_images(trained, held_out)


def _lacks_trained_file(
    records: Sequence[ImageRecord], files: FileDigests, unrevoked: Sequence[str] | None, trained: Set[str]
) -> bool:
    """Whether a file that was trained on is missing from `records`. A renamed file is not missing.

    Args:
        unrevoked: one "<name digest>=<tail digest>" for each training file; None if the history has no such list.
        trained: the digests of the training files' names and patient IDs, which serve without that list.
    """
    if unrevoked is None:
        return not trained <= {*files.names_and_ids(records)}
    paths = (path for record in records for path, _ in record.image_refs)
    names = {short_digest("file", os.path.relpath(path, files.folder)) for path in paths}
    missing_tails = {tail for name, _, tail in (file.partition("=") for file in unrevoked) if name not in names}
    return bool(missing_tails) and not missing_tails <= file_tails(records)


# --- The roster of 0.19, which hashed files instead of pixels


class LegacySample(NamedTuple):
    """A sample as version 0.19 stored it. `content` is a digest of excerpts of its files, or "" if unreadable."""

    name: str
    stamp: str
    content: str
    patient: str
    labels: str
    grouping: str
    split: str = ""
    is_edited: bool = False

    def pack(self) -> Sample:
        """Return the form in which a `Roster` carries this sample to `upgrade_samples`."""
        images = ((self.content, self.stamp),)
        return Sample(
            images, (self.name,), self.patient, self.labels, self.grouping, self.split, UNMATCHED, self.is_edited
        )

    @classmethod
    def unpack(cls, sample: Sample) -> LegacySample:
        ((content, stamp),), (name,), patient, labels, grouping, split, _, is_edited = sample
        return cls(name, stamp, content, patient, labels, grouping, split, is_edited)


def upgrade_roster(content: bytes) -> bytes:
    """Return the content of a `roster.json` in today's format."""
    if not content.startswith(b'{"format":"datavector-roster/1"'):
        return content
    old = json.loads(content)
    has_lost_images = old.get("has_lost_training_images")
    state: RosterState = Untrained()
    if old.get("vector"):
        state = (Outdated if has_lost_images else Trained)(old["vector"], old.get("update", 0))
    elif old.get("is_training"):
        state = Abandoned() if has_lost_images else TrainingBegun()
    is_edited = old.get("has_replaced_files", False)
    samples = [LegacySample(*sample)._replace(is_edited=is_edited).pack() for sample in old.get("samples", ())]
    return json.dumps({**old, "format": "datavector-roster/2", "state": asdict(state), "samples": samples}).encode()


def upgrade_samples(samples: Sequence[Sample], listings: Sequence[Listing], files: KnownFiles) -> dict[str, object]:
    """Return the changes that give a roster's samples the pixel digests of their `listings`; none if they have them.

    Raises:
        ConsentUnknown: the missing samples may be in files that cannot be read.
    """
    if not samples or samples[0].copies != UNMATCHED:
        return {}
    old = [*map(LegacySample.unpack, samples)]
    matching = match_samples(_find_pixels(old, listings), listings)
    stray_files = find_stray_files(matching, files)
    known_count = _count_known_damage(old, matching, stray_files)
    if stray_files and matching.missing:
        require_certain_exclusions(matching, stray_files, known_count)
    return {"samples": tuple(matching.samples), "stray_file_count": known_count}


def _find_pixels(samples: Sequence[LegacySample], listings: Sequence[Listing]) -> list[Sample]:
    """Give each sample the digests of its listing. One without a listing fits no image, and so is excluded."""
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


def _count_known_damage(samples: Sequence[LegacySample], matching: Matching, unreadable: Set[Path]) -> int:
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


# --- The image cache, up to 0.18, when there was no roster


def has_cached_only(records: Sequence[ImageRecord], input: Input, cache: Path) -> bool:
    """Whether `records` still contain every image that an agent older than 0.19 put into its image cache.

    That agent named its cache file after a hash of its image list. So hash the images of `records` in the same way, and
    compare. If the hashes differ, images may have been added since, so try again without files newer than the cache.
    """
    preprocessing = [input.size, input.values, input.window, input.percentiles, input.fit]
    with suppress(OSError):
        images = [(path, frame, path.stat()) for record in records for path, frame in record.image_refs]
        for index in glob(cache, "*.json"):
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
