"""What a hospital has contributed so far, and the tasks that follow from that and from a poll.

Modules that need torchvision are imported after the preflight checks: the import takes seconds, and would delay errors.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from agent.data.splits import is_evaluation_only
from agent.data.training_history import TrainingHistory
from agent.downloads.releases import fetched_releases
from agent.identity import Identity, record_hospital
from agent.participant.failures import Activity, Task
from agent.participant.preparation import find_current_policy, prepare
from agent.runtime import Agent, policy_name
from agent.state_folder import read_stored
from agent.training import preflight
from agent.training.finetune import TrainingInputs, deliver_first_vector, load_images, report_progress, train_vector
from agent.training.image_watch import ImageWatch
from agent.training.limits import describe_limits
from agent.training.retraining import delete_retraining_files, retrain
from agent.training.time_window import is_within_hours, must_wait
from agent.transport.privacy_budget import PrivacyBudget
from agent.transport.withdrawal_replay import DAY, HOUR
from datavector.card_fields import read_about
from datavector.data import describe_training_minimum
from datavector.errors import ReleaseError, UsageError
from datavector.wire.causes import Cause
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import AgentLimits, NextUpdate, PolicyInfo, VectorInfo

if TYPE_CHECKING:
    from agent.evaluation.evaluation_visit import Visitor
    from agent.evaluation.private_visit import GuestVisitor

logger = logging.getLogger(__name__)

AWAITING_COHORT = (
    "this hospital's vector is at the aggregator and waits for a cohort: it enters a model once other hospitals have "
    "sent something new"
)


class NotTrained(UsageError):
    """The hospital is only to evaluate, but lacks the vector that releases are compared with."""


@dataclass
class Participant:
    """A hospital's part in one policy.

    Attributes:
        trains: if False, only evaluate releases.
        scans: whether the images are ever read again.
        inputs: None until the preflight checks have passed.
        vector: the announcement of its vector; None until it is trained, and empty if the hospital sends none.
        visitor: None until that vector is delivered.
        is_paused: whether the training hours have interrupted the training of that vector.
        outcome: of the latest poll's evaluation, for the metrics.
    """

    agent: Agent
    trains: bool = True
    scans: bool = True
    inputs: TrainingInputs | None = None
    vector: VectorInfo | None = None
    visitor: Visitor | GuestVisitor | None = None
    is_paused: bool = False
    outcome: str = "none"

    def __post_init__(self) -> None:
        settings = self.agent.settings
        self.trains = self.trains and settings.training.enabled and not settings.privacy.as_guest
        self._watch = ImageWatch(is_enabled=False, update=NextUpdate(), read_at=0)
        self._base_checked_at = time.monotonic()
        self._idle_until = 0.0
        self._decisions: object = None

    def tasks(self, poll: PollReply | None) -> Iterator[Task]:
        """Yield the due tasks. Each is chosen after the previous one has run. `poll` is None without an answer."""
        inputs = self.inputs
        if self.is_idle:
            return
        if poll and inputs and time.monotonic() > self._base_checked_at + HOUR:
            yield Task(Activity.BASE_CHECK, partial(self._check_base, inputs.policy))
        if poll and inputs and self.visitor and self._is_scan_due():
            yield Task(Activity.SCAN, partial(self._scan, inputs))
        if self.visitor is None:
            if not (self.is_paused and must_wait(self.agent, "training")):
                yield Task(Activity.CONTRIBUTION, self._contribute)
        elif poll and inputs and self.vector is not None:
            yield from self._requested_tasks(poll, inputs, self.vector, self.visitor)

    def _requested_tasks(
        self, poll: PollReply, inputs: TrainingInputs, vector: VectorInfo, visitor: Visitor | GuestVisitor
    ) -> Iterator[Task]:
        """No poll comes between these: the aggregator would conclude that the retraining is postponed."""
        yield Task(Activity.EVALUATION, partial(self._evaluate, visitor, poll), poll.version)
        if self.visitor and self.trains and self.agent.can_train:
            subject = poll.retraining.name if poll.retraining else ""
            yield Task(Activity.RETRAINING, partial(self._retrain, inputs, vector, poll), subject)
        if self.visitor and self.agent.settings.export_local_head and vector.sha256 and inputs.base.head:
            yield Task(Activity.LOCAL_HEADS, partial(_fit_missing_local_heads, self.agent, inputs))

    def start_over(self) -> None:
        """Run the preflight checks again, and train if the base model or the images have changed."""
        self.inputs = self.vector = self.visitor = None
        self.is_paused = False

    # --- Polls

    @property
    def policy_name(self) -> str:
        return self.inputs.policy.name if self.inputs else policy_name(self.agent.settings)

    @property
    def images_read_for(self) -> int | None:
        """As `ImageWatch.read_for`. An update keeps collecting while a vector is on its way."""
        if not self.trains or self.is_idle:
            return None
        return self._watch.read_for if self.visitor else 0

    def limits(self, failure: str) -> AgentLimits | None:
        if self.is_idle:
            return None
        base_digest = self.inputs.base.digest if self.inputs else ""
        refusal = Cause.TOO_FAR if self.agent.declined_retraining else ""
        limits = describe_limits(self.agent.settings, base_digest, self.vector or VectorInfo(), refusal)
        limits.failure = "" if self.agent.settings.privacy.as_guest else failure  # it may depend on the images
        return limits

    def observe(self, poll: PollReply) -> None:
        """Take note of a poll's answer. Raise AlreadyWithdrawn if the consent has ended."""
        if self.is_idle and self.agent.state.ledger.decisions() != self._decisions:
            self._idle_until = 0
        if self.inputs:
            self.agent.state.ledger.require_consent(self.inputs.base.digest)
        if self.visitor:
            self.agent.status.update("cohort", AWAITING_COHORT if poll.awaits_cohort else "")
            self._watch.observe(poll.next_update)
        elif poll.retraining is None:  # their starting weights may be revoked
            delete_retraining_files(self.agent)

    # --- After a withdrawal

    @property
    def is_idle(self) -> bool:
        return time.monotonic() < self._idle_until

    def stand_by(self) -> None:
        """Do nothing until the ledger records a new decision, such as a rejoin, but at most for a day."""
        self.start_over()
        self._idle_until = time.monotonic() + DAY
        self._decisions = self.agent.state.ledger.decisions()
        self.agent.withdrawal_replay.schedule_now()  # the aggregator may not have received the withdrawal

    # --- Tasks

    def _contribute(self) -> None:
        """Prepare, train and upload, from the step at which the last attempt has stopped."""
        agent = self.agent
        is_resumed = self.inputs is not None
        if self.inputs is None:
            self.inputs = prepare(agent, partial(find_current_policy, agent), preflight.log_check)
            self._base_checked_at = time.monotonic()
            agent.prepared = True
        if self.vector is None:
            self.vector = self._first_vector(self.inputs)
            self.is_paused = False
        if self.trains and self.vector.sha256:
            if is_resumed and not agent.settings.offline_dir:
                agent.client.describe()  # after a poll that asked for a top-up, this vector could be taken for one
            deliver_first_vector(agent, self.vector)
        self.take_part(self.inputs, self.vector)

    def _first_vector(self, inputs: TrainingInputs) -> VectorInfo:
        agent = self.agent
        if agent.settings.privacy.as_guest:
            logger.debug("guest mode: answering DP queries only")
            return VectorInfo()
        min_patients = agent.settings.privacy.min_class_size
        agent.can_train = inputs.images.can_train(min_patients)
        if is_evaluation_only(agent.settings):
            logger.debug("training is disabled and no vector exists: evaluating releases only")
            return VectorInfo()
        if not agent.can_train:
            shortage = describe_training_minimum(inputs.base.classes, min_patients)
            logger.warning("this hospital cannot train, as %s: it evaluates releases, and uploads no vector", shortage)
            return VectorInfo()
        if self.trains:
            return train_vector(agent, inputs)
        announcement = read_stored(agent.state.announcement, VectorInfo())
        if announcement is None or announcement.base_digest != inputs.base.digest:
            raise NotTrained(
                "releases are not evaluated before this hospital has trained", remedy="run `datavector agent --once`"
            )
        return announcement

    def take_part(self, inputs: TrainingInputs, vector: VectorInfo) -> None:
        """Evaluate and retrain from now on, with the images of this delivered vector."""
        agent = self.agent
        if not agent.settings.evaluation.enabled:
            logger.info("releases are not evaluated: evaluation.enabled is false")
        record_hospital(agent.state, agent.client.hospital)
        self.inputs = inputs
        self.vector = vector
        self.visitor = _create_visitor(agent, inputs, vector)
        agent.must_scan = False
        agent.declined_retraining = ""  # the limit is relative to the vector
        watches = agent.settings.require_data().watch
        self._watch = ImageWatch(watches, inputs.policy.next_update, time.monotonic(), inputs.has_waiting_images)

    def _check_base(self, policy: PolicyInfo) -> None:
        """Start over if the policy has another base model, but not if it is gone or has none."""
        policies = {current.name: current.base_digest for current in self.agent.client.describe().policies}
        self._base_checked_at = time.monotonic()
        if policies.get(policy.name, "") not in ("", policy.base_digest):
            logger.info("policy %s has another base model now", policy.name)
            self.start_over()

    def _is_scan_due(self) -> bool:
        is_wanted = self.agent.must_scan or (self.trains and self._watch.is_due(time.monotonic()))
        return self.scans and is_wanted and is_within_hours(self.agent.settings.training.hours)

    def _scan(self, inputs: TrainingInputs) -> None:
        """Start over if the images have changed and are usable. During an outage of the share, the data check fails."""
        agent = self.agent
        self._watch.record_scan(time.monotonic())
        agent.must_scan = True
        current, _ = preflight.check_data(agent.settings, inputs.base, PolicyInfo())
        if (current.images.records, current.file_stamp) != (inputs.images.records, inputs.file_stamp):
            for splits in (("train", "val"), ("test",)):
                load_images(agent, current, splits)
            logger.info("the images have changed")
            self.start_over()
        agent.must_scan = False

    def _evaluate(self, visitor: Visitor | GuestVisitor, poll: PollReply) -> None:
        agent = self.agent
        if not (poll.version and agent.settings.evaluation.enabled):
            return
        if poll.version in Identity.read(agent.state).former_evaluations:
            skip_reason = f"{poll.version} was evaluated under this hospital's earlier name"
        else:
            skip_reason = visitor.skip_reason(poll)
        agent.status.update("evaluation", skip_reason, logging.WARNING)
        if not skip_reason:
            logger.info("evaluation of %s: %s", poll.version, visitor.visit(poll, agent.state.visit))
            self.outcome = "done"

    def _retrain(self, inputs: TrainingInputs, vector: VectorInfo, poll: PollReply) -> None:
        skip_reason = retrain(self.agent, inputs, poll.retraining, vector)
        self.agent.status.update("retraining", skip_reason, logging.WARNING)


def _fit_missing_local_heads(agent: Agent, inputs: TrainingInputs) -> None:
    from agent.evaluation.local_heads import LocalHeads

    heads = LocalHeads(agent.state, inputs.base)
    for version, release in fetched_releases(agent.state).items():
        try:
            if version not in agent.revoked:
                heads.fit_if_missing(release, lambda: load_images(agent, inputs, ("train",))[0])
        except (ReleaseError, OSError) as error:  # it may just have been replaced
            agent.status.update(version, f"{version} gets no local head: {error}", logging.WARNING)


def _create_visitor(agent: Agent, inputs: TrainingInputs, vector_info: VectorInfo) -> Visitor | GuestVisitor:
    """Create the object that evaluates releases. For a guest, also record its privacy budget in the ledger."""
    from agent.evaluation.evaluation_visit import Visitor
    from agent.evaluation.local_heads import LocalHeads
    from agent.evaluation.private_visit import GuestVisitor
    from datavector.training.device import choose_device
    from datavector.training.precision import feature_dtype

    settings = agent.settings
    device = choose_device(settings.training.device)
    if settings.privacy.as_guest:
        budget = PrivacyBudget(settings.privacy.dp_max_auroc, settings.privacy.dp_max_queries)
        budget.record(agent.state.ledger)
        return GuestVisitor(
            budget=budget,
            client=agent.client,
            ledger=agent.state.ledger,
            base=inputs.base,
            load_images=lambda: load_images(agent, inputs, ("train",))[0],
            report_progress=partial(report_progress, agent),
            device=device,
        )
    # A hospital that has trained since has noted this in its history.
    has_lost_history = not vector_info.sha256 and inputs.policy.HasField("last_vector")
    return Visitor(
        settings=settings.privacy,
        max_per_day=settings.evaluation.max_per_day,
        client=agent.client,
        ledger=agent.state.ledger,
        base=inputs.base,
        vector=agent.state.vector if vector_info.sha256 else None,
        announced=vector_info.class_counts or [0] * len(inputs.base.classes),  # older agents sent no class counts
        load_images=lambda split: load_images(agent, inputs, (split,))[0],
        held_out="test" if len(inputs.images.subset("test")) else "val",
        records=inputs.images.records,
        has_complete_history=TrainingHistory.read(agent.state).whole and not has_lost_history,
        page=agent.state.page,
        device=device,
        about=read_about(settings.datasheet).stated() if settings.datasheet else {},
        feature_dtype=feature_dtype(device, inputs.base, settings.training.precision),
        local_heads=LocalHeads(agent.state, inputs.base) if inputs.base.head and vector_info.sha256 else None,
    )
