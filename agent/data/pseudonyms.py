"""Tracks how patient IDs change when the hospital exports its data again, perhaps with new pseudonyms.

The consent checks and the training history both use this code, so that they agree on each patient's current ID.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class Pseudonyms(NamedTuple):
    """Maps earlier patient IDs to current ones. A hospital may assign new IDs whenever it exports its images.

    Attributes:
        followed: maps the earlier ID to the current ID, for each patient with an image in both exports.
        are_new: whether the hospital seems to have assigned new IDs. If so, an earlier ID that is not in `followed` may
            belong to another patient now.
    """

    followed: Mapping[str, str]
    are_new: bool
    have_most_changed: bool

    @classmethod
    def of(cls, images: Iterable[tuple[str, str]]) -> Pseudonyms:
        """Build the map of earlier to current patient IDs.

        `images` has one (earlier ID, current ID) pair per image that is in both the earlier and the current data. If an
        earlier ID has several current IDs, the last one wins.
        """
        followed = dict(images)
        changed = {old: new for old, new in followed.items() if old != new}
        have_most_changed = 2 * len(changed) > len(followed)
        # Whether one patient's old ID now belongs to another patient. That happens, for example, if patients are
        # numbered consecutively and one is removed.
        has_passed_on = not changed.keys().isdisjoint(changed.values())
        return cls(followed, have_most_changed or has_passed_on, have_most_changed)

    def current(self, patient: str) -> str:
        """Return the current ID of the patient who had the ID `patient` earlier; "" if that cannot be determined."""
        return self.followed.get(patient, "" if self.are_new else patient)
