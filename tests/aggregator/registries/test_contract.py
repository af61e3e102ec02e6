"""What every registry promises, in memory, in SQLite and in a real API server."""

import pytest

from aggregator.resources.common import ready_conditions
from aggregator.resources.vector import Consent
from aggregator.resources.version import Phase
from datavector.errors import ApiConflict, ApiRejected
from tests.aggregator.registries.backends import KUBERNETES
from tests.aggregator.samples import at, evaluation, policy, vector, version

pytestmark = pytest.mark.parametrize("backend", ["memory", "sqlite", KUBERNETES], indirect=True)

NORTH = vector("north", at=0.25)
READY = version(policy(), NORTH, vector("south"), phase=Phase.READY)
RESOURCES = (NORTH, READY, policy().with_status(waiting_for="hospitals"))


def read(backend, resource):
    backend.refresh()
    return backend.registry.by_name(type(resource)).get(resource.name)


def changed(resource, reason="Changed"):
    return resource.with_status(ready_conditions(reason), at(1.5))


def test_added_resource_keeps_its_spec_and_status(backend):
    for resource in RESOURCES:
        added = backend.registry.add(resource)
        assert (added.spec, added.status) == (resource.spec, resource.status)
        assert backend.registry.all(type(resource)) == [added]
        assert read(backend, resource) == added


def test_adding_twice_keeps_the_first(backend):
    for resource in RESOURCES:
        first = backend.registry.add(resource)
        assert backend.registry.add(changed(resource)) == first == read(backend, resource)


def test_save_replaces_the_status_but_not_the_spec(backend):
    edited = changed(backend.registry.add(policy())).model_copy(update={"spec": policy(history=1).spec})
    backend.registry.save(edited)
    stored = read(backend, edited)
    assert (stored.spec, stored.status) == (policy().spec, edited.status)


def test_save_removes_fields_and_entries(backend):
    backend.registry.add(READY)
    for scores in (evaluation(north=False, south=True), evaluation(south=True), evaluation(), None):
        backend.registry.save(read(backend, READY).with_status(evaluation=scores))
        assert read(backend, READY).status.evaluation == scores


def test_stale_copy_cannot_be_saved(backend):
    for stale in map(backend.registry.add, RESOURCES):
        backend.registry.save(changed(stale, "First"))
        with pytest.raises(ApiConflict):
            backend.registry.save(changed(stale, "Second"))
        assert read(backend, stale).condition("Ready").reason == "First"


def test_deleted_resource_cannot_be_saved_even_after_it_is_recreated(backend):
    for resource in RESOURCES:
        deleted = backend.registry.add(resource)
        backend.delete(deleted)
        with pytest.raises(ApiConflict):
            backend.registry.save(changed(deleted))
        assert backend.registry.all(type(resource)) == []
        recreated = backend.registry.add(resource)
        with pytest.raises(ApiConflict):
            backend.registry.save(changed(deleted))
        assert read(backend, resource) == recreated


def test_removed_resource_is_not_listed(backend):
    backend.registry.remove(backend.registry.add(NORTH))
    assert backend.registry.vectors() == []


def test_deleted_vector_can_be_removed_but_not_withdrawn(backend):
    deleted = backend.registry.add(NORTH)
    backend.delete(deleted)
    backend.registry.remove(deleted)
    with pytest.raises(ApiConflict):
        backend.registry.withdraw(deleted)
    assert read(backend, NORTH) is None


def test_withdrawal_works_from_a_stale_copy_and_makes_other_copies_stale(backend):
    stale = backend.registry.add(NORTH)
    backend.registry.save(changed(stale))
    with_consent = read(backend, NORTH)
    backend.registry.withdraw(stale)
    with pytest.raises(ApiConflict):
        backend.registry.save(changed(with_consent, "Later"))
    stored = read(backend, NORTH)
    assert (stored.spec.consent, stored.status) == (Consent.WITHDRAWN, with_consent.status)


def test_withdrawal_and_revocation_are_permanent(backend):
    withdrawn = backend.registry.add(vector("north", withdrawn=True))
    revoked = backend.registry.add(READY.with_phase(Phase.REVOKED, now=at(1)))
    for undone in (
        withdrawn.with_status(withdrawn_at=None),
        withdrawn.with_status(withdrawn_at=at(2)),
        revoked.with_phase(Phase.READY, now=at(2)),
    ):
        with pytest.raises(ApiRejected):
            backend.registry.save(undone)
    assert (read(backend, withdrawn), read(backend, revoked)) == (withdrawn, revoked)


def test_erasure_can_be_repeated_and_undone(backend):
    backend.registry.add(NORTH)
    for erased_at in (at(1), at(2), None):
        backend.registry.save(read(backend, NORTH).with_status(erased_at=erased_at))
        assert read(backend, NORTH).status.erased_at == erased_at
