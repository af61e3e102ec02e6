"""Waiting for a GPU that another program fills or holds."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import TypeVar

from agent.runtime import Agent
from datavector.errors import DataVectorError, GpuBusy, Interrupted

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
        DataVectorError: the work fails although the GPU is idle, so waiting cannot help.
        Interrupted: the agent is stopped.
    """
    from datavector.training.device import are_gpus_idle, release_gpu_memory

    was_idle = False
    for seconds in pauses:
        try:
            return work()
        except GpuBusy as error:
            problem, remedy = error.message, error.remedy  # not the error, whose traceback holds GPU memory
        release_gpu_memory()
        is_idle = are_gpus_idle(agent.settings.training)
        if is_idle and was_idle:  # the first time, another program may just have ended
            raise DataVectorError(
                f"{activity} fails on a GPU that is otherwise idle: {problem}",
                remedy=f"{remedy}; or set training.device = 'cpu' (--device cpu)",
            )
        was_idle = is_idle
        logger.warning("%s waits for the GPU, and tries again in %g s: %s; %s", activity, seconds, problem, remedy)
        if agent.stop.wait(seconds):
            raise Interrupted("stopped while waiting for the GPU", remedy="start it again to go on")
    return work()
