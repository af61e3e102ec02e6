"""A loaded release predicts like `datavector predict`."""

import shutil
from functools import partial
from pathlib import Path

import pytest
from PIL import Image

from datavector import DataVectorError, export_release, load_release
from tests.datavector.inference.raw_predictions import predict, probabilities_of


def test_loaded_release_predicts_like_the_predict_command(tiny_release: Path, tmp_path: Path):
    image = tmp_path / "image.png"
    Image.new("RGB", (40, 30), "brown").save(image)
    paths = [image, tmp_path / "missing.png"]
    release = load_release(str(tiny_release), unsigned=True)

    classified, failed = release.classify(map(str, paths))

    assert probabilities_of(classified) == next(predict(tiny_release, paths))["probabilities"]
    assert failed.keys() == {"status", "file", "error"}
    assert release.classify(image) == release.classify(str(image)) == [classified]
    assert {*release.labels} == {*probabilities_of(classified)}
    assert release.version == classified["model"]["version"]


def test_load_release_rejects_unsigned_release_when_ca_is_given(tiny_release: Path, authority: Path):
    with pytest.raises(DataVectorError, match="sign"):
        load_release(tiny_release, ca=str(authority / "ca.crt"))


@pytest.mark.parametrize("name", ["missing", "."])
def test_load_release_rejects_path_without_a_release(tmp_path: Path, name: str):
    with pytest.raises(DataVectorError):
        load_release(tmp_path / name, unsigned=True)


def test_release_needs_a_ca_or_a_waiver(tiny_release: Path, tmp_path: Path):
    for load in (load_release, partial(export_release, file=tmp_path / "model.onnx")):
        with pytest.raises(DataVectorError, match="unsigned=True"):
            load(tiny_release)


@pytest.mark.parametrize("name", ["1/model.onnx", "release.json", "SHA256SUMS"])
def test_damaged_release_is_refused_without_a_signature_too(tiny_release: Path, tmp_path: Path, name: str):
    file = shutil.copytree(tiny_release, tmp_path / "release") / name
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 0x80
    file.write_bytes(content)
    with pytest.raises(DataVectorError, match="fetch the release again"):
        load_release(tmp_path / "release", unsigned=True)
