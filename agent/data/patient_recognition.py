"""Recognises the patients of earlier trainings by their images, under whatever pseudonyms they have now."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from enum import Enum, auto
from typing import NamedTuple

from agent.data.pseudonyms import Pseudonyms
from datavector.data import ImageRecord
from datavector.data.image_identity import short_digest

MAX_OWNERS = 2  # two patients with one image may be one who was exported twice; more share a blank or a placeholder
MIN_RECOGNISED_FRACTION = 0.2  # of the current patients; fewer do not show that the others have kept their IDs


class Use(NamedTuple):
    """That a training has used an image: the digests of its pixels, and of its patient's ID or ""."""

    pixels: str
    patient: str


class Role(Enum):
    """What a patient was in earlier trainings."""

    TRAINED = auto()
    TWIN = auto()  # has only images that were trained on, but perhaps as another patient's
    HELD_OUT = auto()
    UNKNOWN = auto()


def uses_of(records: Iterable[ImageRecord]) -> set[Use]:
    return {Use(pixels, _patient_digest(record)) for record in records for pixels in record.pixels}


def group_by_patient(records: Iterable[ImageRecord]) -> Iterable[Sequence[ImageRecord]]:
    """Without an ID, a file or a case counts as a patient."""
    by_patient = defaultdict[object, list[ImageRecord]](list)
    for record in records:
        by_patient[record.group or record.path].append(record)
    return by_patient.values()


class Recognition:
    """Compares earlier uses with the hospital's current, identified records.

    Attributes:
        trained, held_out: the uses, with the IDs that their patients have now.
        patients: by role, each patient's records.
        vanished_fraction: of the trained images, those that are gone without a trace of their patient.
    """

    def __init__(self, trained: Set[Use], held_out: Set[Use], records: Iterable[ImageRecord]) -> None:
        self._owners = defaultdict[str, list[str]](list)
        patient_uses = [(patient, uses_of(patient)) for patient in group_by_patient(records)]
        for _, uses in patient_uses:
            for use in uses:
                self._owners[use.pixels].append(use.patient)
        self._trained_pixels = {use.pixels for use in trained}
        self._held_out_pixels = {use.pixels for use in held_out}
        self._shared = {pixels for pixels, owners in self._owners.items() if len(owners) > MAX_OWNERS}
        self._shared |= self._trained_pixels & self._held_out_pixels

        # If a patient's images disagree about the present ID, the trained ones decide.
        owners = self._find_owners(held_out) | self._find_owners(trained)
        pseudonyms = Pseudonyms.of((use.patient, owner) for use, owner in owners.items() if use.patient)
        self.trained = _with_current_ids(trained, owners, pseudonyms)
        self.held_out = _with_current_ids(held_out, owners, pseudonyms)
        self._trained_ids = {use.patient for use in self.trained} - {""}
        self._held_out_ids = {use.patient for use in self.held_out} - {""}
        self.patients: dict[Role, list[Sequence[ImageRecord]]] = {role: [] for role in Role}
        for patient, uses in patient_uses:
            self.patients[self._role(_patient_digest(patient[0]), {use.pixels for use in uses})].append(patient)
        self.vanished_fraction = self._find_vanished_fraction()

    def records(self, *roles: Role) -> list[ImageRecord]:
        return [record for role in roles for patient in self.patients[role] for record in patient]

    def _role(self, patient: str, pixels: set[str]) -> Role:
        distinctive = pixels - self._shared
        if patient in self._trained_ids or distinctive & self._trained_pixels:
            return Role.TRAINED
        if pixels and pixels <= self._trained_pixels:
            return Role.TWIN
        if patient in self._held_out_ids or distinctive & self._held_out_pixels:
            return Role.HELD_OUT
        return Role.UNKNOWN

    def _find_owners(self, uses: Set[Use]) -> dict[Use, str]:
        """Return the present patient of each image that is neither gone nor shared."""
        owners = dict[Use, str]()
        for use in sorted(uses):
            if use.pixels in self._owners and use.pixels not in self._shared:
                candidates = self._owners[use.pixels]
                owners[use] = use.patient if use.patient in candidates else candidates[0]
        return owners

    def _find_vanished_fraction(self) -> float:
        """An image does not count while its patient's ID holds, as in an export of the last twelve months.

        After new pseudonyms, the uses that cannot be followed have no ID any more.
        """
        distinctive = self._owners.keys() - self._shared
        recognised = {use.patient for use in self.trained if use.pixels in distinctive} - {""}
        do_ids_hold = len(recognised) >= MIN_RECOGNISED_FRACTION * sum(map(len, self.patients.values()))
        traceable = self._trained_ids if do_ids_hold else recognised
        vanished = {use.pixels for use in self.trained if use.patient not in traceable} - self._owners.keys()
        return len(vanished) / max(1, len(self._trained_pixels))


def _with_current_ids(uses: Set[Use], owners: Mapping[Use, str], pseudonyms: Pseudonyms) -> set[Use]:
    """Give each use its present owner. Images that are gone, or shared, follow their patient's others."""
    return {Use(use.pixels, owners.get(use, pseudonyms.current(use.patient))) for use in uses}


def _patient_digest(record: ImageRecord) -> str:
    return record.group and short_digest(record.group)
