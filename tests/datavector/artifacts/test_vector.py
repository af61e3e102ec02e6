"""Writing vector files, and validating streamed uploads with `VectorScanner`."""

import hashlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from datavector.artifacts.safetensors_io import Layout, TensorSpec
from datavector.artifacts.vector import VectorScanner, open_vector, write_vector
from datavector.errors import ArtifactError, WrongLayout

LAYOUT = Layout((TensorSpec("a", (3, 5)), TensorSpec("b", (7,)))).with_metadata(base="sha256:0", format="x")
HEADER_SIZE = len(LAYOUT.header)
VALUES = np.random.default_rng(0).normal(size=LAYOUT.elements).astype("<f4")
VECTOR_BYTES = LAYOUT.header + VALUES.tobytes()
CHUNK_BOUNDARIES = st.lists(st.integers(0, len(VECTOR_BYTES)), max_size=12).map(sorted)
SECRET = b"north"
NON_FINITE = st.sampled_from((np.nan, np.inf, -np.inf))


def scan(content: bytes, boundaries: list[int]) -> VectorScanner:
    scanner = VectorScanner(LAYOUT)
    for begin, end in zip([0, *boundaries], [*boundaries, len(content)], strict=True):
        scanner.feed(memoryview(content)[begin:end])
    return scanner


def finish(scanner: VectorScanner, content: bytes = VECTOR_BYTES) -> None:
    scanner.finish(size=len(content), sha256=hashlib.sha256(content).hexdigest())


@given(CHUNK_BOUNDARIES)
def test_scanner_accepts_valid_vector_in_any_chunking(boundaries):
    scanner = scan(VECTOR_BYTES, boundaries)
    assert scanner.offset == len(VECTOR_BYTES)
    finish(scanner)


def test_scanner_accepts_valid_vector_byte_by_byte():
    finish(scan(VECTOR_BYTES, list(range(len(VECTOR_BYTES)))))


@given(st.integers(0, HEADER_SIZE - 1), st.integers(1, 255), CHUNK_BOUNDARIES)
def test_scanner_rejects_any_corrupted_header_byte(position, xor_mask, boundaries):
    altered = bytearray(VECTOR_BYTES)
    altered[position] ^= xor_mask
    with pytest.raises(WrongLayout):
        scan(bytes(altered), boundaries)


@given(st.integers(0, LAYOUT.elements - 1), NON_FINITE, CHUNK_BOUNDARIES)
def test_scanner_rejects_non_finite_value_at_any_position(position, non_finite, boundaries):
    values = VALUES.copy()
    values[position] = non_finite
    with pytest.raises(ArtifactError, match="holds NaN, infinity or a value beyond"):
        scan(LAYOUT.header + values.tobytes(), boundaries)


@given(st.integers(0, len(VECTOR_BYTES) - 1), CHUNK_BOUNDARIES)
def test_scanner_rejects_truncated_vector(length, boundaries):
    truncated = VECTOR_BYTES[:length]
    for announced in (VECTOR_BYTES, truncated):
        with pytest.raises(ArtifactError, match="the sender announced"):
            finish(scan(truncated, [min(boundary, length) for boundary in boundaries]), announced)


@given(st.binary(min_size=1, max_size=9), CHUNK_BOUNDARIES)
def test_scanner_rejects_trailing_bytes(trailing, boundaries):
    with pytest.raises(WrongLayout, match="longer than"):
        scan(VECTOR_BYTES + trailing, boundaries)


@given(st.integers(HEADER_SIZE, len(VECTOR_BYTES) - 1), st.integers(0, 6))
def test_scanner_detects_bit_flip_in_tensor_data(position, bit):
    altered = bytearray(VECTOR_BYTES)
    altered[position] ^= 1 << bit
    try:
        scanner = scan(bytes(altered), [])
    except ArtifactError:
        return
    with pytest.raises(ArtifactError, match="the sender announced"):
        finish(scanner)


# --- Files


@pytest.fixture
def fine_tuned(small_base):
    with small_base.open() as weights:
        return {spec.name: weights.read(spec.name) + np.float32(0.25) for spec in small_base.trainable_layout.tensors}


def test_vector_file_holds_fine_tuned_minus_base_weights(small_base, fine_tuned, tmp_path):
    digest = write_vector(tmp_path / "tau", small_base, fine_tuned, SECRET)
    content = (tmp_path / "tau").read_bytes()
    assert digest == hashlib.sha256(content).hexdigest()
    with open_vector(tmp_path / "tau", small_base) as tau, small_base.open() as weights:
        for name, value in fine_tuned.items():
            assert np.array_equal(tau.read(name), value - weights.read(name))
    scanner = VectorScanner(small_base.vector_layout)
    scanner.feed(content)
    scanner.finish(size=len(content), sha256=digest)


def test_vector_file_has_mode_0600(small_base, fine_tuned, tmp_path):
    write_vector(tmp_path / "tau", small_base, fine_tuned, SECRET)
    assert (tmp_path / "tau").stat().st_mode & 0o777 == 0o600


def test_vector_header_binds_the_file_to_its_base_digest(small_base, large_base, fine_tuned, tmp_path):
    write_vector(tmp_path / "tau", small_base, fine_tuned, SECRET)
    assert small_base.digest.encode() in (tmp_path / "tau").read_bytes()[:2000]
    with pytest.raises(WrongLayout):
        open_vector(tmp_path / "tau", large_base)


def test_write_vector_rejects_nan_weights_and_leaves_no_file(small_base, fine_tuned, tmp_path):
    fine_tuned["bn0.weight"][1] = np.nan
    with pytest.raises(ArtifactError, match=r"bn0.weight became NaN"):
        write_vector(tmp_path / "tau", small_base, fine_tuned, SECRET)
    assert list(tmp_path.iterdir()) == []


def test_write_vector_rejects_float32_overflow(small_base, fine_tuned, tmp_path):
    fine_tuned["head.weight"][0] = np.finfo(np.float32).max
    overflowing = {**fine_tuned, "head.weight": fine_tuned["head.weight"].astype("f8") * 10}
    with pytest.raises(ArtifactError, match="became NaN or infinite"), np.errstate(over="ignore"):
        write_vector(tmp_path / "tau", small_base, overflowing, SECRET)


def test_write_vector_error_names_missing_or_misshapen_tensor(small_base, fine_tuned, tmp_path):
    incomplete = {name: value for name, value in fine_tuned.items() if name != "head.weight"}
    with pytest.raises(WrongLayout, match=r"lack head.weight"):
        write_vector(tmp_path / "tau", small_base, incomplete, SECRET)
    for shape in ((1,), (2, 500), (999,)):
        with pytest.raises(WrongLayout, match=r"head.weight has shape"):
            write_vector(
                tmp_path / "tau", small_base, {**fine_tuned, "head.weight": np.ones(shape, dtype=np.float32)}, SECRET
            )
    assert list(tmp_path.iterdir()) == []
