"""The receiver's deny list. It fails closed: while the file is unreadable, every caller is denied."""

import logging
import time
from pathlib import Path
from typing import NamedTuple

from aggregator.store.deny_list import SERIAL_TAG, describe_invalid_lines, read_deny_list
from datavector.errors import ConfigError, Denied
from datavector.pki.certificate import CertificateReport
from datavector.utils.paths import exists

logger = logging.getLogger(__name__)

# A file that is edited in place counts as complete once it has been unchanged for this long.
WRITE_SETTLE_SECONDS = 2.0


class _FileVersion(NamedTuple):
    inode: int
    size: int
    mtime_ns: int


class DenyList:
    """A file of denied hospitals, read-only clients and certificates, which is reloaded when it changes.

    No entry is dropped while the file has an invalid line, because that line might be a mistyped entry, nor while the
    file is being written.

    Attributes:
        entries: The normalized entries: see `ParsedDenyList`.
        problem: What is wrong with the file, as a message. Empty if nothing is.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._loaded_version: _FileVersion | None = None
        self.entries: frozenset[str] = frozenset()
        self.problem = ""

    def denies(self, peer: CertificateReport) -> bool:
        """Return True if the list names a certificate or its holder.

        Raises:
            Denied: The list is unreadable. Otherwise an unmounted volume would admit the denied callers again.
        """
        if not self.reload():
            raise Denied("the aggregator cannot read its deny list", remedy="contact the aggregator's administrator")
        identifiers = {peer.identity.name, f"{SERIAL_TAG}{peer.serial}", peer.fingerprint, peer.thumbprint}
        return bool(self.entries & identifiers)

    def require_valid(self) -> None:
        """Raise ConfigError if the file exists but is unreadable or has an invalid line.

        An invalid line could admit the caller that it was meant to deny.
        """
        self.reload()
        if self.problem and exists(self._path):  # at startup, the receiver waits for a missing file
            raise ConfigError(self.problem, remedy=f"correct {self._path}")

    def reload(self) -> bool:
        """Read the file if it has changed. Return False if it is unreadable."""
        try:
            stat = self._path.stat()
            version = _FileVersion(stat.st_ino, stat.st_size, stat.st_mtime_ns)
            if version != self._loaded_version:
                self._load(version, stat.st_mtime)
        except (OSError, ValueError) as error:
            self._loaded_version = None
            self._set_problem(f"the deny list {self._path} cannot be read, so all callers are denied: {error}")
        return self._loaded_version is not None

    def _load(self, version: _FileVersion, mtime: float) -> None:
        parsed = read_deny_list(self._path)
        is_same_file = self._loaded_version is not None and self._loaded_version.inode == version.inode
        is_being_written = is_same_file and 0 <= time.time() - mtime < WRITE_SETTLE_SECONDS
        if parsed.invalid_lines or is_being_written:
            self.entries |= parsed.entries
        else:
            self.entries = parsed.entries
        if not is_being_written:  # otherwise the next `reload` reads the file again
            self._loaded_version = version
            logger.debug("loaded the deny list %s: %d entries", self._path, len(self.entries))
        self._set_problem(describe_invalid_lines(parsed.invalid_lines) if parsed.invalid_lines else "")

    def _set_problem(self, problem: str) -> None:
        """Set `problem`, and log each new one once."""
        if problem and problem != self.problem:
            logger.error("%s", problem)
        self.problem = problem
