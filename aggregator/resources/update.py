"""The parts of a MergePolicy's status that record its update, and what hospitals are asked for.

This is the only record of an update. `control.planning.updates` writes it, and the receiver reads it from the view.
"""

from datetime import datetime
from enum import StrEnum
from typing import Any

from pydantic import Field

from aggregator.resources.common import FrozenModel, Name, ObjectName


class UpdateReason(StrEnum):
    """Why an update begins."""

    FIRST_MODEL = "FirstModel"
    NEW_BASE_MODEL = "NewBaseModel"
    NEW_DATA = "NewData"
    JOINING_HOSPITAL = "JoiningHospital"
    ERASURE = "Erasure"
    WITHDRAWAL = "Withdrawal"
    INPUT_LOST = "InputLost"
    ADMIN_ACTION = "AdminAction"


class StepName(StrEnum):
    """How far an update has come."""

    COLLECTING = "Collecting"
    RETRAINING = "Retraining"
    EVALUATING = "Evaluating"
    ENDED = "Ended"


class Outcome(StrEnum):
    """How an update has ended."""

    SERVED = "Served"
    HELD_BACK = "HeldBack"
    UNCHANGED = "Unchanged"
    FAILED = "Failed"
    ABANDONED = "Abandoned"


REASONS = {
    UpdateReason.FIRST_MODEL: "to build the first model",
    UpdateReason.NEW_BASE_MODEL: "because the policy got a new base model",
    UpdateReason.NEW_DATA: "because hospitals sent new data",
    UpdateReason.JOINING_HOSPITAL: "because a hospital joined",
    UpdateReason.ERASURE: "because a hospital is about to withdraw uploads",
    UpdateReason.WITHDRAWAL: "because a hospital withdrew vectors",
    UpdateReason.INPUT_LOST: "because an input of the model was lost or quarantined",
    UpdateReason.ADMIN_ACTION: "after an administrator's action",
}
OUTCOMES = {
    Outcome.SERVED: "ended with a served model",
    Outcome.HELD_BACK: "ended with a model that was held back",
    Outcome.UNCHANGED: "ended without a new model",
    Outcome.FAILED: "ended with a failed merge",
    Outcome.ABANDONED: "ended, as its base model is no longer trained",
}


class Choices(FrozenModel):
    """What administrators have decided about a model's content."""

    settings: str = Field(description="The policy's method, generations and minimum numbers of hospitals.")
    accepted: tuple[ObjectName, ...] = Field(default=(), description="Vectors that were accepted after a quarantine.")


class UpdateStatus(FrozenModel):
    number: int = Field(description="Number of the update, from 1.")
    reason: UpdateReason = Field(description="Why it began.")
    base_model_ref: str = Field(default="", description="Digest of its base model.")
    started_at: datetime = Field(description="When it began.")
    step: StepName = Field(description="Its current step.")
    step_started_at: datetime = Field(description="When it reached that step.")
    awaited_hospitals: tuple[Name, ...] | None = Field(default=None, description="Members that the step waits for.")
    waits_until: datetime | None = Field(
        default=None, description="The step's deadline: from then on, it ends as soon as it has enough vectors."
    )
    delivered: tuple[Name, ...] | None = Field(default=None, description="Hospitals that have done the step's work.")
    declined: dict[str, str] | None = Field(
        default=None, description="Members that decline the step's work, each with the setting that causes it."
    )
    missing_vectors: int | None = Field(
        default=None, description="How many more vectors the step needs, even after its deadline."
    )
    enough_at: datetime | None = Field(default=None, description="When the first model had enough vectors.")
    missed_collection: tuple[Name, ...] | None = Field(
        default=None, description="Hospitals that did not answer while the update was collecting."
    )
    pending_version: ObjectName | None = Field(default=None, description="The merge that is ending the step.")
    version: ObjectName | None = Field(
        default=None, description="Its newest merge: the one that hospitals retrain from, or else its last model."
    )
    failed_version: ObjectName | None = Field(default=None, description="A failed merge. Delete it to merge again.")
    choices: Choices | None = Field(
        default=None, description="What administrators had decided at the last merge. A change begins an update."
    )
    outcome: Outcome | None = Field(default=None, description="How it ended; absent while it runs.")
    message: str = Field(default="", description="Why it began, and its step or outcome.")

    @property
    def is_running(self) -> bool:
        return self.step is not StepName.ENDED

    @property
    def progress(self) -> str:
        """The step or the outcome, to follow the words "update 3"."""
        return OUTCOMES[self.outcome] if self.outcome else f"is {self.step.lower()}"

    @property
    def beginning(self) -> str:
        return f"update {self.number} began at {self.started_at:%Y-%m-%d %H:%M:%SZ} {REASONS[self.reason]}"

    def describe(self) -> str:
        return f"{self.beginning}, and {self.progress}"

    def changed(self, **changes: Any) -> UpdateStatus:
        return self.model_copy(update=changes)


class NextUpdate(FrozenModel):
    reason: UpdateReason | None = Field(default=None, description="Why another update is due; absent if none is.")
    not_before: datetime | None = Field(
        default=None, description="When trigger.minIntervalSeconds lets new data begin one; absent if it does now."
    )


class TrainingRequest(FrozenModel):
    """The training that a step asks for, or between updates the top-ups that were lost.

    Each hospital comes with the highest sequence number of its vectors. One that has sent another vector since is no
    longer asked, so an outdated copy of the request makes nobody train twice.
    """

    generation: int = Field(description="Generation of the vectors; 0 for top-ups.")
    start: ObjectName | None = Field(default=None, description="Version to train from; absent for the base model.")
    hospitals: dict[str, int] = Field(
        default={}, description="Hospitals that are asked, each with the last sequence number that it has sent."
    )
    candidates: dict[str, int] = Field(
        default={}, description="Further hospitals, in the same form. The first that connect are asked for top-ups."
    )
    top_ups: int = Field(default=0, description="How many of the candidates are needed.")
