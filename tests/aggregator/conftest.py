"""Fixtures: a store, simulated uploads, and an operator that reconciles its own Kubernetes namespace."""

import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from aggregator.resources.common import Artifact, Metadata, utc_now
from aggregator.resources.vector import DataVector, VectorSpec, VectorStatus
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import write_vector
from devcluster.client import Cluster
from tests.cluster.aggregation import Namespace, RunningOperator, record

Deliver = Callable[..., DataVector]


@pytest.fixture
def deliver(tmp_path: Path) -> Deliver:
    """Return a function that stores a hospital's vector as the receiver does: `deliver(store, base, "north")`.

    The vector is a small perturbation, seeded by hospital and sequence. `tuned` replaces some of its tensors.
    """

    def store_vector(
        store: Store,
        base: BaseModelFolder,
        hospital: str,
        *,
        sequence: int = 1,
        images: int = 100,
        tuned: Mapping[str, np.ndarray] | None = None,
    ) -> DataVector:
        rng = np.random.default_rng([sequence, *hospital.encode()])
        with base.open() as weights:
            perturbed = {spec.name: _perturb(weights.read(spec.name), rng) for spec in base.layout.tensors}
        path = tmp_path / "vector"
        sha256 = write_vector(path, base, {**perturbed, **(tuned or {})}, hospital.encode())
        blob = store.blob(hospital, sha256)
        blob.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, blob)  # the store may be on another file system
        return DataVector(
            metadata=Metadata(name=f"{hospital}-{sha256[:10]}"),
            spec=VectorSpec(
                hospital=hospital,
                base_model_ref=base.digest,
                sequence=sequence,
                artifact=Artifact(digest=f"sha256:{sha256}", size=base.vector_layout.size),
                sample_count=images,
                class_counts=(images // 2, images - images // 2),
            ),
            status=VectorStatus(stored_at=utc_now()),
        )

    return store_vector


def _perturb(values: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    return values * (1 + np.float32(0.01) * rng.random(values.shape, dtype=np.float32))


@pytest.fixture
def space(cluster: Cluster, crds: Any, namespace: str) -> Namespace:
    return Namespace(cluster, namespace)


@pytest.fixture
def store(tmp_path: Path, small_base: BaseModelFolder) -> Store:
    new_store = Store(tmp_path / "store")
    new_store.import_base(small_base.path)
    return new_store


@pytest.fixture
def start_operator(space: Namespace, store: Store, tmp_path: Path) -> Iterator[Callable[..., RunningOperator]]:
    kubeconfig = space.grant("operator")
    with ExitStack() as stack:

        def start(**settings: Any) -> RunningOperator:
            operator = RunningOperator(kubeconfig, space, store.root, tmp_path / "operator.log", **settings)
            stack.callback(operator.close)
            return operator

        yield start
    log = tmp_path / "operator.log"
    assert not log.exists() or "Traceback" not in log.read_text()


@pytest.fixture
def arrive(space, store, deliver):
    """Return a function that stores vectors and creates their resources: `arrive(base, "north", "south")`."""

    def upload(base: BaseModelFolder, *hospitals: str, sequence: int = 1) -> None:
        for hospital in hospitals:
            record(space, deliver(store, base, hospital, sequence=sequence))

    return upload
