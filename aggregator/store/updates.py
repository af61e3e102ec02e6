"""The records of a policy's latest update, and of what its agents have said about it.

    updates/<policy>.json   written by the reconciler
    agents/<policy>.json    written by the receiver

Neither is needed to build or serve a model. If one is lost or damaged, an update begins with all vectors so far.

Tests: tests/aggregator/control/planning/test_updates.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Literal, TypeVar

from pydantic import Field

from aggregator.resources.common import UNIX_EPOCH, FrozenModel
from aggregator.resources.update import Outcome, UpdateReason
from aggregator.store.files import Store
from datavector.utils.fs import write_json

Record = TypeVar("Record", bound=FrozenModel)

REPAIRS = (UpdateReason.ADMIN_ACTION, UpdateReason.INPUT_LOST)


class Stage(StrEnum):
    """How far an update is, which decides the inputs that it takes."""

    COLLECTING = "collecting"  # none, until all members have answered
    MERGING = "merging"  # all, until the first vectors have a cohort and their merge begins
    FINISHING = "finishing"  # retrained vectors and feature statistics
    ENDED = "ended"  # none


class AdminChoices(FrozenModel):
    """What administrators have decided about a model's content.

    Attributes:
        settings: The policy's method, generations and minimum numbers of hospitals, as JSON.
        accepted: The names of the vectors that were released from quarantine.
    """

    settings: str
    accepted: frozenset[str]


class Update(FrozenModel):
    """One update of a policy's model, from hospitals' first vectors to a served model.

    Attributes:
        base: The digest of the base model.
        replaces_final_model: Whether clients have a model with a final head, and so need no interim ones.
        merged_at: When the stage FINISHING began.
        first_merged_at: When the policy's first merge began. Set only if `is_first`; later merges do not change it.
        follows_no_merge: Whether there were earlier updates, but none of them merged anything. For example, the base
            model was changed after a single pilot upload.
        first_backbone: The backbone of generation 0.
        inputs: The names of the vectors, and the digests of the feature statistics, that were taken so far.
        revoked: The versions that were Revoked when it began.
        reason, choices, outcome: None in a record of DataVector 0.17. `choices` are those at `merged_at`.
        follows: If it began without notice, as after a withdrawal or a remedy, the last update that did not.
        interval_start: If it is a repair or serves an erasure, the start of the last update that did neither.
            If it waits for founders, when it last took members' new data. The minimum interval counts from then.
        members: The hospitals that had a first vector at `merged_at`, even a quarantined one.
        failed_version: The version whose failure has ended it, until that resource expires.
        lost: The served model's inputs that were already lost when it ended.
    """

    format: Literal["datavector-update/1"] = "datavector-update/1"
    number: int
    base: str
    stage: Stage
    started_at: datetime
    replaces_final_model: bool = False
    merged_at: datetime = UNIX_EPOCH
    first_merged_at: datetime | None = None
    follows_no_merge: bool = False
    first_backbone: Annotated[str, Field(alias="firstBody")] = ""
    inputs: frozenset[str] = frozenset()
    revoked: frozenset[str] = frozenset()
    reason: UpdateReason | None = None
    choices: AdminChoices | None = None
    follows: int | None = None
    interval_start: datetime | None = None
    members: frozenset[str] = frozenset()
    outcome: Outcome | None = None
    ended_at: datetime = UNIX_EPOCH
    failed_version: str = ""
    lost: frozenset[str] = frozenset()

    @property
    def is_first(self) -> bool:
        """Whether no earlier update of the policy has merged anything."""
        return self.number == 1 or self.follows_no_merge

    @property
    def is_repair(self) -> bool:
        """Whether it only completes or rebuilds the previous update's model, and so asks for no new images."""
        return self.reason in REPAIRS

    @property
    def is_open(self) -> bool:
        """Whether a first vector that arrives now becomes part of it."""
        return self.stage in (Stage.COLLECTING, Stage.MERGING)


class AgentStatus(FrozenModel):
    """What a hospital's agent has done and declined.

    The fields that end in `_refusal` keep their stored names, and have nothing to do with a patient's consent. Each
    holds the cause for which the agent declines a task, usually the name of a setting.

    Attributes:
        connected: The last update during which it polled.
        answered: The last update for which it had no further first vector to send.
        max_generation: None if it does not say.
        last_evaluated: The last version on which it reported, even without results.
        version_refusal: Why it declined that version.
        failure: The cause of a failed task. The agent tries again, so updates still wait for it.
        releases: The policy's versions that it may be serving, as they are or personalised.
        is_guest: Whether it last polled as a guest. A guest sends no vector, so no update waits for one.
    """

    connected: int = 0
    answered: int = 0
    retraining_refusal: str = ""
    max_generation: int | None = None
    evaluation_refusal: str = ""
    last_evaluated: str = Field(default="", alias="visited")
    version_refusal: str = Field(default="", alias="visitRefusal")
    failure: str = ""
    releases: tuple[str, ...] = ()
    is_guest: bool = False

    def training_decline_cause(self, generation: int) -> str:
        is_too_high = self.max_generation is not None and generation > self.max_generation
        return self.retraining_refusal or ("training.max_generation" if is_too_high else "")

    def evaluation_decline_cause(self, version: str) -> str:
        return self.evaluation_refusal or (self.version_refusal if version == self.last_evaluated else "")


class _Agents(FrozenModel):
    format: Literal["datavector-agents/1"] = "datavector-agents/1"
    hospitals: dict[str, AgentStatus]


class UpdateRecords:
    """Reads and writes the two files of one policy."""

    def __init__(self, store: Store, policy: str) -> None:
        self._store = store
        self._update_path = store.root / "updates" / f"{policy}.json"
        self._agents_path = store.root / "agents" / f"{policy}.json"

    def update(self) -> Update | None:
        return read_record(self._update_path, Update)

    def agents(self) -> Mapping[str, AgentStatus]:
        record = read_record(self._agents_path, _Agents)
        return record.hospitals if record else {}

    def save_update(self, update: Update) -> None:
        write_record(self._store, self._update_path, update)

    def save_agent(self, hospital: str, status: AgentStatus) -> bool:
        """Return whether the status has changed."""
        agents = self.agents()
        has_changed = agents.get(hospital) != status
        if has_changed:
            write_record(self._store, self._agents_path, _Agents(hospitals={**agents, hospital: status}))
        return has_changed


def write_record(store: Store, path: Path, record: FrozenModel) -> None:
    store.check()  # never write into the mount point of a missing volume
    write_json(path, record.model_dump(mode="json", by_alias=True), mode=0o600)


def read_record(path: Path, kind: type[Record]) -> Record | None:
    """Return None if the file is missing or damaged. The fields of newer releases are dropped."""
    try:
        return kind.model_validate_json(path.read_bytes(), extra="ignore")
    except (FileNotFoundError, ValueError):
        return None
