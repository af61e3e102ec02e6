"""Export each network to ONNX once per test run: an export takes seconds, and a graph holds no weights."""

import hashlib
import os
from pathlib import Path

import onnx
from torch import nn

from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder
from datavector.base_creation import trace_base_model
from datavector.utils.fs import atomic_write


def write_graph_cached(base: BaseModelFolder, network: nn.Module, *, opset: int = trace_base_model.OPSET) -> None:
    """Like `write_graph`. Processes share the folder in TESTS_CACHE_AT, which conftest.py sets."""
    if "TESTS_CACHE_AT" not in os.environ:
        trace_base_model.write_graph(base, network, opset=opset)
        return
    key = (network, base.layout.tensors, base.input, base.classes.is_multilabel, base.classes.is_case_level, opset)
    cached = Path(os.environ["TESTS_CACHE_AT"], hashlib.sha256(repr(key).encode()).hexdigest())
    if not cached.exists():
        with atomic_write(cached) as file:
            file.write(trace_base_model.write_graph(base, network, opset=opset).read_bytes())
    graph = onnx.load_from_string(cached.read_bytes())
    next(entry for entry in graph.metadata_props if entry.key == "base").value = base.digest
    (base.path / BASE_GRAPH_FILE).write_bytes(graph.SerializeToString())
