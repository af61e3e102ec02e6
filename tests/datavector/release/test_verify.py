"""`verify_release` rejects a modified release, and names the check that failed."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from PIL import Image

from datavector.errors import ReleaseError
from datavector.release.checksums import hash_files, write_checksums
from datavector.release.graph.parity_probes import load_probes, save_probes
from datavector.release.verify import verify_release
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.release.release_files import FILES
from tests.datavector.release.rewrite import rewrite


def test_unmodified_release_passes_all_checks(tiny_release: Path) -> None:
    report = verify_release(tiny_release)
    assert report.ok, report.checks
    assert [check.name for check in report.checks] == [
        "files",
        "onnx",
        "opset",
        "metadata",
        "labels",
        "report",
        "interface",
        "spread",
        "parity",
    ]


def update_description(release: Path, **changes: object) -> dict[str, Any]:
    """Update `release.json` and the checksums, and return the new description."""
    description = {**json.loads((release / "release.json").read_text()), **changes}
    (release / "release.json").write_text(json.dumps(description))
    write_checksums(release)
    return description


def test_format_2_release_verifies_and_predicts(release_copy: Path, tmp_path: Path) -> None:
    description = update_description(
        release_copy, format="datavector-release/2", input={"size": 24, "mean": [0] * 3, "std": [1] * 3}
    )
    model = onnx.load(release_copy / "1/model.onnx")
    metadata = {entry.key: entry.value for entry in model.metadata_props} | {"calibrated_sha256": "c" * 64}
    del metadata["input"], model.metadata_props[:]
    onnx.helper.set_model_props(model, metadata)
    onnx.save(model, release_copy / "1/model.onnx")
    write_checksums(release_copy)
    report = verify_release(release_copy)
    assert report.ok, report.checks
    Image.new("RGB", (30, 20), "red").save(tmp_path / "red.png")
    (result,) = predict(release_copy, [tmp_path / "red.png"])
    assert list(result["probabilities"]) == description["classes"]
    before = hash_files(release_copy)
    rewrite(release_copy)
    assert hash_files(release_copy) == before, "reports of this format cannot be regenerated"


def test_newer_release_format_is_rejected_with_required_version(release_copy: Path) -> None:
    update_description(release_copy, format="datavector-release/9", needs="7.1")
    message = "has the format datavector-release/9, .* needs DataVector 7.1 or newer"
    assert re.search(message, next(check.detail for check in verify_release(release_copy).checks if not check.ok))
    with pytest.raises(ReleaseError, match=message):
        predict(release_copy, [])


@pytest.mark.parametrize("name", FILES)
@settings(max_examples=10, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_bit_flip_in_any_release_file_is_detected(name: str, release_copy: Path, data: st.DataObject) -> None:
    original = (release_copy / name).read_bytes()
    position = data.draw(st.integers(0, len(original) - 1))
    content = bytearray(original)
    content[position] ^= 1 << data.draw(st.integers(0, 7))
    (release_copy / name).write_bytes(content)
    try:
        failure = verification_failure(release_copy)
    finally:
        (release_copy / name).write_bytes(original)
    if name != "SHA256SUMS":
        assert f"altered: {name}" in failure


def verification_failure(release: Path) -> str:
    """Return the message with which verification fails."""
    try:
        report = verify_release(release)
    except ReleaseError as error:
        return str(error)
    assert not report.ok
    return "; ".join(f"{check.name}: {check.detail}" for check in report.checks if not check.ok)


@pytest.mark.parametrize(
    "change",
    [
        lambda sums: sums[:-1] + b"\x0b",  # a line break for str.splitlines, but not for sha256sum
        lambda sums: sums[:-1],
        lambda sums: b"".join(sorted(sums.splitlines(keepends=True), reverse=True)),
        lambda sums: sums + sums.splitlines(keepends=True)[-1],
        lambda sums: sums.upper(),
    ],
    ids=["vertical tab", "no final newline", "reordered", "duplicate line", "upper case"],
)
def test_non_canonical_checksum_file_is_rejected(change: Callable[[bytes], bytes], release_copy: Path) -> None:
    sums = release_copy / "SHA256SUMS"
    sums.write_bytes(change(sums.read_bytes()))
    with pytest.raises(ReleaseError, match="not a list of SHA-256 checksums"):
        verify_release(release_copy)


def test_verify_names_missing_and_unlisted_files(release_copy: Path) -> None:
    (release_copy / "labels.txt").rename(release_copy / "etiquettes.txt")
    assert "missing: labels.txt; not listed: etiquettes.txt" in verification_failure(release_copy)


def test_model_with_wrong_checksum_is_not_loaded(release_copy: Path) -> None:
    (release_copy / "1/model.onnx").write_bytes(b"anything")
    assert [check.name for check in verify_release(release_copy).checks] == ["files"]


@pytest.mark.parametrize("content", [None, b"", b"no sums here\n", b"\xff\xfe"])
def test_missing_or_malformed_checksum_file_raises_release_error(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "SHA256SUMS").write_bytes(content)
    with pytest.raises(ReleaseError, match="SHA256SUMS"):
        verify_release(tmp_path)


def test_missing_release_folder_raises_release_error(tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="cannot be read"):
        verify_release(tmp_path / "nowhere")


def change_label(release: Path) -> None:
    text = (release / "labels.txt").read_text(encoding="utf-8")
    (release / "labels.txt").write_text(text.replace("glioma", "nothing"), encoding="utf-8")


def change_vector_digest(release: Path) -> None:
    description = json.loads((release / "release.json").read_text(encoding="utf-8"))
    description["inputs"][0]["digest"] = f"sha256:{'c' * 64}"
    (release / "release.json").write_text(json.dumps(description), encoding="utf-8")


def change_opset_in_json(release: Path) -> None:
    description = json.loads((release / "release.json").read_text(encoding="utf-8"))
    description["opset"] = 19
    (release / "release.json").write_text(json.dumps(description), encoding="utf-8")


def change_report_version(release: Path) -> None:
    text = (release / "report.html").read_text(encoding="utf-8")
    (release / "report.html").write_text(text.replace("brain-0123456789", "brain-ffffffffff"), encoding="utf-8")


def delete_report(release: Path) -> None:
    (release / "report.html").unlink()


def corrupt_json(release: Path) -> None:
    (release / "release.json").write_text("{")


def edit_model(release: Path, change: Callable[[onnx.ModelProto], None]) -> None:
    loaded = onnx.load(release / "1/model.onnx")
    change(loaded)
    onnx.save(loaded, release / "1/model.onnx")


def scale_weights(release: Path) -> None:
    def change(loaded: onnx.ModelProto) -> None:
        largest = max(loaded.graph.initializer, key=lambda tensor: len(tensor.raw_data))
        largest.raw_data = (np.frombuffer(largest.raw_data, "<f4") * np.float32(1.05)).tobytes()

    edit_model(release, change)


def fix_input_height(release: Path) -> None:
    def change(loaded: onnx.ModelProto) -> None:
        loaded.graph.input[0].type.tensor_type.shape.dim[1].dim_value = 128
        del loaded.graph.value_info[:]

    edit_model(release, change)


def invalidate_node(release: Path) -> None:
    def change(loaded: onnx.ModelProto) -> None:
        loaded.graph.node[0].op_type = "Transposition"

    edit_model(release, change)


def corrupt_model(release: Path) -> None:
    (release / "1/model.onnx").write_bytes(b"\x00not a model")


def zero_probe_logits(release: Path) -> None:
    images, logits = load_probes(release / "probes.npz")
    save_probes(release / "probes.npz", images, [np.zeros_like(rows) for rows in logits])


def empty_probes(release: Path) -> None:
    np.savez(release / "probes.npz")


@pytest.mark.parametrize(
    ("tamper", "check"),
    [
        (change_label, "labels"),
        (change_vector_digest, "metadata"),
        (change_opset_in_json, "opset"),
        (change_report_version, "report"),
        (delete_report, "report"),
        (corrupt_json, "metadata"),
        (scale_weights, "parity"),
        (fix_input_height, "interface"),
        (invalidate_node, "onnx"),
        (corrupt_model, "onnx"),
        (zero_probe_logits, "spread"),
        (empty_probes, "parity"),
    ],
)
def test_tampering_is_detected_despite_rewritten_checksums(
    tamper: Callable[[Path], None], check: str, release_copy: Path
) -> None:
    tamper(release_copy)
    write_checksums(release_copy)
    report = verify_release(release_copy)
    assert report.checks[0].ok
    assert check in [result.name for result in report.checks if not result.ok]
