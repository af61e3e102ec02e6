"""Samples of worlds, and what is planned in them, in short."""

from __future__ import annotations

from datetime import datetime

from aggregator.control.actions import CreateVersion, Save
from aggregator.control.policy_planner import plan
from aggregator.control.policy_state import Vectors, World
from aggregator.control.retention import sweep
from aggregator.resources.vector import DataVector, VectorStatus
from aggregator.resources.version import ModelVersion, Phase
from datavector.release.evaluation import evaluate_site
from tests.aggregator.samples import BASE, SITE_HEAD, at, policy, vector, version, visit

NORTH, SOUTH, EAST = vector("north", at=0), vector("south", at=10), vector("east", at=500)
MADE = {"weights_sha256": "w", "head": SITE_HEAD.model_dump(), "evaluation": evaluate_site(None), "outliers": {}}


def created(world: World, now: datetime) -> list[tuple[str, ...]]:
    return [tuple(sorted(action.version.vectors)) for action in plan(world, now) if isinstance(action, CreateVersion)]


def phases(actions: list) -> dict[str, Phase]:
    return {
        action.resource.name: action.resource.status.phase
        for action in actions
        if isinstance(action, Save) and isinstance(action.resource, ModelVersion)
    }


def finished(version: ModelVersion, now: datetime) -> ModelVersion:
    return version.with_phase(Phase.READY, now=now, ready_at=now)


def swept(*worlds: World, now: datetime, on_disk: frozenset[str] = frozenset()) -> list:
    """What is erased, where these are the worlds of all policies."""
    versions = [version for world in worlds for version in world.versions]
    vectors = list({vector.name: vector for world in worlds for vector in world.vectors}.values())
    running = {name for world in worlds for name in world.running}
    visited = {body for world in worlds for body in world.visits}
    erasing = sweep(
        versions,
        [Vectors(vectors)],
        running=running,
        on_disk=on_disk,
        visited=visited,
        policies=[world.policy.name for world in worlds],
        now=now,
    )
    return list(erasing.values())


def visited(*hospitals: str, apart: float = 100) -> World:
    """A Ready version of north, south and east, by which these hospitals came one after the other."""
    vectors = (NORTH, SOUTH, EAST)
    first = version(policy(quiet=60, max_wait=250), *vectors, phase=Phase.READY, at=600)
    visits = {each: visit(each, at=1000 + apart * number) for number, each in enumerate(hospitals)}
    return World(policy(quiet=60, max_wait=250), BASE, vectors, (first,), visits={first.spec.body: visits})


def unstored(vector: DataVector) -> DataVector:
    """A vector of which only the object is there."""
    return vector.model_copy(update={"status": VectorStatus()})


def erased(vector: DataVector, second: float) -> DataVector:
    return vector.model_copy(update={"status": vector.status.model_copy(update={"erased_at": at(second)})})
