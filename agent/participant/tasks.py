"""Defines the agent's tasks, and decides which are due. That depends on the agent's phase and the latest poll reply.

`loop` runs the tasks. The main task is `Participant._contribute`, which trains the hospital's "first vector" from the
base model and uploads it. Its steps are implemented in `preparation`, and then in `agent.training.finetune`.

Tests: tests/agent/test_main.py, tests/agent/participant/test_recovery.py,
tests/agent/histories/test_agent_histories.py.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from agent.catalogue.roster import TRAINING_SPLITS
from agent.catalogue.roster_state import Abandoned, Outdated
from agent.consent.errors import RosterOutdated
from agent.consent.guard import ConsentGuard, Permit
from agent.consent.mounts import require_current_mounts
from agent.consent.restarts import is_starved
from agent.data.splits import is_evaluation_only
from agent.data.training_history import delivered_vectors
from agent.evaluation.distance import EvaluationDeclined
from agent.identity import record_hospital
from agent.participant.evaluations import evaluate_release
from agent.participant.failures import Activity, NotTrained, Task
from agent.participant.judging import judge_served_release
from agent.participant.phases import (
    Participating,
    Paused,
    Phase,
    Prepared,
    Preparing,
    StandingBy,
    Starting,
    TrainingDue,
    Uploading,
)
from agent.participant.preparation import adopt_images, find_current_policy, prepare, require_decodable
from agent.patient.scheduling import catch_up
from agent.runtime import Agent, policy_name
from agent.state_folder import read_stored
from agent.training import preflight
from agent.training.finetune import TrainingInputs, build_first_vector, deliver_first_vector
from agent.training.image_choice import calls_for_new_vector, take_current_images
from agent.training.image_watch import ImageWatch
from agent.training.limits import describe_base_obstacle, describe_limits, lacks_noise
from agent.training.retraining import delete_retraining_files, describe_start, retrain
from agent.training.time_window import is_within_hours, must_wait
from agent.transport.disclosure_ledger import FORMER_GUEST, FORMER_GUEST_REMEDY
from agent.transport.erasure_request import read_erasures
from agent.transport.withdrawal_replay import DAY, HOUR
from datavector.data import describe_training_minimum
from datavector.errors import UnreadableData
from datavector.utils.clock import monotonic
from datavector.utils.paths import is_file
from datavector.wire.causes import Cause
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import AgentLimits, PolicyInfo, VectorInfo

logger = logging.getLogger(__name__)

AWAITING_COHORT = (
    "this hospital's vector is at the aggregator and waits for a cohort: it enters a model once other hospitals have "
    "sent something new"
)


@dataclass
class Participant:
    """The state machine of a hospital's agent: it holds the current phase, and yields the tasks that are due.

    Attributes:
        scans: whether the agent looks for new images while it runs. It checks patients' consent either way.
        outcome: the result of the evaluation since the latest poll: "none", "done" or "failed". Used for metrics.
    """

    agent: Agent
    scans: bool = True
    phase: Phase = field(default_factory=Starting)
    outcome: str = "none"

    def __post_init__(self) -> None:
        self._base_checked_at = monotonic()
        self._erasure_count = 0
        with suppress(UnreadableData):  # an unreadable ledger is reported by the tasks that need it
            if self.agent.state.ledger.is_former_guest():
                logger.warning("standing by: %s; %s", FORMER_GUEST, FORMER_GUEST_REMEDY)
                self.stand_by()

    def tasks(self, poll: PollReply | None) -> Iterator[Task]:
        """Yield the tasks that are due. `poll` is the aggregator's reply, or None if there was no reply.

        The caller must run each task before it asks for the next one. A task may change the phase, and the phase
        decides which task comes next.
        """
        if self.has_new_erasure:
            # A patient was erased. Choose the images again without that patient, and train a new vector if needed.
            self.start_over()
        if isinstance(self.phase, Starting):
            yield Task(Activity.START, self._prepare)
        elif self.agent.settings.data:
            yield Task(Activity.MOUNT_CHECK, partial(require_current_mounts, self.agent.settings.data))
        # Check hourly whether the aggregator has switched to another base model, and after each poll while that would
        # let the agent train. Skip this if the poll got no reply.
        is_base_check_due = self._base_obstacle or monotonic() > self._base_checked_at + HOUR
        if poll and isinstance(self.phase, Prepared) and is_base_check_due:
            yield Task(Activity.BASE_CHECK, partial(self._check_base, self.phase.inputs.policy))
        # Look for new images only after a successful poll, because its reply says whether the aggregator wants new
        # images now.
        if poll and isinstance(self.phase, Participating) and self._is_scan_due(self.phase.watch):
            yield Task(Activity.SCAN, partial(self._scan, self.phase))
        if isinstance(self.phase, Paused) and not must_wait(self.agent, "training"):
            self.phase = TrainingDue(self.phase.inputs)
        # Refresh the hospital's personalised model now, because the training below may take hours. (In the phase
        # Participating, `_requested_tasks` does this.)
        if poll and not isinstance(self.phase, Participating):
            yield from self.personalisation()
        if isinstance(self.phase, Preparing | TrainingDue | Uploading):
            yield Task(Activity.CONTRIBUTION, self._contribute)
        elif poll:
            yield from self._requested_tasks(poll)

    def _requested_tasks(self, poll: PollReply) -> Iterator[Task]:
        """Yield the evaluation and retraining that `poll` asks for, then the task that personalises the model."""
        if isinstance(self.phase, Participating):
            yield Task(Activity.EVALUATION, partial(self._evaluate, self.phase, poll), poll.version)
        if isinstance(self.phase, Participating) and self.can_train:
            subject = poll.retraining.name if poll.retraining else ""
            yield Task(Activity.RETRAINING, partial(self._retrain, self.phase, poll), subject)
        if isinstance(phase := self.phase, Participating):
            yield Task(Activity.JUDGEMENT, partial(judge_served_release, self.agent, phase.inputs, self._guard(phase)))
        if isinstance(self.phase, Participating):
            yield from self.personalisation()

    def personalisation(self) -> Iterator[Task]:
        """Yield the task that keeps the hospital's personalised model, in the folder `personalised/`, up to date.

        Once the folder has been used, the task runs even if `personalised_model` is turned off, because an inference
        server may still read the folder. The file `signer_certificate` is the sign that the folder has been used.
        """
        if self.agent.settings.personalised_model or is_file(self.agent.state.signer_certificate):
            # Imported late, because it loads ONNX Runtime.
            from agent.participant.personalisation import follow_served_release

            yield Task(
                Activity.PERSONALISATION, partial(follow_served_release, self.agent, self.phase, self.policy_name)
            )

    # --- Changes of phase after an error

    def start_over(self) -> None:
        """Make the agent repeat its preflight checks. It then trains again if the base model or images have changed."""
        self.phase = Preparing()

    def pause(self) -> None:
        """Postpone a due training from the base model until the allowed hours (`training.hours`) begin.

        A retraining needs no pause: the aggregator requests it again in every poll reply.
        """
        if isinstance(self.phase, TrainingDue):
            self.phase = Paused(self.phase.inputs)

    def stand_by(self) -> None:
        """Stop training and evaluating, because the hospital has withdrawn, or was a guest.

        After a day, the agent checks whether it may resume. It checks sooner if a rejoin or another
        withdrawal appears in its log of what it has sent (`state.ledger`).
        """
        ledger = self.agent.state.ledger
        cause = Cause.NOT_REJOINED if ledger.is_former_guest() else Cause.WITHDRAWAL
        self.phase = StandingBy(cause, monotonic() + DAY, ledger.decisions())
        self.agent.withdrawal_replay.schedule_now()  # the aggregator may not have received the withdrawal

    # --- Polls

    @property
    def policy_name(self) -> str:
        return self.phase.inputs.policy.name if isinstance(self.phase, Prepared) else policy_name(self.agent.settings)

    @property
    def has_new_erasure(self) -> bool:
        """Whether `datavector patient erase` has recorded a new erasure since the preflight checks chose the images."""
        return isinstance(self.phase, Prepared) and self._count_erasures() > self._erasure_count

    @property
    def can_train(self) -> bool:
        return not (self._training_refusal or self._base_obstacle)

    @property
    def _base_obstacle(self) -> str:
        phase = self.phase
        return describe_base_obstacle(self.agent.settings, phase.inputs.base) if isinstance(phase, Prepared) else ""

    @property
    def _training_refusal(self) -> str:
        """The setting or `Cause` for which the agent sends no vector, or "". A retired base model is no refusal."""
        settings = self.agent.settings
        phase = self.phase
        if isinstance(phase, StandingBy):
            return phase.cause
        if not settings.training.enabled:
            return "training.enabled"
        if not isinstance(phase, Prepared):
            return ""
        if lacks_noise(settings, phase.inputs.base):
            return "privacy.min_noise"
        return "" if phase.inputs.can_train else Cause.TOO_FEW

    @property
    def images_read_for(self) -> int | None:
        """The number of the update for which the agent has already looked for new images.

        The value is 0 while the agent has yet to look, or to deliver its vector. This asks the aggregator to wait for
        the hospital's new images. None means that the agent will not look for new images.
        """
        if not self.agent.settings.training.enabled or isinstance(self.phase, StandingBy):
            return None
        return self.phase.watch.read_for if isinstance(self.phase, Participating) else 0

    def limits(self, failure: str) -> AgentLimits:
        """Build the part of a poll that tells the aggregator which work this agent declines, or is failing at.

        `failure` is the cause of a task's current failure, or "".
        """
        phase = self.phase
        base_digest = phase.inputs.base.digest if isinstance(phase, Prepared) else ""
        vector = phase.vector if isinstance(phase, Uploading | Participating) else VectorInfo()
        has_declined = isinstance(phase, Participating) and phase.declined_retraining
        obstacle = self._training_refusal or (Cause.TOO_FAR if has_declined else "")
        limits = describe_limits(self.agent.settings, base_digest, vector, obstacle)
        limits.training_refusal = self._training_refusal
        if isinstance(phase, StandingBy):
            limits.evaluation_refusal = obstacle
            return limits
        # `is_starved`: the training keeps restarting because patients keep being excluded, so it may never finish.
        # Report that as a failure, so that the status shows why this hospital is late.
        if not failure and self.can_train and is_starved(self.agent.state):
            failure = Cause.OTHER
        if not self.agent.settings.offline_dir:  # every bundle would repeat it
            limits.failure = failure
        return limits

    def observe(self, poll: PollReply) -> None:
        """Process a poll reply. Raise AlreadyWithdrawn if the hospital has withdrawn but is not yet standing by."""
        phase = self.phase
        ledger = self.agent.state.ledger
        is_check_due = isinstance(phase, StandingBy) and (
            ledger.decisions() != phase.decisions or monotonic() > phase.until
        )
        if is_check_due and not ledger.is_former_guest():
            self.start_over()
        if isinstance(phase, Prepared):
            ledger.require_consent(phase.inputs.base.digest)
        if isinstance(phase, Participating):
            self.agent.status.update("cohort", AWAITING_COHORT if poll.awaits_cohort else "")
            phase.watch.observe(poll.next_update)
            is_restored = poll.account is not None and poll.account.restored != phase.inputs.policy.account.restored
            if is_restored and not self.agent.settings.offline_dir:  # an offline agent starts anew for each trip
                logger.info("the aggregator was restored from a backup, which may lack this hospital's vector")
                self.start_over()
        # No retraining is requested, so delete the files of earlier ones: they may hold a model that has since been
        # revoked.
        if poll.retraining is None:
            delete_retraining_files(self.agent)

    # --- Training from the base model

    def _contribute(self) -> None:
        """Train a vector from the base model, and upload it. If a step fails, the next call resumes at that step."""
        # 1. Run the preflight checks, download the base model, and choose the images.
        if isinstance(self.phase, Preparing):
            self._prepare()
        # 2. Check the patients' consent, and fine-tune. The vector is the fine-tuned weights minus the base model.
        if isinstance(phase := self.phase, TrainingDue) and (permit := self._permit_or_skip_training(phase)):
            guard = self._guard(phase)
            with guard.training(permit) as check_consent:
                renew = partial(guard.renew, permit)
                inputs = replace(phase.inputs, images=permit.images, check_consent=check_consent, renew_images=renew)
                vector = build_first_vector(self.agent, inputs)
            self.phase = Uploading(phase.inputs, vector, permit)
        # 3. Check the patients' consent again, and upload the vector.
        if isinstance(phase := self.phase, Uploading):
            if not phase.inputs.policy.HasField("account"):  # it began unconnected, and may have lost an erasure
                catch_up(self.agent.settings, self.agent.client)
            with self._guard(phase).sending(self.agent.client, phase.permit):
                deliver_first_vector(self.agent, phase.vector)
            self.take_part(phase.inputs, phase.vector)

    def _prepare(self) -> None:
        self._erasure_count = self._count_erasures()
        find_policy = partial(find_current_policy, self.agent)
        inputs = prepare(self.agent, find_policy, partial(adopt_images, scans=self.scans), preflight.log_check)
        self._base_checked_at = monotonic()
        self.phase = TrainingDue(inputs)

    def _permit_or_skip_training(self, phase: TrainingDue) -> Permit | None:
        """Check the patients' consent, and return a `Permit` with the images that may be trained on.

        If there is nothing to train, skip ahead to the phase Participating, and return None.
        """
        inputs = phase.inputs
        if not self.can_train:
            self.take_part(inputs, self._vector_without_training(inputs))
            return None
        permit = self._guard(phase).permit(TRAINING_SPLITS)
        if not isinstance(permit.roster.state, Abandoned | Outdated):
            return permit
        if permit.roster.vector not in delivered_vectors(self.agent.state):
            raise RosterOutdated("images of this training are excluded", remedy="starting again without them")
        logger.info("nothing to train: the delivered vector stays until the next update")
        self.take_part(inputs, self._stored_vector(inputs))
        return None

    def _vector_without_training(self, inputs: TrainingInputs) -> VectorInfo:
        settings = self.agent.settings
        if is_evaluation_only(settings):
            return VectorInfo()
        if self._base_obstacle:
            logger.warning("not training: %s", self._base_obstacle)
            vector = self.agent.state.read_announcement()
            return vector if vector.base_digest == inputs.base.digest else VectorInfo()
        if not inputs.can_train:
            shortage = describe_training_minimum(inputs.base.classes, settings.privacy.min_class_size)
            logger.warning("this hospital cannot train, as %s: it evaluates releases, and uploads no vector", shortage)
            return VectorInfo()
        return self._stored_vector(inputs)

    def _stored_vector(self, inputs: TrainingInputs) -> VectorInfo:
        state = self.agent.state
        announcement = read_stored(state.announcement, VectorInfo())
        if announcement is None or announcement.base_digest != inputs.base.digest or not is_file(state.vector):
            raise NotTrained(
                "releases are not evaluated before this hospital has trained", remedy="run `datavector agent --once`"
            )
        return announcement

    def take_part(self, inputs: TrainingInputs, vector: VectorInfo) -> None:
        """Enter the phase Participating, in which the agent evaluates and retrains when the aggregator asks.

        `vector` is the metadata of the hospital's uploaded vector. It is empty if the hospital uploads no vector.
        """
        agent = self.agent
        settings = agent.settings
        if not settings.evaluation.enabled:
            logger.info("releases are not evaluated: evaluation.enabled is false")
        record_hospital(agent.state, agent.client.hospital)
        watches = settings.require_data().watch
        watch = ImageWatch(watches, inputs.policy.next_update, monotonic(), inputs.has_waiting_images)
        self.phase = Participating(inputs, vector, watch)

    # --- Helpers, and the remaining tasks

    def _guard(self, phase: Prepared) -> ConsentGuard:
        # The agent follows the update's number only in the phase Participating.
        update = phase.watch.update.number if isinstance(phase, Participating) else 0
        return ConsentGuard(self.agent.settings, phase.inputs.base, self.agent.stop, update)

    def _count_erasures(self) -> int:
        with suppress(UnreadableData):  # an unreadable ledger is reported by the tasks that need it
            return len(read_erasures(self.agent.state.ledger))
        return 0

    def _check_base(self, policy: PolicyInfo) -> None:
        """Repeat the preflight checks if the aggregator has switched `policy` to another base model.

        Do nothing if the policy was deleted, or has no base model now.
        """
        policies = {current.name: current.base_digest for current in self.agent.client.describe().policies}
        self._base_checked_at = monotonic()
        if policies.get(policy.name, "") not in ("", policy.base_digest):
            logger.info("policy %s has another base model now", policy.name)
            self.start_over()

    def _is_scan_due(self, watch: ImageWatch) -> bool:
        training = self.agent.settings.training
        may_train_now = training.enabled and not self._base_obstacle and is_within_hours(training.hours)
        return self.scans and may_train_now and watch.is_due(monotonic())

    def _scan(self, phase: Participating) -> None:
        """Look for new or changed images. If they justify training a new vector, go back to the preflight checks.

        If too many images cannot be decoded, raise DataError instead, and keep the images used so far.
        """
        phase.watch.record_scan(monotonic())
        phase.watch.is_scan_unfinished = True
        review = self._guard(phase).check()
        if calls_for_new_vector(review, phase.watch.update):
            choice = take_current_images(self.agent.settings, phase.inputs.base, PolicyInfo(), review)
            require_decodable(self.agent, choice.inputs)
            logger.info("the images have changed")
            self.start_over()
        phase.watch.is_scan_unfinished = False

    def _evaluate(self, phase: Participating, poll: PollReply) -> None:
        if evaluate_release(self.agent, phase, poll, self._guard(phase)):
            self.outcome = "done"

    def _retrain(self, phase: Participating, poll: PollReply) -> None:
        request = poll.retraining
        if request and request.name == phase.declined_retraining:
            return
        self.phase = replace(phase, declined_retraining="")
        try:
            skip_reason = retrain(self.agent, phase.inputs, request, phase.vector, self._guard(phase))
        except EvaluationDeclined as error:
            assert request  # noqa: S101  only a requested retraining can be declined
            logger.error("not retrained %s: %s", describe_start(request), error)
            self.phase = replace(phase, declined_retraining=request.name)
            delete_retraining_files(self.agent)
        else:
            self.agent.status.update("retraining", skip_reason, logging.WARNING)
