"""Reading and writing safetensors files, checked against the safetensors library."""

import os
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from datavector.artifacts.safetensors_io import Layout, TensorFile, TensorSpec, write_tensors
from datavector.errors import WrongLayout

SHAPES = st.lists(st.integers(1, 5), max_size=4).map(tuple)
LAYOUTS = st.dictionaries(st.text(st.characters(codec="ascii", exclude_categories=("Cc",)), min_size=1), SHAPES).map(
    lambda shapes: Layout(tuple(TensorSpec(name, shapes[name]) for name in sorted(shapes)))
)
SMALL_LAYOUT = Layout((TensorSpec("a", (2, 3)), TensorSpec("b", ()), TensorSpec("c.weight", (4,))))


def random_tensors(layout: Layout) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    return {spec.name: np.asarray(rng.normal(size=spec.shape), dtype=np.float32) for spec in layout.tensors}


def write_random_tensors(path: Path, layout: Layout) -> dict[str, np.ndarray]:
    values = random_tensors(layout)
    write_tensors(path, layout, values.values())
    return values


@given(LAYOUTS.filter(lambda layout: "__metadata__" not in layout.by_name))
@settings(max_examples=50)
def test_written_bytes_match_safetensors_library(tmp_path_factory, layout):
    folder = tmp_path_factory.mktemp("layout", numbered=True)
    values = write_random_tensors(folder / "ours", layout)
    save_file(values, folder / "theirs")
    written = (folder / "ours").read_bytes()
    assert written == (folder / "theirs").read_bytes()
    assert len(written) == layout.size


def test_safetensors_library_reads_written_tensors_and_metadata(tmp_path):
    layout = SMALL_LAYOUT.with_metadata(format="datavector/1", base="sha256:0")
    values = write_random_tensors(tmp_path / "file", layout)
    loaded = load_file(tmp_path / "file")
    assert all(np.array_equal(loaded[name], values[name]) for name in values)
    assert loaded.keys() == values.keys()
    with safe_open(tmp_path / "file", "np") as file:
        assert file.metadata() == {"format": "datavector/1", "base": "sha256:0"}


def test_file_with_one_metadata_entry_matches_safetensors_library(tmp_path):
    layout = SMALL_LAYOUT.with_metadata(format="x")
    values = random_tensors(layout)
    save_file(values, tmp_path / "theirs", {"format": "x"})
    write_random_tensors(tmp_path / "ours", layout)
    assert (tmp_path / "ours").read_bytes() == (tmp_path / "theirs").read_bytes()


def test_header_depends_on_metadata_values_but_not_key_order():
    assert SMALL_LAYOUT.with_metadata(a="1", b="2").header == SMALL_LAYOUT.with_metadata(b="2", a="1").header
    assert SMALL_LAYOUT.with_metadata(a="1").header != SMALL_LAYOUT.with_metadata(a="2").header


def test_tensor_file_reads_whole_tensors_and_slices(tmp_path):
    values = write_random_tensors(tmp_path / "file", SMALL_LAYOUT)
    with TensorFile(tmp_path / "file", SMALL_LAYOUT) as file:
        for name, value in values.items():
            loaded = file.read(name)
            assert loaded.shape == value.shape
            assert np.array_equal(loaded, value)
        buffer = np.empty(3, np.float32)
        file.read_slice(buffer, "a", 2)
        assert np.array_equal(buffer, values["a"].reshape(-1)[2:5])
        file.read("a")[:] = 0
        assert np.array_equal(file.read("a"), values["a"]), "read() must return a copy"


@pytest.mark.parametrize(
    "corrupt", [lambda b: b[:-1], lambda b: b + b"\0", lambda b: b"", lambda b: bytes([b[0] ^ 1]) + b[1:]]
)
def test_tensor_file_rejects_wrong_length_or_header_without_leaking_descriptor(tmp_path, corrupt):
    path = tmp_path / "file"
    write_random_tensors(path, SMALL_LAYOUT)
    path.write_bytes(corrupt(path.read_bytes()))
    free_fd_before = os.dup(0)
    os.close(free_fd_before)
    with pytest.raises(WrongLayout, match="create it again"):
        TensorFile(path, SMALL_LAYOUT)
    free_fd_after = os.dup(0)
    os.close(free_fd_after)
    assert free_fd_after == free_fd_before


def test_tensor_file_detects_truncation_after_opening(tmp_path):
    path = tmp_path / "file"
    write_random_tensors(path, SMALL_LAYOUT)
    with TensorFile(path, SMALL_LAYOUT) as file:
        os.truncate(path, SMALL_LAYOUT.size - 4)
        with pytest.raises(WrongLayout, match="is truncated"):
            file.read("c.weight")


def test_layout_rejects_unsorted_or_duplicate_tensor_names():
    for names in (("b", "a"), ("a", "a")):
        with pytest.raises(WrongLayout):
            Layout(tuple(TensorSpec(name, (1,)) for name in names))


def test_write_tensors_rejects_wrong_shape_or_count_and_leaves_no_file(tmp_path):
    values = random_tensors(SMALL_LAYOUT)
    values["a"] = values["a"].T
    with pytest.raises(WrongLayout, match=r"a has shape \(3, 2\)"):
        write_tensors(tmp_path / "file", SMALL_LAYOUT, values.values())
    with pytest.raises(ValueError, match="zip"):
        write_tensors(tmp_path / "file", SMALL_LAYOUT, list(random_tensors(SMALL_LAYOUT).values())[:2])
    assert list(tmp_path.iterdir()) == []


def test_float64_fortran_order_arrays_are_written_as_float32(tmp_path):
    values = random_tensors(SMALL_LAYOUT)
    write_tensors(tmp_path / "file", SMALL_LAYOUT, [value.astype("f8", order="F") for value in values.values()])
    assert np.array_equal(load_file(tmp_path / "file")["a"], values["a"])
