"""What a MergePolicy's status says about the running or last update of its model."""

from __future__ import annotations

from datetime import datetime
from enum import StrEnum

from pydantic import Field

from aggregator.resources.common import FrozenModel, Name


class UpdateReason(StrEnum):
    """Why an update begins."""

    FIRST_MODEL = "FirstModel"
    JOINING_HOSPITAL = "JoiningHospital"
    WITHDRAWAL = "Withdrawal"
    NEW_BASE_MODEL = "NewBaseModel"
    ADMIN_ACTION = "AdminAction"
    INPUT_LOST = "InputLost"
    NEW_DATA = "NewData"
    LATE_WORK = "LateWork"


class StepName(StrEnum):
    """How far an update has come."""

    COLLECTING = "Collecting"
    RETRAINING = "Retraining"
    HEAD = "FinalHead"
    THRESHOLDS = "Thresholds"
    ENDED = "Ended"


class Outcome(StrEnum):
    """How an update has ended."""

    SERVED = "Served"
    HELD_BACK = "HeldBack"
    UNCHANGED = "Unchanged"
    TIMED_OUT = "TimedOut"
    FAILED = "Failed"


class UpdateStatus(FrozenModel):
    number: int = Field(description="Number of the update, from 1.")
    reason: UpdateReason | None = Field(
        default=None,
        description="Why it began, if that is known.",
    )
    started_at: datetime = Field(description="When it began.")
    step: StepName = Field(description="Its current step.")
    step_started_at: datetime = Field(description="When it reached that step.")
    awaited_hospitals: tuple[Name, ...] | None = Field(default=None, description="Hospitals that the step waits for.")
    waits_until: datetime | None = Field(
        default=None,
        description="When the step goes on without them, if it has enough from others; absent without a time limit.",
    )
    outcome: Outcome | None = Field(default=None, description="How it ended; absent while it runs.")
    message: str = Field(description="Why it began, what it waits for, and until when.")
