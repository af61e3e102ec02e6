"""Follows the releases in a folder: new versions take over, and revoked ones end."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from datavector.errors import DataVectorError, UsageError
from datavector.release import CONFIRMATION, CURRENT, DESCRIPTION, MODEL, SIGNATURE
from datavector.release.predict import Model
from datavector.release.prevalence import Frequencies
from datavector.serving.metrics import CONFIRMED, LOOKED
from datavector.serving.model_pool import Models, Served
from datavector.serving.status_overview import OVERVIEW, read_usual
from datavector.utils.console import print_line

FOLLOW_SECONDS = 0.5
REFUSED_SECONDS = 30  # until a refused release is read again, unless it is signed anew
RELEASES_OF_STORE = "releases"  # the folder in an aggregator's store
EXPECTED = (
    f"expected there: {MODEL}, the link {CURRENT} of `datavector release fetch --watch`, or {RELEASES_OF_STORE}/ of an "
    "aggregator's store"
)


class Followed(NamedTuple):
    """A folder, and when its release and its frequencies last changed: with new trials it gets new thresholds.

    A release has changed when it was signed, if signatures count: the signature is written last.
    """

    folder: Path
    renewed: int
    frequencies: int

    @classmethod
    def at(cls, folder: Path, frequencies: Path, *, signed: bool) -> Followed:
        names = (SIGNATURE, DESCRIPTION) if signed else (DESCRIPTION,)
        last = next((path for name in names if (path := folder / name).is_file()), folder / MODEL)
        told = frequencies.stat().st_mtime_ns if frequencies.is_file() else 0
        return cls(folder, last.stat().st_mtime_ns, told)


class Folder:
    """A folder whose releases answer as long as they lie there.

    Args:
        path: a release; a folder that `datavector release fetch --watch` keeps; or the store of an aggregator.
        ca: as for `Model.open`.
        frequencies: as for `Frequencies.find`.
    """

    def __init__(self, path: Path, ca: Path | None, frequencies: Path | None = None) -> None:
        if not path.is_dir():
            raise UsageError(f"{path} is no folder", remedy="give a release, or the store of an aggregator")
        self._is_store = False
        self._path = path
        self._ca = ca
        self._frequencies = frequencies
        self._held: dict[str, tuple[Followed, Served]] = {}  # by link
        self._refused: dict[str, tuple[Followed, float]] = {}  # by link, with the time of the refusal
        self._said: dict[str, str] = {}  # what the log was told last, by link

    async def look(self, models: Models) -> None:
        """Ends what is gone from the folder, and lets what is new take over.

        Raises:
            DataVectorError: the folder itself is a release, and is refused at the first look.
        """
        try:
            found = self._found()
        except OSError as error:  # which does not say that a release is revoked
            self._say("", f"{self._path} cannot be read ({error.strerror}), and its models go on answering")
            return
        for link in self._held.keys() - found.keys():
            self._end(link, models, "was revoked" if link else f"lacks its {MODEL}")
        for link, release in found.items():
            if self._is_due(link, release):
                await self._load(link, release, models)
            if link in self._held and not self._held[link][0].folder.is_dir():
                self._end(link, models, "was revoked")
        LOOKED.set_to_current_time()
        models.confirmed = self._confirmed()
        models.usual = read_usual(self._path.parent) if self._is_store else ""
        if models.confirmed:
            for name in models.served:
                CONFIRMED.labels(name).set(models.confirmed.timestamp())
        if not self._said:
            self._say("", f"{self._path} has no release yet{'' if self._is_store else f'; {EXPECTED}'}")

    def _is_due(self, link: str, release: Followed) -> bool:
        """True for a release that is new, or was refused a while ago."""
        if link in self._held and self._held[link][0] == release:
            return False
        refused, when = self._refused.get(link, (None, 0.0))
        return refused != release or time.monotonic() > when + REFUSED_SECONDS

    async def _load(self, link: str, release: Followed, models: Models) -> None:
        """Lets a release take over. The one before answers meanwhile, and on if the new one cannot be opened."""
        try:
            model = await asyncio.to_thread(Model.open, release.folder, self._ca)
        except DataVectorError as error:
            if not (link or self._said):  # nothing else can come
                raise
            self._refused[link] = release, time.monotonic()
            self._say(link, f"{release.folder.name} is not served: {error}")
            return
        name = model.version.rpartition("-")[0] or model.version if link in ("", CURRENT) else link
        if link in self._held and self._held[link][1].name != name:
            self._end(link, models, f"was replaced by {model.version}")
        here, note = None, ""
        try:
            here = Frequencies.find(self._path / link, self._frequencies, model.classes)
        except UsageError as error:
            if self._frequencies and link in ("", CURRENT) and not self._said:  # the server has just started with them
                raise
            note = f", but does not say what is probable here: {error}"
        self._held[link] = release, Served(name, release.folder, model, here)
        models.take_over(self._held[link][1])
        print_line(f"{model.version} {model.runtime.description}")
        version = model.version  # a callback that held the model would keep it in memory after its end
        model.runtime.on_fallback = lambda description: print_line(f"{version} {description}")
        self._say(link, f"{name}: {model.version} answers{note}")

    def _end(self, link: str, models: Models, reason: str) -> None:
        _, served = self._held.pop(link)
        models.end(served.name, reason)
        with suppress(KeyError):
            CONFIRMED.remove(served.name)
        self._say(link, f"{served.name}: {served.version} is gone from {self._path}, and answers no more")

    def _found(self) -> dict[str, Followed]:
        """The releases that should answer, by the link that leads to them; that of a single release is empty."""
        if (self._path / MODEL).is_file():
            return {"": self._release("")}
        if not self._is_store and (self._path / RELEASES_OF_STORE).is_dir():
            self._is_store, self._path = True, self._path / RELEASES_OF_STORE
        found = {}
        for link in self._path.iterdir():
            if link.is_symlink() and link.is_dir() and (self._is_store or link.name == CURRENT):
                found[link.name] = self._release(link.name)
        return found

    def _release(self, link: str) -> Followed:
        path = self._path / link
        folder = self._path / path.readlink() if link else path
        return Followed.at(folder, self._frequencies or Frequencies.find_beside(path), signed=self._ca is not None)

    def _confirmed(self) -> datetime | None:
        """The time when the aggregation site last confirmed these releases; None if nothing says so.

        That is when an aggregator was last at work with its store, or when `release fetch --watch` last reached it.
        """
        with suppress(OSError, ValueError, KeyError, TypeError):
            if self._is_store:
                return datetime.fromtimestamp((self._path.parent / OVERVIEW).stat().st_mtime, UTC)
            return datetime.fromisoformat(json.loads((self._path / CONFIRMATION).read_bytes())["confirmed"])
        return datetime.now(UTC) if self._is_store else None  # an aggregator before 0.3.0 does not say more

    def _say(self, link: str, text: str) -> None:
        if self._said.get(link) != text:
            print_line(text)
        self._said[link] = text
