"""Works out an erasure in memory: whom it excludes, and which uploads it lists."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from agent.catalogue.export import Person
from agent.catalogue.tables import Exclusion
from agent.catalogue_file import forgotten_erasures
from agent.patient.answer import SPELLING_USED, Answer, PatientLookup
from agent.patient.erasure_record import unlisted_uploads
from agent.patient.scheduling import own_bases, unknown_uploads
from agent.transport.disclosure_ledger import timestamp
from agent.transport.erasure_request import NO_DATE, OTHER_PERSON, UNKNOWN_ID, ErasureRequest
from agent.uploads import Upload
from datavector.errors import DataError, UsageError
from datavector.wire.v1.exchange_pb2 import Account

DEFAULT_WITHIN = timedelta(days=28)


@dataclass(frozen=True)
class Order:
    """What a person asks for.

    Attributes:
        patients: the IDs.
        within: the time to the deadline. With None, an open erasure keeps its own, and a new one has DEFAULT_WITHIN.
        options: those of OTHER_PERSON and UNKNOWN_ID that are given.
        images: files of the only patient.
        repeats: the name of a request whose patients the state folder has forgotten, and who are these.
    """

    patients: Sequence[str]
    within: timedelta | None = None
    options: Sequence[str] = ()
    images: Sequence[Path] = ()
    repeats: str = ""


class Plan:
    """Adds an order's exclusions to the lookup's catalogue, which the caller may write.

    Attributes:
        requests: those to record: the patients' open ones, and a new one unless those cover everything.
        people: all in the data who are excluded by this order.
        image_count: their images, with those that have left the data.
        unseen: the positions, from 1, of the IDs for which there is no evidence.
    """

    def __init__(self, lookup: PatientLookup, order: Order, account: Account) -> None:
        if order.images and len(order.patients) > 1:
            raise UsageError("--image names the images of one patient", remedy="erase that patient alone")
        self.lookup = lookup
        self.order = order
        self.answers = [lookup.answer(patient) for patient in order.patients]
        self.people = set[Person]()
        self.image_count = 0
        self.unseen = list[int]()
        bases = own_bases(lookup.state.ledger, account)
        new = ErasureRequest(name=secrets.token_hex(4), deadline=NO_DATE, bases=bases, requested=timestamp())
        new.shorten(DEFAULT_WITHIN if order.within is None else order.within, account.now)
        self._request = self._find_repeated() or new

        earlier = {erasure.name for answer in self.answers if answer.is_erased for erasure in answer.erasures}
        self.requests = [request for request in lookup.requests if request.name in earlier and not request.confirmed]
        if order.repeats:
            self.requests = [self._request]
        holders = [self._add_patient(number, answer) for number, answer in enumerate(self.answers, 1)]
        if order.repeats and self.unseen:  # a mistyped ID must not let the agent use the forgotten patient again
            raise DataError(
                f"the agent has never seen ID number {self.unseen[0]} beside an image, so nothing is recorded",
                remedy=f"check its spelling; if it is the ID that was erased, add {UNKNOWN_ID}",
            )
        unlisted = list[Upload]()
        for patient, uploads in zip(order.patients, holders, strict=True):
            if remaining := unlisted_uploads(uploads, self.requests):
                unlisted += remaining
                new.patients |= lookup.digests(patient)
        if new.patients:
            new.vectors, new.results = unknown_uploads(lookup.state.ledger, account)
            new.vectors.update((upload.base, upload.sha256) for upload in unlisted if not upload.version)
            new.results.update(upload.version for upload in unlisted if upload.version)
            self.requests.append(new)
        for request in self.requests:
            if order.within is not None:
                request.shorten(order.within, account.now)
            request.options.update(order.options)
            lookup.catalogue.note(erasures=lookup.catalogue.history.erasures | {request.name})

    def _find_repeated(self) -> ErasureRequest | None:
        forgotten = {request.name: request for request in forgotten_erasures(self.lookup.state, self.lookup.catalogue)}
        if self.order.repeats and self.order.repeats not in forgotten:
            remedy = f"give one of {', '.join(forgotten)}" if forgotten else "leave --repeat out"
            raise UsageError(f"the agent has not forgotten an erasure called {self.order.repeats!r}", remedy=remedy)
        return forgotten.get(self.order.repeats)

    def _add_patient(self, number: int, answer: Answer) -> list[Upload]:
        """Exclude a patient, and return the uploads that must be withdrawn for them."""
        lookup, order = self.lookup, self.order
        exclusion = self._build_exclusion(answer.id)
        self.people |= lookup.export.listed(exclusion.patients)
        self.image_count += len(lookup.export.pixels(exclusion.patients))
        is_doubtful = any(doubt != SPELLING_USED for doubt in answer.doubts)
        is_accepted = UNKNOWN_ID in order.options and bool(is_doubtful or order.repeats)
        is_seen = answer.is_seen or lookup.export.numbers(exclusion.patients)  # also under another spelling
        exclusion = exclusion._replace(has_evidence=bool(is_seen or is_accepted))
        is_new = self._is_new(answer, exclusion)
        if is_new:
            self._request.patients |= exclusion.named
            lookup.catalogue.exclusions.append(exclusion)
        if not exclusion.has_evidence:
            self.unseen.append(number)
            return []
        findings = [lookup.find(exclusion.named, exclusion.patients)]
        findings += [] if OTHER_PERSON in order.options else answer.other_spellings
        # An earlier request has listed whatever might hold the patient, and later uploads were made without them.
        is_first = is_new and not order.repeats
        holders = list[Upload]()
        for finding in findings:
            uploads = lookup.uploads if is_first and is_doubtful else finding.uploads
            holders += [upload for upload in uploads if is_first or upload.uses]
            self._request.models.update(fit.name for fit in finding.personalised_models if is_new and fit.is_stored)
        return holders

    def _is_new(self, answer: Answer, exclusion: Exclusion) -> bool:
        """Whether the order says more of a patient than an earlier erasure has."""
        options = {option for erasure in answer.erasures for option in erasure.options}
        has_new_option = UNKNOWN_ID in self.order.options and UNKNOWN_ID not in options
        recorded = {request.name for request in self.lookup.requests}  # a killed command may have left no request
        is_covered = any(
            earlier.erasure in recorded
            and earlier.patients >= exclusion.patients
            and earlier.joins >= exclusion.joins
            and earlier.has_evidence >= exclusion.has_evidence
            for earlier in self.lookup.exclusions(answer.id)
        )
        return bool(self.order.repeats) or has_new_option or not is_covered

    def _build_exclusion(self, patient: str) -> Exclusion:
        """Begin with the ID's patients, and with those who have left the data and had one of their images."""
        lookup, export = self.lookup, self.lookup.export
        named = lookup.digests(patient)
        patients = export.enrol(named, lookup.keys(patient), lookup.unused_pixels(named) | self._read_images())
        for pixels in export.pixels(patients):
            former = {holder for holder in export.holders(pixels) - patients if not export.listed([holder])}
            if former and not export.has_one_colour(pixels):
                patients |= former
        joins = OTHER_PERSON not in self.order.options
        return Exclusion(self._request.name, frozenset(named), export.reach(patients, joins=joins), joins)

    def _read_images(self) -> set[str]:
        export = self.lookup.export
        images = set[str]()
        for number, file in enumerate(self.order.images, 1):
            pixels = export.catalogue.digest(export.files.read_pixels(file))
            if not (pixels in export.by_pixels or export.holders(pixels)):
                problem = "was never in the data" if pixels else "cannot be read"
                raise DataError(f"image {number} of --image {problem}", remedy="give a file as it was exported")
            images.add(pixels)
        return images
