"""Locating pretrained weights, and reading their licence and normalisation."""

import json

import pytest
from huggingface_hub import close_session

from datavector.artifacts.base_model import Origin
from datavector.base_creation.pretrained import find_weights
from datavector.errors import BaseModelError
from tests.peers.tunnel import Tunnel


@pytest.fixture
def model_folder(tmp_path):
    """A folder with the layout of a downloaded Hugging Face repository."""
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "model.safetensors").write_bytes(b"weights")
    (tmp_path / "model" / "README.md").write_text("---\nlicense: other\nlicense_name: made-up\n---\n# A model\n")
    preprocessor_config = {"image_mean": [0.5, 0.5, 0.5], "image_std": [0.25, 0.25, 0.25], "do_resize": True}
    (tmp_path / "model" / "preprocessor_config.json").write_text(json.dumps(preprocessor_config))
    return tmp_path / "model"


def test_find_weights_reads_origin_licence_and_normalisation_from_folder(model_folder):
    weights = find_weights("dinov2_base", model_folder)
    assert (weights.file, weights.origin) == (model_folder / "model.safetensors", Origin("model", "made-up"))
    assert (weights.mean, weights.std) == ((0.5, 0.5, 0.5), (0.25, 0.25, 0.25))
    assert find_weights("dinov2_base", model_folder, "mit").origin.licence == "mit"
    assert find_weights("dinov2_base", model_folder / "model.safetensors").origin == Origin("model.safetensors", "")


@pytest.mark.parametrize(
    ("licence", "expected_message"),
    [
        ("apache-2.0", ""),
        ("MIT", ""),
        ("cc-by-4.0", ""),
        ("cc-by-nc-4.0", "the licence cc-by-nc-4.0 of the pretrained weights forbids commercial use"),
        ("cc-by-nc-nd-4.0", "forbids commercial use and derivatives, such as data vectors and merged models"),
        ("CC-BY-NC4", "forbids commercial use"),
        ("cc-by-non-commercial", "forbids commercial use"),
        ("msrla", "(PAGE) have the licence msrla, which DataVector does not know: find out what it allows"),
        ("", "have no known licence"),
    ],
)
def test_only_restrictive_or_unknown_licences_produce_a_warning(licence, expected_message):
    assert expected_message in Origin("PAGE", licence).licence_warning
    assert bool(expected_message) == bool(Origin("PAGE", licence).licence_warning)


def test_empty_origin_has_no_licence_warning():
    assert Origin().licence_warning == ""


@pytest.mark.parametrize(
    ("source", "expected_message"),
    [
        (
            "weights.safetensors",
            "weights.safetensors does not exist; give a file or folder, or a repository on huggingface.co",
        ),
        (
            "nobody/nothing@main",
            "nobody/nothing@main cannot be downloaded from huggingface.co .*give their folder with --weights",
        ),
    ],
)
def test_missing_file_or_unreachable_repository_raises_with_remedy(source, expected_message, monkeypatch, tmp_path):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(BaseModelError, match=expected_message):
        find_weights("dinov2_small", source)


def test_proxy_407_on_download_advises_local_weights_folder(monkeypatch, tmp_path):
    proxy = Tunnel("localhost:1", credentials="Basic other")
    for name in ("https_proxy", "http_proxy", "no_proxy"):
        monkeypatch.delenv(name.upper(), raising=False)
        monkeypatch.setenv(name, "" if name == "no_proxy" else proxy.url)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    close_session()  # the next session reads the environment
    with pytest.raises(BaseModelError, match=r"cannot be downloaded from .*407.* give their folder with --weights"):
        find_weights("dinov2_small", None)
    close_session()
    proxy.close()
    assert proxy.asked


@pytest.mark.parametrize("content", ["{", "[]", '{"image_mean": 0.5, "image_std": 1}', '{"image_mean": [1, 2]}'])
def test_malformed_preprocessor_config_is_rejected(model_folder, content):
    (model_folder / "preprocessor_config.json").write_text(content)
    with pytest.raises(BaseModelError, match="does not say how images are normalised"):
        find_weights("dinov2_base", model_folder)


def test_single_channel_normalisation_is_repeated_for_rgb(model_folder):
    (model_folder / "preprocessor_config.json").write_text('{"image_mean": [0.5], "image_std": [0.2]}')
    (model_folder / "README.md").write_text('---\nlicense: "mit"\n---\n')
    weights = find_weights("dinov2_base", model_folder)
    assert (weights.mean, weights.std, weights.origin.licence) == ((0.5, 0.5, 0.5), (0.2, 0.2, 0.2), "mit")


def test_normalisation_is_read_from_timm_config(model_folder):
    (model_folder / "preprocessor_config.json").unlink()
    (model_folder / "config.json").write_text('{"model_type": "dinov2"}')
    assert find_weights("resnet18", model_folder).mean is None
    (model_folder / "config.json").write_text('{"pretrained_cfg": {"mean": [0.7, 0.5, 0.6], "std": [0.2, 0.3, 0.1]}}')
    weights = find_weights("resnet18", model_folder)
    assert (weights.mean, weights.std) == ((0.7, 0.5, 0.6), (0.2, 0.3, 0.1))


def test_folder_without_weights_raises_with_remedy(tmp_path):
    with pytest.raises(BaseModelError, match=r"has no model\.safetensors .*; give the weights file itself"):
        find_weights("dinov2_small", tmp_path)
