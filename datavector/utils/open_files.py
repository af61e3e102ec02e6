"""The limit on a process's open files, which connections and memory-mapped files count against."""

import resource
from contextlib import suppress

MACOS_OPEN_MAX = 10_240  # macOS may reject more, although its hard limit is infinite


def raise_open_file_limit() -> int:
    """Raise the soft limit, which is 256 on macOS and often 1,024 on Linux, as far as the system allows. Return it."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, max(soft_limit, MACOS_OPEN_MAX)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
            return limit
    return soft_limit
