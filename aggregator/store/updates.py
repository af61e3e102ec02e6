"""What the agents of a policy have done and declined, from which the planner knows whom to wait for.

    agents/<policy>.json    written by the receiver

If the file is lost or damaged, it fills again as agents poll.

Tests: tests/aggregator/receiver/test_generations.py.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Literal

from pydantic import Field

from aggregator.resources.common import FrozenModel
from aggregator.store.files import Store
from datavector.utils.fs import write_json


class AgentStatus(FrozenModel):
    """What a hospital's agent has done and declined.

    The fields that end in `_refusal` keep their stored names, and have nothing to do with a patient's consent. Each
    holds the cause for which the agent declines a task, usually the name of a setting.

    Attributes:
        answered: The last update for which it had no further first vector to send.
        training_refusal: Why it sends no vector at all.
        max_generation: None if it does not say.
        last_evaluated: The last version on which it reported, even without results.
        version_refusal: Why it declined that version.
        failure: The cause of a failed task. The agent tries again, so updates still wait for it.
        releases: The policy's versions that it may be serving, as they are or personalised.
    """

    answered: int = 0
    training_refusal: str = ""
    retraining_refusal: str = ""
    max_generation: int | None = None
    evaluation_refusal: str = ""
    last_evaluated: str = Field(default="", alias="visited")
    version_refusal: str = Field(default="", alias="visitRefusal")
    failure: str = ""
    releases: tuple[str, ...] = ()

    def training_decline_cause(self, generation: int) -> str:
        is_too_high = self.max_generation is not None and generation > self.max_generation
        return self.training_refusal or self.retraining_refusal or ("training.max_generation" if is_too_high else "")

    def evaluation_decline_cause(self, version: str) -> str:
        return self.evaluation_refusal or (self.version_refusal if version == self.last_evaluated else "")


class _Agents(FrozenModel):
    format: Literal["datavector-agents/1"] = "datavector-agents/1"
    hospitals: dict[str, AgentStatus]


def read_agents(store: Store, policy: str) -> Mapping[str, AgentStatus]:
    """Return the status of each agent that has polled for a policy, by hospital."""
    record = read_record(store.root / "agents" / f"{policy}.json", _Agents)
    return record.hospitals if record else {}


def save_agent(store: Store, policy: str, hospital: str, status: AgentStatus) -> bool:
    """Return whether the status has changed."""
    agents = read_agents(store, policy)
    has_changed = agents.get(hospital) != status
    if has_changed:
        write_record(store, store.root / "agents" / f"{policy}.json", _Agents(hospitals={**agents, hospital: status}))
    return has_changed


def write_record(store: Store, path: Path, record: FrozenModel) -> None:
    store.check()  # never write into the mount point of a missing volume
    write_json(path, record.model_dump(mode="json", by_alias=True), mode=0o600)


def read_record[Record: FrozenModel](path: Path, kind: type[Record]) -> Record | None:
    """Return None if the file is missing or damaged. Unknown fields are dropped."""
    try:
        return kind.model_validate_json(path.read_bytes(), extra="ignore")
    except FileNotFoundError, ValueError:
        return None
