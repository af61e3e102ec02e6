"""The receiver's deny list. While the list cannot be read, everybody is denied."""

from __future__ import annotations

import logging
import time
from pathlib import Path

from aggregator.store.deny_list import SERIAL, explain_unclear, read_list
from datavector.errors import ConfigError, Denied
from datavector.pki.certificate import CertificateReport

log = logging.getLogger(__name__)

SETTLED_SECONDS = 2.0  # after which a file that is written in place is taken to be whole


class DenyList:
    """A file of hospitals, readers and certificates that are denied. It is read again when it changes.

    Nobody leaves the list while a line is unclear, since that line may mean anybody. The same holds while the file is
    being written.

    Attributes:
        entries: the entries as last read: see `Denials`.
        trouble: the fault of the list, as a sentence; empty if it has none.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._state: tuple[int, int, int] | None = None  # inode, size and time of the file that was read last
        self.entries: frozenset[str] = frozenset()
        self.trouble = ""

    def names(self, peer: CertificateReport) -> bool:
        """True if the list has a certificate or its bearer.

        Raises:
            Denied: the list cannot be read. A lost mount must not let anyone back in.
        """
        if not self.look():
            raise Denied("the aggregator cannot tell whom to deny", remedy="ask the aggregation site")
        certificate = {f"{SERIAL}{peer.serial}", peer.fingerprint, peer.thumbprint}
        return bool(self.entries & {peer.identity.name, *certificate})

    def require_clear(self) -> None:
        """Raises ConfigError if the list is there, but cannot be read or has an unclear line.

        An unclear line could let in somebody whom it means.
        """
        self.look()
        if self.trouble and self._path.exists():  # a start waits for a list that is not there
            raise ConfigError(self.trouble, remedy=f"correct {self._path}")

    def look(self) -> bool:
        """Reads the list again if it has changed. Returns False if it cannot be read."""
        try:
            status = self._path.stat()
            state = (status.st_ino, status.st_size, status.st_mtime_ns)
            if state != self._state:
                found, same_file = read_list(self._path), self._state is not None and self._state[0] == state[0]
                writing = same_file and 0 <= time.time() - status.st_mtime < SETTLED_SECONDS
                self.entries = found.entries | (self.entries if found.unclear or writing else frozenset())
                self._state = self._state if writing else state  # so that it is read again
                self._say(explain_unclear(found.unclear) if found.unclear else "")
        except (OSError, ValueError) as error:
            self._state = None
            self._say(f"the deny list {self._path} cannot be read, so everybody is denied: {error}")
        return self._state is not None

    def _say(self, trouble: str) -> None:
        if trouble and trouble != self.trouble:
            log.error("%s", trouble)
        self.trouble = trouble
