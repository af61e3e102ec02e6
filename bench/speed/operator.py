"""The operator's CPU time, memory and API requests with many objects: when they are new, after a restart, and idle.

`python -m bench.speed.operator [COUNT ...]` starts a Kubernetes control plane (built once; see devcluster), and
creates COUNT vectors of four base models, and 50 policies that wait for hospitals, for a base model or for their quiet
period.

The operator has settled once it has marked all vectors as stored, and then one more. That one's event arrives through
the same watch, after those of the others.
"""

import hashlib
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from kubernetes import client, config

from aggregator.resources.common import API_VERSION, GROUP, Artifact, Metadata
from aggregator.resources.policy import MergePolicy, PolicyMetadata, PolicySpec, Trigger
from aggregator.resources.vector import DataVector, VectorSpec
from aggregator.store.files import Store
from bench.common.resources import cpu_seconds, resident_mib
from datavector.artifacts.base_model import BaseModelFolder
from devcluster.local.control_plane import ControlPlane
from devcluster.ports import free_port
from devcluster.programs import NoCluster, install
from tests.cluster.aggregation import Namespace, RunningOperator, manifest
from tests.cluster.fixtures import install_crds
from tests.peers.serving import make_base

VECTOR_COUNTS = (500, 2_000, 10_000)
POLICIES = 50
BASES = 4
LATE_VECTORS = 20  # are created one by one at the end
REST_SECONDS = 60  # after a start, during which the operator lists all objects again
IDLE_SECONDS = 60
STORE_POLL_SECONDS = 5  # of the operator, as in the chart
DAY_SECONDS = 86400
POLL_SECONDS = 0.2
TIMEOUT_SECONDS = 900
THREADS = 8


def main() -> None:
    try:
        programs = install()
    except NoCluster as problem:
        print(f"\nThe operator is not measured: {problem}")
        return
    print(f"\nThe operator with {POLICIES} policies, on a control plane of its own; CPU and memory of its process")
    print(
        f"{'vectors':>8} {'':8}{'CPU s':>8}{'wall s':>8}{'peak RSS MiB':>14}{'requests each':>15}"
        f"{'idle % of a core':>18}{'CPU ms for one more':>21}"
    )
    with (
        tempfile.TemporaryDirectory(prefix="dv-bench-") as folder,
        closing(ControlPlane(Path(folder) / "control-plane", programs=programs)) as plane,
    ):
        install_crds(plane)
        for count in [int(argument) for argument in sys.argv[1:]] or VECTOR_COUNTS:
            with closing(OperatorBenchmark(plane, Path(folder) / str(count), count)) as benchmark:
                _print_rows(benchmark)


def _print_rows(benchmark: OperatorBenchmark) -> None:
    first_start = benchmark.start_and_settle()
    restart = benchmark.start_and_settle()
    steady_state = f"{100 * benchmark.idle_load():>18.1f}{1000 * benchmark.cpu_seconds_per_vector():>21.0f}"
    for name, cost, suffix in (("new", first_start, ""), ("restart", restart, steady_state)):
        print(
            f"{benchmark.count:>8} {name:8}{cost.cpu_seconds:>8.1f}{cost.wall_seconds:>8.1f}{cost.peak_mib:>14.0f}"
            f"{cost.api_requests / benchmark.count:>15.2f}{suffix}",
            flush=True,
        )


@dataclass(frozen=True)
class Cost:
    """What the operator's process has used since its start."""

    cpu_seconds: float
    wall_seconds: float
    peak_mib: float
    api_requests: float


class OperatorBenchmark:
    """A namespace with objects, a store with their files, and the operator."""

    def __init__(self, plane: ControlPlane, folder: Path, count: int) -> None:
        self.count = count
        self.namespace = Namespace(plane, f"bench-{count}")
        plane.kubectl("create", "namespace", self.namespace.name)
        self._api = client.CustomObjectsApi(config.new_client_from_config(str(plane.kubeconfig)))
        self._store = Store(folder / "store")
        self._bases = [
            self._store.import_base(make_base(folder / f"base-{number}", name=f"base-{number}").path)
            for number in range(BASES)
        ]
        self._vector_count = 0
        self._create_all(self._next_vector() for _ in range(count))
        self._create_all(_waiting_policy(number, self._bases) for number in range(POLICIES))
        self._kubeconfig = self.namespace.grant("operator")
        self._log = folder / "operator.log"
        self._operator: RunningOperator | None = None

    def start_and_settle(self) -> Cost:
        """Start or restart the operator, and wait until it has settled."""
        if self._operator:
            self._operator.kill()
        self._port = free_port()
        started = time.monotonic()
        self._operator = RunningOperator(
            self._kubeconfig,
            self.namespace,
            self._store.root,
            self._log,
            metrics_port=self._port,
            poll_seconds=STORE_POLL_SECONDS,
        )
        self._wait_until_stored()
        self._create_all([self._next_vector(last=True)])
        self._wait_until_stored()
        wall = time.monotonic() - started
        peak = resident_mib(self._operator.pid, peak=True)
        return Cost(self._cpu_seconds(), wall, peak, self._metrics()["datavector_operator_api_requests_total"])

    def idle_load(self) -> float:
        """CPU seconds per second while nothing happens."""
        time.sleep(REST_SECONDS)
        start_cpu = self._cpu_seconds()
        time.sleep(IDLE_SECONDS)
        return (self._cpu_seconds() - start_cpu) / IDLE_SECONDS

    def cpu_seconds_per_vector(self) -> float:
        """Create more vectors one by one, and return the CPU seconds for each."""
        start_cpu = self._cpu_seconds()
        for _ in range(LATE_VECTORS):
            self._create_all([self._next_vector()])
            self._wait_until_stored()
        return (self._cpu_seconds() - start_cpu) / LATE_VECTORS

    def close(self) -> None:
        if self._operator:
            self._operator.close()

    def _next_vector(self, *, last: bool = False) -> DataVector:
        """Put a vector's file into the store, and return its resource.

        Args:
            last: give it a name that sorts after all others, so that it also ends a listing.
        """
        number = self._vector_count
        base = self._bases[number % BASES]
        self._vector_count += 1
        digest = hashlib.sha256(str(number).encode()).hexdigest()
        hospital = f"hospital-{number // BASES:05}"
        path = self._store.blob(hospital, digest)
        path.parent.mkdir(exist_ok=True)
        with path.open("wb") as file:
            file.truncate(base.vector_layout.size)
        return DataVector(
            metadata=Metadata(name=f"{'z' if last else 'v'}-{number:06}.{digest[:10]}"),
            spec=VectorSpec(
                hospital=hospital,
                base_model_ref=base.digest,
                sequence=1 + number % 7,
                artifact=Artifact(digest=f"sha256:{digest}", size=base.vector_layout.size),
                sample_count=100,
            ),
        )

    def _create_all(self, resources: Iterable[DataVector | MergePolicy]) -> None:
        def create(resource: DataVector | MergePolicy) -> None:
            self._api.create_namespaced_custom_object(
                GROUP, API_VERSION, self.namespace.name, resource.plural, manifest(resource)
            )

        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(create, resources))

    def _wait_until_stored(self) -> None:
        expected_sample = ('datavector_operator_objects{kind="DataVector",state="Stored"}', self._vector_count)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while expected_sample not in self._metrics().items():
            assert self._operator
            if not self._operator.running or time.monotonic() > deadline:
                sys.exit(f"the operator did not settle:\n{self._operator.tail()}")
            time.sleep(POLL_SECONDS)

    def _metrics(self) -> dict[str, float]:
        """The operator's Prometheus metrics, by sample; empty while the operator does not respond."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/metrics", timeout=60) as response:
                lines = response.read().decode().splitlines()
        except OSError:
            return {}
        samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
        return {name: float(value) for name, _, value in samples}

    def _cpu_seconds(self) -> float:
        assert self._operator
        return cpu_seconds(self._operator.pid)


def _waiting_policy(number: int, bases: list[BaseModelFolder]) -> MergePolicy:
    """A policy that waits: for a base model, for more hospitals than exist, or for its quiet period."""
    base = bases[number // 2 % BASES].name if number % 2 else f"absent-{number}"
    if number // 2 < BASES:
        trigger = Trigger(min_hospitals=2, quiet_period_seconds=DAY_SECONDS, max_wait_seconds=DAY_SECONDS)
    else:
        trigger = Trigger(min_hospitals=1_000_000)
    return MergePolicy(
        metadata=PolicyMetadata(name=f"policy-{number:02}"), spec=PolicySpec(base_model_ref=base, trigger=trigger)
    )


if __name__ == "__main__":
    main()
