"""The agent's main loop: poll the aggregator, run the tasks that are due, sleep.

A task that has to wait, for example for a free GPU, returns to the loop instead of blocking. The loop keeps polling
meanwhile, so that the agent soon learns if a released model is revoked. It does not poll while a task is running.

`agent.main` starts the loop. Next, `tasks` defines the tasks, and `failures` the reaction to each error.

Tests: tests/agent/test_main.py, tests/agent/participant/test_recovery.py,
tests/agent/histories/test_agent_histories.py.
"""

import logging
from contextlib import nullcontext, suppress
from functools import partial

from agent.consent.deletion import delete_scratch_folders
from agent.consent.errors import ConsentUnknown, RosterOutdated
from agent.consent.mounts import restart_renews_mounts
from agent.consent.restarts import is_starved
from agent.data.training_history import has_ever_delivered
from agent.participant.failures import Activity, NotTrained, Reaction, Retry, Task, find_rule
from agent.participant.phases import Participating, Paused, StandingBy, Starting, Uploading
from agent.participant.polling import poll_aggregator
from agent.participant.tasks import Participant
from agent.patient.scheduling import RETRYABLE_ERRORS, keep_deadlines, repeat_withdrawals
from agent.releases.revocation import check_held_models
from agent.training.retraining import delete_retraining_files
from agent.transport.erasure_request import read_erasures
from datavector.errors import (
    AlreadyWithdrawn,
    BaseModelError,
    CertificateError,
    DataError,
    DataVectorError,
    GpuBusy,
    Interrupted,
    UnknownSetting,
)
from datavector.wire.causes import Cause
from datavector.wire.poll_reply import PollReply

logger = logging.getLogger(__name__)

DEFAULT_POLL_SECONDS = 60.0  # the polling interval until a reply from the aggregator sets another
# Failures of these tasks are not reported to the aggregator, because no other hospital waits for them.
UNREPORTED = (Activity.POLL, Activity.ERASURE, Activity.JUDGEMENT, Activity.PERSONALISATION)


class Loop:
    """Runs the agent's tasks in rounds, and applies `failures.RULES` when a task fails."""

    def __init__(self, participant: Participant, *, once: bool) -> None:
        self._participant = participant
        self._agent = participant.agent
        self._once = once
        self._retries: dict[Activity, Retry] = {}
        self._reply: PollReply | None = None
        self._poll_seconds = DEFAULT_POLL_SECONDS

    def is_ready(self) -> bool:
        """Answer the readiness probe: the agent is ready once its preflight checks have passed.

        An agent that is idle because its hospital has withdrawn also counts as ready, since nothing is wrong with it.
        """
        return not isinstance(self._participant.phase, Starting)

    def run(self) -> None:
        """Run until the agent is stopped. With `once`, return as soon as the work that is due now is done."""
        participant = self._participant
        check_held_models(self._agent)
        # At startup, skip the first poll, so that the preflight checks run first. If a setting is wrong, their error
        # message is more helpful than that of a failed poll.
        polls = self.is_ready()
        while True:
            # 1. Poll the aggregator, and send it the erasures that it lacks.
            participant.outcome = "none"
            self._poll_and_erase(polls=polls)
            # 2. Run the tasks that are due.
            was_participating = isinstance(participant.phase, Participating)
            has_contributed = False
            must_report_first = False
            for task in participant.tasks(self._reply):
                if task.activity is Activity.CONTRIBUTION and not polls and is_starved(self._agent.state):
                    # The training keeps restarting because images lose consent, and may never finish. Poll before
                    # training again, to tell the aggregator not to wait for this hospital.
                    must_report_first = True
                    break
                self._attempt(task)
                if task.activity is Activity.CONTRIBUTION:
                    has_contributed = isinstance(participant.phase, Participating)
            with suppress(OSError):
                self._agent.state.evaluation_weights.unlink(missing_ok=True)
                delete_scratch_folders(self._agent.state)
            if was_participating:
                self._agent.metrics.polls.labels(participant.outcome).inc()
            # 3. Sleep until the next poll. Skip the sleep if the training and upload have just finished
            # (`has_contributed`), because the aggregator may now have new work.
            if has_contributed:
                self._retries.clear()
            elif self._once and not (must_report_first or self._has_unfinished_work()):
                self._finish()
                return
            elif polls:
                self._sleep()
            polls = True

    def _poll_and_erase(self, *, polls: bool = True) -> None:
        """Poll the aggregator if `polls` is set. Erasures go on even without a reply."""
        self._reply = None
        if polls:
            self._attempt(Task(Activity.POLL, self._poll))
        self._attempt(Task(Activity.ERASURE, partial(keep_deadlines, self._agent)))

    def _poll(self) -> None:
        agent = self._agent
        participant = self._participant
        if agent.settings.offline_dir and not isinstance(participant.phase, Participating | StandingBy):
            # An offline agent writes its requests to a folder, and the aggregator later handles them in order. A poll
            # written before the vector's upload would be answered without that vector. So poll only when no
            # upload is due.
            return
        causes = (retry.cause for activity, retry in reversed(self._retries.items()) if activity not in UNREPORTED)
        limits = participant.limits(failure=next(filter(None, causes), ""))
        agent.client.retries_while_busy = self._once
        # In these three phases, keep retrying until the aggregator is reachable. In the others, try only once, because
        # the agent can train without the aggregator.
        needs_connection = isinstance(participant.phase, Uploading | Participating | StandingBy)
        with nullcontext() if needs_connection else agent.client.single_attempts():
            try:
                reply = poll_aggregator(
                    agent, participant.policy_name, limits, participant.images_read_for, can_train=participant.can_train
                )
            except RETRYABLE_ERRORS:
                # Even though the poll failed, try to send any pending requests to withdraw this hospital's uploads.
                repeat_withdrawals(agent)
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
            awaited = "the hours of training" if isinstance(self._participant.phase, Paused) else awaited
            raise Interrupted(f"stopped while waiting for {awaited}", remedy="start it again to go on")
        for retry in retries:
            retry.seconds_left -= seconds

    # --- Ending a run with --once

    def _has_unfinished_work(self) -> bool:
        phase = self._participant.phase
        # In this phase, the work comes from the poll's reply. If the poll failed, there is nothing to do.
        if isinstance(phase, Participating) and self._reply is None:
            return False
        is_retrying = any(retry.reaction in (Reaction.RETRY, Reaction.START_OVER) for retry in self._retries.values())
        return is_retrying or isinstance(phase, Paused)

    def _finish(self) -> None:
        """End a run with --once: tell the aggregator what was left undone, and raise the first failed task's error."""
        phase = self._participant.phase
        settings = self._agent.settings
        errors = [retry.error for retry in self._retries.values() if retry.error]
        if self._reply and isinstance(phase, Participating):
            if not (self._retries or (self._reply.version and settings.evaluation.enabled)):
                logger.info("there is no new release to evaluate")
            if (self._retries or phase.declined_retraining) and not settings.offline_dir:
                self._poll_and_erase()
        for request in read_erasures(self._agent.state.ledger):
            if request.awaits_aggregator:
                logger.warning("the aggregator has NOT confirmed %s: run the agent again", request)
        if errors:
            raise errors[0]

    # --- Failures

    def _attempt(self, task: Task) -> None:
        """Run a task, and react to the error if it fails. Skip the task if it is still pausing after a failure.

        A poll is never skipped. Only DataVectorError and OSError are caught. Any other error, such as a CUDA fault,
        ends the agent, because recovery may need a new process.
        """
        retry = self._retries.get(task.activity)
        if retry is None or retry.subject != task.subject:
            retry = Retry(task.subject)
        if retry.seconds_left > 0 and task.activity is not Activity.POLL:
            return
        self._retries.pop(task.activity, None)
        try:
            task.run()
        except (DataVectorError, OSError) as error:
            if isinstance(error, Interrupted) and self._agent.stop.is_set():
                raise
            self._react(task.activity, retry, error)
        else:
            self._agent.status.clear(task.activity.name)

    def _react(self, activity: Activity, retry: Retry, error: Exception) -> None:
        """Handle a task's error. `failures.RULES` decides whether the agent retries, waits or exits, for example."""
        if isinstance(error, GpuBusy):
            error = self._diagnose_gpu(activity.value[0], retry, error)
        if isinstance(error, AlreadyWithdrawn):
            delete_retraining_files(self._agent)
            # The upload was withdrawn, either because the hospital has left or because a patient's data were erased. If
            # an erasure was requested after the agent chose its images, handle the error as RosterOutdated, which makes
            # the agent start over and choose its images again.
            if self._participant.has_new_erasure:
                error = RosterOutdated("an erasure has withdrawn what was being sent", remedy="starting again")
        if retry.needs_new_mounts(error) and restart_renews_mounts():
            logger.warning("exiting, so that a restart of the container mounts the images again")
            retry.record(error, Reaction.EXIT)
        else:
            retry.record(error, self._choose_reaction(activity, error))
        match retry.reaction:
            case Reaction.PAUSE:
                self._participant.pause()
            case Reaction.STAND_BY:
                logger.warning("standing by: idle after withdrawal: %s", error)
                self._retries.clear()
                self._participant.stand_by()
            case Reaction.EXIT:
                # Before exiting, ask whether any model stored here has been revoked. The failed task may have kept the
                # agent from polling for hours.
                check_held_models(self._agent)
                if isinstance(error, AlreadyWithdrawn):
                    self._replace_withdrawn_model()
                elif isinstance(error, DataError | UnknownSetting | BaseModelError) and activity not in UNREPORTED:
                    self._poll_despite(activity, retry)
                raise error
            case Reaction.START_OVER:
                self._retries = {Activity.CONTRIBUTION: retry}
                self._participant.start_over()
                self._report(activity, retry, error)
            case _:
                self._retries[activity] = retry
                self._report(activity, retry, error)

    def _choose_reaction(self, activity: Activity, error: Exception) -> Reaction:
        rule = find_rule(activity, error)
        if self._once:
            return rule.once
        # `member` is the reaction for a hospital that has uploaded before, and `newcomer` for one that has not. If they
        # are the same, skip `has_ever_delivered`: it reads the upload log, which may be what caused the error.
        if rule.member is rule.newcomer:
            return rule.member
        return rule.member if has_ever_delivered(self._agent.state) else rule.newcomer

    def _report(self, activity: Activity, retry: Retry, error: Exception) -> None:
        """Log an error that does not end the agent. Skip the message if it repeats this task's previous message.

        A failed poll or evaluation is also counted in the metrics.
        """
        if retry.cause and activity in (Activity.POLL, Activity.EVALUATION):
            self._participant.outcome = "failed"
        name, preface = activity.value
        level = logging.WARNING
        if not retry.cause:
            preface = f"{name} is interrupted"
        elif isinstance(error, GpuBusy) and retry.reaction is Reaction.RETRY:
            preface = f"{name} waits for the GPU, and tries again in {retry.seconds_left:g} s"
        elif isinstance(error, CertificateError):
            preface = "waiting for another certificate"
            level = logging.ERROR
        elif isinstance(error, DataError) and activity is not Activity.SCAN:
            preface = "waiting for the images"
        elif activity is Activity.POLL and isinstance(self._participant.phase, Participating):
            _, preface = Activity.EVALUATION.value
        message = f"{error.message}: {error.remedy}" if isinstance(error, NotTrained) else f"{preface}: {error}"
        if isinstance(error, ConsentUnknown):
            message += "; until then consent cannot be checked, so nothing is sent"
        self._agent.status.update(activity.name, message, level)

    def _poll_despite(self, activity: Activity, retry: Retry) -> None:
        """Poll before a member exits for its data or settings. An erasure, or a restored aggregator, may wait."""
        self._retries[activity] = retry
        with suppress(DataVectorError, OSError), self._agent.client.single_attempts():
            if has_ever_delivered(self._agent.state):
                self._poll()
                keep_deadlines(self._agent)

    def _replace_withdrawn_model(self) -> None:
        """Install the shared released model, because the hospital's withdrawal has deleted its personalised model.

        Call this only before exiting. An agent that keeps running does the same in its main loop.
        """
        self._participant.stand_by()
        with suppress(DataVectorError, OSError), self._agent.client.single_attempts():
            for task in self._participant.personalisation():
                task.run()

    def _diagnose_gpu(self, name: str, retry: Retry, error: GpuBusy) -> DataVectorError:
        """Return `error` if the GPU may just be busy, or a new error if waiting for the GPU cannot help.

        Waiting cannot help if the task has failed twice in a row on an otherwise idle GPU. One failure proves nothing,
        because another program may have freed the GPU just afterwards.
        """
        from datavector.training.device import are_gpus_idle, release_gpu_memory

        # The stack frames in these tracebacks refer to tensors, whose GPU memory could otherwise not be freed.
        error.__traceback__ = error.__cause__ = error.__context__ = None
        release_gpu_memory()
        was_idle = retry.was_gpu_idle
        retry.was_gpu_idle = are_gpus_idle(self._agent.settings.training)
        if not (was_idle and retry.was_gpu_idle):
            return error
        return DataVectorError(
            f"{name} fails on a GPU that is otherwise idle: {error.message}",
            remedy=f"{error.remedy}; or set training.device = 'cpu' (--device cpu)",
        )
