"""What the data and the state folder say of a patient. Nothing here writes a file, or contacts the aggregator.

Tests: tests/agent/participant/test_patient_show.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from enum import StrEnum

from agent.consent.review import review_images
from agent.consent.roster import TRAINING_SPLITS, Roster
from agent.consent.roster_state import Untrained
from agent.data.patient_record import Gap, PatientRecord, Use
from agent.data.training_history import TrainingHistory, history_digests
from agent.patient.erasure_record import ErasureRecord
from agent.runtime import last_policy
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.erasure_request import read_erasures
from agent.uploads import Upload, list_uploads
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageRecord
from datavector.data.image_identity import KnownFiles
from datavector.data.index.patient_lookup import NO_FILE, find_other_unit, indexed_forms, list_left_out, spelling_keys
from datavector.errors import DataVectorError, NotReady
from datavector.release.personalised import is_personalised

SPLITS = {"train": "in the training split", "val": "in the validation split", "test": "in the test split"}
SPELLING_USED = "another spelling of the ID was used"
GAPS = {
    Gap.LOST_UPLOADS: "the state folder was lost or restored, so its records may lack uploads",
    Gap.NEW_IDS: "the patients' IDs have changed, as with new pseudonyms",
}


class Verdict(StrEnum):
    """Whether an upload or a personalised fit has read one of the patient's images, withdrawn or not."""

    USED = "used"
    NOT_USED = "not used"
    NEVER_SEEN = "never seen"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Image:
    """An image that the data name now; `file` is "" if it does not exist. The agent may use it if it `is_admitted`."""

    file: str
    frame: int
    is_admitted: bool
    status: str


@dataclass(frozen=True)
class Fit:
    """A personalised model, with `uses` as in `Upload`. If the fit gave no model, it has the name of its release."""

    name: str
    time: str
    is_stored: bool
    uses: Sequence[str] = ()


@dataclass(frozen=True)
class Finding:
    """The images of one ID, what any was used for, and the uploads and personalised models that may hold them."""

    images: list[Image]
    uses: list[str]
    uploads: list[Upload]
    personalised_models: list[Fit]


@dataclass(frozen=True)
class Answer:
    """The answer for an ID.

    Attributes:
        is_seen: whether the data or the records have exactly this ID.
        doubts: why the patient may be in more than is known. With any, the verdict is "used" or "unknown".
        other_spellings: the findings for similar IDs, which may be other people's.
    """

    id: str
    verdict: Verdict
    is_seen: bool
    doubts: list[str]
    patient: Finding
    other_spellings: list[Finding]
    erasures: list[ErasureRecord]


class PatientLookup:
    """Reads the data and the records once, and then answers for any number of IDs.

    Attributes:
        read_error: why the data cannot be read, if so.
    """

    def __init__(self, settings: AgentSettings) -> None:
        state = StateFolder(settings.state)
        state.require_exists()
        self._state = state
        self._erasures = read_erasures(state.ledger)
        self._admitted: Sequence[ImageRecord] = ()
        self._removed_pixels = set[str]()  # of the images that the next check will erase from the state folder
        self.read_error: DataVectorError | None = None
        # A running agent writes the record first, so it is read last.
        self._uploads = list_uploads(state)
        stored = {folder.name for folder in state.personalised.glob("[!.]*") if is_personalised(folder.name)}
        self._record = record = PatientRecord.read(state)
        fit_times = dict.fromkeys(stored, "") | {work.name: work.time for work in record.works if work.is_fit}
        self._fits = [Fit(name, time, name in stored) for name, time in fit_times.items()]
        self._history = TrainingHistory.read(state)
        self._doubts = list[str]()
        self._images = defaultdict[str, list[tuple[ImageRecord, bool, str]]](list)  # by the digest of each ID
        try:
            self._read_data(settings, state)
        except DataVectorError as error:
            self.read_error = error
            self._doubts.append(f"the data cannot be read, so the patient may have another ID by now: {error}")
        self._owners = record.owners()
        self._spellings = defaultdict[str, set[str]](set)
        for digest, patient in record.patients.items():
            for key in patient.spellings:
                self._spellings[key].add(digest)

        self._unrecorded = {upload.sha256 for upload in self._uploads} | stored
        self._unrecorded -= {work.name for work in record.works}
        if any(not work.is_fit for work in record.works) and not state.ledger.path.exists():
            record.add_gap(Gap.LOST_UPLOADS)
        self._doubts += [GAPS[gap] for gap in record.gaps]
        if self._unrecorded:
            self._doubts.append("the patients of some work were not recorded, or the record is lost")
        if not self._history.whole:
            self._doubts.append("the record of earlier trainings is incomplete, or their images cannot be recognised")
        self._trained_earlier = self._history.trained_patients() if self._unrecorded or record.gaps else set()
        self._doubtful_sets = -1 if Gap.NEW_IDS in record.gaps else record.sets_with({record.digest("")})
        if record.digest("") in record.patients:
            self._doubts.append("images without a patient ID were used")

    def _read_data(self, settings: AgentSettings, state: StateFolder) -> None:
        """Check the data as the agent would now, and add their patients to the record in memory."""
        data = settings.require_data()
        roster = Roster.read(state)
        policy = last_policy(settings)
        if not (base_digest := roster.base or (policy and policy.base_digest)) or not state.base(base_digest).is_dir():
            raise NotReady(f"{state.root} has no base model", remedy="give the agent's own --config, or start it")
        self._base = BaseModelFolder.load_description(state.base(base_digest))
        review = review_images(state, roster, data, self._base, read_only=True)
        self._history = review.history
        self._admitted = review.current.records
        self._removed_pixels = {self._record.digest(image) for sample in review.excluded for image in sample.pixels}
        self.read_error = review.read_error
        splits = {pair.listing.record.image_refs: pair.after.split for pair in review.pairs}
        has_trained = not isinstance(review.roster.state, Untrained)
        listed = list[tuple[ImageRecord, bool, str]]()
        for record in review.current:
            split = splits.get(record.image_refs)
            if not record.pixels:
                status = "left out: it cannot be read"
            elif split is None:
                status = "waits: the agent has not begun to work with it"
            elif not split:
                status = "left out: its patient was trained on, and so cannot be tested"
            else:
                status = SPLITS[split]
                status += ", and trained on" if has_trained and split in TRAINING_SPLITS else ""
            listed.append((record, True, status))
        options = data.manifest_options(self._base.classes)
        with review.files.serving_headers():
            used = {path for path, _ in review.current.image_refs}
            left_out = list_left_out(data.path, options, used, {path for path, _ in review.copies})
            if unit := find_other_unit(data.path, options, review.current.records):
                self._doubts.append(f"the IDs stand for {unit}, and a patient may have several")
            listed += [(record, False, f"left out: {reason}") for record, reason in left_out]
            self._record.add_patients([record for record, _, _ in listed])
        for image in listed:
            self._images[self._record.digest(image[0].group)].append(image)

    @property
    def key(self) -> str:
        """The key of the digests."""
        return self._record.key

    def digests(self, patient: str) -> set[str]:
        """Return the digests under which the record may have an ID."""
        return {*map(self._record.digest, indexed_forms(patient))}

    def count_admitted(self, patient: str) -> int:
        """Count the patient's samples that the agent may use now, under any ID."""
        digests = self.digests(patient)
        pixels = self._find_pixels(digests & self._record.patients.keys())
        return self._record.count_images_of(digests, self._admitted, pixels)

    def answer(self, patient: str) -> Answer:
        record = self._record
        forms = indexed_forms(patient)
        exact = record.patients.keys() & map(record.digest, forms)
        similar = {digest for key in spelling_keys(patient) for digest in self._spellings.get(record.digest(key), ())}
        finding = self._find(exact)
        others = [self._find({digest}) for digest in sorted(similar - exact)]
        was_trained_earlier = not self._trained_earlier.isdisjoint(history_digests(forms))
        if was_trained_earlier:
            finding = replace(finding, uses=sorted({*finding.uses, Use.TRAINING}))
        doubts = [*self._doubts]
        if any(other.uses for other in others):
            doubts.append(SPELLING_USED)
        if finding.uses:
            verdict = Verdict.USED
        elif doubts:
            verdict = Verdict.UNKNOWN
        else:
            verdict = Verdict.NOT_USED if exact else Verdict.NEVER_SEEN
        excluded = max((record.excluded.get(digest, "") for digest in exact), default="")
        requests = [request for request in self._erasures if not self.digests(patient).isdisjoint(request.patients)]
        obstacles = {
            "the data admit the patient again": bool(requests and self.count_admitted(patient)),
            "the data cannot be read": bool(self.read_error),
            "the agent has yet to erase its copies of the images": bool(requests and self._has_copies(exact)),
        }
        erasures = [ErasureRecord.of(request, finding, self._state, excluded, obstacles) for request in requests]
        return Answer(patient, verdict, bool(exact) or was_trained_earlier, doubts, finding, others, erasures)

    def _has_copies(self, digests: Set[str]) -> bool:
        """Whether the state folder may have images of these IDs that the data no longer admit. Blanks do not count."""
        pixels = self._find_pixels(digests) & self._owners.keys()
        return bool(self._removed_pixels & pixels if pixels else self._removed_pixels)

    def _find_pixels(self, digests: Set[str]) -> set[str]:
        """Return the digests of all images of these IDs, with those that are left out, which no check has read."""
        record = self._record
        pixels = {image for digest in digests for image in record.patients[digest].images}
        samples = (sample for digest in digests for sample, _, _ in self._images.get(digest, ()))
        if unread := [sample for sample in samples if not sample.ids and sample.path != NO_FILE]:
            identified = KnownFiles().identify(unread, self._base.input)
            pixels.update(record.digest(image) for sample in identified for image in sample.pixels)
        return pixels

    def _find(self, digests: Set[str]) -> Finding:
        """An image is its pixels, so the patient is also held wherever an equal image had another ID."""
        record = self._record
        listed = [image for digest in sorted(digests) for image in self._images.get(digest, ())]
        pixels = self._find_pixels(digests)
        sets = record.sets_with({*digests, *(owner for image in pixels for owner in self._owners.get(image, ()))})
        uses = record.uses_by_work(sets)
        possible = {*uses, *self._unrecorded, *record.uses_by_work(self._doubtful_sets)}
        possible.update(work.name for work in record.works if work.vector in self._unrecorded)
        uploads = [replace(item, uses=uses.get(item.sha256, ())) for item in self._uploads if item.sha256 in possible]
        fits = [replace(fit, uses=uses.get(fit.name, ())) for fit in self._fits if fit.name in possible]
        images = [
            Image("" if path == NO_FILE else str(path), frame, is_admitted, status)
            for sample, is_admitted, status in listed
            for path, frame in sample.image_refs
        ]
        # The uses come from the record, since a ledger may have lost its last upload unnoticed.
        return Finding(images, sorted({use for work_uses in uses.values() for use in work_uses}), uploads, fits)
