"""Hot reloading of renewed certificate files, such as those of a mounted Kubernetes Secret."""

import logging
import threading
from collections.abc import Callable
from pathlib import Path

from datavector.errors import DataVectorError
from datavector.pki.certificate import CertificateReport, Credentials, read_credentials

logger = logging.getLogger(__name__)


class ReloadableCredentials:
    """TLS credentials that follow changes to their files. Thread-safe. The initial files must be valid.

    Args:
        validate: called with each new certificate; raises DataVectorError to reject it, e.g. for another hospital.

    Attributes:
        current: the most recent valid credentials.
    """

    def __init__(self, certificate: Path, key: Path, ca: Path, validate: Callable[[CertificateReport], None]) -> None:
        self._paths = (certificate, key, ca)
        self._validate = validate
        self._lock = threading.Lock()
        self._file_stamps = self._stat_files()
        self._last_error = ""  # why the files on disk are rejected; empty if they are in use
        self.current = self._load()

    def reload(self) -> bool:
        """Reload the files if they have changed. If they are invalid, log why and keep the previous credentials.

        Returns:
            True if `current` was replaced.
        """
        with self._lock:
            stamps = self._stat_files()
            if stamps == self._file_stamps and not self._last_error:
                return False
            self._file_stamps = stamps  # set before reading, so that a change during the read is noticed next time
            try:
                self.current = self._load()
            except DataVectorError as error:
                # Log once, but retry on every call: the certificate may not be valid yet.
                if error.message != self._last_error:
                    self._last_error = error.message  # without the remedy, which may contain the current time
                    logger.error("renewed certificate files are not used, the previous ones stay in use: %s", error)
                return False
            self._last_error = ""
            return True

    def _load(self) -> Credentials:
        credentials = read_credentials(*self._paths)
        self._validate(credentials.report)
        return credentials

    def _stat_files(self) -> tuple[tuple[int, int, int] | None, ...]:
        return tuple(_file_stamp(path) for path in self._paths)


def _file_stamp(path: Path) -> tuple[int, int, int] | None:
    """Return mtime, size and inode, one of which changes with the file or with a symlink on its path."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
