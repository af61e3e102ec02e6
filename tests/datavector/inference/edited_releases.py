"""Gives a sample release thresholds, or an out-of-distribution detector."""

import json
import shutil
from pathlib import Path

import onnx

from datavector.release import DESCRIPTION_FILE, MODEL_FILE
from datavector.release.checksums import write_checksums


def learn(release: Path, *classes: dict[str, float]) -> Path:
    """Set the thresholds of a release's classes, as federated evaluation does."""
    description = json.loads((release / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    description["evaluation"]["byClass"] = [
        {"points": {name: {"threshold": value} for name, value in points.items()}} for points in classes
    ]
    (release / DESCRIPTION_FILE).write_text(json.dumps(description), encoding="utf-8")
    write_checksums(release)
    return release


def notice_bright(release: Path, copy: Path, limit: int = 128) -> Path:
    """Copy a release, and add an OOD output that flags bright images."""
    shutil.copytree(release, copy)
    model = onnx.load(copy / MODEL_FILE)
    nodes = """told (float[b,3,h,w] pixels) => (float[b,1] unfamiliar)
    <float middle = {LIMIT}, int64[2] shape = {-1, 1}> {
        axes = Constant <value_ints = [1, 2, 3]> ()
        greys = ReduceMean <keepdims = 0> (pixels, axes)
        brightness = Div (greys, middle)
        unfamiliar = Reshape (brightness, shape)
    }"""
    graph = onnx.parser.parse_graph(nodes.replace("LIMIT", str(limit)))
    model.graph.node.extend(graph.node)
    model.graph.initializer.extend(graph.initializer)
    model.graph.output.extend(graph.output)
    onnx.save(model, copy / MODEL_FILE)
    write_checksums(copy)
    return copy
