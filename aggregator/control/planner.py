"""The next actions at the aggregation site: a pure function of a snapshot and the time."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime

from aggregator.control.actions import Action, Fail, Remember, RunJob, Save, StopJob
from aggregator.control.policy_planner import abandon, plan, superseded
from aggregator.control.policy_state import World
from aggregator.control.retention import sweep
from aggregator.control.snapshot import Snapshot
from aggregator.control.status import base_state, same_readiness, vector_state
from aggregator.resources.version import Phase

# Parts of a round that are about no single policy or object, as keys of its actions and faults.
STORE = "the store"
OBJECTS = "what the objects say"
ORPHANS = "versions without a policy"


def decide(seen: Snapshot, now: datetime, *, failed: Collection[str] = ()) -> dict[str, list[Action]]:
    """The next actions, in named parts that do not depend on each other.

    1. Versions with a withdrawn vector are Revoked. Until that was tried for each of them, nothing else is done.
    2. Objects get the status that they should have. The next step depends on it.
    3. Files are erased, then versions are made. Erasing may free the room that they need.

    Args:
        failed: names of parts that failed in this round, which are left out.
    """
    revocations: dict[str, list[Action]] = {f"the revocation of {each.name}": [Save(each)] for each in seen.revoked}
    if untried := {name: actions for name, actions in revocations.items() if name not in failed}:
        return untried
    if STORE in failed:
        return {}
    if OBJECTS not in failed and (outdated := list[Action](_outdated(seen, now))):
        return {OBJECTS: outdated}
    policies = {policy.name for policy in seen.policies}
    parts = _erasing(seen, now) if policies.isdisjoint(failed) else {}
    parts[ORPHANS] = abandon((version for version in seen.versions if version.spec.policy_ref not in policies), now)
    if not seen.restore.on_hold:
        parts |= {name: _planned(world, now) for name, world in seen.worlds.items()}
    return {name: actions for name, actions in parts.items() if name not in failed}


def _planned(world: World, now: datetime) -> list[Action]:
    """The next actions for a policy. An error, as over another program version's report, stops no other policy."""
    try:
        actions = plan(world, now)
    except Exception as error:
        return [Fail(error)]
    # Without its base model, as on an empty volume, a Job would fail its version for good.
    return [action for action in actions if world.base or not isinstance(action, RunJob)]


def _outdated(seen: Snapshot, now: datetime) -> Iterator[Action]:
    """Notes what was released, and corrects the status of objects.

    Of versions it only ends those whose files are gone; `plan` does the rest.

    A vector whose withdrawal is not on the volume yet has to wait: its object can be deleted once its status has the
    time of the withdrawal.
    """
    if seen.unremembered:
        yield Remember(seen.unremembered)
    unrecorded = {vector.name for vector in seen.unrecorded}
    for vector in seen.unsettled:
        if vector.name in unrecorded:
            continue
        base, merged_in = seen.bases.get(vector.spec.base_model_ref), seen.merged_in.get(vector.name)
        size = seen.file_sizes.get(vector.name, vector.spec.artifact.size)
        state = vector_state(vector, base, size, merged_in, now, lonely=vector.name in seen.lonely)
        if state is not vector:
            yield Save(state, told=same_readiness(vector, state))
    for version in seen.versions:
        if version.status.phase is Phase.READY and version.name not in seen.on_disk:
            yield superseded(version, "its files are gone from the store", now)
    for model in seen.base_models:
        if (told := base_state(model, available=model.spec.artifact_digest in seen.bases, now=now)) is not model:
            yield Save(told)


def _erasing(seen: Snapshot, now: datetime) -> dict[str, list[Action]]:
    """The actions that stop jobs and erase files. A job that was told to end already is not told again."""
    erasing = sweep(
        seen.versions,
        seen.by_base.values(),
        running=seen.running,
        on_disk=seen.on_disk,
        visited=seen.visited,
        policies={policy.name for policy in seen.policies},
        now=now,
    )
    told = [StopJob(version) for version in seen.stopping]
    return {name: [action] for name, action in erasing.items() if action not in told}
