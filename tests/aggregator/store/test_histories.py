"""Random histories of uploads, evaluations, merges, withdrawals, backups, crashes and restores.

The reconciler, the store and the backup code are real; only the merge job's arithmetic is left out. For a longer run:
`HISTORIES=1000 pytest tests/aggregator/store/test_histories.py`.
"""

import os
import shutil
from pathlib import Path

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from aggregator.control.reconciler import Reconciler
from aggregator.job import build_version
from aggregator.store.backup_layout import walk_store
from aggregator.store.files import Store
from tests.aggregator.registries.backends import MemoryBackend, MemoryRegistry
from tests.aggregator.store.cheap_merge import SteppedJobs, merge_steps, skip_rendering
from tests.aggregator.store.scripted_aggregator import HOSPITALS, Aggregator, Loss, Overlap, skip_slow_parts
from tests.harness.seeds import FIRST_SEED
from tests.peers.serving import make_base, policy_for_base

hospitals = st.sampled_from(HOSPITALS)
overlaps = st.sampled_from(
    [
        Overlap(event, file_name, while_listing)
        for event, file_names in {
            "merge step": ("weights", "version.json"),
            "release": ("weights", "version.json", "view.json"),
            "upload": ("blobs/", "view.json"),
            "evaluation": ("release.json", "SHA256SUMS"),
            "withdrawal": ("weights", "blobs/", "view.json"),
            "kill": ("weights", "view.json"),
        }.items()
        for file_name in file_names
        for while_listing in (False, True)
    ]
)
losses = st.sampled_from([Loss(what, ago) for what in ("volume", "contents", "cluster") for ago in (0, 1)])


class Histories(RuleBasedStateMachine):
    """Histories that start from one of `initial_states`. Each has a backup, and most end with a loss.

    Hypothesis turns rules off at random, and would otherwise seldom put a merge, a backup and a loss in this order.
    """

    def __init__(self, folder: Path, initial_states: list[Aggregator]) -> None:
        super().__init__()
        self._folder = folder
        self._initial_states = initial_states
        self._has_started = False

    @initialize(initial_state=st.integers(0, 2), steps=st.integers(0, 5), overlap=overlaps, ending=losses | st.none())
    def begin(self, initial_state: int, steps: int, overlap: Overlap, ending: Loss | None) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
        self.aggregator = self._initial_states[initial_state].copy(self._folder)
        self._ending = ending
        self._has_started = True
        self.advance_merge(steps)
        self.back_up(overlap)

    @rule(hospital=hospitals, retrained=st.booleans(), reconciles=st.booleans())
    def upload(self, hospital: str, retrained: bool, reconciles: bool) -> None:
        self.aggregator.upload(hospital, retrained=retrained)
        if reconciles:
            self.aggregator.reconcile()

    @rule(hospital=hospitals)
    def evaluate(self, hospital: str) -> None:
        self.aggregator.evaluate(hospital)
        self.aggregator.reconcile()

    @rule(steps=st.integers(1, 5))
    def advance_merge(self, steps: int) -> None:
        for _ in range(steps):
            self.aggregator.jobs.step()

    @rule()
    def finish_merge(self) -> None:
        self.aggregator.end_hold()
        self.aggregator.finish_merge()

    @rule(hospital=hospitals, on_behalf=st.booleans())
    def withdraw(self, hospital: str, on_behalf: bool) -> None:
        if on_behalf:
            self.aggregator.withdraw_on_behalf(hospital)
        else:
            self.aggregator.withdraw(hospital)

    @rule(after_actions=st.integers(1, 6))
    def crash(self, after_actions: int) -> None:
        self.aggregator.crash(after_actions)

    @rule(overlap=overlaps)
    def back_up(self, overlap: Overlap) -> None:
        self.aggregator.back_up_during(overlap)

    @rule(loss=losses)
    def lose_and_restore(self, loss: Loss) -> None:
        self.aggregator.lose_and_restore(loss)

    def teardown(self) -> None:
        if not self._has_started:
            return
        if self._ending:
            self.aggregator.finish_merge()
            self.aggregator.lose_and_restore(self._ending)
        self.aggregator.check_settled()


@pytest.fixture
def initial_states(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Aggregator]:
    """Aggregators with a running job: for the first model, retrained vectors, and a second update."""
    skip_slow_parts(monkeypatch)
    base = make_base(tmp_path / "base", trained=("head", "mix"))
    aggregator = Aggregator(tmp_path / "first", base, MemoryBackend())
    Store(aggregator.root).import_base(base.path)
    for hospital in HOSPITALS:
        aggregator.upload(hospital)
    aggregator.reconcile()
    aggregator.back_up()
    states = [aggregator]
    for stage in ("retrained", "new data"):
        aggregator = aggregator.copy(tmp_path / stage)
        aggregator.finish_merge()
        aggregator.evaluate("north")
        for hospital in HOSPITALS[:2]:
            aggregator.upload(hospital, retrained=stage == "retrained")
        aggregator.reconcile()
        aggregator.back_up()
        states.append(aggregator)
    assert all(state.jobs.running() for state in states)
    return states


@pytest.mark.parametrize("first_seed", sorted({1, FIRST_SEED or 1}))
def test_invariants_hold_after_any_history(first_seed, initial_states, tmp_path):
    @seed(first_seed)
    def new_history() -> Histories:
        return Histories(tmp_path / "history", initial_states)

    limits = settings(
        max_examples=int(os.environ.get("HISTORIES", "100")),
        stateful_step_count=6,
        database=None,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    run_state_machine_as_test(new_history, settings=limits)


def test_cheap_merge_writes_the_files_of_the_real_job(store, small_base, deliver, tmp_path):
    registry = MemoryRegistry()
    registry.add(policy_for_base(small_base))
    for hospital in HOSPITALS:
        registry.add(deliver(store, small_base, hospital))
    Reconciler(store, registry, SteppedJobs(store.root)).reconcile()
    (version,) = registry.versions()
    other = Store(shutil.copytree(store.root, tmp_path / "other"))
    build_version(store, version.name)
    with pytest.MonkeyPatch.context() as monkeypatch:
        skip_rendering(monkeypatch)
        list(merge_steps(other, version.name))
    assert set(walk_store(other.root)) == set(walk_store(store.root))
