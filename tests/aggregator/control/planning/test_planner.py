"""The order of a round's actions, fault isolation between policies, and the vectors that a policy sees."""

import contextlib
from dataclasses import replace

from aggregator.control.planning.actions import Fail, SaveStatus, SaveUpdate
from aggregator.control.planning.planner import STATUS_SCOPE, STORE_SCOPE, plan_round, update_scope
from aggregator.control.planning.revocation import mark_withdrawn
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.snapshot_reader import take_snapshot
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import SqliteRegistry
from aggregator.resources.version import Phase
from aggregator.store.files import Store
from aggregator.store.inbox import Inbox
from tests.aggregator.control.states import EAST, NORTH, SOUTH, state_of
from tests.aggregator.samples import BASE, at, policy, version


def test_all_revocations_are_attempted_before_any_other_action():
    merge_policy = policy()
    revoked = [version(merge_policy, NORTH, data_vector, phase=Phase.REVOKED) for data_vector in (SOUTH, EAST)]
    state = state_of(merge_policy, (SOUTH, EAST), tuple(revoked))
    snapshot = Snapshot(
        policies=[merge_policy], versions=revoked, revoked=revoked, policy_states={merge_policy.name: state}
    )
    first, second = plan_round(snapshot, at(1000)).items()
    assert [first[1], second[1]] == [[SaveStatus(model_version)] for model_version in revoked]
    assert plan_round(snapshot, at(1000), failed_scopes={first[0]}) == dict([second])
    failed_scopes = {first[0], second[0]}
    (begin,) = plan_round(snapshot, at(1000), failed_scopes=failed_scopes)[update_scope(merge_policy.name)]
    assert isinstance(begin, SaveUpdate)
    assert plan_round(snapshot, at(1000), failed_scopes={*failed_scopes, STORE_SCOPE}) == {}


def test_malformed_job_report_fails_only_its_own_policy():
    one = policy("one")
    other = policy("other")
    pending = version(one, NORTH, SOUTH)
    states = {
        "one": state_of(one, (NORTH, SOUTH), (pending,), reports={pending.name: {"head": {"colour": "red"}}}),
        "other": state_of(other, (NORTH, SOUTH)),
    }
    snapshot = Snapshot(policies=[one, other], versions=[pending], policy_states=states)
    plan = plan_round(snapshot, at(1000))
    assert isinstance(plan["one"][0], Fail)
    assert isinstance(plan[update_scope("other")][0], SaveUpdate)


def test_statuses_are_saved_before_other_actions_are_planned():
    state = state_of(policy(), (NORTH, SOUTH))
    snapshot = Snapshot(
        policies=[state.policy], vectors=[NORTH, SOUTH], policy_states={"brain": state}, bases={BASE.digest: BASE}
    )
    assert plan_round(snapshot, at(1000)).keys() == {STATUS_SCOPE}


def test_withdrawn_status_is_saved_only_after_withdrawal_is_recorded_in_store():
    withdrawn = mark_withdrawn(NORTH, at(1000))
    snapshot = Snapshot(vectors=[withdrawn], unrecorded_withdrawals=[withdrawn], bases={BASE.digest: BASE})
    assert STATUS_SCOPE not in plan_round(snapshot, at(1000))
    (save,) = plan_round(replace(snapshot, unrecorded_withdrawals=[]), at(1000))[STATUS_SCOPE]
    assert save.resource.status.withdrawn_at == at(1000)


def test_snapshot_gives_each_policy_only_vectors_of_its_base_model(tmp_path, small_base, large_base, deliver):
    store = Store(tmp_path)
    for base in (small_base, large_base):
        store.import_base(base.path)
    with contextlib.closing(SqliteRegistry(tmp_path / "registry.sqlite")) as registry:
        registry.set_policies([policy("one", base="small"), policy("other", base="large")])
        registry.add(deliver(store, small_base, "north"))
        registry.add(deliver(store, large_base, "south"))
        states = take_snapshot(store, registry, SubprocessJobRunner(store.root), Inbox(store.root)).policy_states
    hospitals = {name: [vector.spec.hospital for vector in state.vectors] for name, state in states.items()}
    assert hospitals == {"one": ["north"], "other": ["south"]}
