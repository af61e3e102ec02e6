"""Whether images have patient IDs, which decides what a report may say about patients.

An image without an ID is split and counted alone. Other images of its patient may then be in the training split.
"""

from collections.abc import Iterable
from enum import StrEnum


class PatientIds(StrEnum):
    """Which images of a dataset have a patient ID. The values are stored, and are in `release.json`."""

    ALL = "all"
    SOME = "some"
    NONE = "none"
    UNKNOWN = "unknown"  # not reported

    @classmethod
    def from_ids(cls, patients: Iterable[str]) -> PatientIds:
        """Classify a dataset by the patient ID of each image, "" for none."""
        return cls.combine(cls.ALL if patient else cls.NONE for patient in patients)

    @classmethod
    def combine(cls, datasets: Iterable[PatientIds]) -> PatientIds:
        """Classify the union of several datasets."""
        kinds = set(datasets)
        if not kinds or cls.UNKNOWN in kinds:
            return cls.UNKNOWN
        return kinds.pop() if len(kinds) == 1 else cls.SOME

    def noun(self, unit: str) -> str:
        """Return the noun for what evaluation results count. A "sample" is a patient, or an image without an ID.

        Args:
            unit: what the model classifies: "image" or "case".
        """
        return {PatientIds.ALL: "patient", PatientIds.NONE: unit}.get(self, "sample")
