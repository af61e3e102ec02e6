"""What the data and the state folder say of a patient. Nothing here writes a file, or contacts the aggregator.

Each answer rests on the `PatientRecord`. A *doubt* is a reason why that may not have all of a patient's uses.

Tests: tests/agent/participant/test_patient_show.py.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from pathlib import Path

from agent.consent.roster import Roster
from agent.data.patient_record import Gap, PatientRecord, Use
from agent.data.training_history import TrainingHistory, history_digests
from agent.patient.erasure_record import UNLISTED, ErasureRecord, unlisted_uploads
from agent.patient.exclusion import Exclusion
from agent.patient.finding import Finding, Fit, Image
from agent.patient.listing import ListedImage, Listing
from agent.patient.request import UNKNOWN_ID, read_erasures
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.uploads import list_uploads
from datavector.data import ImageRecord
from datavector.data.image_identity import ANY_INPUT, KnownFiles
from datavector.data.index.rows import NO_FILE
from datavector.data.patient_identity import id_keys, indexed_forms
from datavector.release.personalised import is_personalised
from datavector.utils.paths import exists, glob

ALL_SETS = -1  # as a mask of `PatientRecord.sets`
SPELLING_USED = "another spelling of the ID was used"
MAY_BE_MERGED = "other patients who were used left the data at the same time, and one may have got this ID in between"
NO_EVIDENCE = "the agent has never seen this ID beside an image, so erase a former ID, or add --image FILE"
COPIES = "the agent has yet to delete its copies of the images, so let it run"
GAPS = {
    Gap.LOST_UPLOADS: "the aggregator has had uploads that the state folder lacks, as after a restore",
    Gap.NEW_IDS: "the patients' IDs have changed, as with new pseudonyms",
}


class Verdict(StrEnum):
    """Whether an upload or a personalised fit has read one of the patient's images, withdrawn or not."""

    USED = "used"
    NOT_USED = "not used"
    NEVER_SEEN = "never seen"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Answer:
    """The answer for an ID.

    Attributes:
        is_seen: whether the data or the records have exactly this ID beside an image.
        is_erased: whether an erasure excludes this ID now.
        is_passed_on: whether an export has given an erased patient's ID to somebody else.
        doubts: why the patient may be in more than is known. With any, the verdict is "used" or "unknown".
        other_spellings: the findings for similar IDs, which may be other people's.
        forgotten_erasures: the names of the requests whose patients a restore has lost. This ID may be one of them.
    """

    id: str
    verdict: Verdict
    is_seen: bool
    is_erased: bool
    is_passed_on: bool
    doubts: list[str]
    patient: Finding
    other_spellings: list[Finding]
    erasures: list[ErasureRecord]
    forgotten_erasures: list[str]


class PatientLookup:
    """Reads the records once, and then answers for any number of IDs.

    Args:
        listing: the data, if they have been read already.

    Attributes:
        record: with the patients whom the data list now.
    """

    def __init__(self, settings: AgentSettings, listing: Listing | None = None) -> None:
        self.state = state = StateFolder(settings.state)
        state.require_exists()
        self.listing = listing = listing or Listing.read(settings)
        self.requests = read_erasures(state.ledger)
        self.uploads = list_uploads(state)
        self.record = record = PatientRecord.read(state)  # last, since a running agent writes it first
        self.export = record.add_patients([*listing.records, *listing.copies])
        if not listing.error:
            record.note_absences(listing.records)
        self._history = listing.history or TrainingHistory.read(state)
        stored = {folder.name for folder in glob(state.personalised, "[!.]*") if is_personalised(folder.name)}
        fit_times = dict.fromkeys(stored, "") | {work.name: work.time for work in record.works if work.is_fit}
        self._fits = [Fit(name, time, name in stored) for name, time in fit_times.items()]
        self._unrecorded = {upload.sha256 for upload in self.uploads} | stored
        self._unrecorded -= {work.name for work in record.works}
        self._doubts = [*listing.doubts, *self._find_doubts()]
        self._trained_earlier = self._history.trained_patients() if self._unrecorded or record.gaps else set()
        # Once IDs have changed, any upload may hold anyone. So may one with images that have no ID.
        self._doubtful_sets = ALL_SETS if Gap.NEW_IDS in record.gaps else record.sets_with({record.digest("")})

        self._owners = record.owners()
        self._images = defaultdict[str, list[ListedImage]](list)
        for image in listing.images:
            self._images[record.digest(image.record.group)].append(image)
        self._spellings = defaultdict[str, set[str]](set)
        for digest, patient in record.patients.items():
            for key in patient.spellings:
                self._spellings[key].add(digest)
        for name, keys in listing.left_out_spellings.items():
            for key in keys:
                self._spellings[record.digest(key)].add(record.digest(name))
        self._exclusions = defaultdict[str, list[Exclusion]](list)
        for exclusion in record.exclusions:
            for digest in exclusion.named | exclusion.ids:
                self._exclusions[digest].append(exclusion)
        self._departures = self._find_departures()

    def _find_doubts(self) -> Iterable[str]:
        record, state = self.record, self.state
        has_uploaded = any(not work.is_fit for work in record.works)
        if has_uploaded and not exists(state.ledger.path):
            record.add_gap(Gap.LOST_UPLOADS)
        yield from (GAPS[gap] for gap in record.gaps)
        if has_uploaded and not Roster.read(state).base:
            yield "the state folder was restored, and the agent has not worked since"
        if self._unrecorded:
            yield "the patients of some work were not recorded, or the record is lost"
        if not self._history.whole:
            yield "the record of earlier trainings is incomplete, or their images cannot be recognised"
        if record.digest("") in record.patients:
            yield "images without a patient ID were used"

    def _find_departures(self) -> dict[str, int]:
        """Return, by time, the sets of the patients who then left the data without a trace or an erasure."""
        departures = defaultdict[str, int](int)
        for digest, time in self.record.absent.items():
            patient = self.record.patients[digest]
            has_trace = digest in self._images or not self.export.by_image.keys().isdisjoint(patient.images)
            if not (has_trace or digest in self._exclusions):
                departures[time] |= patient.sets
        return departures

    def digests(self, patient: str) -> set[str]:
        """Return the digests under which the record may have an ID."""
        return {*map(self.record.digest, indexed_forms(patient))}

    def exclusions(self, patient: str) -> list[Exclusion]:
        """Return the exclusions that were made for an ID, or have taken it in."""
        digests = self.digests(patient)
        return [*{id(exclusion): exclusion for key in digests for exclusion in self._exclusions.get(key, ())}.values()]

    def answer(self, patient: str) -> Answer:
        record = self.record
        digests = self.digests(patient)
        exclusions = self.exclusions(patient)
        similar = {digest for key in id_keys(patient) for digest in self._spellings.get(record.digest(key), ())}
        pixels = self.find_pixels(digests).union(*(exclusion.images for exclusion in exclusions))
        finding = self.find(digests, pixels)
        others = [self.find({digest}, self.find_pixels({digest})) for digest in sorted(similar - digests)]
        if not self._trained_earlier.isdisjoint(history_digests(indexed_forms(patient))):
            finding = replace(finding, uses=sorted({*finding.uses, Use.TRAINING}))
        is_seen = bool(pixels or finding.uses) or any(image.file for image in finding.images)
        doubts = [*self._doubts]
        if any(other.uses for other in others):
            doubts.append(SPELLING_USED)
        absent = max(record.absent.get(digest, "") for digest in digests)
        if not finding.images and self._departures.get(absent, 0) & ~record.sets_with(digests):
            doubts.append(MAY_BE_MERGED)
        if finding.uses:
            verdict = Verdict.USED
        elif doubts:
            verdict = Verdict.UNKNOWN
        else:
            verdict = Verdict.NOT_USED if is_seen else Verdict.NEVER_SEEN

        names = {exclusion.erasure for exclusion in exclusions}
        requests = [request for request in self.requests if request.name in names or digests & request.patients]
        is_erased = any(digests & exclusion.ids for exclusion in exclusions)
        erased_pixels = set[str]().union(*(exclusion.images for exclusion in exclusions))
        is_passed_on = bool(exclusions and requests and not is_erased and pixels - erased_pixels)
        erased = finding
        if is_passed_on:  # later work with this ID has used its new holder
            pixels = erased_pixels
            erased = finding.before(max(request.requested for request in requests))
        holders = [upload for upload in erased.uploads if upload.uses]
        obstacles = {
            NO_EVIDENCE: not (is_seen or (doubts and any(UNKNOWN_ID in request.options for request in requests))),
            "the patient is readmitted, and would have to be erased again": not exclusions,
            UNLISTED: bool(exclusions and unlisted_uploads(holders, self.requests)),
            COPIES: bool(requests) and self._has_copies(pixels),
        }
        erasures = [ErasureRecord.of(request, erased, self.state, absent, obstacles) for request in requests]
        forgotten = [request.name for request in record.forgotten(self.requests)]
        return Answer(patient, verdict, is_seen, is_erased, is_passed_on, doubts, finding, others, erasures, forgotten)

    def _has_copies(self, pixels: Set[str]) -> bool:
        """Whether the state folder may have one of these images decoded. Without any, each excluded image counts."""
        if not pixels:
            return self.listing.has_removals
        return any(image in self._cached and image in self._owners for image in pixels) and exists(self.state.images)

    @cached_property
    def _cached(self) -> set[str]:
        return {*map(self.record.digest, self.listing.cached_pixels)}

    def find_pixels(self, digests: Set[str]) -> set[str]:
        """Return the digests of all images of these IDs, with those that are left out, which no check has read."""
        patients = self.record.patients
        pixels = {image for digest in digests if digest in patients for image in patients[digest].images}
        samples = (image.record for digest in digests for image in self._images.get(digest, ()))
        return pixels | self.read_pixels([sample.path for sample in samples if not sample.ids])

    def read_pixels(self, files: Sequence[Path]) -> set[str]:
        """Return the digests of those of these files that can be read."""
        unread = [ImageRecord(file, ()) for file in files if file != NO_FILE]
        identified = KnownFiles().identify(unread, ANY_INPUT) if unread else ()
        return {self.record.digest(image) for sample in identified for image in sample.pixels}

    def known_pixels(self) -> set[str]:
        """Return the digests of all images that the agent has seen, with an ID or without."""
        without_id = map(self.record.digest, self._history.pixels() | self.listing.cached_pixels)
        with_id = (image for patient in self.record.patients.values() for image in patient.images)
        return {*without_id, *with_id, *self.export.by_image}

    def owners(self, pixels: Set[str]) -> set[str]:
        """Return the IDs under which one of these images was ever listed."""
        return {owner for image in pixels for owner in self._owners.get(image, ())}

    def find(self, digests: Set[str], pixels: Set[str]) -> Finding:
        """An image is its pixels, so the patient is also held wherever an equal image had another ID."""
        record = self.record
        uses = record.uses_by_work(record.sets_with(digests | self.owners(pixels)))
        possible = {*uses, *self._unrecorded, *record.uses_by_work(self._doubtful_sets)}
        possible.update(work.name for work in record.works if work.vector in self._unrecorded)
        uploads = [replace(item, uses=uses.get(item.sha256, ())) for item in self.uploads if item.sha256 in possible]
        fits = [replace(fit, uses=uses.get(fit.name, ())) for fit in self._fits if fit.name in possible]
        images = [
            Image("" if path == NO_FILE else str(path), frame, image.is_admitted, image.status)
            for digest in sorted(digests)
            for image in self._images.get(digest, ())
            for path, frame in image.record.image_refs
        ]
        # The uses come from the record, since a ledger may have lost its last upload unnoticed.
        return Finding(images, sorted({use for work_uses in uses.values() for use in work_uses}), uploads, fits)
