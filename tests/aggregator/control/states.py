"""Sample policy states, and a driver that applies the planner's actions to one in memory."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from typing import Any

from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import (
    Action,
    CreateVersion,
    RecordEvaluations,
    RunJob,
    SaveStatus,
    SaveUpdate,
    WakeAt,
)
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import plan_file_removal
from aggregator.control.planning.updates import plan_update
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import plan_versions
from aggregator.control.status.policy_status import with_policy_status
from aggregator.resources.policy import MergePolicy, PolicySpec, PolicyStatus
from aggregator.resources.update import StepName, UpdateReason, UpdateStatus
from aggregator.resources.vector import DataVector, VectorStatus, last_sequence
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal
from datavector.artifacts.base_model import BaseModelFolder
from datavector.release.pooled_results import evaluate_reference_set
from tests.aggregator.samples import BASE, START, at, evaluation, policy, vector, withdraw

HOUR = 3600
DAY = 24 * HOUR
NORTH = vector("north", at=0)
SOUTH = vector("south", at=10)
EAST = vector("east", at=500)
JOB_REPORT = {"weights_sha256": "w", "evaluation": evaluate_reference_set(None), "outliers": {}}


def state_of(
    merge_policy: MergePolicy,
    vectors: Iterable[DataVector] = (),
    versions: Iterable[ModelVersion] = (),
    *,
    base: BaseModelFolder | None = BASE,
    **fields: Any,
) -> PolicyState:
    """Return a state of these resources. A Pending version is the one that the policy's update waits for."""
    versions = tuple(versions)
    if pending := [version for version in versions if version.status.phase is Phase.PENDING]:
        update = UpdateStatus(
            number=1,
            reason=UpdateReason.FIRST_MODEL,
            base_model_ref=pending[0].spec.base_model_ref,
            started_at=START,
            step=StepName.COLLECTING,
            step_started_at=START,
            pending_version=pending[0].name,
        )
        merge_policy = merge_policy.with_status(update=update)
    return PolicyState(merge_policy, base, VectorIndex(vectors), versions, **fields)


def saved_phases(actions: list[Action]) -> dict[str, Phase]:
    """Return the new phase of each version that the actions save."""
    return {
        action.resource.name: action.resource.status.phase
        for action in actions
        if isinstance(action, SaveStatus) and isinstance(action.resource, ModelVersion)
    }


def removals(*states: PolicyState, now: datetime, on_disk: frozenset[str] = frozenset()) -> list[Action]:
    """Return the actions that stop jobs and erase files, given the states of all policies."""
    vectors = {vector.name: vector for state in states for vector in state.vectors}
    actions = plan_file_removal(
        [version for state in states for version in state.versions],
        [VectorIndex(vectors.values())],
        running={name for state in states for name in state.running},
        on_disk=on_disk,
        policies=[state.policy.name for state in states],
        now=now,
    )
    return list(actions.values())


def without_file(vector: DataVector) -> DataVector:
    """Return a copy of the vector whose file has not been stored."""
    return vector.model_copy(update={"status": VectorStatus()})


def erased(vector: DataVector, second: float) -> DataVector:
    return vector.with_status(erased_at=at(second))


class Planner:
    """One policy, whose inputs a test changes by hand. After each change, it plans until only waiting is left.

    Hospitals have names of one letter, so that a string names several. No agent is modelled: a hospital does just what
    the test says, asked or not. `consortium.py` runs the real ones.

    Attributes:
        outliers: The vectors that jobs report as outliers.
        failing: The generations whose jobs fail.
        ends_jobs: If False, jobs keep running.
    """

    def __init__(self, **spec: Any) -> None:
        self.state = state_of(policy().model_copy(update={"spec": PolicySpec(base_model_ref=BASE.digest)}))
        self.seconds = 0.0
        self.wake_at: datetime | None = None
        self.outliers: set[str] = set()
        self.failing: set[int] = set()
        self.ends_jobs = True
        self.edit(**spec)

    @classmethod
    def with_model(cls, hospitals: str = "abc", **spec: Any) -> Planner:
        """Return a policy whose first update has ended, with these hospitals as its `expectedMembers`."""
        planner = cls(**{"expectedMembers": [*hospitals], **spec})
        planner.upload(hospitals)
        planner.wait(60)
        planner.finish(hospitals)
        return planner

    # --- What tests read

    @property
    def status(self) -> PolicyStatus:
        return self.state.policy.status

    @property
    def update(self) -> UpdateStatus:
        assert self.status.update
        return self.status.update

    @property
    def awaited(self) -> str:
        return "".join(self.update.awaited_hospitals or ())

    @property
    def asked(self) -> str:
        return "".join(self.status.training.hospitals) if self.status.training else ""

    @property
    def candidates(self) -> str:
        return "".join(self.status.training.candidates) if self.status.training else ""

    @property
    def merges(self) -> list[str]:
        """The vectors that each built version adds, such as "a-1 b-1", oldest first."""
        return [" ".join(sorted(version.added_vectors)) for version in self.state.merges]

    @property
    def newest(self) -> ModelVersion:
        return self.state.merges[-1]

    # --- What hospitals do

    def upload(self, hospitals: str, **fields: Any) -> None:
        """Upload a first vector of new images from each hospital, all at once."""
        base = self.state.base.digest
        vectors = []
        for hospital in hospitals:
            sequence = last_sequence(self.state.vectors, hospital, base) + 1
            content = f"{hospital}-{sequence}" + ("" if base == BASE.digest else "-moved")
            vectors.append(vector(hospital, sequence, at=self.seconds, base=base, content=content, **fields))
        self.change(*vectors, agents={**self.state.agents, **{name: self.state.agent(name) for name in hospitals}})

    def erase(self, hospital: str, within: float = 28 * DAY) -> None:
        """Schedule the withdrawal of all of a hospital's vectors."""
        specs = [vector.spec for vector in self.state.vectors if vector.spec.hospital == hospital]
        erasure = ScheduledWithdrawal(
            hospital=hospital,
            name="request",
            requested_at=at(self.seconds),
            deadline=at(self.seconds + within),
            vectors=frozenset((spec.base_model_ref, spec.artifact.digest) for spec in specs),
        )
        self.change(erasures=(*self.state.erasures, erasure))

    def top_up(self, hospital: str) -> None:
        self.upload(hospital, top_up_of=self.state.first_vectors[hospital].data_sequence)

    def retrain(self, hospitals: str, start: ModelVersion | None = None) -> None:
        self.upload(hospitals, start=start or self.state.by_name[self.update.version])

    def evaluate(self, hospitals: str) -> None:
        name = self.update.version
        evaluators = self.state.evaluators.get(name, frozenset()).union(hospitals)
        self.change(evaluators={**self.state.evaluators, name: evaluators})

    def finish(self, hospitals: str) -> None:
        """Retrain as often as the update asks, and evaluate."""
        while self.update.step is StepName.RETRAINING:
            assert set(hospitals) >= set(self.awaited)
            self.retrain(hospitals)
        self.evaluate(hospitals)

    def report(self, hospitals: str, **fields: Any) -> None:
        """Change fields of the agents' status."""
        agents = {name: self.state.agent(name).model_copy(update=fields) for name in hospitals}
        self.change(agents={**self.state.agents, **agents})

    def have_nothing_new(self, hospitals: str) -> None:
        self.report(hospitals, answered=self.update.number)

    def withdraw(self, hospital: str, *names: str) -> None:
        """Withdraw the vectors of these names, or else all of the hospital's."""
        chosen = [vector for vector in self.state.vectors if vector.name in names or not names]
        vectors, versions = withdraw(chosen, self.state.versions, hospital, at(self.seconds))
        departed = self.state.withdrawn_hospitals.union(() if names else hospital)
        self.change(*vectors, *versions, withdrawn_hospitals=departed)

    # --- What administrators, disks and clocks do

    def edit(self, **spec: Any) -> None:
        """Replace top-level fields of the policy's spec, as its YAML file has them."""
        current = self.state.policy
        edited = PolicySpec.model_validate({**current.spec.model_dump(by_alias=True), **spec})
        self.change(policy=current.model_copy(update={"spec": edited}))

    def vector(self, name: str) -> DataVector:
        return next(vector for vector in self.state.vectors if vector.name == name)

    def accept(self, name: str) -> None:
        quarantined = self.vector(name)
        self.change(quarantined.model_copy(update={"spec": quarantined.spec.model_copy(update={"accepted": True})}))

    def delete(self, name: str) -> None:
        self.change(versions=tuple(version for version in self.state.versions if version.name != name))

    def move(self) -> None:
        """Give the policy another base model."""
        self.change(base=replace(BASE, digest="sha256:" + "c" * 64), other_bases=(BASE,), vectors=VectorIndex())

    def wait(self, seconds: float) -> None:
        """Let time pass. The planner runs only when it has asked to, so a deadline without a `WakeAt` is missed."""
        end = self.seconds + seconds
        while self.wake_at and self.wake_at <= at(end):
            self.seconds = (self.wake_at - START).total_seconds()
            self.change()
        self.seconds = end

    def change(self, *resources: Any, **fields: Any) -> None:
        """Add or replace resources and fields of the state, and plan."""
        self.state = replace(self.state, **fields)
        self._save(*resources)
        for _ in range(100):
            now = at(self.seconds)
            actions = plan_versions(self.state, now)
            if all(isinstance(action, WakeAt) for action in actions):
                actions += plan_update(self.state, now)
            if all(isinstance(action, WakeAt) for action in actions):
                self.wake_at = min((action.time for action in actions), default=None)
                self.state = replace(self.state, policy=with_policy_status(self.state, now))
                return
            for action in actions:
                self._apply(action)
        raise AssertionError(f"not settled: {actions}")

    def _apply(self, action: Action) -> None:
        state = self.state
        match action:
            case SaveUpdate(merge_policy):
                self.state = replace(state, policy=merge_policy)
            case CreateVersion(resource) | SaveStatus(resource):
                self._save(resource)
            case RecordEvaluations(name):
                scores = evaluation(**dict.fromkeys(state.evaluators[name], False))
                self._save(state.by_name[name].with_status(evaluation=scores))
            case RunJob(name) if state.by_name[name].spec.generation in self.failing:
                failure = JobFailure("not finite", is_transient=False, at=at(self.seconds), attempts_used=MAX_ATTEMPTS)
                self.state = replace(state, failures={name: failure})
            case RunJob(name) if self.ends_jobs:
                outliers = dict.fromkeys(
                    self.outliers.intersection(state.by_name[name].added_vectors), "it is outsized"
                )
                self.state = replace(state, reports={name: {**JOB_REPORT, "outliers": outliers}})
            case RunJob(name):
                self.state = replace(state, running=frozenset({name}))

    def _save(self, *resources: Any) -> None:
        state = self.state
        vectors = {vector.name: vector for vector in state.vectors}
        versions = {version.name: version for version in state.versions}
        for resource in resources:
            (vectors if isinstance(resource, DataVector) else versions)[resource.name] = resource
        built = {
            version.spec.backbone_id: version.added_vectors for version in versions.values() if version.status.ready_at
        }
        pending = {name for name, version in versions.items() if version.status.phase is Phase.PENDING}
        self.state = replace(
            state,
            vectors=VectorIndex(vectors.values()),
            versions=tuple(versions.values()),
            released={**state.released, **built},
            failures={name: failure for name, failure in state.failures.items() if name in pending},
            without_weights=state.without_weights.difference(resource.name for resource in resources),
        )
