"""The agent's one loop: poll, run the tasks that are due, sleep.

No task waits for the training hours, the GPU or a retry. So while the aggregator answers, the agent learns of a
revocation within its polling interval, unless it is computing or transferring. `tasks` has the tasks.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext, suppress

from agent.downloads.releases import fetched_releases
from agent.participant.failures import RETRYABLE_ERRORS, TRANSIENT_ERRORS, Activity, Retry, Task
from agent.participant.polling import poll_aggregator, repeat_withdrawals
from agent.participant.tasks import NotTrained, Participant
from agent.training.finetune import is_share_outage
from agent.training.retraining import delete_retraining_files
from datavector.errors import (
    AlreadyWithdrawn,
    CertificateError,
    DataError,
    DataVectorError,
    GpuBusy,
    Interrupted,
    NotFound,
    TryAgain,
)
from datavector.wire.causes import Cause
from datavector.wire.poll_reply import PollReply

logger = logging.getLogger(__name__)

DEFAULT_POLL_SECONDS = 60.0  # until the aggregator has named its interval
MAX_GPU_RETRIES = 4  # of an evaluation or a retraining with --once


class Loop:
    """Runs a participant's tasks, and decides what follows when one fails."""

    def __init__(self, participant: Participant, *, once: bool) -> None:
        self._participant = participant
        self._agent = participant.agent
        self._once = once
        self._is_first_start = participant.visitor is None and not participant.is_idle
        self._retries: dict[Activity, Retry] = {}
        self._reply: PollReply | None = None
        self._poll_seconds = DEFAULT_POLL_SECONDS

    def is_ready(self) -> bool:
        """The readiness probe. Standing by after a withdrawal is no failure."""
        return self._agent.prepared or not self._is_first_start

    def run(self) -> None:
        """Run until the agent is stopped; with `once`, until one poll's tasks are done."""
        participant = self._participant
        polls = not self._is_first_start  # the preflight checks come first, and explain a wrong setting better
        while True:
            # 1. Poll, which acts on revocations.
            self._reply = None
            participant.outcome = "none"
            if polls:
                self._attempt(Task(Activity.POLL, self._poll))
            # 2. Run the tasks that are due.
            visitor = participant.visitor
            for task in participant.tasks(self._reply):
                self._attempt(task)
            with suppress(OSError):
                self._agent.state.visit_weights.unlink(missing_ok=True)
            if visitor:
                self._agent.metrics.visits.labels(participant.outcome).inc()
            # 3. Sleep, unless a new vector may have changed the aggregator's answer.
            if participant.visitor and participant.visitor is not visitor:
                self._is_first_start = False
                self._retries.clear()
            elif self._once and not self._has_unfinished_work():
                self._finish()
                return
            elif polls:
                self._sleep()
            polls = True

    def _poll(self) -> None:
        agent = self._agent
        participant = self._participant
        if agent.settings.offline_dir and participant.visitor is None:  # a bundle's poll must follow its vector
            return
        causes = (retry.cause for activity, retry in reversed(self._retries.items()) if activity is not Activity.POLL)
        limits = participant.limits(failure=next(causes, ""))
        agent.client.retries_while_busy = self._once
        is_about_to_train = participant.vector is None and not participant.is_idle  # that needs no connection
        with agent.client.single_attempts() if is_about_to_train else nullcontext():
            try:
                reply = poll_aggregator(agent, participant.policy_name, limits, participant.images_read_for)
            except RETRYABLE_ERRORS:
                repeat_withdrawals(agent)  # the aggregator may accept these even so
                raise
            repeat_withdrawals(agent)
        self._poll_seconds = reply.poll_seconds or DEFAULT_POLL_SECONDS
        participant.observe(reply)
        self._reply = reply

    def _sleep(self) -> None:
        """Free the GPU's memory, and sleep until the next poll or retry. Raise Interrupted if the agent is stopped."""
        from datavector.training.device import release_gpu_memory

        release_gpu_memory()
        retries = self._retries.values()
        seconds = min([self._poll_seconds, *(retry.seconds_left for retry in retries if retry.seconds_left > 0)])
        logger.debug("poll outcome: %s; next poll in %g s", self._participant.outcome, seconds)
        if self._agent.stop.wait(seconds):
            awaited = "the GPU" if any(retry.cause is Cause.GPU for retry in retries) else "a newer release"
            awaited = "the hours of training" if self._participant.is_paused else awaited
            raise Interrupted(f"stopped while waiting for {awaited}", remedy="start it again to go on")
        for retry in retries:
            retry.seconds_left -= seconds

    # --- With `once`

    def _has_unfinished_work(self) -> bool:
        """The first training waits for its hours and the GPU without a limit, and other work briefly for the GPU."""
        failures = [retry.failures for retry in self._retries.values() if retry.cause is Cause.GPU]
        if self._participant.visitor is None:
            return self._participant.is_paused or bool(failures)
        return self._reply is not None and any(count <= MAX_GPU_RETRIES for count in failures)

    def _finish(self) -> None:
        reply = self._reply
        visitor = self._participant.visitor
        if reply is None or visitor is None:
            return
        if not (self._retries or (reply.version and self._agent.settings.evaluation.enabled)):
            logger.info(visitor.IDLE_MESSAGE)
        if (self._retries or self._agent.declined_retraining) and not self._agent.settings.offline_dir:
            self._attempt(Task(Activity.POLL, self._poll))  # tells the aggregator why

    # --- Failures

    def _attempt(self, task: Task) -> None:
        """Run a task unless it is backing off. An unforeseen error, such as a CUDA fault, needs a new process."""
        agent = self._agent
        retry = self._retries.get(task.activity)
        if retry is None or retry.subject != task.subject:
            retry = Retry(task.subject)
        if retry.seconds_left > 0 and task.activity is not Activity.POLL:
            return
        try:
            task.run()
        except Interrupted:
            if agent.stop.is_set():
                raise
            self._participant.is_paused = task.activity is Activity.CONTRIBUTION  # the training hours have ended
            self._is_first_start = False
        except AlreadyWithdrawn as error:
            delete_retraining_files(agent)
            if self._once:
                raise
            logger.warning("standing by: idle after withdrawal: %s", error)
            self._is_first_start = False
            self._retries.clear()
            self._participant.stand_by()
        except (DataVectorError, OSError) as error:
            self._retries[task.activity] = retry
            self._back_off(task.activity, retry, error)
            return
        self._retries.pop(task.activity, None)
        agent.status.clear(task.activity.name)

    def _back_off(self, activity: Activity, retry: Retry, error: Exception) -> None:
        """Log a task's error and schedule the next attempt, or raise the error."""
        name, preface = activity.value
        if isinstance(error, GpuBusy):
            error = self._diagnose_gpu(name, retry, error)
        retry.record(error)
        if self._is_fatal(activity, error):
            if activity is Activity.CONTRIBUTION:
                self._poll_before_exit()
            raise error
        if activity in (Activity.POLL, Activity.EVALUATION):
            self._participant.outcome = "failed"
        elif activity is Activity.CONTRIBUTION and not isinstance(error, GpuBusy):
            self._is_first_start = False
            if not isinstance(error, TRANSIENT_ERRORS) or isinstance(error, NotFound):
                self._participant.start_over()

        level = logging.WARNING
        if isinstance(error, GpuBusy) and (not self._once or self._has_unfinished_work()):
            preface = f"{name} waits for the GPU, and tries again in {retry.seconds_left:g} s"
        elif isinstance(error, CertificateError):
            preface = "waiting for another certificate"
            level = logging.ERROR
        elif isinstance(error, DataError) and activity is not Activity.SCAN:
            preface = "waiting for the images"
        elif activity is Activity.POLL and self._participant.visitor:
            _, preface = Activity.EVALUATION.value
        message = f"{error.message}: {error.remedy}" if isinstance(error, NotTrained) else f"{preface}: {error}"
        self._agent.status.update(activity.name, message, level)

    def _poll_before_exit(self) -> None:
        """Ask what is revoked, which an agent that fails at every start would otherwise never learn."""
        with suppress(DataVectorError, OSError), self._agent.client.single_attempts():
            if fetched_releases(self._agent.state):
                self._poll()

    def _is_fatal(self, activity: Activity, error: Exception) -> bool:
        """Whether an error ends the agent, because somebody waits to see it: with `once`, or at the first start."""
        if isinstance(error, GpuBusy | NotTrained):
            return False
        if not self._once:
            is_transient = is_share_outage(error) or isinstance(error, CertificateError | TryAgain)
            may_pass = self._agent.prepared and is_transient
            return self._is_first_start and activity is Activity.CONTRIBUTION and not may_pass
        if activity is Activity.RETRAINING:
            return is_share_outage(error) or isinstance(error, OSError)
        return activity is Activity.CONTRIBUTION or not isinstance(error, RETRYABLE_ERRORS)

    def _diagnose_gpu(self, name: str, retry: Retry, error: GpuBusy) -> DataVectorError:
        """Replace the error after two failures on an idle GPU. At the first, a program may just have ended."""
        from datavector.training.device import are_gpus_idle, release_gpu_memory

        error.__traceback__ = error.__cause__ = error.__context__ = None  # their frames hold GPU memory
        release_gpu_memory()
        was_idle = retry.was_gpu_idle
        retry.was_gpu_idle = are_gpus_idle(self._agent.settings.training)
        if not (was_idle and retry.was_gpu_idle):
            return error
        return DataVectorError(
            f"{name} fails on a GPU that is otherwise idle: {error.message}",
            remedy=f"{error.remedy}; or set training.device = 'cpu' (--device cpu)",
        )
