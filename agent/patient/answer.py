"""What the data and the state folder say of a patient. Nothing here writes a file, or contacts the aggregator.

Each answer rests on the catalogue. A *doubt* is a reason why that may not have all of a patient's uses.

Tests: tests/agent/participant/test_patient_show.py.
"""

from collections import defaultdict
from collections.abc import Iterable, Set
from dataclasses import dataclass, replace
from enum import StrEnum

from agent.catalogue.roles import find_clue, id_clues
from agent.catalogue.tables import Alias, Exclusion, Gap, Role, Use
from agent.catalogue_file import forgotten_erasures, is_history_whole
from agent.patient.erasure_record import UNLISTED, ErasureRecord, unlisted_uploads
from agent.patient.finding import Finding, Fit
from agent.patient.listing import Listing
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.erasure_request import UNKNOWN_ID, read_erasures
from agent.uploads import list_uploads
from datavector.data.patient_identity import id_keys, indexed_forms
from datavector.release.personalised import is_personalised
from datavector.utils.paths import exists, glob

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
    """Reads the data and the records once, and then answers for any number of IDs.

    Attributes:
        catalogue: up to date with the data, but not saved.
    """

    def __init__(self, settings: AgentSettings) -> None:
        self.state = state = StateFolder(settings.state)
        state.require_exists()
        self.requests = read_erasures(state.ledger)
        self.uploads = list_uploads(state)
        self.listing = listing = Listing.read(settings)  # after the ledger, since an agent writes the catalogue first
        self.export = export = listing.export
        self.catalogue = catalogue = export.catalogue
        self._joins = settings.require_data().join_similar_ids
        stored = {folder.name for folder in glob(state.personalised, "[!.]*") if is_personalised(folder.name)}
        fit_times = dict.fromkeys(stored, "") | {work.name: work.time for work in catalogue.works if work.is_fit}
        self._fits = [Fit(name, time, name in stored) for name, time in fit_times.items()]
        self._unrecorded = {upload.sha256 for upload in self.uploads} | stored
        self._unrecorded -= {work.name for work in catalogue.works}
        self._doubts = [*listing.doubts, *self._find_doubts()]
        self._masks = [int(selection.mask, 16) for selection in catalogue.selections]
        # Once IDs have changed, any upload may hold anyone. So may one with images that have no ID.
        has_new_ids = Gap.NEW_IDS in catalogue.history.gaps
        doubtful = {number for number, chosen in enumerate(catalogue.selections) if has_new_ids or chosen.lacks_ids}
        self._possible = {*self._unrecorded, *catalogue.find_uses(doubtful)}
        self._possible.update(work.name for work in catalogue.works if work.vector in self._unrecorded)
        self._cached = {pixels for sample in catalogue.roster.samples for pixels in sample.pixels}
        self._people = {person.id: person for person in export.people.values() if person.id}
        self._unstored_ids = defaultdict[str, set[str]](set)  # by their keys: those that have only unused rows
        for person in self._people.values():
            for key in () if person.patients else export.keys_of(person):
                self._unstored_ids[key].add(person.id)
        self._departures = self._find_departures()

    def _find_doubts(self) -> Iterable[str]:
        catalogue, state = self.catalogue, self.state
        has_uploaded = any(not work.is_fit for work in catalogue.works)
        if has_uploaded and not exists(state.ledger.path):
            catalogue.add_gap(Gap.LOST_UPLOADS)
        yield from (GAPS[gap] for gap in sorted(catalogue.history.gaps))
        if has_uploaded and not (catalogue.roster.base and exists(state.known_files)):
            yield "the state folder was restored, and the agent has not worked since"
        if self._unrecorded:
            yield "the patients of some work were not recorded, or the record is lost"
        if not is_history_whole(self.export):
            yield "the record of earlier trainings is incomplete, or their images cannot be recognised"
        if any(selection.lacks_ids for selection in catalogue.selections):
            yield "images without a patient ID were used"

    def _find_departures(self) -> dict[str, set[int]]:
        """Return, by time, the selections of the patients who then left the data without a trace or an erasure."""
        erased = self.catalogue.erased_patients()
        departures = defaultdict[str, set[int]](set)
        for alias in self.catalogue.aliases.values():
            if alias.absent and alias.id not in self._people and erased.isdisjoint(alias.patients):
                patients = {*alias.patients, *alias.former}
                if self.export.by_pixels.keys().isdisjoint(self.export.pixels(patients)):
                    departures[alias.absent] |= self._find_selections(patients)
        return departures

    def digests(self, patient: str) -> set[str]:
        """Return the digests under which the catalogue may have an ID."""
        return {*map(self.catalogue.digest, indexed_forms(patient))}

    def keys(self, patient: str) -> set[str]:
        return {*map(self.catalogue.digest, id_keys(patient, joins=self._joins))}

    def aliases(self, ids: Set[str]) -> list[Alias]:
        return [self.catalogue.aliases[id] for id in sorted(ids) if id in self.catalogue.aliases]

    def patients(self, ids: Set[str]) -> set[int]:
        """Return the patients whom these IDs stand for now."""
        return {patient for alias in self.aliases(ids) for patient in alias.patients}

    def exclusions(self, patient: str) -> list[Exclusion]:
        """Return the exclusions that were made for an ID, or have reached it."""
        ids = self.digests(patient)
        patients = self.patients(ids)
        return [
            exclusion
            for exclusion in self.catalogue.exclusions
            if ids & exclusion.named or patients & exclusion.patients
        ]

    def answer(self, patient: str) -> Answer:
        catalogue, export = self.catalogue, self.export
        ids = self.digests(patient)
        exclusions = self.exclusions(patient)
        erased_patients = set[int]().union(*(exclusion.patients for exclusion in exclusions))
        own_patients = self.patients(ids).union(*(alias.former for alias in self.aliases(ids)))
        finding = self.find(ids, erased_patients)
        keys = self.keys(patient)
        similar = export.ids(keys).union(*(self._unstored_ids.get(key, ()) for key in keys))
        others = [self.find({id}) for id in sorted(similar - ids) if self._has_images(id)]
        clues = (clue for form in indexed_forms(patient) for clue in id_clues(form))
        if (self._unrecorded or catalogue.history.gaps) and find_clue(catalogue, clues) is Role.TRAINED:
            finding = replace(finding, uses=sorted({*finding.uses, Use.TRAINING}))
        has_images = export.numbers(own_patients | erased_patients) or any(image.file for image in finding.images)
        is_seen = bool(has_images or finding.uses)
        doubts = [*self._doubts]
        if any(other.uses for other in others):
            doubts.append(SPELLING_USED)
        absent = max((alias.absent for alias in self.aliases(ids)), default="")
        if not finding.images and self._departures.get(absent, set()) - self._find_selections(own_patients):
            doubts.append(MAY_BE_MERGED)
        if finding.uses:
            verdict = Verdict.USED
        elif doubts:
            verdict = Verdict.UNKNOWN
        else:
            verdict = Verdict.NOT_USED if is_seen else Verdict.NEVER_SEEN

        names = {exclusion.erasure for exclusion in exclusions}
        requests = [request for request in self.requests if request.name in names or ids & request.patients]
        is_erased = bool(self.patients(ids) & erased_patients)
        has_other_images = export.pixels(own_patients) - export.pixels(erased_patients)
        is_passed_on = bool(exclusions and requests and not is_erased and has_other_images)
        erased, pixels = finding, export.pixels(own_patients | erased_patients)
        if is_passed_on:  # later work with this ID has used its new holder
            erased = finding.before(max(request.requested for request in requests))
            pixels = export.pixels(erased_patients)
        holders = [upload for upload in erased.uploads if upload.uses]
        if doubts and is_seen and not any(exclusion.has_evidence for exclusion in exclusions):
            holders = [upload for upload in self.uploads if any(upload.time < other.requested for other in requests)]
        obstacles = {
            NO_EVIDENCE: not (is_seen or (doubts and any(UNKNOWN_ID in request.options for request in requests))),
            "the patient is readmitted, and would have to be erased again": not exclusions,
            UNLISTED: bool(exclusions and unlisted_uploads(holders, self.requests)),
            COPIES: bool(requests) and self._has_copies(pixels),
        }
        erasures = [ErasureRecord.of(request, erased, self.state, absent, obstacles) for request in requests]
        forgotten = [request.name for request in forgotten_erasures(self.state, catalogue)]
        return Answer(patient, verdict, is_seen, is_erased, is_passed_on, doubts, finding, others, erasures, forgotten)

    def _has_images(self, id: str) -> bool:
        return id in self._people or any(
            self.export.numbers(alias.patients + alias.former) for alias in self.aliases({id})
        )

    def _has_copies(self, pixels: Set[str]) -> bool:
        """Whether the state folder may have one of these images decoded. Without any, each excluded image counts."""
        if not pixels:
            return bool(self.listing.review and self.listing.review.excluded)
        return not self._cached.isdisjoint(pixels) and exists(self.state.images)

    def unused_pixels(self, ids: Set[str]) -> set[str]:
        """Return the images of these IDs that the index leaves out, which no consent check has read."""
        rows = (row for id in ids & self._people.keys() for row in self._people[id].rows if row.reason)
        return {self.export.read_pixels(row, row.record.frame) for row in rows} - {""}

    def _find_selections(self, patients: Set[int]) -> set[int]:
        images = sum(1 << number for number in self.export.numbers(patients))
        return {number for number, mask in enumerate(self._masks) if mask & images}

    def find(self, ids: Set[str], patients: Set[int] = frozenset()) -> Finding:
        """Look up some IDs and patients as one. An image is its pixels, so whoever has an equal one counts too."""
        export = self.export
        patients = self.patients(ids).union(patients, *(alias.former for alias in self.aliases(ids)))
        patients.update(*map(export.holders, export.pixels(patients) | self.unused_pixels(ids)))
        uses = self.catalogue.find_uses(self._find_selections(patients))
        possible = self._possible.union(uses)
        uploads = [replace(item, uses=uses.get(item.sha256, ())) for item in self.uploads if item.sha256 in possible]
        fits = [replace(fit, uses=uses.get(fit.name, ())) for fit in self._fits if fit.name in possible]
        images = [
            image for id in sorted(ids & self._people.keys()) for image in self.listing.describe(self._people[id])
        ]
        # The uses come from the catalogue, since a ledger may have lost its last upload unnoticed.
        return Finding(images, sorted({use for work_uses in uses.values() for use in work_uses}), uploads, fits)
