"""What a polling agent is told about its policy's update, and what the aggregator notes about the agent.

The planner decides, and writes its decisions into the policy's status. This module only reads them out for one
hospital.

Tests: tests/aggregator/receiver/test_generations.py.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import StepName
from aggregator.resources.vector import DataVector, last_sequence
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import AgentStatus
from datavector.artifacts.base_model import BaseModelFolder
from datavector.wire.causes import Cause, read_cause
from datavector.wire.names import PollRequest
from datavector.wire.v1.exchange_pb2 import NextUpdate


@dataclass(frozen=True)
class PolicyView:
    """A policy with its versions, and with the vectors of its base model, including those in the inbox."""

    policy: MergePolicy
    base: BaseModelFolder | None
    vectors: Sequence[DataVector]
    versions: Sequence[ModelVersion]

    @property
    def base_digests(self) -> list[str]:
        """All base models that the policy has had."""
        former = {version.spec.base_model_ref for version in self.versions}
        return sorted(former | {self.base.digest} if self.base else former)

    def last_sequence(self, hospital: str) -> int:
        return last_sequence(self.vectors, hospital, self.base.digest) if self.base else 0

    def awaits_cohort(self, hospital: str) -> bool:
        """Whether the hospital's vector is merged only after other hospitals have sent new ones."""
        update = self.policy.status.update
        return bool(update and update.missing_vectors and hospital in (update.delivered or ()))

    def next_update(self, hospital: str, now: datetime) -> NextUpdate:
        """Say when the hospital's next first vector is wanted."""
        status = self.policy.status
        not_before = status.next_update.not_before
        return NextUpdate(
            number=status.update.number if status.update else 0,
            new_images_wait=hospital in status.keeping_images,
            is_paced=bool(self.policy.spec.trigger.min_interval_seconds),
            not_before=int(not_before.timestamp()) if not_before and not_before > now else 0,
        )


def is_from_agent(poll: PollRequest) -> bool:
    """Whether a hospital's poll says anything about its agent, which one of `datavector release fetch` does not."""
    may_be_release_fetch = poll.only_looks and bool(poll.held)
    return poll.repeats_withdrawals or poll.HasField("limits") or not may_be_release_fetch


def status_after_poll(status: AgentStatus, poll: PollRequest, view: PolicyView) -> AgentStatus:
    limits = poll.limits
    in_use = {poll.serves} if poll.HasField("serves") else {*poll.held}
    changes: dict[str, object] = {
        "training_refusal": read_cause(limits.training_refusal),
        "retraining_refusal": read_cause(limits.retraining_refusal) or ("its settings" if poll.only_looks else ""),
        "max_generation": limits.max_generation if poll.HasField("limits") else None,
        "evaluation_refusal": read_cause(limits.evaluation_refusal),
        "failure": read_cause(limits.failure),
        "releases": tuple(sorted({version.name for version in view.versions} & in_use)),
    }
    is_standing_by = status.evaluation_refusal == Cause.WITHDRAWAL and not poll.HasField("limits")
    if is_standing_by:
        del changes["evaluation_refusal"]
    update = view.policy.status.update
    if update and update.step is StepName.COLLECTING:
        will_look_for_images = poll.HasField("images_read_for") and poll.images_read_for != update.number
        if not will_look_for_images:
            changes["answered"] = update.number
    return status.model_copy(update=changes)


def status_after_evaluation(status: AgentStatus, version: str, decline_cause: str = "") -> AgentStatus:
    changes = {"last_evaluated": version, "version_refusal": read_cause(decline_cause), "evaluation_refusal": ""}
    return status.model_copy(update=changes)


def status_after_withdrawal(status: AgentStatus) -> AgentStatus:
    return status.model_copy(update={"evaluation_refusal": Cause.WITHDRAWAL.value})
