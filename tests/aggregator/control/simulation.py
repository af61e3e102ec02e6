"""An aggregation site in memory, which lives through histories of arrivals, withdrawals, jobs, visits and crashes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from aggregator.control.actions import (
    Action,
    CreateVersion,
    EraseBlob,
    EraseVersion,
    EraseVisits,
    Evaluate,
    RunJob,
    Save,
    StopJob,
    WakeAt,
)
from aggregator.control.job_runner import Failure
from aggregator.control.policy_planner import job_failed, plan
from aggregator.control.policy_state import Vectors, World
from aggregator.control.retention import sweep
from aggregator.control.status import policy_state
from aggregator.receiver.training_requests import Trainings
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, Visit, newest_ready, newest_served
from datavector.release.evaluation import evaluate_site
from tests.aggregator.samples import BASE, SITE_HEAD, START, evaluation, policy, vector, visit, withdraw

POLICIES = (
    policy("prompt", min_hospitals=1, quiet=0, max_wait=0, history=2),
    policy("patient", min_hospitals=2, quiet=60, max_wait=200),
    policy("other", min_hospitals=1, quiet=0, max_wait=100, method="mean", history=1),
)
HOSPITALS = ("north", "south", "east")
IN_PART = replace(BASE, trained=("weight",))  # a base model that hospitals train on from
ROUNDS = 30  # of planning, until nothing but waiting may be left


class Aggregator:
    """Carries actions out as the real ones do: in order, each as a whole, forgetting its jobs in a crash."""

    def __init__(self, crashes: Iterable[int] = (), policies: Sequence[MergePolicy] = POLICIES) -> None:
        self.policies = policies
        self.trainings = Trainings()
        self.released: dict[str, dict[str, str]] = {}
        self.now = START
        self.vectors: dict[str, DataVector] = {}
        self.versions: dict[str, ModelVersion] = {}
        self.reports: dict[str, dict[str, Any]] = {}
        self.visits: dict[str, dict[str, Visit]] = {}
        self.evaluations: dict[str, frozenset[str]] = {}
        self.running: set[str] = set()
        self.on_disk: set[str] = set()
        self.served: dict[str, str] = {}  # by policy
        self.blobs: set[str] = set()
        self._crashes: Iterator[int] = iter(crashes)

    # --- What happens to it

    def happen(self, event: tuple[str, object]) -> None:
        match event:
            case ("arrive", str(hospital)):
                self._arrive(hospital)
            case ("withdraw", str(hospital)):
                vectors, versions = withdraw(self.vectors.values(), self.versions.values(), hospital, self.now)
                self.vectors |= {each.name: each for each in vectors}
                self.versions |= {each.name: each for each in versions}
            case ("come by", str(hospital)):
                self._come_by(hospital)
            case ("teach", str(hospital)):
                self._teach(hospital)
            case ("finish", int(number)):
                self._end_job(number)
            case ("fail", int(number)):
                self._end_job(number, "no luck")
            case ("fall over", int(number)):
                self._end_job(number, "killed", passing=True)
            case ("pass", int(seconds)):
                self.now += timedelta(seconds=seconds)

    def _arrive(self, hospital: str) -> None:
        sequence = 1 + sum(each.spec.hospital == hospital for each in self.vectors.values())
        seconds = (self.now - START).total_seconds()
        self.vectors[f"{hospital}-{sequence}"] = vector(hospital, sequence, at=seconds)
        self.blobs.add(f"{hospital}-{sequence}")

    def _come_by(self, hospital: str) -> None:
        """Counts for each policy's newest version, and sums where the hospital is in it."""
        for shown in filter(None, (newest_ready(self.world(each).versions) for each in self.policies)):
            self.evaluations[shown.name] = self.evaluations.get(shown.name, frozenset()) | {hospital}
            if hospital in shown.hospitals:
                seconds = (self.now - START).total_seconds()
                self.visits[shown.spec.body].setdefault(hospital, visit(hospital, at=seconds))

    def _teach(self, hospital: str) -> None:
        """Trains as each policy asks."""
        for each in self.policies:
            told = policy_state(self.world(each), self.now)
            vectors, versions = self.vectors.values(), self.versions.values()
            if wish := self.trainings.wish(hospital, told, IN_PART, vectors, versions, has_news=False):
                sequence = 1 + sum(each.spec.hospital == hospital for each in self.vectors.values())
                seconds = (self.now - START).total_seconds()
                taught = vector(hospital, sequence, at=seconds, start=wish.network, generation=wish.generation)
                self.vectors[taught.name] = taught
                self.blobs.add(taught.name)

    def _end_job(self, number: int, failure: str = "", *, passing: bool = False) -> None:
        if not self.running:
            return
        name = sorted(self.running)[number % len(self.running)]
        self.running.remove(name)
        version = self.versions[name]
        if failure:
            self.versions[name] = job_failed(version, Failure(failure, passing=passing, at=self.now))
        else:
            assert added(version) <= self.blobs, "a job lost its input"
            self.visits.setdefault(version.spec.body, {})  # with the directions for sums
            self.reports[name] = {
                "weights_sha256": made_of(version),
                "head": SITE_HEAD.model_dump(),
                "evaluation": evaluate_site(None),
                "outliers": {},
            }

    # --- What it does

    def settle(self) -> timedelta | None:
        """Plans and carries out until nothing is left but waiting, crashing on the way.

        Returns:
            How long to wait; None for ever.
        """
        for _ in range(ROUNDS):
            actions = self._plan()
            todo = [action for action in actions if not isinstance(action, WakeAt)]
            if not todo:
                self._check()
                waits = [action.time - self.now for action in actions if isinstance(action, WakeAt)]
                return min(waits, default=None)
            crash_after = next(self._crashes, len(todo))
            for action in todo[:crash_after]:
                self._carry_out(action)
            if crash_after < len(todo):
                self.running.clear()
        raise AssertionError(f"not settled: {todo}")

    def _plan(self) -> list[Action]:
        worlds = [self.world(each) for each in self.policies]
        vectors = [Vectors(self.vectors.values())]
        erasing = sweep(
            self.versions.values(),
            vectors,
            running=self.running,
            on_disk=self.on_disk,
            visited=self.visits,
            policies=[each.name for each in self.policies],
            now=self.now,
        )
        return [*erasing.values()] + [action for world in worlds for action in plan(world, self.now)]

    def world(self, of: MergePolicy) -> World:
        return World(
            policy=of,
            base=IN_PART,
            vectors=tuple(self.vectors.values()),
            versions=tuple(each for each in self.versions.values() if each.spec.policy_ref == of.name),
            released=dict(self.released),
            beside=tuple(
                each
                for each in self.versions.values()
                if each.status.phase is Phase.PENDING and each.spec.policy_ref < of.name
            ),
            reports=self.reports,
            visits=self.visits,
            evaluations=self.evaluations,
            alarming=frozenset(self.alarming),
            running=frozenset(self.running),
        )

    @property
    def alarming(self) -> set[str]:
        """The versions that hospitals have tried."""
        return {each.name for each in self.versions.values() if (told := each.status.evaluation) and told.hospitals}

    def _carry_out(self, action: Action) -> None:
        match action:
            case CreateVersion(version):
                self.versions.setdefault(version.name, version)
            case Save(ModelVersion() as version):
                assert self.versions[version.name].status.phase is not Phase.REVOKED
                self.versions[version.name] = version
                if version.status.phase is Phase.READY:
                    self.released[version.spec.body] = version.added
            case Evaluate(name):
                version = self.versions[name]
                status = {"evaluation": evaluation(**dict.fromkeys(self.evaluations[name], True))}
                self.versions[name] = version.model_copy(update={"status": version.status.model_copy(update=status)})
            case RunJob(name):
                version = self.versions[name]
                assert name not in self.running
                assert added(version) <= self.blobs
                assert {each.hospital for each in version.spec.visits} <= self.visits.get(version.spec.body, {}).keys()
                self.running.add(name)
                self.on_disk.add(name)
            case StopJob(name):
                self.running.remove(name)
            case EraseVersion(name):
                assert name not in self.running
                self.on_disk.discard(name)
                self.evaluations.pop(name, None)
                self.reports.pop(name, None)
            case EraseVisits(body):
                del self.visits[body]
            case EraseBlob(erased):
                assert erased.granted is self.vectors[erased.name].granted
                self.blobs.discard(erased.name)
                self.vectors[erased.name] = erased

    # --- What must always hold

    def _check(self) -> None:
        withdrawn = {name for name, each in self.vectors.items() if not each.granted}
        live, ready = set[str](), set[str]()
        for version in self.versions.values():
            phase = version.status.phase
            assert (phase is Phase.REVOKED) == bool(version.vectors & withdrawn)
            if phase is Phase.PENDING:
                live.add(version.name)
                assert added(version) <= self.blobs
            if phase is Phase.READY:
                ready.add(version.name)
                assert version.status.weights_sha256 == made_of(version)
        made = [(each.spec.policy_ref, made_of(each)) for each in self.versions.values()]
        assert len(set(made)) == len(made), "two versions of the same"
        assert self.running <= live
        assert ready <= self.on_disk <= live | ready
        assert self.visits.keys() <= {self.versions[name].spec.body for name in live | ready}
        assert not withdrawn & self.blobs, "a withdrawn blob is still there"
        for each in self.policies:
            before, now = self.served.get(each.name, ""), newest_served(self.world(each).versions)
            if before in ready & self.alarming:
                assert now, "clients keep a model"
                assert now.name in self.alarming, "clients keep their alarms"
            self.served[each.name] = now.name if now else ""

    def ready(self, of: MergePolicy) -> list[ModelVersion]:
        """Oldest first."""
        own = [each for each in self.world(of).versions if each.status.phase is Phase.READY]
        return sorted(own, key=lambda each: each.status.ready_at or START)


def made_of(version: ModelVersion) -> str:
    """What goes into a version, in place of a digest of what comes out."""
    came_by = sorted(each.hospital for each in version.spec.visits)
    return (
        f"{version.spec.method.name} {version.spec.start} {sorted(version.added)} {sorted(version.vectors)} {came_by}"
    )


def added(version: ModelVersion) -> set[str]:
    """The vectors that a version adds to the network from which it starts."""
    return {entry.data_vector for entry in version.spec.inputs if not entry.held}
