"""A real receiver for tests: in a thread of this process, or in a process of its own that can be killed.

`python -m tests.serving STORE CERTIFICATES [SETTING=TEXT ...]` serves until it is killed; the first line that it
prints is its address.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from aggregator.control.reconciler import Reconciler
from aggregator.embedded.jobs import ChildJobs
from aggregator.embedded.registry import SqliteRegistry
from aggregator.receiver.service import Receiver
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, newest_ready
from aggregator.settings import ReceiverSettings, Tls
from aggregator.store.files import Store
from datavector.artifacts.base_model import GRAPH, BaseModel, Input, Recipe, save_base
from datavector.artifacts.reference_images import Reference, save_reference
from datavector.artifacts.safetensors_io import FLOAT
from datavector.utils.fs import sha256_file
from datavector.wire.v1.exchange_pb2 import VectorInfo

ROOT = Path(__file__).parent.parent


# Mean colours, BatchNorm, some mixed features and a linear head; the weights are those of the base model's file.
NETWORK = """<ir_version: 10, opset_import: ["": 20]>
handmade (uint8[batch,height,width,3] images) => (float[batch,2] logits, float[batch,2] probabilities)
<float all = {255}, int64[1] side = {2}>
{
    values = Cast <to = 1> (images)
    pixels = Transpose <perm = [0, 3, 1, 2]> (values)
    rows = ReduceMean <keepdims = 0> (pixels, side)
    means = ReduceMean <keepdims = 0> (rows, side)
    colours = Div (means, all)
    even = BatchNormalization
        (colours, "network.bn0.weight", "network.bn0.bias", "network.bn0.running_mean", "network.bn0.running_var")
    mixed = Gemm (even, "network.mix.weight", "network.mix.bias")
    features = Relu (mixed)
    logits = Gemm <transB = 1> (features, "network.head.weight", "network.head.bias")
    probabilities = Softmax <axis = 1> (logits)
}"""
FEATURES = 8


def make_base(
    folder: Path,
    *,
    name: str = "small",
    elements: int = 1000,
    reference: Reference | None = None,
    trained: tuple[str, ...] = (),
) -> BaseModel:
    """A hand-made base model that can be released, with `elements` further values that change no answer.

    Args:
        reference: labelled images that are said to have taught it.
        trained: the parts of which its vectors are; none for all.
    """
    random = np.random.default_rng(0)
    tensors = {
        "bn0.weight": np.ones(3),
        "bn0.bias": np.zeros(3),
        "bn0.running_mean": np.full(3, 0.5),
        "bn0.running_var": np.full(3, 0.1),
        "mix.weight": random.normal(size=(3, FEATURES)),
        "mix.bias": random.normal(size=FEATURES),
        "head.weight": random.normal(size=(2, FEATURES)),
        "head.bias": np.zeros(2),
        "rest.values": random.standard_normal(elements, dtype=np.float32),
    }
    taught = {"images": {}, "held_out": {}} if reference else None
    base = save_base(
        folder, name=name, architecture="handmade", classes=("a", "b"), input=Input(8, (0.5,) * 3, (0.5,) * 3),
        head_seed=0, pretrained="", tensors={key: value.astype(FLOAT) for key, value in tensors.items()}, taught=taught,
        trained=trained, recipe=Recipe(method="mean") if trained else Recipe(),
    )  # fmt: skip
    write_network(base)
    if reference:
        save_reference(folder, reference)
    return base


def write_network(base: BaseModel) -> None:
    """Writes the graph that `datavector base create` makes of a torch network."""
    import onnx  # slow to import, and the process that only serves does without it

    model = onnx.parser.parse_model(NETWORK)
    used = {name for node in model.graph.node for name in node.input}
    for spec in base.layout.tensors:
        if (name := f"network.{spec.name}") in used:
            model.graph.initializer.add(
                name=name, data_type=onnx.TensorProto.FLOAT, dims=spec.shape, data_location=onnx.TensorProto.EXTERNAL
            )
    onnx.helper.set_model_props(model, {"base": base.digest})
    (base.path / GRAPH).write_bytes(model.SerializeToString())


def write_tau(path: Path, base: BaseModel, *, seed: int = 1) -> Path:
    """A vector file of `base` with small random values."""
    random = np.random.default_rng(seed)
    with path.open("wb") as file:
        file.write(base.vector_layout.header)
        left = base.vector_layout.elements
        while left:
            count = min(left, 1 << 22)
            file.write((np.float32(0.01) * random.standard_normal(count, dtype=FLOAT)).data)
            left -= count
    return path


def announce(path: Path, base: BaseModel, *, sequence: int = 1, class_counts: Sequence[int] = (6, 4)) -> VectorInfo:
    """What an agent says of a vector file."""
    return VectorInfo(
        base_digest=base.digest,
        sha256=sha256_file(path),
        size=path.stat().st_size,
        sequence=sequence,
        sample_count=sum(class_counts),
        class_counts=class_counts,
    )


def make_store(root: Path, *bases: BaseModel) -> Store:
    """A store with these base models and one policy for each, of its name."""
    store = Store(root)
    for base in bases:
        store.import_base(base.path)
    registry = SqliteRegistry(root / "registry.sqlite")
    registry.set_policies(map(policy_of, bases))
    Reconciler(store, registry, ChildJobs(root)).publish()
    registry.close()
    return store


def policy_of(base: BaseModel, **spec: Any) -> MergePolicy:
    """A policy of the base model's name, which waits for two hospitals and no quiet."""
    spec = {"baseModelRef": base.digest, "trigger": {"quietPeriodSeconds": 0}, **spec}
    return MergePolicy.parse({"metadata": {"name": base.name}, "spec": spec})


def make_settings(certificates: Path, *, listen: str = "127.0.0.1:0", **changes: Any) -> ReceiverSettings:
    """Settings of a receiver; other `changes` are those of its TLS and its limits, by their own names."""
    tls = {
        "certificate": certificates / "aggregator.crt",
        "key": certificates / "aggregator.key",
        "ca": certificates / "ca.crt",
        **{name: value for name, value in changes.items() if name in Tls.model_fields},
    }
    limits = {name: value for name, value in changes.items() if name not in tls}
    return ReceiverSettings.model_validate({"listen": listen, "tls": tls, "limits": limits})


class Serving:
    """A receiver that runs in a thread.

    Attributes:
        woken: how often it called `wake`.
    """

    def __init__(self, store: Store, settings: ReceiverSettings) -> None:
        self.store = store
        self.registry = SqliteRegistry(store.root / "registry.sqlite")
        self.woken = 0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.receiver = Receiver(store, settings, self._wake)
        self.records = self.receiver.records
        self.address = f"localhost:{self._run(self.receiver.start()).rpartition(':')[2]}"

    def stop(self) -> None:
        self._run(self.receiver.stop(0.2))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        self.registry.close()

    def release(self, policy: str = "small") -> ModelVersion:
        """The newest Ready version, once everything is made that is due; the Jobs run in this thread."""
        self.reconcile()
        ready = newest_ready(each for each in self.registry.versions() if each.spec.policy_ref == policy)
        assert ready, "nothing was due"
        return ready

    def reconcile(self) -> None:
        self._reconciler().reconcile()

    def publish(self) -> None:
        """Shows the receiver what a test has changed in the registry."""
        self._reconciler().publish()

    def _reconciler(self) -> Reconciler:
        return Reconciler(self.store, self.registry, JobsHere(self.store.root))

    def metric(self, name: str, **labels: str) -> float:
        return self.receiver.metrics.registry.get_sample_value(f"datavector_receiver_{name}", labels) or 0.0

    def _wake(self) -> None:
        self.woken += 1

    def _run(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()


class JobsHere(ChildJobs):
    """Makes versions at once, in this process."""

    def start(self, version: ModelVersion) -> None:
        from aggregator.job import make  # it imports onnx

        make(Store(self._store), version.name)


@contextmanager
def serve(store: Store, settings: ReceiverSettings) -> Iterator[Serving]:
    serving = Serving(store, settings)
    try:
        yield serving
    finally:
        serving.stop()


def start_process(store: Path, certificates: Path, *settings: str) -> tuple[subprocess.Popen[str], str]:
    """Serves a store in another process; returns it with its address."""
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.serving", str(store), str(certificates), *settings],
        cwd=ROOT, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stdout
    return process, process.stdout.readline().strip()


async def _main(root: str, certificates: str, *changes: str) -> None:
    settings: dict[str, Any] = dict(change.split("=", 1) for change in changes)
    store = Store(Path(root))
    receiver = Receiver(store, make_settings(Path(certificates), **settings), lambda: None)
    address = await receiver.start()
    print(f"localhost:{address.rpartition(':')[2]}", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
