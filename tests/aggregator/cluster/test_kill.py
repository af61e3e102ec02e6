"""SIGKILL at random points of the operator's work changes no result, and creates no Job twice."""

import random
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from aggregator.control.planning.merges import new_version
from aggregator.job import build_version
from aggregator.resources.vector import DataVector
from aggregator.store.files import Store
from datavector.utils.fs import sha256_file
from tests.aggregator.cluster.policies import hasty_policy
from tests.cluster.aggregation import (
    CLAIM,
    Namespace,
    RunningOperator,
    condition,
    in_phase,
    manifest,
    phases,
    record,
    waiting_for,
)
from tests.cluster.watching import Changes

KILLS = 6
MAX_CHANGES_BEFORE_KILL = 8
POLICY = hasty_policy(base="small", min_hospitals=2, together=1, history=20)


class Killer:
    """Kills the operator after a random number of resource changes, and restarts it."""

    def __init__(self, operator: RunningOperator, changes: Changes, draw_lifetime: Callable[[], int]) -> None:
        self.kills = 0
        self._operator = operator
        self._changes = changes
        self._draw_lifetime = draw_lifetime
        self._kill_at: int | None = len(changes) + draw_lifetime()
        changes.on_change = self._on_change

    def restart(self) -> None:
        """Starts the operator if it was killed."""
        if not self._operator.running:
            self._operator.kill()  # waits for its end
            self.kills += 1
            self._operator.start()
            self._kill_at = len(self._changes) + self._draw_lifetime()

    def end(self) -> None:
        """Stop killing the operator, and leave it running."""
        self._kill_at = None
        self.restart()
        self._kill_at = None

    def _on_change(self, number: int) -> None:
        if self._kill_at is not None and number >= self._kill_at:
            self._kill_at = None
            self._operator.kill()


def test_randomly_killed_operator_builds_same_models_with_one_job_per_version(
    space, store, start_kubelet, start_operator, deliver, small_base, tmp_path
):
    start_kubelet(volumes={CLAIM: store.root})
    reference_store = Store(tmp_path / "alone")
    reference_store.import_base(small_base.path)
    changes = Changes(space.cluster.kubeconfig, space.name)
    operator = start_operator()
    rng = random.Random(2030)
    killer = Killer(operator, changes, lambda: rng.randint(1, MAX_CHANGES_BEFORE_KILL))

    def until(condition: Callable[..., Any], *args: str) -> Any:
        def restart_and_check() -> Any:
            killer.restart()
            return condition(*args)

        return space.until(restart_and_check, why=operator.tail)

    def is_ready(version: str) -> bool:
        return phases(space).get(version) == "Ready"

    def is_revoked(version: str) -> bool:
        return phases(space)[version] == "Revoked" and waiting_for(space) == f"{permanent_version} is served"

    space.apply(manifest(POLICY))

    def send(hospital: str, sequence: int = 1) -> DataVector:
        deliver(reference_store, small_base, hospital, sequence=sequence)
        sent = deliver(store, small_base, hospital, sequence=sequence)
        record(space, sent)
        return sent

    permanent_vectors = [send("north"), send("south")]
    permanent_version = build_in_process(reference_store, permanent_vectors)
    until(lambda: in_phase(space, "Ready") == [permanent_version])
    sequence = 0
    revoked = set[str]()
    while killer.kills < KILLS:
        sequence += 1
        third = send("west", sequence)
        temporary_version = build_in_process(reference_store, [*permanent_vectors, third])
        until(is_ready, temporary_version)
        assert model_digest(store, temporary_version) == model_digest(reference_store, temporary_version)
        space.patch(f"datavectors/{third.name}", {"spec": {"consent": "Withdrawn"}})
        revoked.add(temporary_version)
        until(is_revoked, temporary_version)
    killer.end()
    space.until(lambda: not store.versions() & set(revoked), why=operator.tail)
    space.until(lambda: all(is_settled(data_vector) for data_vector in space.items("datavectors")), why=operator.tail)
    assert phases(space) == {permanent_version: "Ready", **dict.fromkeys(revoked, "Revoked")}
    assert model_digest(store, permanent_version) == model_digest(reference_store, permanent_version)
    space.until(
        lambda: space.get("mergepolicies/brain")["status"]["latestVersion"] == permanent_version, why=operator.tail
    )
    assert {path.parent.name for path in store.root.glob("blobs/*/*")} == {"north", "south"}
    assert_one_job_for_each_version(space, changes, versions={permanent_version, *revoked})


def build_in_process(store: Store, vectors: list[DataVector]) -> str:
    """Build the version that merges `vectors` in this process, and return its name."""
    version = new_version(POLICY, store.base(vectors[0].spec.base_model_ref), vectors)
    store.write_version(version.name, version.dump())
    build_version(store, version.name)
    return version.name


def model_digest(store: Store, version: str) -> str:
    return sha256_file(store.release(version) / "1/model.onnx")


def is_settled(vector: dict[str, Any]) -> bool:
    granted = vector["spec"]["consent"] == "Granted"
    return condition(vector, "Ready" if granted else "Erased").get("status") == "True"


def assert_one_job_for_each_version(space: Namespace, changes: Changes, *, versions: set[str]) -> None:
    created_uids = defaultdict(set)
    live_uids = defaultdict(set)
    for kind, job in changes.of("jobs"):
        version = job["metadata"]["labels"]["datavector.dev/version"]
        uid = job["metadata"]["uid"]
        created_uids[version].add(uid)
        (live_uids[version].discard if kind == "DELETED" else live_uids[version].add)(uid)
        assert len(live_uids[version]) <= 1, version
    assert set(created_uids) == versions
    assert all(len(uids) == 1 for uids in created_uids.values()), created_uids
    assert len(space.items("pods")) <= len(created_uids)
