"""Every `base.json` that a release has written is retired, and keeps what its releases still need of its recipe."""

import tarfile
from pathlib import Path

import pytest

from datavector.artifacts.base_model import BaseModelFolder
from tests.released.recording import RECORDED, RECORDINGS, recorded_since


@pytest.mark.parametrize("name", RECORDED)
def test_recorded_base_model_is_retired_and_keeps_its_method_and_test_split(name: str, tmp_path: Path):
    with tarfile.open(RECORDINGS / f"{name}.tar.xz") as archive:
        (tmp_path / "base.json").write_bytes(archive.extractfile("./base/base.json").read())
    base = BaseModelFolder.load_description(tmp_path)
    method = "mean" if name in recorded_since("5b3a581") else "scaled-sum"
    assert base.is_retired
    assert base.recipe.method == ("rescaled-mean" if name in recorded_since("889db01") else method)
    assert base.recipe.trains_on_validation == (name in recorded_since("f1e9f8d"))
