"""Upgrades the state folders of earlier versions. No other module of the agent knows their formats.

`migrate` runs at each start of the agent, and before any command writes the catalogue. Each step can be repeated, and
the marker is raised last, so a kill at any point is harmless. Until then, commands that only read import the earlier
records in memory.

What needs the hospital's images is imported by the first consent check, which then deletes the earlier records.

Tests: tests/agent/test_migrations.py, tests/released/test_state_folders.py, tests/released/test_study.py.
"""

import hashlib
import json
import logging
import os
import secrets
import shutil
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel, Field

from agent.catalogue.database import serialize
from agent.catalogue.export import Export
from agent.catalogue.roles import MAX_VANISHED_FRACTION, group_by_patient, name_clues, record_role
from agent.catalogue.roster import Roster, Sample
from agent.catalogue.roster_state import Abandoned, Outdated, RosterState, Trained, TrainingBegun, Untrained
from agent.catalogue.samples import Listing
from agent.catalogue.tables import Alias, Catalogue, Clue, Exclusion, Gap, History, Image, Role, Selection, Use, Work
from agent.settings import Data
from agent.state_folder import AGENT, OLD_RECORDS, StateFolder
from agent.transport.erasure_request import OTHER_PERSON, UNKNOWN_ID, ErasureRequest, read_erasures
from agent.transport.offline_spool import discard_spooled_work
from datavector.artifacts.base_model import Input
from datavector.data import RASTER_EXTENSIONS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, ImageRecord, extension
from datavector.data.image_identity import MAX_EXPORTS, RENDERING_LENGTH, short_digest
from datavector.release import CURRENT_LINK
from datavector.utils.fs import atomic_write, canonical_json, locked, require_supported_format, write_json
from datavector.utils.names import normalize_name
from datavector.utils.paths import exists, glob, is_dir

logger = logging.getLogger(__name__)

MARKER = {"format": "datavector-agent/3", "needs": "0.24.0"}
MARKER_FILE = f".datavector-{AGENT}"
ROSTER_FILE, HISTORY_FILE, PATIENTS_FILE = OLD_RECORDS
LOCAL_LAYERS_FILE = "vector.local.safetensors"
EXCERPT_BYTES = 1 << 14  # up to 0.19, a file was known by excerpts of this length
MIN_DISTINCT_BYTES = 16  # an excerpt with fewer is padding
NO_PATIENT = short_digest("")
UNKNOWN_RUN = "up to 0.23"  # as `History.run`: equal to no other, so that the next training gets a new seed
LONG_AGO = "0"  # as `Alias.absent`


def migrate(state: StateFolder) -> None:
    """Upgrade an agent's folder, so that earlier versions refuse it."""
    if _has_format(state, 3):
        return
    require_supported_format(state.root, AGENT)
    with locked(state.catalogue_lock):
        if not (_has_format(state, 2) or _has_format(state, 3)):
            _upgrade_to_0_23(state)
        if has_old_records(state):
            catalogue = import_records(state)
            write_json(state.data_settings, catalogue.roster.data, mode=0o600)
            with atomic_write(state.catalogue, mode=0o600) as file:
                file.write(serialize(catalogue))
        write_json(state.root / MARKER_FILE, MARKER)


def _has_format(state: StateFolder, number: int) -> bool:
    with suppress(FileNotFoundError):
        return f'"datavector-{AGENT}/{number}"'.encode() in (state.root / MARKER_FILE).read_bytes()
    return False


def _upgrade_to_0_23(state: StateFolder) -> None:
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


def upgrade_settings(stored: Mapping[str, Any]) -> Data:
    """Upgrade a roster's `data`, for counting. Only `select` drops a filter's rows without making patients objectors.

    That may admit an image which the filter refused, so it must not decide what is sent.
    """
    settings = {**stored}
    if rules := settings.pop("filter", None):
        settings["select"] = {**settings.get("select", {}), **rules}
    return Data.model_validate(settings)


def find_removed_settings(stored: Mapping[str, Any]) -> list[str]:
    return sorted(stored.keys() - Data.model_fields.keys())


def find_dropped_filter(stored: Mapping[str, Any], data: Data) -> list[str]:
    """Return the quoted columns that the last consent check has filtered on, and that no setting names now."""
    named = {*map(normalize_name, (*data.consent, *data.select, *data.ignore_columns))}
    return [repr(column) for column in stored.get("filter", ()) if normalize_name(column) not in named]


# --- The three records that the catalogue replaces, up to 0.23


class _OldExclusion(BaseModel):
    erasure: str
    named: frozenset[str]
    ids: frozenset[str]
    spellings: frozenset[str] = frozenset()
    images: frozenset[str] = frozenset()


class _OldPatient(NamedTuple):
    """An ID, with all images that it has ever had. Bit i of `sets` is 1 if the works of set i have used it."""

    spellings: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    sets: int = 0


class _OldPatients(BaseModel):
    """`patients.json`, in keyed digests. `anchors` gives some images the ID that they had last."""

    format: Literal["datavector-patients/1"] = "datavector-patients/1"
    key: str = Field(default_factory=lambda: secrets.token_hex(16), pattern="^[0-9a-f]{32}$")
    ledger_entries: int = 0
    gaps: frozenset[Gap] = frozenset()
    works: list[tuple[str, Use, int, str | None, str]] = []
    sets: list[str] = []
    patients: dict[str, _OldPatient] = {}
    excluded: dict[str, str] = {}
    anchors: dict[str, str] = {}
    erasures: set[str] = set()
    exclusions: list[_OldExclusion] = []

    def add_erasures_of_0_22(self, requests: Sequence[ErasureRequest]) -> None:
        """A request is left out if this file seems to have another key than it had."""
        present = {id: patient for id, patient in self.patients.items() if id not in self.excluded}
        owners = Counter(image for patient in present.values() for image in patient.images)
        self.anchors = {image: id for id, patient in present.items() for image in patient.images if owners[image] == 1}
        for request in requests:
            is_unknown = not request.has_uploads or UNKNOWN_ID in request.options
            if request.patients & self.patients.keys() or (request.patients and is_unknown):
                self.erasures.add(request.name)
                for id in sorted(request.patients):
                    ids, images = frozenset({id}), frozenset(self.patients.get(id, _OldPatient()).images)
                    self.exclusions.append(_OldExclusion(erasure=request.name, named=ids, ids=ids, images=images))


class _OldHistory(BaseModel):
    """`taught.json`, in unkeyed digests.

    Attributes:
        images, held_out: "PIXELS:ID" since 0.20; and single digests of file names, IDs and the ends of files.
        unrevoked_pixels: None up to 0.19.
        labelled_pixels, samples: a digest for each sample of the last training; the second up to 0.19.
    """

    format: Literal["datavector-taught/1"]
    images: frozenset[str] = frozenset()
    held_out: frozenset[str] = frozenset()
    unrevoked_pixels: frozenset[str] | None = None
    labelled_pixels: frozenset[str] = frozenset()
    samples: frozenset[str] = frozenset()
    whole: bool = True
    trained: str = ""
    replaced: str = ""
    delivered: str = ""
    seed: int = 0
    joins_patients: bool = False
    joins_by_headers: bool = False


class _OldSample(NamedTuple):
    """A sample since 0.20, in unkeyed digests."""

    images: tuple[tuple[str, str], ...]
    files: tuple[str, ...]
    patient: str
    labels: str
    listed_split: str
    split: str = ""
    copies: int = 1
    is_edited: bool = False


class _OldRoster(BaseModel):
    """`roster.json` since 0.20."""

    format: Literal["datavector-roster/2"] = "datavector-roster/2"
    state: RosterState = Field(default=Untrained(), discriminator="name")
    samples: tuple[_OldSample, ...] = ()
    base: str = ""
    settings: str = ""
    data: dict[str, Any] = {}
    training_size: int = 0
    training_classes: tuple[str, ...] = ()
    unread: frozenset[str] = frozenset()
    unknown_files: frozenset[str] = frozenset()
    stray_file_count: int = 0


def has_old_records(state: StateFolder) -> bool:
    """Whether an earlier version has written the folder last. The earliest kept no record at all."""
    if _has_format(state, 3):
        return False
    has_no_record = exists(state.root / MARKER_FILE) and not exists(state.catalogue)
    return has_no_record or any(exists(state.root / name) for name in OLD_RECORDS)


def delete_old_records(state: StateFolder) -> None:
    for path in filter(exists, map(state.root.joinpath, OLD_RECORDS)):
        path.unlink()


def _read[Record](state: StateFolder, name: str, parse: Callable[[bytes], Record]) -> Record | None:
    try:
        return parse((state.root / name).read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:
        logger.warning("%s cannot be read, so the catalogue lacks its content", state.root / name)
        return None


def _read_history(state: StateFolder) -> _OldHistory:
    is_whole = not exists(state.root / HISTORY_FILE)
    empty = _OldHistory(format="datavector-taught/1", whole=is_whole, joins_patients=True, joins_by_headers=True)
    return _read(state, HISTORY_FILE, _OldHistory.model_validate_json) or empty


def import_records(state: StateFolder) -> Catalogue:
    """Build a catalogue from those of the earlier records that can be read."""
    patients = _read(state, PATIENTS_FILE, _OldPatients.model_validate_json)
    requests = read_erasures(state.ledger)
    if patients and "erasures" not in patients.model_fields_set:
        patients.add_erasures_of_0_22(requests)
    roster = _read(state, ROSTER_FILE, _parse_roster) or _OldRoster()
    if getattr(roster.state, "vector", "") not in ("", state.read_announcement().sha256):
        roster = _OldRoster(data=roster.data)
    is_importing = any(exists(state.root / name) for name in OLD_RECORDS)
    catalogue = _Import(patients or _OldPatients(), _read_history(state), roster, requests).catalogue
    catalogue.note(is_importing=is_importing)
    return catalogue


class _Import:
    """Joins the three records by their pixels, since their digests of IDs cannot be compared.

    Each ID of `patients.json` becomes a patient. But after new IDs, one of them may have had several people's images.
    The patients are then those of the other two records, which have followed the new IDs, or else single images.
    """

    def __init__(
        self, old: _OldPatients, history: _OldHistory, roster: _OldRoster, requests: Sequence[ErasureRequest]
    ) -> None:
        has_run = roster.base and not isinstance(roster.state, TrainingBegun)
        self.catalogue = catalogue = Catalogue(History(old.key, run=UNKNOWN_RUN if has_run else ""))
        catalogue.note(ledger_entries=old.ledger_entries, gaps=old.gaps, erasures=frozenset(old.erasures))
        catalogue.note(**history.model_dump(include={*History._fields} - {"format"}))
        self._old = old
        self._has_new_ids = Gap.NEW_IDS in old.gaps
        self._without_id = hashlib.blake2b(key=old.key.encode(), digest_size=8).hexdigest()
        self._ids = {id: patient for id, patient in old.patients.items() if id != self._without_id}
        owners = Counter(image for patient in self._ids.values() for image in patient.images)
        if self._has_new_ids:  # only the roster has counted within one export
            owners = Counter({catalogue.digest(image): s.copies for s in roster.samples for image, _ in s.images})
        self._blanks = {image for image, count in owners.items() if count > MAX_EXPORTS}
        self._numbers = defaultdict[str, dict[int, int]](dict)  # by pixels and patient

        roles = dict.fromkeys(sorted(history.held_out), Role.HELD_OUT) | dict.fromkeys(
            sorted(history.images), Role.TRAINED
        )
        groups = defaultdict[str, set[str]](set)  # by the unkeyed digest of an ID
        for sample in roster.samples:
            groups[sample.patient].update(catalogue.digest(pixels) for pixels, _ in sample.images if pixels)
        for pixels, id in (entry.split(":", 1) for entry in roles if ":" in entry):
            groups[id].add(catalogue.digest(pixels))
        if not self._has_new_ids:
            self._add_ids()
        patients = {id: self._add_group(id, images) for id, images in groups.items() if id not in ("", NO_PATIENT)}
        for image in sorted(groups[""] | groups[NO_PATIENT]):
            self._find_holders(image)
        if self._has_new_ids:
            self._add_former_ids()
        for entry in sorted(roles, key=roles.__getitem__):
            self._add_role(entry.split(":", 1), roles[entry], patients)
        self._add_exclusions({request.name for request in requests if OTHER_PERSON in request.options})
        self._add_works()
        self._add_roster(roster, patients)

    def _add_images(self, patient: int, images: Iterable[str], id: str = "") -> int:
        for image in sorted(images):
            if patient not in self._numbers[image]:
                self._numbers[image][patient] = len(self.catalogue.images)
                anchor = id if self._old.anchors.get(image) == id else ""
                self.catalogue.images.append(Image(image, patient, anchor, image not in self._blanks))
        return patient

    def _find_holders(self, image: str) -> list[int]:
        return [*self._numbers[image]] or [self._add_images(self.catalogue.add_patient(), [image])]

    def _add_ids(self) -> None:
        for id, (spellings, images, _) in self._ids.items():
            patient = self._add_images(self.catalogue.add_patient(), images, id)
            self.catalogue.aliases[id] = Alias(id, (patient,), spellings, self._old.excluded.get(id, ""))

    def _add_group(self, id: str, images: Set[str]) -> list[int]:
        """Return the patients who have most of a group's images: several if they are twins. Or else add one."""
        catalogue = self.catalogue
        distinctive = (images - self._blanks or images) if self._ids and not self._has_new_ids else ()
        overlaps = Counter(patient for image in distinctive for patient in self._numbers[image])
        patients = sorted(patient for patient in overlaps if overlaps[patient] == overlaps.most_common(1)[0][1])
        if not patients:
            patients = [catalogue.add_patient()]
            # No ID has this digest. It only says that the patient would be recognised by a clue.
            catalogue.aliases[catalogue.digest(id)] = Alias(catalogue.digest(id), tuple(patients), absent=LONG_AGO)
        self._add_images(patients[0], images)
        return patients

    def _add_former_ids(self) -> None:
        catalogue = self.catalogue
        current = defaultdict[str, set[int]](set)
        for image, id in self._old.anchors.items():
            if len(holders := self._find_holders(image)) == 1:
                number = self._numbers[image][holders[0]]
                catalogue.images[number] = catalogue.images[number]._replace(id=id)
                current[id].update(holders)
        for id, (spellings, images, _) in self._ids.items():
            former = {patient for image in sorted({*images} - self._blanks) for patient in self._find_holders(image)}
            former = former or {self._add_images(catalogue.add_patient(), images)}
            absent = self._old.excluded.get(id, "")
            catalogue.aliases[id] = Alias(id, tuple(sorted(current[id])), spellings, absent, tuple(sorted(former)))

    def _add_role(self, digests: Sequence[str], role: Role, patients: Mapping[str, Sequence[int]]) -> None:
        catalogue = self.catalogue
        if clue := catalogue.digest(digests[-1]):
            catalogue.clues[clue] = Clue(clue, role)
        if len(digests) == 2:
            numbers = self._numbers[catalogue.digest(digests[0])]
            for patient in numbers.keys() & patients.get(digests[1], numbers):
                catalogue.images[numbers[patient]] = catalogue.images[numbers[patient]]._replace(role=role)

    def _add_exclusions(self, other_people: Set[str]) -> None:
        """Each becomes a patient with its images and IDs. The next update finds who else is that patient."""
        catalogue = self.catalogue
        for old in self._old.exclusions:
            patient = self._add_images(catalogue.add_patient(), old.images)
            for id in sorted(old.ids & catalogue.aliases.keys() or old.ids):
                alias = catalogue.aliases.get(id) or Alias(id, keys=tuple(sorted(old.spellings)))
                catalogue.aliases[id] = alias._replace(patients=(*alias.patients, patient))
            joins = bool(old.spellings) or old.erasure not in other_people
            catalogue.exclusions.append(Exclusion(old.erasure, old.named, frozenset({patient}), joins))

    def _add_works(self) -> None:
        """The record does not say which of an ID's images were used, so all count, with their copies."""
        catalogue = self.catalogue
        numbers_by_mask = defaultdict[int, set[int]](set)
        for id, (_, images, mask) in self._ids.items():
            alias = catalogue.aliases[id]
            patients = alias.former or alias.patients
            for image in images:
                holders = self._numbers[image]
                numbers_by_mask[mask].update(
                    number for patient, number in holders.items() if patient in patients or image not in self._blanks
                )
        without_id = self._old.patients.get(self._without_id, _OldPatient()).sets
        for position in range(len(self._old.sets)):
            numbers = set[int]().union(*(numbers for mask, numbers in numbers_by_mask.items() if mask >> position & 1))
            catalogue.selections.append(Selection.of(numbers, lacks_ids=bool(without_id >> position & 1)))
        catalogue.works = [Work(*work) for work in self._old.works]

    def _add_roster(self, old: _OldRoster, patients: Mapping[str, Sequence[int]]) -> None:
        digest = self.catalogue.digest

        def convert(sample: _OldSample) -> Sample:
            images = tuple(
                (digest(pixels), digest(rendering)[:RENDERING_LENGTH]) for pixels, rendering in sample.images
            )
            patient, *twins = patients.get(sample.patient, [0])
            return Sample(
                images, tuple(map(digest, sample.files)), 0 if twins else patient, digest(sample.labels), *sample[4:]
            )

        self.catalogue.roster = Roster(**{name: value for name, value in old if name != "format"})._replace(
            samples=tuple(map(convert, old.samples)),
            unread=frozenset(map(digest, old.unread)),
            unknown_files=frozenset(map(digest, old.unknown_files)),
        )


def has_all_earlier_images(state: StateFolder, records: Sequence[ImageRecord], input: Input, folder: Path) -> bool:
    """Whether an earlier version's training history, or its image cache, proves that `records` lack no image."""
    history = _read_history(state)
    if not history.images:
        return _has_cached_only(records, input, state.images)
    copies = Counter[tuple[str, ...]]()
    digests = set[str]()
    for record in records:
        content = (*record.pixels, *record.labels)
        copies[content] += 1
        digests.add(short_digest(*content, str(copies[content])))
        digests.add(short_digest(*name_clues([record], folder), *_patient_digests([record]), *record.labels))
    return bool(samples := history.labelled_pixels or history.samples) and samples <= digests


# --- The training history up to 0.19, which had no pixel digests


def import_images(state: StateFolder, export: Export, records: Sequence[ImageRecord], folder: Path) -> None:
    """Give their roles to those of `records` whose patients the history has. `folder` is the root of the data."""
    catalogue = export.catalogue
    if not catalogue.history.is_importing:
        return
    history = _read_history(state)
    if history.unrevoked_pixels is not None or not history.images:
        return
    by_role = defaultdict[Role, list[ImageRecord]](list)
    for patient in group_by_patient(records).values():
        by_role[_find_role(patient, history, folder)] += patient
    for role in (Role.HELD_OUT, Role.TRAINED):
        record_role(catalogue, by_role[role], role, folder)
    recognised = len(records) - len(by_role[Role.UNKNOWN])
    if recognised < min(len(records), (1 - MAX_VANISHED_FRACTION) * len(history.samples)):
        catalogue.note(whole=False)


def _find_role(patient: Sequence[ImageRecord], history: _OldHistory, folder: Path) -> Role:
    """Go by the ID and the files' ends, then by names, which may be reused, and last by ends that both splits have."""
    ids = {*_patient_digests(patient)}
    if not ids.isdisjoint(history.images):
        return Role.TRAINED
    tails = {_hash_tail(path) for record in patient for path, _ in record.image_refs}
    shared_tails = tails & history.images & history.held_out
    for digests in (ids | (tails - shared_tails), name_clues(patient, folder), shared_tails):
        if not history.images.isdisjoint(digests):
            return Role.TRAINED
        if not history.held_out.isdisjoint(digests):
            return Role.HELD_OUT
    return Role.UNKNOWN


def _patient_digests(records: Iterable[ImageRecord]) -> list[str]:
    return [short_digest("patient", record.group) for record in records if record.group]


def _hash_tail(path: Path) -> str | None:
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(-min(EXCERPT_BYTES, size), os.SEEK_END)
        tail = file.read()
        if len(set(tail)) >= MIN_DISTINCT_BYTES:
            return hashlib.sha256(tail).hexdigest()[:16]
    return None


# --- The roster of 0.19, which hashed files instead of pixels


class _FileSample(NamedTuple):
    """A sample as version 0.19 stored it. `content` is a digest of excerpts of its files, or "" if unreadable."""

    name: str
    stamp: str
    content: str
    patient: str
    labels: str = ""
    grouping: str = ""
    split: str = ""
    is_edited: bool = False


def _is_of_0_19(content: bytes) -> bool:
    return content.startswith(b'{"format":"datavector-roster/1"')


def _parse_roster(content: bytes) -> _OldRoster:
    if not _is_of_0_19(content):
        return _OldRoster.model_validate_json(content)
    old = json.loads(content)
    has_lost_images = old.get("has_lost_training_images")
    state: RosterState = Untrained()
    if old.get("vector"):
        state = (Outdated if has_lost_images else Trained)(old["vector"], old.get("update", 0))
    elif old.get("is_training"):
        state = Abandoned() if has_lost_images else TrainingBegun()
    return _OldRoster.model_validate({**old, "format": "datavector-roster/2", "state": state, "samples": ()})


def import_samples(state: StateFolder, catalogue: Catalogue, listings: Sequence[Listing]) -> Sequence[Sample]:
    """Return the roster's samples. Those of 0.19 get the digests of their listings, or else fit no image."""
    roster = catalogue.roster
    is_due = catalogue.history.is_importing and roster.base and not roster.samples
    content = _read(state, ROSTER_FILE, bytes) if is_due else None
    if not (content and _is_of_0_19(content)):
        return roster.samples
    stored = json.loads(content)
    samples = [_FileSample(*sample) for sample in stored.get("samples", ())]
    matches = _match_files(samples, listings)

    def convert(old: _FileSample, listing: Listing | None) -> Sample:
        if listing is None:
            return Sample(((catalogue.digest(old.content), ""),), (catalogue.digest(old.name),), 0, "", "", old.split)
        group = listing.record.group
        has_other_split = old.patient == short_digest(group) and old.grouping != short_digest(
            group, listing.record.split
        )
        is_edited = stored.get("has_replaced_files", False) or has_other_split
        return listing.sample._replace(labels=catalogue.digest(old.labels), split=old.split, is_edited=is_edited)

    return [convert(sample, matches.get(position)) for position, sample in enumerate(samples)]


def _match_files(samples: Sequence[_FileSample], listings: Sequence[Listing]) -> dict[int, Listing]:
    """Return the listings of the samples that have one, by the samples' positions."""
    matches = dict[int, Listing]()
    free = {number: _describe(listing.record) for number, listing in enumerate(listings)}

    def pair(key: Callable[[_FileSample], object]) -> None:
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
    return matches


def _describe(record: ImageRecord) -> _FileSample:
    stamps = {
        path: " ".join(map(str, image.stamp or ()))
        for (path, _), image in zip(record.image_refs, record.ids, strict=True)
    }
    name = short_digest(*(f"{path} {frame}" for path, frame in record.image_refs))
    return _FileSample(name, short_digest(*stamps.values()), "", short_digest(record.group))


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


def _has_cached_only(records: Sequence[ImageRecord], input: Input, cache: Path) -> bool:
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
