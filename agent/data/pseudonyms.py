"""Follows patients' IDs from one export to the next. The roster and the training history both go by this rule."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class Pseudonyms(NamedTuple):
    """The map from earlier patient IDs to present ones.

    Attributes:
        followed: the present ID of each patient with a recognised image.
        are_new: whether IDs were given out anew, so that one which cannot be followed may be another patient's now.
    """

    followed: Mapping[str, str]
    are_new: bool

    @classmethod
    def of(cls, images: Iterable[tuple[str, str]]) -> Pseudonyms:
        """Build the map from the earlier and the present patient of each recognised image. A later image wins."""
        followed = dict(images)
        changed = {old: new for old, new in followed.items() if old != new}
        have_most_changed = 2 * len(changed) > len(followed)
        has_passed_on = not changed.keys().isdisjoint(changed.values())  # as running numbers do
        return cls(followed, are_new=have_most_changed or has_passed_on)

    def current(self, patient: str) -> str:
        """Return a patient's present ID; "" if it is unknown."""
        return self.followed.get(patient, "" if self.are_new else patient)
