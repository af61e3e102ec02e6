"""Writing a release: its files, reproducibility, later updates, and the base model's ONNX graph."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from PIL import ExifTags, Image
from torch import nn

from datavector.artifacts.base_model import BASE_GRAPH_FILE, BASE_WEIGHTS_FILE, BaseModelFolder
from datavector.base_creation.trace_base_model import ServedNetwork, torch_logits, write_graph
from datavector.errors import ReleaseError
from datavector.evaluation.patient_counts import EvaluationResults, PatientEvaluation
from datavector.inference.standalone_onnx import export_release
from datavector.release import MODEL_FILE
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.onnx_session import onnx_logits, open_model
from datavector.release.graph.parity_probes import generate_probes, load_probes
from datavector.release.lineage import parse_description
from datavector.release.pages.model_card import model_card
from datavector.release.verify import verify_release
from datavector.release.write import write_release
from datavector.training.inference import run_inference
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.release.release_files import FILES
from tests.datavector.release.rewrite import rewrite
from tests.datavector.release.samples import (
    CLASSES,
    FAMILIES,
    INPUT,
    base_of,
    lineage,
    loading_warnings,
    release_tiny,
    save_weights,
    tiny,
    tiny_base,
    train,
)


def contents(folder: Path) -> dict[str, bytes]:
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()
    }


@pytest.mark.parametrize("family", FAMILIES)
def test_onnx_release_matches_pytorch_for_every_architecture_family(family: str, tmp_path: Path, capfd) -> None:
    torch.manual_seed(3)
    network = FAMILIES[family]().eval()
    base = base_of(tmp_path / "base", network, size=32, name=family)
    assert write_graph(base, network).stat().st_size < 1 << 20
    weights = save_weights(tmp_path / "weights", base, train(network, 32))
    release = write_release(tmp_path / "release", base=base, weights=weights, lineage=lineage())
    report = verify_release(release)
    assert report.ok, report.checks
    assert loading_warnings(release, capfd) == ""

    rng = np.random.default_rng(0)
    shapes = ((1, 64, 64), (3, 33, 57), (2, 301, 120), (1, 128, 128), (5, 65, 63), (1, 700, 1), (1, 1, 1))
    batches = [rng.integers(0, 256, (*shape, 3), dtype=np.uint8) for shape in shapes] + generate_probes(base.input)
    expected = torch_logits(ServedNetwork(network, base.input), batches)
    actual = onnx_logits(open_model(release / MODEL_FILE), batches)
    assert np.concatenate(expected).std(axis=0).min() > 1e-2  # else the next line could not fail
    for expected_logits, actual_logits in zip(expected, actual, strict=True):
        np.testing.assert_allclose(actual_logits, expected_logits, atol=1e-3)
    assert_features_match_pytorch(base, weights, network, images=5)


@pytest.mark.skipif(shutil.which("sha256sum") is None, reason="this system has no sha256sum")
def test_sha256sum_tool_accepts_release_checksums(tiny_release: Path) -> None:
    assert subprocess.run(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=tiny_release).returncode == 0


def test_release_has_triton_model_layout(tiny_release: Path) -> None:
    assert tuple(contents(tiny_release)) == FILES
    assert (tiny_release / "labels.txt").read_text(encoding="utf-8").splitlines() == list(CLASSES)
    config = (tiny_release / "config.pbtxt").read_text()
    assert 'backend: "onnxruntime"' in config
    assert "dims: [ -1, -1, 3 ]" in config
    assert config.count("dims: [ 4 ]") == 2


def test_release_json_records_provenance(tiny_release: Path) -> None:
    description = json.loads((tiny_release / "release.json").read_text(encoding="utf-8"))
    assert description["version"] == "brain-0123456789"
    assert description["created"] == "2026-01-02T03:04:05+00:00"
    assert description["classes"] == list(CLASSES)
    assert description["inputs"][1] == {
        "vector": "south-2",
        "hospital": "south",
        "digest": f"sha256:{'b' * 64}",
        "sampleCount": 80,
    }
    assert description["method"] == {"name": "sum", "parameters": {"scale": 1.0}}
    assert description["head"] == {"kind": "site", "images": 100}
    assert description["weights_sha256"] == "1" * 64
    assert description["opset"] == 20
    assert description["parity"]["max_abs_difference"] <= 1e-4 < description["parity"]["logit_spread"]


def test_model_card_names_hospitals_head_and_limitations(tiny_release: Path) -> None:
    card = (tiny_release / "MODEL_CARD.md").read_text(encoding="utf-8")
    assert "| north | 120 |" in card
    assert "its head is fitted on the aggregator's reference set" in card
    assert "sum (scale = 1.0)" in card
    assert "**The model has not been evaluated yet.**" in card
    assert "not a medical device" in card


def test_model_card_client_applies_exif_orientation_like_predict(tiny_release: Path, tmp_path: Path) -> None:
    orientation = Image.Exif()
    orientation[ExifTags.Base.Orientation] = 6
    image = Image.fromarray(generate_probes(INPUT)[2][0]).resize((INPUT.size, INPUT.size))  # so that nothing is rounded
    image.save(tmp_path / "image.png", exif=orientation)
    card = (tiny_release / "MODEL_CARD.md").read_text(encoding="utf-8")
    code_block = re.search(r"```python\n(.*?)```", card, re.DOTALL)
    assert code_block
    export_release(tiny_release, tmp_path / "model.onnx", unsigned=True)
    program = code_block[1] + "print(probabilities.tolist())"
    process = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)
    (expected,) = predict(tiny_release, [tmp_path / "image.png"])
    assert json.loads(process.stdout) == pytest.approx(list(expected["probabilities"].values()), abs=1e-6)


def test_model_card_escapes_markup_in_names(tiny_release: Path) -> None:
    description = json.loads((tiny_release / "release.json").read_text(encoding="utf-8"))
    description["inputs"][0]["hospital"] = "x|<b>\n# y"
    description["head"] = {"kind": "hospitals", "hospitals": {"a*": 0.5}, "images": 9, "note": "without <b>|c"}
    card = model_card(description)
    assert r"| x\|\<b\> \# y | 120 |" in card
    assert r"of 9 images of a\* (50 % of the weight); any other weight" in card
    assert r"; without \<b\>\|c" in card


def test_parity_probes_are_structured_images_of_several_shapes(tiny_release: Path) -> None:
    images, logits = load_probes(tiny_release / "probes.npz")
    assert len({batch.shape for batch in images}) == len(images) == len(logits) >= 3
    for batch in images:
        assert batch.dtype == np.uint8
        assert batch.std() > 10  # not blank
        mean_gradient = np.abs(np.diff(batch.astype(int), axis=2)).mean()
        assert mean_gradient < batch.std()  # not white noise


def test_onnx_model_contains_no_local_paths_or_stack_traces(tiny_release: Path) -> None:
    model = onnx.load(tiny_release / "1/model.onnx")
    assert [node.name for node in model.graph.node if node.doc_string or node.metadata_props] == []
    content = (tiny_release / "1/model.onnx").read_bytes()
    assert not re.search(rb"\.py\b|stack_trace|site-packages|" + re.escape(str(Path.home()).encode()) + rb"/", content)


def test_onnx_model_documents_its_version_and_input(tiny_release: Path, tmp_path: Path) -> None:
    model = onnx.load(tiny_release / "1/model.onnx")
    about = json.loads(model.doc_string)
    assert next(iter(about)) == "about"
    assert "brain-0123456789: " in about["about"]
    assert "not a medical device" in about["about"]
    assert "do not resize or normalise" in model.graph.input[0].doc_string
    measured = onnx.load(release_tiny(tmp_path, values="measured", window=(0, 100)) / "1/model.onnx")
    assert measured.graph.input[0].doc_string.startswith("measured values")


def test_release_is_byte_identical_across_processes(tiny_release: Path, tmp_path: Path) -> None:
    program = "from tests.datavector.release.samples import *; release_tiny(Path())"
    environment = {**os.environ, "PYTHONPATH": str(Path.cwd()), "PYTHONHASHSEED": "77"}
    del environment["TESTS_CACHE_AT"]  # so that the graph is exported again
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, check=True)
    assert contents(tmp_path / "release") == contents(tiny_release)


def test_write_release_leaves_existing_complete_release_untouched(
    release_copy: Path, base: BaseModelFolder, weights: Path
) -> None:
    before = {path: path.stat().st_mtime_ns for path in release_copy.rglob("*")}
    later = lineage(created="2027-01-01T00:00:00+00:00")
    assert write_release(release_copy, base=base, weights=weights, lineage=later) == release_copy
    assert {path: path.stat().st_mtime_ns for path in release_copy.rglob("*")} == before


def test_write_release_replaces_partial_folder_of_killed_run(
    tmp_path: Path, tiny_release: Path, base: BaseModelFolder, weights: Path
) -> None:
    partial = tmp_path / ".release.partial"
    (partial / "1").mkdir(parents=True)
    (partial / "1/model.onnx").write_bytes(b"half")
    write_release(tmp_path / "release", base=base, weights=weights, lineage=lineage())
    assert not partial.exists()
    assert contents(tmp_path / "release") == contents(tiny_release)


@pytest.mark.parametrize("damage", ["altered", "no sums", "other version"])
def test_write_release_refuses_to_overwrite_damaged_or_different_release(
    release_copy: Path, base: BaseModelFolder, weights: Path, damage: str
) -> None:
    requested = lineage()
    match damage:
        case "altered":
            (release_copy / "labels.txt").write_text("x\n")
        case "no sums":
            (release_copy / "SHA256SUMS").unlink()
        case "other version":
            requested = lineage(version="brain-ffffffffff")
    before = contents(release_copy)
    with pytest.raises(ReleaseError, match="release"):
        write_release(release_copy, base=base, weights=weights, lineage=requested)
    assert contents(release_copy) == before


# --- Adding the hospitals' evaluation results


def test_results_change_reports_but_not_model(release_copy: Path, base: BaseModelFolder, weights: Path) -> None:
    before = contents(release_copy)
    confusion = np.diag([5, 6, 7, 8])
    result = PatientEvaluation(EvaluationResults(confusion, np.tile([2.6, 2.6, 2.0], (10, 1))))
    rewrite(release_copy, {"north": result, "west": result}, {"north", "south"})
    after = contents(release_copy)
    assert {name for name in FILES if after[name] != before[name]} == {
        "MODEL_CARD.md", "SHA256SUMS", "model_card.json", "release.json", "report.html",
    }  # fmt: skip
    assert verify_release(release_copy).ok
    evaluation = parse_description(after["release.json"])["evaluation"]
    assert evaluation["all"]["images"] == 52
    assert {name: metrics["external"] for name, metrics in evaluation["hospitals"].items()} == {
        "north": False,
        "west": True,
    }
    assert "At west, which contributed no training data" in after["MODEL_CARD.md"].decode()
    write_release(release_copy, base=base, weights=weights, lineage=lineage())
    assert contents(release_copy) == after, "a rerun of the Job keeps the update"


def broken_network(kind: str) -> nn.Module:
    network = tiny()
    with torch.no_grad():
        match kind:
            case "constant":
                network.head.weight.zero_()
            case "not finite":
                network.head.weight[0, 0] = float("nan")
            case "wrong statistics":
                network.norm.running_mean.fill_(-1e5)
    return network


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("constant", "hardly depend on the image"),
        ("not finite", "hardly depend on the image"),
        ("wrong statistics", "optimisations change a logit"),
    ],
)
def test_network_with_degenerate_logits_is_not_released(
    kind: str, message: str, base: BaseModelFolder, tmp_path: Path
) -> None:
    weights = save_weights(tmp_path / "weights", base, broken_network(kind))
    with pytest.raises(ReleaseError, match=message):
        write_release(tmp_path / "release", base=base, weights=weights, lineage=lineage())
    assert [path.name for path in tmp_path.iterdir()] == ["weights"]


# --- The base model's graph


def test_base_model_graph_matches_pytorch_logits(base: BaseModelFolder) -> None:
    probes = generate_probes(INPUT)
    actual = onnx_logits(open_model(base.path / BASE_GRAPH_FILE), probes)
    expected = torch_logits(ServedNetwork(tiny(), INPUT), probes)
    np.testing.assert_allclose(np.concatenate(actual), np.concatenate(expected), atol=1e-5)


def test_extract_features_matches_pytorch_features(base: BaseModelFolder, weights: Path) -> None:
    assert_features_match_pytorch(base, weights, train(tiny()), images=70)


def assert_features_match_pytorch(base: BaseModelFolder, weights: Path, network: nn.Module, images: int) -> None:
    size = base.input.size
    pixels = np.random.default_rng(0).integers(0, 256, (images, size, size, 3), dtype=np.uint8)
    expected = run_inference(network, base, torch.from_numpy(pixels).permute(0, 3, 1, 2)).features.numpy()
    assert expected.std(axis=0).max() > 1e-2  # else the next line could not fail
    np.testing.assert_allclose(extract_features(base, weights, pixels), expected, atol=1e-3)


@pytest.mark.parametrize("opset", [18, 21])
def test_release_uses_opset_of_base_model_graph(opset: int, tmp_path: Path) -> None:
    base = tiny_base(tmp_path / "base")
    write_graph(base, tiny(), opset=opset)
    release = write_release(tmp_path / "r", base=base, weights=base.path / BASE_WEIGHTS_FILE, lineage=lineage())
    assert json.loads((release / "release.json").read_text())["opset"] == opset
    assert verify_release(release).ok


@pytest.mark.parametrize(
    ("graph", "message"),
    [(b"\xff", "cannot be read"), (b"", "is not the graph of sha256:")],
)
def test_write_release_rejects_corrupt_base_model_graph(
    graph: bytes, message: str, weights: Path, tmp_path: Path
) -> None:
    base = tiny_base(tmp_path / "base")
    (base.path / BASE_GRAPH_FILE).write_bytes(graph)
    with pytest.raises(
        ReleaseError, match=rf"{BASE_GRAPH_FILE} {message}.*; remove it, and run `datavector base graph "
    ):
        write_release(tmp_path / "release", base=base, weights=weights, lineage=lineage())


class Untraceable(nn.Module):
    """A network with data-dependent control flow, which cannot be exported."""

    def __init__(self) -> None:
        super().__init__()
        self.network = tiny()

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.network(images)
        return logits if float(images.mean()) > 0.1 else 2 * logits


@pytest.mark.parametrize(
    ("network", "message"), [(Untraceable, "cannot be exported"), (lambda: train(tiny()), "differs from torch")]
)
def test_failed_or_mismatched_onnx_export_leaves_no_graph(
    network: Callable[[], nn.Module], message: str, tmp_path: Path
) -> None:
    base = tiny_base(tmp_path)
    with pytest.raises(ReleaseError, match=message):
        write_graph(base, network().eval())
    assert not (base.path / BASE_GRAPH_FILE).exists()
