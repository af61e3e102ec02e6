"""Heat maps: where they peak, and how they lie on the image."""

from dataclasses import replace

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

import datavector
from datavector.artifacts.base_model import Input
from datavector.commands.main import command_line
from datavector.data import DisplayImage
from datavector.inference.heatmap import Explanation, Heatmap, explained_label, occlude
from datavector.inference.heatmap_file import free_heatmap_path, save_heatmap
from datavector.release.formatting import INTERIM_WARNING
from tests.datavector.inference.edited_releases import notice_bright
from tests.datavector.inference.sample_results import MODEL, result_for


def brightness_heatmap(square, *, is_multilabel=False):
    """The map of a model that is all but certain of class 0, and the more so the brighter the image is."""
    negative = np.exp(-6 - 2 * occlude(square).sum(axis=(1, 2, 3)) / square.sum())
    probabilities = np.stack([1 - negative, negative], axis=1).astype(np.float32)
    return Heatmap.from_probabilities(probabilities, 0, is_multilabel=is_multilabel)


@pytest.mark.parametrize("is_multilabel", [False, True])
@pytest.mark.parametrize("mode", ["pad", "crop", "stretch"])
def test_heat_peaks_on_the_spot_of_an_oblong_image(tmp_path, mode, is_multilabel):
    pixels = np.zeros((120, 180), np.uint8)
    pixels[80:, 30:70] = 200
    Image.fromarray(pixels).save(tmp_path / "spot.png")
    image = DisplayImage.read(tmp_path / "spot.png", 0, Input(60, (0, 0, 0), (1, 1, 1), fit=mode))
    heatmap = brightness_heatmap(image.square, is_multilabel=is_multilabel)
    peak = np.unravel_index(heatmap.resize((180, 120), mode).argmax(), pixels.shape)
    overlay = np.asarray(heatmap.overlay(image.original, mode)).astype(int)
    assert pixels[peak]
    assert np.ptp(overlay[peak]) > 100, "in colour"
    assert not overlay[:20, 160:].any(), "the rest is unchanged"


def test_map_is_empty_if_no_region_lowers_the_score():
    assert not brightness_heatmap(np.full((3, 60, 60), 90, np.uint8)).cells.any()


def test_command_writes_pythons_map_for_each_classified_image(tiny_release, tmp_path):
    release = notice_bright(tiny_release, tmp_path / "release")
    paths = [tmp_path / name for name in ("a.png", "a.bmp", "white.png")]
    for path, low in zip(paths, (0, 20, 150), strict=True):
        Image.fromarray(np.random.default_rng(low).integers(low, low + 100, (50, 70, 3), np.uint8)).save(path)
    arguments = ["predict", "--unsigned", release, *paths, "--heatmaps", tmp_path / "maps"]
    assert CliRunner().invoke(command_line(), [*map(str, arguments)]).exit_code == 0
    loaded = datavector.load_release(release, unsigned=True)
    assert {path.name: Image.open(path).crop((0, 0, 70, 50)).tobytes() for path in (tmp_path / "maps").iterdir()} == {
        "a.heatmap.png": loaded.heatmap(paths[0]).tobytes(),
        "a-2.heatmap.png": loaded.heatmap(paths[1]).tobytes(),
    }
    with pytest.raises(datavector.DataVectorError, match="unlike"):
        loaded.heatmap(paths[2])


@pytest.mark.parametrize(
    ("threshold", "critical", "expected"), [(0.1, "", "b"), (0.1, "c", "c"), (0.25, "c", "b"), (0.9, "c", "a")]
)
def test_map_explains_a_positive_class_before_the_most_probable(threshold, critical, expected):
    result = result_for(0.5, 0.3, 0.2, thresholds={label: {"specificity90": threshold} for label in "bc"})
    assert explained_label(replace(MODEL, critical=critical), result) == expected


@pytest.mark.parametrize(
    ("source", "label", "stem"),
    [("1.2.840.11", "", "1.2.840.11"), ("1.2.dcm", "", "1.2"), ("ä" * 125, "", "ä" * 100), ("a.png", "../x", "a.___x")],
)
def test_file_is_named_after_its_input(tmp_path, source, label, stem):
    assert free_heatmap_path(tmp_path, source, label) == tmp_path / f"{stem}.heatmap.png"


def test_caption_names_the_chosen_class_and_only_the_log_names_the_input(tiny_release, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Image.linear_gradient("L").save("Surname.png")
    (tmp_path / "case.png").symlink_to("Surname.png")
    arguments = ["predict", "--unsigned", str(tiny_release), "case.png", "--heatmaps=.", "--heatmap-class=no tumour"]
    printed = CliRunner().invoke(command_line(), arguments).stderr
    assert "case.no_tumour.heatmap.png: heat map for no tumour in case.png" in printed
    with Image.open("case.no_tumour.heatmap.png") as saved:
        assert saved.info["Title"] == "heat map for no tumour"
        assert np.ptp(np.asarray(saved)[256:]) > 200, "dark text on white, below the image"


def test_caption_has_the_warning_of_an_interim_model(tmp_path):
    explanation = Explanation(Image.new("RGB", (224, 224)), "heat map for nevus")
    save_heatmap(explanation, tmp_path / "final.png")
    save_heatmap(explanation, tmp_path / "interim.png", INTERIM_WARNING)
    with Image.open(tmp_path / "final.png") as final, Image.open(tmp_path / "interim.png") as interim:
        assert interim.height > final.height
        assert interim.info["Warning"] == INTERIM_WARNING
