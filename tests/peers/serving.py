"""A real receiver for tests: in a thread of this process, or in a process of its own that can be killed.

`python -m tests.peers.serving STORE CERTIFICATES [SETTING=TEXT ...]` serves until it is killed. Its first line of
output is its address.
"""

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
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import SqliteRegistry
from aggregator.receiver.service import Receiver
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, newest_ready
from aggregator.settings import ReceiverSettings, Tls
from aggregator.store.files import Store
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder, Input, save_base
from datavector.artifacts.reference_images import ReferenceImages, save_reference
from datavector.artifacts.safetensors_io import FLOAT
from datavector.artifacts.training_recipe import Recipe
from datavector.utils.fs import sha256_file
from datavector.wire.v1.exchange_pb2 import Training, VectorInfo

ROOT = Path(__file__).parents[2]


# A tiny ONNX graph: mean colour, BatchNorm, one hidden layer and a linear head. It uses the base model's weights.
GRAPH_TEXT = """<ir_version: 10, opset_import: ["": 20]>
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
NUM_FEATURES = 8
DEFAULT_RECIPE = Recipe(head_rate_factor=6.0)  # `write_random_vector` changes the head too, and adds no noise


def make_base(
    folder: Path,
    *,
    name: str = "small",
    elements: int = 1000,
    reference: ReferenceImages | None = None,
    trained: tuple[str, ...] = (),
    recipe: Recipe = DEFAULT_RECIPE,
) -> BaseModelFolder:
    """Create a tiny base model that can be released.

    Args:
        elements: The number of additional, unused parameters, which set the size of its vectors.
        reference: Its reference set, on which it claims to have been trained.
        trained: The prefixes of the trainable tensors, which its vectors contain. Empty means all but
            BatchNorm statistics.
    """
    rng = np.random.default_rng(0)
    tensors = {
        "bn0.weight": np.ones(3),
        "bn0.bias": np.zeros(3),
        "bn0.running_mean": np.full(3, 0.5),
        "bn0.running_var": np.full(3, 0.1),
        "mix.weight": rng.normal(size=(3, NUM_FEATURES)),
        "mix.bias": rng.normal(size=NUM_FEATURES),
        "head.weight": rng.normal(size=(2, NUM_FEATURES)),
        "head.bias": np.zeros(2),
        "rest.values": rng.standard_normal(elements, dtype=np.float32),
    }
    training_summary = {"images": {}, "held_out": {}} if reference else None
    base = save_base(
        folder, name=name, architecture="handmade", classes=("a", "b"), input=Input(8, (0.5,) * 3, (0.5,) * 3),
        head_seed=0, pretrained="", tensors={key: value.astype(FLOAT) for key, value in tensors.items()},
        reference_summary=training_summary, trained=trained, recipe=recipe,
    )  # fmt: skip
    write_graph(base)
    if reference:
        save_reference(folder, reference)
    return base


def write_graph(base: BaseModelFolder) -> None:
    """Write the ONNX graph, in the form that `datavector base create` exports from a torch model."""
    import onnx  # slow to import, and not needed by the process that only serves

    model = onnx.parser.parse_model(GRAPH_TEXT)
    graph_inputs = {name for node in model.graph.node for name in node.input}
    for spec in base.layout.tensors:
        name = f"network.{spec.name}"
        if name in graph_inputs:
            model.graph.initializer.add(
                name=name, data_type=onnx.TensorProto.FLOAT, dims=spec.shape, data_location=onnx.TensorProto.EXTERNAL
            )
    onnx.helper.set_model_props(model, {"base": base.digest})
    (base.path / BASE_GRAPH_FILE).write_bytes(model.SerializeToString())


def write_random_vector(path: Path, base: BaseModelFolder, *, seed: int = 1) -> Path:
    """Write a vector file for `base`, with small random values."""
    rng = np.random.default_rng(seed)
    with path.open("wb") as file:
        file.write(base.vector_layout.header)
        remaining = base.vector_layout.elements
        while remaining:
            count = min(remaining, 1 << 22)
            file.write((np.float32(0.01) * rng.standard_normal(count, dtype=FLOAT)).data)
            remaining -= count
    return path


def announce(
    path: Path, base: BaseModelFolder, *, sequence: int = 1, class_counts: Sequence[int] = (6, 4)
) -> VectorInfo:
    """Build the announcement with which an agent begins to upload a vector file."""
    recipe = base.recipe
    return VectorInfo(
        base_digest=base.digest,
        sha256=sha256_file(path),
        size=path.stat().st_size,
        sequence=sequence,
        sample_count=sum(class_counts),
        class_counts=class_counts,
        training=Training(
            epochs=recipe.epochs,
            steps=recipe.expected_steps(sum(class_counts)),
            learning_rate=recipe.learning_rate,
            noise=recipe.noise,
        ),
    )


def make_store(root: Path, *bases: BaseModelFolder) -> Store:
    """Create a store with these base models, and for each a policy of the same name."""
    store = Store(root)
    for base in bases:
        store.import_base(base.path)
    registry = SqliteRegistry(root / "registry.sqlite")
    registry.set_policies(map(policy_for_base, bases))
    Reconciler(store, registry, SubprocessJobRunner(root)).publish()
    registry.close()
    return store


def policy_for_base(base: BaseModelFolder, **spec: Any) -> MergePolicy:
    """Build a policy named after the base model, which merges from two hospitals on, without a quiet period."""
    spec = {"baseModelRef": base.digest, "trigger": {"quietPeriodSeconds": 0}, **spec}
    return MergePolicy.parse({"metadata": {"name": base.name}, "spec": spec})


def make_settings(
    certificates: Path, *, listen: str = "127.0.0.1:0", serving_reader: str = "", **changes: Any
) -> ReceiverSettings:
    """Build a receiver's settings. `changes` are fields of `Tls` or `Limits`, without a prefix."""
    tls = {
        "certificate": certificates / "aggregator.crt",
        "key": certificates / "aggregator.key",
        "ca": certificates / "ca.crt",
        **{name: value for name, value in changes.items() if name in Tls.model_fields},
    }
    limits = {name: value for name, value in changes.items() if name not in tls}
    return ReceiverSettings.model_validate(
        {"listen": listen, "tls": tls, "limits": limits, "serving_reader": serving_reader}
    )


class Serving:
    """A receiver that runs in a thread.

    Attributes:
        wake_count: How often the receiver has called `wake`.
        records: The receiver's `ResourceView`.
        address: The host and port to connect to.
    """

    def __init__(self, store: Store, settings: ReceiverSettings) -> None:
        self.store = store
        self.wake_count = 0
        self._settings = settings
        self._start()

    def _start(self) -> None:
        self.registry = SqliteRegistry(self.store.root / "registry.sqlite")
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.receiver = Receiver(self.store, self._settings, self._wake)
        self.records = self.receiver.resources
        self._run(self.receiver.start())
        self.address = f"localhost:{self.receiver.port}"

    def stop(self) -> None:
        self._run(self.receiver.stop(0.2))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        self.registry.close()

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop while the block changes the store's files. Afterwards, the receiver has another address."""
        self.stop()
        try:
            yield
        finally:
            self._start()

    def release(self, policy: str = "small") -> ModelVersion:
        """Reconcile, running due Jobs in this thread, and return the policy's newest Ready version."""
        self.reconcile()
        ready = newest_ready(version for version in self.registry.versions() if version.spec.policy_ref == policy)
        assert ready, "nothing was due"
        return ready

    def reconcile(self) -> None:
        self._reconciler().reconcile()

    def publish(self) -> None:
        """Write `view.json`, so that the receiver sees a test's changes to the registry."""
        self._reconciler().publish()

    def _reconciler(self) -> Reconciler:
        return Reconciler(self.store, self.registry, InProcessJobRunner(self.store.root))

    def metric(self, name: str, **labels: str) -> float:
        return self.receiver.metrics.registry.get_sample_value(f"datavector_receiver_{name}", labels) or 0.0

    def _wake(self) -> None:
        self.wake_count += 1

    def _run(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


class InProcessJobRunner(SubprocessJobRunner):
    """Builds versions synchronously, in this process."""

    def start(self, version: ModelVersion) -> None:
        from aggregator.job import build_version  # it imports onnx

        build_version(Store(self._store), version.name)


@contextmanager
def serve(store: Store, settings: ReceiverSettings) -> Iterator[Serving]:
    serving = Serving(store, settings)
    try:
        yield serving
    finally:
        serving.stop()


def start_process(store: Path, certificates: Path, *settings: str) -> tuple[subprocess.Popen[str], str]:
    """Serve a store in another process. Return the process and its address."""
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.peers.serving", str(store), str(certificates), *settings],
        cwd=ROOT, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stdout
    return process, process.stdout.readline().strip()


async def _main(root: str, certificates: str, *changes: str) -> None:
    settings: dict[str, Any] = dict(change.split("=", 1) for change in changes)
    store = Store(Path(root))
    receiver = Receiver(store, make_settings(Path(certificates), **settings), lambda: None)
    await receiver.start()
    print(f"localhost:{receiver.port}", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
