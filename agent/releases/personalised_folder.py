"""The folder `personalised` in an agent's state folder, which `serve` follows.

    current             a link to the model to serve: one of the next two
    RELEASE/            the aggregator's served release
    RELEASE.DIGEST/     the personalised model
    signer.crt          the certificate of the agent's signing key

Only the agent adds models. Whoever learns of a revocation first removes them: the agent, `withdraw`, or a server.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from datavector.errors import ReleaseError, TryAgain
from datavector.release import CURRENT_LINK
from datavector.release.lineage import read_description
from datavector.release.personalised import is_personalised, release_of
from datavector.utils.fs import locked, replace_symlink

logger = logging.getLogger(__name__)


class PersonalisedFolder:
    """The models in that folder, which need not exist."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.current = root / CURRENT_LINK
        self._lock = root / ".lock"

    @property
    def served(self) -> str:
        """The version that `current` links to; "" if there is none."""
        with suppress(OSError):
            return self.current.resolve(strict=True).name
        return ""

    def releases(self) -> set[str]:
        """The aggregator's versions of which anything is here."""
        return {release_of(_version_in(folder)) for folder in self._folders()}

    def switch_to(self, version: str) -> None:
        """Serve a complete model, and erase all others but its release."""
        with locked(self._lock):
            if not (self.root / version).is_dir():
                raise TryAgain(f"{version} was removed meanwhile", remedy="the next release takes its place")
            replace_symlink(self.current, version)
        self._erase(lambda folder: folder.name not in (version, release_of(version)))

    def erase_revoked(self, releases: Collection[str]) -> None:
        self._erase(lambda folder: release_of(_version_in(folder)) in releases, "its release is revoked")

    def erase_withdrawn(self, vectors: Collection[tuple[str, str]]) -> None:
        """Erase the models with the network of one of these vectors, each a base model's digest and a SHA-256."""

        def has_network(folder: Path) -> bool:
            try:
                description = read_description(folder)
            except (ReleaseError, OSError):  # it is incomplete, and may have one
                return True
            return (description["base"]["digest"], description["personalised"]["vector"]) in vectors

        if vectors:
            reason = "this hospital's vector is withdrawn"
            self._erase(lambda folder: is_personalised(_version_in(folder)) and has_network(folder), reason)

    def _folders(self) -> list[Path]:
        return [path for path in self.root.glob("*") if path.is_dir() and not path.is_symlink()]

    def _erase(self, is_due: Callable[[Path], bool], reason: str = "") -> None:
        for folder in filter(is_due, self._folders()):
            with locked(self._lock):  # or the link could just have moved to a successor
                if folder.name == self.served:
                    self.current.unlink()
                    logger.warning("%s is no longer served, and is erased: %s", folder.name, reason)
                shutil.rmtree(folder, ignore_errors=True)  # the next poll erases any remains


def _version_in(folder: Path) -> str:
    """An incomplete model's folder is hidden, as in .VERSION.partial."""
    return folder.stem.removeprefix(".") if folder.name.startswith(".") else folder.name
