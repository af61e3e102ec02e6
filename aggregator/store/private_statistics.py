"""The guest book: what guests have left in the store, and every look that they have had.

visits/<body>/                the files of a merged network:
    frame.npy                       the frame in which guests sum its features: length, then centre
    guests/<hospital>.<hex>.json    the sums of a guest, and the SHA-256 of its report
looks/<hospital>.json         the looks of a guest, for ever: its guarantee must hold for all of them together
"""

from __future__ import annotations

import json
from collections.abc import Container
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from aggregator.resources.version import Visit
from datavector.head.private_statistics import Frame, Guests, GuestSums
from datavector.utils.fs import atomic_write, fsync, write_json


class Look(NamedTuple):
    """A guest's look: digest of the base model, SHA-256 of the report, and the noise in its sums."""

    base_digest: str
    sha256: str
    noise: int


class GuestBook:
    """The files of guests in a store, whose folder is `root`."""

    def __init__(self, root: Path) -> None:
        self._visits = root / "visits"
        self._looks = root / "looks"

    def frame(self, body: str) -> Frame | None:
        """The frame of a merged network; None if it has none yet, or the file is damaged."""
        try:
            length, *centre = np.load(self._visits / body / "frame.npy", allow_pickle=False)
        except (FileNotFoundError, ValueError, EOFError):
            return None
        return Frame(np.array(centre), float(length))

    def save_frame(self, body: str, frame: Frame) -> None:
        with atomic_write(self._visits / body / "frame.npy") as file:
            np.save(file, np.insert(frame.centre, 0, frame.length))

    def add(self, body: str, hospital: str, look: Look, sums: GuestSums) -> None:
        """Keeps the sums of a look at a merged network. The look comes first: what was sent counts in any case."""
        if look not in (known := self.looks(hospital)):
            self._looks.mkdir(mode=0o700, exist_ok=True)
            write_json(self._looks / f"{hospital}.json", [*known, look], mode=0o600)
        folder = self._visits / body / "guests"
        folder.mkdir(exist_ok=True)
        content = {"counts": sums.counts.tolist(), "sums": sums.sums.tolist(), "noise": sums.noise}
        write_json(folder / f"{hospital}.{look.sha256}.json", content, mode=0o600)

    def guests(self, body: str, withdrawn: Container[str] = ()) -> dict[str, Visit]:
        """The looks at a merged network whose sums are here, by hospital.

        Args:
            withdrawn: digests of reports that do not count.
        """
        found = {}
        for path in (self._visits / body / "guests").glob("*.json"):
            hospital, _, sha256 = path.stem.rpartition(".")
            if (digest := f"sha256:{sha256}") not in withdrawn:
                found[hospital] = Visit(digest, datetime.fromtimestamp(path.stat().st_mtime, UTC))
        return found

    def read(self, body: str, digests: dict[str, str]) -> Guests:
        """The frame of a merged network, and guests' sums of its features.

        Args:
            digests: of their reports, by hospital.
        Raises:
            FileNotFoundError: sums are gone.
        """
        found = {}
        for hospital, digest in digests.items():
            path = self._visits / body / "guests" / f"{hospital}.{digest.removeprefix('sha256:')}.json"
            if not (content := _read(path)):
                path.unlink(missing_ok=True)
                raise FileNotFoundError(f"the sums of the guest {hospital!r} are lost; it may send them again")
            found[hospital] = GuestSums(np.array(content["counts"]), np.array(content["sums"]), content["noise"])
        return Guests(self.frame(body), found)

    def looks(self, hospital: str) -> tuple[Look, ...]:
        """All looks that a guest has ever had, also those whose sums are gone."""
        return tuple(Look(*each) for each in _read(self._looks / f"{hospital}.json") or ())

    def names(self) -> frozenset[str]:
        """All guests there ever were."""
        return frozenset(path.stem for path in self._looks.glob("*.json"))

    def erase(self, hospital: str, digests: Container[str]) -> None:
        """Removes sums that a guest has left, by the digests of its reports. Its looks stay noted."""
        for path in self._visits.glob(f"*/guests/{hospital}.*.json"):
            if f"sha256:{path.stem.rpartition('.')[2]}" in digests:
                path.unlink(missing_ok=True)
                fsync(path.parent)


def _read(path: Path) -> Any:
    """The content of a JSON file; None if it is absent or damaged."""
    try:
        return json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return None
