"""Uses renewed certificate files without a restart, such as those of a mounted Kubernetes Secret."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from pathlib import Path

from datavector.errors import DataVectorError
from datavector.pki.certificate import CertificateReport, Credentials, read_credentials

log = logging.getLogger(__name__)


class Renewable:
    """The credentials in three files, which may change. They must be usable at first. Threads may share an object.

    Args:
        demand: called with each new certificate; raises an error if it is a wrong one, such as another hospital's.
    Attributes:
        current: the newest credentials that could be used.
    """

    def __init__(self, certificate: Path, key: Path, ca: Path, demand: Callable[[CertificateReport], None]) -> None:
        self._paths = (certificate, key, ca)
        self._demand = demand
        self._lock = threading.Lock()
        self._seen = self._look()
        self._refused = ""  # the error for which the newest files are not used
        self.current = self._read()

    def renew(self) -> bool:
        """Reads the files again if they have changed. If they cannot be used, logs why and keeps the old credentials.

        Returns:
            True if `current` is new.
        """
        with self._lock:
            found = self._look()
            if found == self._seen and not self._refused:
                return False
            self._seen = found  # set before the files are read, so that a change while reading is noticed next time
            try:
                self.current = self._read()
            except DataVectorError as error:
                if error.message != self._refused:  # log once, but try each time: the certificate may not be valid yet
                    self._refused = error.message  # the remedy may have the time
                    log.error("renewed certificate files are not used, those before them stay in use: %s", error)
                return False
            self._refused = ""
            return True

    def _read(self) -> Credentials:
        credentials = read_credentials(*self._paths)
        self._demand(credentials.report)
        return credentials

    def _look(self) -> tuple[tuple[int, int, int] | None, ...]:
        return tuple(_state(path) for path in self._paths)


def _state(path: Path) -> tuple[int, int, int] | None:
    """Time, size and inode of a file: one differs if the file, or a symbolic link on its path, has changed."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
