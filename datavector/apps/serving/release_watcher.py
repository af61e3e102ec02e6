"""Polls a folder of releases: loads new versions, and unloads revoked ones.

The aggregator keeps its releases in its store, with one symbolic link per model to the version to serve. It revokes a
version by removing it, for example when a hospital withdraws its contribution.

The links are set by `aggregator.control.publishing`, or by `agent.releases.watch` on a server that downloads releases.

Tests: tests/datavector/apps/serving/test_serving.py, tests/datavector/release/graph/test_onnx_session.py.
"""

import asyncio
import errno
import json
import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import NamedTuple

from datavector.apps.serving.metrics import CONFIRMED, LAST_POLL
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.errors import DataVectorError, UsageError
from datavector.inference.predict import Model
from datavector.inference.prevalence import Prevalence
from datavector.release import (
    CHECKSUMS_FILE,
    CONFIRMATION_FILE,
    CURRENT_LINK,
    MODEL_FILE,
    SIGNATURE_FILE,
)
from datavector.release.graph.gpu_check import GpuFailed
from datavector.release.personalised import SIGNER_FILE
from datavector.release.rejections import REJECTED_FOLDER, read_rejection
from datavector.release.signature import Trust
from datavector.release.states import home_of, list_homes, newest_state
from datavector.status.overview import OVERVIEW_FILE, read_default_model
from datavector.utils.paths import exists, is_dir, is_file

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.5
RELOAD_RETRY_SECONDS = 30  # a release that failed to load is tried again after this, or as soon as it changes
RELEASES_OF_STORE = "releases"  # the folder in an aggregator's store
EXPECTED_LAYOUT = (
    f"expected there: {MODEL_FILE}, the link {CURRENT_LINK} of `datavector release fetch --watch`, "
    f"or {RELEASES_OF_STORE}/ of an "
    "aggregator's store"
)


class ReleaseSnapshot(NamedTuple):
    """A release folder with modification times, to detect that another release has taken its place.

    The release's time is that of its signature, or else of its checksums, which are written after the other files.
    """

    folder: Path
    release_mtime_ns: int
    prevalence_mtime_ns: int

    @classmethod
    def read(cls, folder: Path, prevalence: Path | None, *, signed: bool) -> ReleaseSnapshot:
        names = (SIGNATURE_FILE, CHECKSUMS_FILE) if signed else (CHECKSUMS_FILE,)
        last_written = next((path for name in names if is_file(path := folder / name)), folder / MODEL_FILE)
        prevalence_mtime_ns = prevalence.stat().st_mtime_ns if prevalence and is_file(prevalence) else 0
        return cls(folder, last_written.stat().st_mtime_ns, prevalence_mtime_ns)


class ReleaseWatcher:
    """Keeps the served models in step with the releases in a folder.

    Releases are identified by the name of the symbolic link to them; if `path` is itself a release, that name is "".

    Args:
        path: a release, a folder that `datavector release fetch --watch` maintains, or an aggregator's store.
        ca: who must have signed the releases; None skips verification.
        prevalence: a file with the local number of patients in each class.
        agent_folder: the folder `personalised` with the hospital's rejections, if the releases may be elsewhere.
    """

    def __init__(
        self, path: Path, ca: Trust | None, prevalence: Path | None = None, agent_folder: Path | None = None
    ) -> None:
        if not is_dir(path):
            raise UsageError(f"{path} is no folder", remedy="give a release, or the store of an aggregator")
        self._is_store = False
        self._path = path
        self._ca = ca
        self._prevalence = prevalence
        self._agent_folders = {agent_folder} if agent_folder else set()
        self._loaded: dict[str, tuple[ReleaseSnapshot, ServedModel]] = {}  # by link
        self._failed: dict[str, tuple[ReleaseSnapshot, float]] = {}  # by link, with the time of the failure
        self._last_messages: dict[str, str] = {}  # by link; empty until something is logged, which marks startup

    async def poll(self, models: ModelPool) -> None:
        """Poll once: unload the releases that are gone, and load new or changed ones.

        Raises:
            DataVectorError: the folder is a single release, and cannot be loaded at the first poll.
        """
        was_detached = models.is_detached
        models.is_detached = self._is_detached()
        if models.is_detached and not was_detached:
            logger.error("%s is a mount of a deleted folder, and gets no more releases; restart the server", self._path)
        # Before the scan: when contact returns, revoked releases are removed first, and the rest is confirmed then.
        confirmed = self._confirmed()
        try:
            releases = self._scan()
        except OSError as error:  # an unreadable folder does not mean that its releases were revoked
            self._log_once("", f"{self._path} cannot be read ({error.strerror})", logging.WARNING)
            self._apply_rejections(models, [])
            return
        self._apply_rejections(models, [release.folder for release in releases.values()] or self._unlinked_folders())
        if models.rejection:
            releases = {}
        reason = "is gone" if models.is_detached else "was revoked"
        for link in self._loaded.keys() - releases.keys():
            self._unload(link, models, reason if link else f"lacks its {MODEL_FILE}")
        for link, release in releases.items():
            if self._needs_loading(link, release):
                await self._load(link, release, models)
            with suppress(OSError):
                if link in self._failed and self._failed[link][0] == release and self._has_ended(link):
                    self._unload(link, models, "has ended before its successor could be loaded")
        LAST_POLL.set_to_current_time()
        models.confirmed = self._confirmed() if self._is_store else confirmed  # the scan detects a store
        models.is_followed = _has_any(self._path, CONFIRMATION_FILE)
        models.default_name = read_default_model(self._path.parent) if self._is_store else ""
        if models.confirmed:
            for name in models.served:
                CONFIRMED.labels(name).set(models.confirmed.timestamp())
        if not self._last_messages:
            hint = "" if self._is_store else f"; {EXPECTED_LAYOUT}"
            self._log_once("", f"{self._path} has no release yet{hint}", logging.INFO)

    def _has_ended(self, link: str) -> bool:
        return link in self._loaded and _is_gone(newest_state(home_of(self._loaded[link][0].folder)))

    def _apply_rejections(self, models: ModelPool, folders: Sequence[Path]) -> None:
        """Serve nothing while the hospital rejects one of these releases, or the loaded one."""
        folders = [*map(home_of, (*folders, *(release.folder for release, _ in self._loaded.values())))]
        # These are remembered, so that a folder that has become unreadable rejects.
        self._agent_folders |= {
            folder.parent for folder in folders if _has_any(folder.parent, SIGNER_FILE, REJECTED_FOLDER)
        }
        rejections = (
            f"this hospital has rejected {folder.name}: {reason}"
            for folder, agent_folder in product(folders, self._agent_folders)
            if (reason := read_rejection(agent_folder, folder.name))
        )
        models.rejection = next(rejections, "")
        if models.rejection:
            for link in [*self._loaded]:
                self._unload(link, models, "was taken out of service")
            self._log_once(CURRENT_LINK, f"nothing is served, because {models.rejection}", logging.ERROR)

    def _unlinked_folders(self) -> list[Path]:
        """Return the releases in a folder without a link. The agent removes the link when it rejects a release."""
        with suppress(OSError):
            return [home for home in sorted(list_homes(self._path)) if is_file(newest_state(home) / CHECKSUMS_FILE)]
        return []

    def has_unconfirmed_releases(self, since: datetime) -> bool:
        """Return whether the folder may have releases that the aggregator has not confirmed since that time."""
        with suppress(OSError):
            if not self._scan():
                return False
        confirmed = self._confirmed()
        return confirmed is None or confirmed < since

    def _is_detached(self) -> bool:
        """Return whether the folder is a mount of one that was deleted, as a Pod's `subPath` is after a restore."""
        try:
            return self._path.stat().st_nlink == 0 and not any(self._path.iterdir())  # some file systems count no links
        except OSError as error:
            return error.errno == errno.ESTALE

    def _needs_loading(self, link: str, release: ReleaseSnapshot) -> bool:
        """Return whether a release is new, has changed, or is due for another attempt after a failure."""
        if link in self._loaded and self._loaded[link][0] == release:
            return False
        failed, failed_at = self._failed.get(link, (None, 0.0))
        return failed != release or time.monotonic() > failed_at + RELOAD_RETRY_SECONDS

    async def _load(self, link: str, release: ReleaseSnapshot, models: ModelPool) -> None:
        """Load a release. The previous version is served meanwhile, and stays if loading fails."""
        try:
            model = await asyncio.to_thread(Model.open, release.folder, self._ca)
        except DataVectorError as error:
            if not (link or self._last_messages):  # at startup, with `path` itself the release: nothing can replace it
                raise
            self._failed[link] = release, time.monotonic()
            models.has_gpu_failed_at_load |= isinstance(error, GpuFailed)
            self._log_once(link, f"{release.folder.name} is not served: {error}", logging.ERROR)
            return
        name = link
        if link in ("", CURRENT_LINK):
            name = model.version.rpartition("-")[0] or model.version  # the version "brain-1" is served as "brain"
        if link in self._loaded and self._loaded[link][1].name != name:
            self._unload(link, models, f"was replaced by {model.version}")
        prevalence = None
        note = ""
        try:
            prevalence = Prevalence.read(self._prevalence).matched_to(model.classes) if self._prevalence else None
        except UsageError as error:
            if link in ("", CURRENT_LINK) and not self._last_messages:  # at startup
                raise
            note = f", but without prevalence adjustment: {error}"
        self._loaded[link] = release, ServedModel(name, release.folder, model, prevalence)
        models.activate(self._loaded[link][1])
        if not model.runtime.gpu_failure:  # the runtime has warned of that
            logger.info("%s %s", model.version, model.runtime.description)
        version = model.version  # a callback that held the model would keep it in memory after unloading
        model.runtime.on_fallback = lambda description: logger.warning("%s %s", version, description)
        self._log_once(link, f"{name}: {model.version} is served{note}", logging.WARNING if note else logging.INFO)

    def _unload(self, link: str, models: ModelPool, reason: str) -> None:
        _, served = self._loaded.pop(link)
        models.unload(served.name, reason)
        with suppress(KeyError):
            CONFIRMED.remove(served.name)
        event = "is rejected" if models.rejection else f"is gone from {self._path}"
        self._log_once(link, f"{served.name}: {served.version} {event}, and is no longer served", logging.WARNING)

    def _scan(self) -> dict[str, ReleaseSnapshot]:
        """Return the releases that should be served, by link name. One whose path does not exist is gone."""
        releases = {}
        for link in self._links():
            with suppress(FileNotFoundError, NotADirectoryError):
                releases[link] = self._snapshot(link)
        return releases

    def _links(self) -> list[str]:
        if _is_gone(self._path):
            return []
        if exists(self._path / MODEL_FILE):
            return [""]
        if not self._is_store and is_dir(self._path / RELEASES_OF_STORE):
            self._is_store = True
            self._path = self._path / RELEASES_OF_STORE
        links = (entry.name for entry in os.scandir(self._path) if entry.is_symlink())
        return [link for link in links if self._is_store or link == CURRENT_LINK]

    def _snapshot(self, link: str) -> ReleaseSnapshot:
        path = self._path / link
        folder = self._path / path.readlink() if link else path.resolve()  # the path may be a link too
        return ReleaseSnapshot.read(folder, self._prevalence, signed=self._ca is not None)

    def _confirmed(self) -> datetime | None:
        """Return when the aggregator last confirmed that these releases are valid; None if that is unknown.

        That is the aggregator's last heartbeat in its store, or the last contact of `release fetch --watch`.
        """
        with suppress(OSError, ValueError, KeyError, TypeError):
            if self._is_store:
                return datetime.fromtimestamp((self._path.parent / OVERVIEW_FILE).stat().st_mtime, UTC)
            return datetime.fromisoformat(json.loads((self._path / CONFIRMATION_FILE).read_bytes())["confirmed"])
        return None

    def _log_once(self, link: str, text: str, level: int) -> None:
        """Log a message, unless it is the same as the last one about this link."""
        if self._last_messages.get(link) != text:
            logger.log(level, "%s", text)
        self._last_messages[link] = text


def _has_any(folder: Path, *names: str) -> bool:
    return any(os.path.lexists(folder / name) for name in names)


def _is_gone(path: Path) -> bool:
    """Unlike `exists`, raise for a loop of links too, which is no revocation."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return True
    return False
