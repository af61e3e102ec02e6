"""The merge engine's progress, output handling and errors. The numerics are in test_methods.py."""

import numpy as np
import pytest

from datavector.artifacts.safetensors_io import write_tensors
from datavector.errors import ArtifactError, ConfigError, DataVectorError, WrongLayout
from datavector.merge import MergeInput, gram_matrix, merge_vector_files
from tests.datavector.merge.helpers import flatten, read_deltas, read_tensors


def test_merge_progress_ends_at_total_element_count(base, inputs, tmp_path):
    updates = []
    merge_vector_files(base, inputs, "sum", {}, tmp_path / "out", progress=lambda *counts: updates.append(counts))
    total = len(flatten(read_deltas(inputs[0], base)))
    assert updates[-1] == (total, total)


def test_gram_matrix_equals_inner_products_of_flattened_vectors(base, inputs):
    rows = np.stack([flatten(read_deltas(vector, base)) for vector in inputs])
    np.testing.assert_allclose(gram_matrix(base, inputs), rows @ rows.T, rtol=1e-12)


def test_merging_no_vectors_raises(base, tmp_path):
    with pytest.raises(DataVectorError, match="no vectors"):
        merge_vector_files(base, [], "sum", {}, tmp_path / "out")


def test_merging_truncated_vector_raises_and_leaves_no_output(base, inputs, tmp_path):
    truncated = tmp_path / "stranger"
    truncated.write_bytes(inputs[0].path.read_bytes()[:-4])
    with pytest.raises(WrongLayout):
        merge_vector_files(base, [inputs[0], MergeInput(truncated)], "sum", {}, tmp_path / "out")
    assert list(tmp_path.iterdir()) == [truncated]


def test_merge_overflow_raises_and_keeps_previous_output(base, inputs, tmp_path):
    tensors = read_tensors(inputs[0].path, base.vector_layout)
    tensors["wide.weight"][3, 4] = 3e38
    write_tensors(tmp_path / "huge", base.vector_layout, (tensors[spec.name] for spec in base.vector_layout.tensors))
    (tmp_path / "out").write_bytes(b"former")
    with pytest.raises(ArtifactError, match=r"wide\.weight overflow"):
        merge_vector_files(base, [MergeInput(tmp_path / "huge")] * 2, "sum", {}, tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == b"former"


def test_unknown_merge_method_is_rejected_before_opening_files(base, tmp_path):
    with pytest.raises(ConfigError, match="did you mean 'mean'"):
        merge_vector_files(base, [MergeInput(tmp_path / "absent")], "meen", {}, tmp_path / "out")
