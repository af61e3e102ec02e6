"""Waiting for a GPU that another program fills or holds."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import TypeVar

from agent.runtime import Agent
from datavector.errors import GpuBusy, Interrupted

logger = logging.getLogger(__name__)

PAUSES_SECONDS = (1.0, 5.0, 15.0, 60.0)  # Longer waits are left to the next poll, which also learns of revocations.

Result = TypeVar("Result")


def retry_while_gpu_busy(
    agent: Agent, activity: str, work: Callable[[], Result], pauses: Iterable[float] = PAUSES_SECONDS
) -> Result:
    """Call `work`, and again after each of the `pauses` as long as it raises GpuBusy.

    Args:
        activity: what the log calls the work.
    Raises:
        GpuBusy: the attempt after the last pause has failed too.
        Interrupted: the agent is stopped.
    """
    from datavector.training.device import release_gpu_memory

    for seconds in pauses:
        try:
            return work()
        except GpuBusy as error:
            logger.warning("%s waits for the GPU, and tries again in %g s: %s", activity, seconds, str(error))
        release_gpu_memory()
        if agent.stop.wait(seconds):
            raise Interrupted("stopped while waiting for the GPU", remedy="start it again to go on")
    return work()
