"""Tests for files that do not take an I/O error for a missing file.

`Path.exists`, `is_file`, `is_dir` and `glob` hide every error. On a failing disk or a stale mount, a withdrawal, a
revocation or a manifest would then seem not to exist. `make check` therefore allows only these functions.
"""

import errno
import fnmatch
import os
import stat
from pathlib import Path

_MISSING_ERRNOS = {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}


def exists(path: Path) -> bool:
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path) or 0)


def glob(folder: Path, pattern: str) -> list[Path]:
    """Return the paths that match a pattern without `**`. Forbidden folders, such as `lost+found`, are skipped."""
    paths = [folder]
    for part in pattern.split("/"):
        paths = [path / name for path in paths for name in fnmatch.filter(_names(path), part)]
    return paths


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # no file can have that name
        return None
    except OSError as error:
        if error.errno not in _MISSING_ERRNOS:
            raise
        return None


def _names(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)  # noqa: PTH208  only the names are matched
    except OSError as error:
        if error.errno not in _MISSING_ERRNOS and error.errno != errno.EACCES:
            raise
        return []
