"""What a merge leaves, and what it refuses; test_methods.py has what comes out."""

import numpy as np
import pytest

from datavector.artifacts.safetensors_io import write_tensors
from datavector.errors import ArtifactError, ConfigError, DataVectorError, WrongLayout
from datavector.merge import MergeInput, gram_matrix, merge_vectors
from tests.datavector.merge.small import flat, read, read_deltas


def test_progress_ends_at_the_total(base, inputs, tmp_path):
    seen = []
    merge_vectors(base, inputs, "sum", {}, tmp_path / "out", progress=lambda *counts: seen.append(counts))
    merged = len(flat(read_deltas(inputs[0], base)))
    assert seen[-1] == (merged, merged)


def test_the_inner_products_are_those_of_everything_that_is_merged(base, inputs):
    rows = np.stack([flat(read_deltas(each, base)) for each in inputs])
    np.testing.assert_allclose(gram_matrix(base, inputs), rows @ rows.T, rtol=1e-12)


def test_nothing_to_merge_is_an_error(base, tmp_path):
    with pytest.raises(DataVectorError, match="no vectors"):
        merge_vectors(base, [], "sum", {}, tmp_path / "out")


def test_a_vector_of_another_model_leaves_no_output(base, inputs, tmp_path):
    stranger = tmp_path / "stranger"
    stranger.write_bytes(inputs[0].path.read_bytes()[:-4])
    with pytest.raises(WrongLayout):
        merge_vectors(base, [inputs[0], MergeInput(stranger)], "sum", {}, tmp_path / "out")
    assert list(tmp_path.iterdir()) == [stranger]


def test_an_overflow_is_an_error_and_the_former_output_stays(base, inputs, tmp_path):
    tensors = read(inputs[0].path, base.vector_layout)
    tensors["wide.weight"][3, 4] = 3e38
    write_tensors(tmp_path / "huge", base.vector_layout, (tensors[spec.name] for spec in base.layout.tensors))
    (tmp_path / "out").write_bytes(b"former")
    with pytest.raises(ArtifactError, match=r"wide\.weight overflow"):
        merge_vectors(base, [MergeInput(tmp_path / "huge")] * 2, "sum", {}, tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == b"former"


def test_an_unknown_method_is_refused_before_a_file_is_opened(base, tmp_path):
    with pytest.raises(ConfigError, match="did you mean 'mean'"):
        merge_vectors(base, [MergeInput(tmp_path / "absent")], "meen", {}, tmp_path / "out")
