"""Where pretrained weights come from, and what their licence says."""

import json

import pytest
from huggingface_hub import close_session

from datavector.artifacts.base_model import Origin
from datavector.backbones.pretrained import find_weights
from datavector.errors import BaseModelError
from tests.tunnel import Tunnel


@pytest.fixture
def folder(tmp_path):
    """As a page on huggingface.co is downloaded."""
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "model.safetensors").write_bytes(b"weights")
    (tmp_path / "model" / "README.md").write_text("---\nlicense: other\nlicense_name: made-up\n---\n# A model\n")
    seeing = {"image_mean": [0.5, 0.5, 0.5], "image_std": [0.25, 0.25, 0.25], "do_resize": True}
    (tmp_path / "model" / "preprocessor_config.json").write_text(json.dumps(seeing))
    return tmp_path / "model"


def test_a_folder_says_whose_weights_it_has_and_how_they_see_images(folder):
    weights = find_weights("dinov2_base", folder)
    assert (weights.file, weights.origin) == (folder / "model.safetensors", Origin("model", "made-up"))
    assert (weights.mean, weights.std) == ((0.5, 0.5, 0.5), (0.25, 0.25, 0.25))
    assert find_weights("dinov2_base", folder, "mit").origin.licence == "mit"
    assert find_weights("dinov2_base", folder / "model.safetensors").origin == Origin("model.safetensors", "")


@pytest.mark.parametrize(
    ("licence", "says"),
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
def test_a_licence_that_forbids_what_people_do_here_or_that_nobody_knows_is_told(licence, says):
    assert says in Origin("PAGE", licence).licence_warning
    assert bool(says) == bool(Origin("PAGE", licence).licence_warning)


def test_random_weights_and_those_of_older_base_models_need_no_warning():
    assert Origin().licence_warning == ""


@pytest.mark.parametrize(
    ("given", "says"),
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
def test_weights_that_cannot_be_had_are_told(given, says, monkeypatch, tmp_path):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(BaseModelError, match=says):
        find_weights("dinov2_small", given)


def test_a_proxy_that_refuses_the_download_is_told_with_the_way_around_it(monkeypatch, tmp_path):
    proxy = Tunnel("localhost:1", credentials="Basic other")
    for name in ("https_proxy", "http_proxy", "no_proxy"):
        monkeypatch.delenv(name.upper(), raising=False)
        monkeypatch.setenv(name, "" if name == "no_proxy" else proxy.url)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    close_session()  # its next one reads the environment
    with pytest.raises(BaseModelError, match=r"cannot be downloaded from .*407.* give their folder with --weights"):
        find_weights("dinov2_small", None)
    close_session()
    proxy.close()
    assert proxy.asked


@pytest.mark.parametrize("content", ["{", "[]", '{"image_mean": 0.5, "image_std": 1}', '{"image_mean": [1, 2]}'])
def test_a_page_that_does_not_say_how_images_are_normalised_is_refused(folder, content):
    (folder / "preprocessor_config.json").write_text(content)
    with pytest.raises(BaseModelError, match="does not say how images are normalised"):
        find_weights("dinov2_base", folder)


def test_a_network_of_grey_images_has_one_mean_for_all_channels(folder):
    (folder / "preprocessor_config.json").write_text('{"image_mean": [0.5], "image_std": [0.2]}')
    (folder / "README.md").write_text('---\nlicense: "mit"\n---\n')
    weights = find_weights("dinov2_base", folder)
    assert (weights.mean, weights.std, weights.origin.licence) == ((0.5, 0.5, 0.5), (0.2, 0.2, 0.2), "mit")


def test_the_normalisation_that_timm_saved_is_used(folder):
    (folder / "preprocessor_config.json").unlink()
    (folder / "config.json").write_text('{"model_type": "dinov2"}')
    assert find_weights("resnet18", folder).mean is None
    (folder / "config.json").write_text('{"pretrained_cfg": {"mean": [0.7, 0.5, 0.6], "std": [0.2, 0.3, 0.1]}}')
    weights = find_weights("resnet18", folder)
    assert (weights.mean, weights.std) == ((0.7, 0.5, 0.6), (0.2, 0.3, 0.1))


def test_a_folder_without_weights_is_told(tmp_path):
    with pytest.raises(BaseModelError, match=r"has no model\.safetensors .*; give the weights file itself"):
        find_weights("dinov2_small", tmp_path)
