"""Counts how many times in a row a training had to restart because the hospital excluded one of its images.

If patients keep withdrawing consent, the training may never finish. After MAX_RESTARTS restarts, the agent warns the
hospital, and tells the aggregator not to wait for this training.
"""

import logging

from agent.state_folder import StateFolder
from datavector.utils.fs import atomic_write

logger = logging.getLogger(__name__)

MAX_RESTARTS = 3


def record_restart(state: StateFolder) -> None:
    count = _count(state) + 1
    with atomic_write(state.restarts) as file:
        file.write(str(count).encode())
    logger.warning("the training starts from the beginning, because some of its images are excluded")
    if count >= MAX_RESTARTS:
        logger.warning(
            "exclusions have restarted the training %d times in a row, so it may never end; if your rules allow it, "
            "apply objections in batches, with time for a whole training between them",
            count,
        )


def is_starved(state: StateFolder) -> bool:
    """Whether exclusions have restarted the training so often in a row that it may never finish."""
    return _count(state) >= MAX_RESTARTS


def reset_restarts(state: StateFolder) -> None:
    state.restarts.unlink(missing_ok=True)


def _count(state: StateFolder) -> int:
    try:
        return int(state.restarts.read_bytes())
    except OSError, ValueError:
        return 0
