"""Recognises the patients of earlier trainings by their images' pixels, even if their IDs have changed since."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from enum import Enum, auto
from typing import NamedTuple

from agent.data.pseudonyms import Pseudonyms
from datavector.data import ImageRecord
from datavector.data.image_identity import short_digest

# The most patient IDs that may share an image before it is treated as a blank or a placeholder, which identifies
# nobody. Two are allowed, because one person may have been exported under two IDs.
MAX_OWNERS = 2
# The agent assumes that the old patient IDs are still valid if it recognises at least this fraction of the current
# patients by their training images. Below that, the hospital may have changed all IDs.
MIN_RECOGNISED_FRACTION = 0.2


class Use(NamedTuple):
    """One image that an earlier training used or held out.

    `pixels` is the digest of its pixels, and `patient` is the digest of its patient's ID, or "" if it has no ID.
    """

    pixels: str
    patient: str


class Role(Enum):
    """How a current patient was used in earlier trainings: trained on, held out for testing, or not seen."""

    TRAINED = auto()
    # All of this patient's images are identical to training images, but are not unique to this patient (blanks, for
    # example). So it is unclear whether this patient was trained on.
    TWIN = auto()
    HELD_OUT = auto()
    UNKNOWN = auto()


def uses_of(records: Iterable[ImageRecord]) -> set[Use]:
    return {Use(pixels, _patient_digest(record)) for record in records for pixels in record.pixels}


def group_by_patient(records: Iterable[ImageRecord]) -> Iterable[Sequence[ImageRecord]]:
    """Group the records by patient ID. A file or a case that has no patient ID counts as a patient of its own."""
    by_patient = defaultdict[object, list[ImageRecord]](list)
    for record in records:
        by_patient[record.group or record.path].append(record)
    return by_patient.values()


class Recognition:
    """Finds out which of the hospital's current patients were trained on, or held out for testing, in the past.

    `records` is the hospital's current data, and must include pixel digests.

    Attributes:
        trained, held_out: the earlier training images and test images, each with its patient's current ID.
        patients: the current patients, grouped by `Role`. Each patient is a list of `ImageRecord`s.
        vanished_fraction: the fraction of the earlier training images that are gone from the data, and whose patients
            the agent can no longer recognise by another image or by their ID.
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

        # Map old patient IDs to current ones. One old ID's images may now be spread over several IDs, and then
        # `Pseudonyms.of` keeps the last. So add `trained` to `owners` last, to prefer an ID that has training images.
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
        """Map each earlier image to the ID of the patient who has it now.

        Skip images that are gone. Also skip images that cannot identify a patient, such as a blank that many share.
        """
        owners = dict[Use, str]()
        for use in sorted(uses):
            if use.pixels in self._owners and use.pixels not in self._shared:
                candidates = self._owners[use.pixels]
                owners[use] = use.patient if use.patient in candidates else candidates[0]
        return owners

    def _find_vanished_fraction(self) -> float:
        """Return the fraction of earlier training images that are gone, and whose patients can no longer be recognised.

        A patient is recognised if one of their training images is still in the data. If such patients make up at least
        MIN_RECOGNISED_FRACTION of the current ones, the old IDs are trusted, and an ID alone is enough for recognition.
        """
        distinctive = self._owners.keys() - self._shared
        recognised = {use.patient for use in self.trained if use.pixels in distinctive} - {""}
        do_ids_hold = len(recognised) >= MIN_RECOGNISED_FRACTION * sum(map(len, self.patients.values()))
        traceable = self._trained_ids if do_ids_hold else recognised
        vanished = {use.pixels for use in self.trained if use.patient not in traceable} - self._owners.keys()
        return len(vanished) / max(1, len(self._trained_pixels))


def _with_current_ids(uses: Set[Use], owners: Mapping[Use, str], pseudonyms: Pseudonyms) -> set[Use]:
    """Return `uses` with each image's old patient ID replaced by the current one.

    Look the image up in `owners`. If it is not there, translate its old patient ID with `pseudonyms`.
    """
    return {Use(use.pixels, owners.get(use, pseudonyms.current(use.patient))) for use in uses}


def _patient_digest(record: ImageRecord) -> str:
    return record.group and short_digest(record.group)
