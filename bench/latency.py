"""Time from the last vector's arrival to a merged model, and from a withdrawal to the next model.

`python -m bench.latency` creates the default base model, starts an embedded aggregator, uploads four vectors, withdraws
one, and reads the times that the aggregator has recorded. The next model has two hospitals.
"""

from __future__ import annotations

import tempfile
from contextlib import closing
from datetime import datetime
from pathlib import Path

import numpy as np

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from agent.transport.upload import upload
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import BaseModel, is_batchnorm_statistic
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, TensorFile
from datavector.artifacts.vector import write_vector
from datavector.demo.deployment import LocalDeployment, wait_for_model
from datavector.demo.images.synthetic import synthesise
from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital, issue_releases
from datavector.training.create_base import create_and_warm_start
from datavector.wire.v1.exchange_pb2 import VectorInfo

HOSPITALS = ("east", "north", "south", "west")
REFERENCE_IMAGES = 120
HOSPITAL_IMAGES = 100
QUIET_SECONDS = 5.0  # longer than an upload takes, so that the aggregator does not merge the first two vectors alone
REPEATS = 3


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
        benchmark = LatencyBenchmark(Path(folder))
        print(f"\n{benchmark.base.architecture}, {len(HOSPITALS)} hospitals, {REFERENCE_IMAGES} reference images")
        print(f"{'run':>4}{'last vector to Ready, s':>26}{'withdrawal to next Ready, s':>30}")
        for run in range(1, REPEATS + 1):
            merge_seconds, withdrawal_seconds = benchmark.measure(Path(folder) / str(run))
            print(f"{run:>4}{merge_seconds:>26.1f}{withdrawal_seconds:>30.1f}", flush=True)


class LatencyBenchmark:
    """A base model with a reference set, certificates, and a vector of noise for each hospital."""

    def __init__(self, folder: Path) -> None:
        images = synthesise(folder / "images", hospitals=1, images=REFERENCE_IMAGES, test_images=0)
        self.base = create_and_warm_start(folder / "base", images=images, epochs=1, mirror="both", size=126)
        self.certificates = folder / "certs"
        init_authority(self.certificates)
        issue_aggregator(self.certificates, server_names=["127.0.0.1"])
        issue_releases(self.certificates)
        self.vectors = {}
        for seed, hospital in enumerate(HOSPITALS):
            issue_hospital(self.certificates, hospital)
            path = folder / f"{hospital}.safetensors"
            self.vectors[hospital] = path, _write_vector(path, self.base, seed)

    def measure(self, folder: Path) -> tuple[float, float]:
        """Seconds from the last vector to a model, without QUIET_SECONDS, and from a withdrawal to the next model."""
        policy = {
            "kind": "MergePolicy",
            "apiVersion": "datavector.dev/v1alpha1",
            "metadata": {"name": "bench"},
            "spec": {
                "baseModelRef": self.base.name,
                "trigger": {"minHospitals": 2, "quietPeriodSeconds": QUIET_SECONDS},
            },
        }
        deployment = LocalDeployment(folder, self.certificates)
        with (
            deployment.aggregator(self.base.path, policy) as store,
            closing(SqliteRegistry(store / REGISTRY_FILE)) as registry,
        ):
            for hospital, (path, info) in self.vectors.items():
                with self._client(deployment.address, folder, hospital) as client:
                    upload(client, path, info)
            first = wait_for_model(registry, lambda version: version.hospitals == HOSPITALS)
            arrived_at = max(vector.arrived_at for vector in registry.vectors())
            with self._client(deployment.address, folder, HOSPITALS[-1]) as client:
                client.withdraw()
            after_withdrawal = wait_for_model(registry, lambda version: version.hospitals == HOSPITALS[:2])
            withdrawn_at = max(filter(None, (vector.status.withdrawn_at for vector in registry.vectors())))
        return _seconds_until_ready(arrived_at, first) - QUIET_SECONDS, _seconds_until_ready(
            withdrawn_at, after_withdrawal
        )

    def _client(self, address: str, folder: Path, hospital: str) -> Client:
        files = (self.certificates / name for name in (f"{hospital}.crt", f"{hospital}.key", "ca.crt"))
        return Client(address, CertificateFiles(*files), ledger=Ledger(folder / f"{hospital}.jsonl"))


def _write_vector(path: Path, base: BaseModel, seed: int) -> VectorInfo:
    random = np.random.default_rng(seed)
    with base.open() as pretrained:
        weights = {spec.name: _add_noise(pretrained, spec.name, random) for spec in base.layout.tensors}
    sha256 = write_vector(path, base, weights)
    classes = len(base.classes)
    return VectorInfo(
        base_digest=base.digest,
        sha256=sha256,
        size=path.stat().st_size,
        sequence=1,
        sample_count=HOSPITAL_IMAGES,
        class_counts=[HOSPITAL_IMAGES // classes] * classes,
    )


def _add_noise(pretrained: TensorFile, name: str, random: np.random.Generator) -> FloatArray:
    """Read a tensor of the base model, and add a little noise."""
    values = pretrained.read(name)
    if not is_batchnorm_statistic(name):
        values += FLOAT.type(0.01) * values.std() * random.standard_normal(values.shape, dtype=FLOAT)
    return values


def _seconds_until_ready(since: datetime, version: ModelVersion) -> float:
    assert version.status.ready_at
    return (version.status.ready_at - since).total_seconds()


if __name__ == "__main__":
    main()
