"""Accidentally lost resources are restored from the last view; deliberately deleted ones are not."""

from typing import Any

import pytest

from aggregator.control.planning.input_status import with_vector_status
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.resource_recovery import resources_to_restore
from aggregator.resources.policy import MergePolicy, ReleaseGate
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.inbox import View
from tests.aggregator.control.states import Planner
from tests.aggregator.samples import BASE, at, policy, vector, version

POLICY = policy()
NORTH, SOUTH = (with_vector_status(vector(name), BASE, 1000, None, at(0)) for name in ("north", "south"))


def ready(merge_policy: MergePolicy, *vectors: Any, seconds: float = 0) -> ModelVersion:
    return version(merge_policy, *vectors).with_phase(Phase.READY, now=at(seconds), ready_at=at(seconds))


OLDER = ready(POLICY, NORTH)
SERVED = ready(POLICY, NORTH, SOUTH, seconds=9)
LAST_VIEW = View(policies=(POLICY,), vectors=(NORTH, SOUTH), versions=(OLDER, SERVED))


def restored_names(*remaining: Any, on_disk: bool = True, view: View = LAST_VIEW) -> list[str]:
    """Return the names of the resources that are restored if only `remaining` still exist."""
    kinds = {
        kind: [resource for resource in remaining if isinstance(resource, kind)] for kind in (MergePolicy, ModelVersion)
    }
    vectors = [resource for resource in remaining if not isinstance(resource, (MergePolicy, ModelVersion))]
    names = {OLDER.name, SERVED.name} if on_disk else ()
    snapshot = Snapshot(policies=kinds[MergePolicy], versions=kinds[ModelVersion], vectors=vectors, releases=names)
    return [resource.name for resource in resources_to_restore(view, snapshot)]


def test_losing_all_resources_or_all_of_a_kind_restores_them():
    everything = [NORTH.name, SOUTH.name, OLDER.name, SERVED.name]
    assert restored_names() == [*everything, POLICY.name]
    assert restored_names(POLICY) == everything, "it was applied again"
    assert restored_names(POLICY, OLDER, SERVED) == [NORTH.name, SOUTH.name]
    assert restored_names(POLICY, NORTH, SOUTH) == [OLDER.name, SERVED.name]


def test_restore_resumes_after_partial_recovery():
    recreated = NORTH.model_copy(update={"metadata": NORTH.metadata.model_copy(update={"uid": "new"})})
    assert restored_names(recreated) == [SOUTH.name, OLDER.name, SERVED.name, POLICY.name]


def test_individually_deleted_resources_are_not_restored():
    assert restored_names(*LAST_VIEW.policies, *LAST_VIEW.vectors, *LAST_VIEW.versions) == []
    assert restored_names(POLICY, NORTH, OLDER, SERVED) == []
    assert restored_names(POLICY, NORTH, SOUTH, SERVED) == []
    assert restored_names(NORTH, SOUTH, OLDER, SERVED) == []
    assert restored_names(POLICY, view=View(policies=(POLICY,), vectors=(NORTH,))) == [], "the last one"


def test_failed_versions_and_vectors_without_files_are_not_restored():
    failed = [version(POLICY, *inputs).with_phase(Phase.FAILED, now=at(3)) for inputs in ([NORTH], [NORTH, SOUTH])]
    assert restored_names(POLICY, NORTH, SOUTH, view=LAST_VIEW.model_copy(update={"versions": tuple(failed)})) == []
    without_file = [with_vector_status(data_vector, BASE, None, None, at(3)) for data_vector in LAST_VIEW.vectors]
    assert (
        restored_names(POLICY, OLDER, SERVED, view=LAST_VIEW.model_copy(update={"vectors": tuple(without_file)})) == []
    )


def test_served_and_approved_versions_are_restored_only_while_policy_exists():
    assert restored_names(POLICY, NORTH, SOUTH, OLDER) == [SERVED.name]
    assert restored_names(POLICY, NORTH, SOUTH, OLDER, on_disk=False) == []
    assert restored_names(NORTH, SOUTH, OLDER) == restored_names(NORTH, SOUTH) == [], (
        "so a model is taken out of service"
    )
    gate = POLICY.spec.model_copy(update={"gate": ReleaseGate(approved=OLDER.name)})
    assert restored_names(POLICY.model_copy(update={"spec": gate}), NORTH, SOUTH, SERVED) == [OLDER.name]


@pytest.mark.parametrize("resource", [NORTH, SERVED], ids=["vector", "version"])
def test_resource_recreated_without_status_is_restored(resource):
    others = [other for other in (POLICY, *LAST_VIEW.vectors, *LAST_VIEW.versions) if other is not resource]
    assert restored_names(*others, resource.model_copy(update={"status": type(resource.status)()})) == [resource.name]


def test_policy_recreated_without_status_gets_back_the_record_of_its_update():
    recorded = Planner.with_model().state.policy
    view = LAST_VIEW.model_copy(update={"policies": (recorded,)})
    assert restored_names(POLICY, *view.vectors, *view.versions, view=view) == [POLICY.name]
