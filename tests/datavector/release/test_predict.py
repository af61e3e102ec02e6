"""What clients do with a release: `datavector predict`, and five lines of onnxruntime."""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
from pathlib import Path

import onnx
import pytest
from PIL import Image

from datavector.errors import ReleaseError
from datavector.release import DESCRIPTION_FILE, MODEL_FILE
from datavector.release.checksums import hash_files
from datavector.release.parity_probes import generate_probes
from datavector.release.predict import predict
from datavector.release.signature import write_signature
from tests.datavector.release.samples import CLASSES, INPUT

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Photographs of three shapes, as PNG files."""
    folder = tmp_path_factory.mktemp("images")
    for number, batch in enumerate(generate_probes(INPUT)):
        Image.fromarray(batch[0]).save(folder / f"{number}.png")
    return sorted(folder.iterdir())


def test_an_image_gets_its_label_and_every_classs_probability(tiny_release: Path, images: list[Path]) -> None:
    results = list(predict(tiny_release, images))
    assert [result["image"] for result in results] == [str(image) for image in images]
    for result in results:
        assert list(result["probabilities"]) == list(CLASSES)
        assert sum(result["probabilities"].values()) == pytest.approx(1)
        assert result["probability"] == max(result["probabilities"].values())
        assert result["probabilities"][result["label"]] == result["probability"]
        assert result["version"] == "brain-0123456789"
    assert len({result["probability"] for result in results}) == len(images)


def learn(release: Path, *classes: dict[str, float]) -> Path:
    """Gives the classes of a release these thresholds, as trials at hospitals do."""
    told = json.loads((release / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    told["evaluation"]["byClass"] = [
        {"points": {name: {"threshold": value} for name, value in points.items()}} for points in classes
    ]
    (release / DESCRIPTION_FILE).write_text(json.dumps(told), encoding="utf-8")
    return release


def test_an_unknown_alarm_is_null_and_not_silent(altered: Path, images: list[Path]) -> None:
    assert next(predict(altered, images))["above"] is None
    learn(altered, {"screening": 0, "confirming": 2}, {"screening": 2}, {})
    glioma, _, no_tumour, lesion = CLASSES
    assert next(predict(altered, images))["above"] == {glioma: ["screening"], no_tumour: None, lesion: None}


def test_a_class_whose_calibration_held_elsewhere_has_a_calibrated_probability(
    altered: Path, images: list[Path]
) -> None:
    assert next(predict(altered, images))["calibrated"] is None
    told = json.loads((altered / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    told["evaluation"]["byClass"] = [
        {"points": {}, "calibration": {"intercept": -1.0, "slope": 0.5, "gap": 0.049}},
        {"points": {}, "calibration": {"intercept": -1.0, "slope": 0.5, "gap": 0.05}},
        {"points": {}, "calibration": {"intercept": -1.0, "slope": 0.5, "gap": None}},
        {"points": {}, "calibration": None},
    ]
    (altered / DESCRIPTION_FILE).write_text(json.dumps(told), encoding="utf-8")
    answer = next(predict(altered, images))
    given = answer["probabilities"][CLASSES[0]]
    expected = 1 / (1 + math.exp(1 - 0.5 * math.log(given / (1 - given))))
    assert answer["calibrated"] == {CLASSES[0]: pytest.approx(expected), **dict.fromkeys(CLASSES[1:])}


def notice_bright(release: Path, copy: Path) -> Path:
    """A copy of a release, whose model takes bright images to be unlike all that it knows."""
    shutil.copytree(release, copy)
    model = onnx.load(copy / MODEL_FILE)
    nodes = """told (uint8[b,h,w,3] images) => (float[b,1] unfamiliar)
    <float middle = {128}, int64[2] shape = {-1, 1}> {
        values = Cast <to = 1> (images)
        axes = Constant <value_ints = [1, 2, 3]> ()
        greys = ReduceMean <keepdims = 0> (values, axes)
        brightness = Div (greys, middle)
        unfamiliar = Reshape (brightness, shape)
    }"""
    graph = onnx.parser.parse_graph(nodes)
    model.graph.node.extend(graph.node)
    model.graph.initializer.extend(graph.initializer)
    model.graph.output.extend(graph.output)
    onnx.save(model, copy / MODEL_FILE)
    return copy


def test_an_image_unlike_all_that_the_model_knows_is_told(tiny_release: Path, tmp_path: Path) -> None:
    for name in ("black", "white"):
        Image.new("RGB", (30, 20), name).save(tmp_path / f"{name}.png")
    files = [tmp_path / "black.png", tmp_path / "white.png"]
    found = [answer["unfamiliar"] for answer in predict(notice_bright(tiny_release, tmp_path / "release"), files)]
    assert found == [False, True]
    assert next(predict(tiny_release, files))["unfamiliar"] is None


def test_five_lines_of_onnxruntime_agree_with_predict(
    tiny_release: Path, images: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tiny_release.parent)
    for path, expected in zip(images, predict(tiny_release, images), strict=True):
        # fmt: off
        import numpy as np, onnxruntime as ort; from PIL import Image  # noqa: E401, E702, I001
        session = ort.InferenceSession("release/1/model.onnx")
        image = np.asarray(Image.open(path).convert("RGB"))[None]
        probabilities = session.run(["probabilities"], {"images": image})[0][0]
        labels = json.loads(session.get_modelmeta().custom_metadata_map["labels"])
        # fmt: on
        assert dict(zip(labels, probabilities.tolist(), strict=True)) == pytest.approx(expected["probabilities"])
        assert labels[probabilities.argmax()] == expected["label"]


def test_an_unreadable_image_is_one_line_and_the_others_go_on(
    tiny_release: Path, images: list[Path], tmp_path: Path
) -> None:
    torn = tmp_path / "torn.png"
    torn.write_bytes(images[0].read_bytes()[:1000])
    results = list(predict(tiny_release, [images[0], torn, tmp_path / "absent.png", images[1]]))
    assert ["error" in result for result in results] == [False, True, True, False]
    assert set(results[1]) == {"image", "error"}
    assert results[1]["image"] == str(torn)
    assert "cannot be decoded" in results[1]["error"]


def test_a_file_whose_name_is_no_utf_8_is_classified_and_named(tiny_release: Path, images: list[Path], tmp_path: Path):
    image = tmp_path / os.fsdecode(b"M\xfcller.png")
    try:
        shutil.copy(images[0], image)
    except OSError as error:
        pytest.skip(f"this file system takes names in UTF-8 only ({error.strerror})")
    command = [sys.executable, "-m", "datavector", "predict", "--unsigned", tiny_release]
    command += [image, tmp_path / os.fsdecode(b"\xfc.png")]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    found, absent = (json.loads(line) for line in done.stdout.splitlines())
    assert (found["image"], absent["image"]) == (str(image), str(tmp_path / os.fsdecode(b"\xfc.png")))
    assert found["label"] in CLASSES
    assert "1 of 2 images could not be read" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_photograph_is_turned_upright(tiny_release: Path, tmp_path: Path) -> None:
    upright = Image.fromarray(generate_probes(INPUT)[2][0])
    upright.save(tmp_path / "upright.png")
    exif = Image.Exif()
    exif[0x0112] = 6  # the camera was turned by 90 degrees
    upright.transpose(Image.Transpose.ROTATE_90).save(tmp_path / "turned.png", exif=exif)
    files = [tmp_path / name for name in ("upright.png", "turned.png")]
    first, second = (result["probabilities"] for result in predict(tiny_release, files))
    assert second == pytest.approx(first)


def test_predicting_needs_only_onnxruntime_numpy_pillow_and_cryptography(
    tiny_release: Path, images: list[Path]
) -> None:
    program = """
import json, sys
from pathlib import Path
from datavector.release.predict import predict
print(json.dumps(next(predict(Path(sys.argv[1]), [Path(sys.argv[2])]))["label"]))
heavy = {"pydicom", "torch", "onnx", "onnxscript", "grpc", "jinja2", "pydantic", "safetensors"}
sys.exit(f"imported: {heavy & set(sys.modules)}" if heavy & set(sys.modules) else 0)
"""
    done = subprocess.run(
        [sys.executable, "-c", program, str(tiny_release), str(images[0])], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads(done.stdout) in CLASSES


def test_a_signed_release_without_its_description_is_refused(altered: Path, authority: Path) -> None:
    write_signature(
        altered, hash_files(altered), certificate=authority / "releases.crt", key=authority / "releases.key"
    )
    predict(altered, [], authority / "ca.crt")
    (altered / DESCRIPTION_FILE).unlink()
    with pytest.raises(ReleaseError, match=r"release\.json cannot be read"):
        predict(altered, [], authority / "ca.crt")


@pytest.mark.parametrize("damage", ['{"byClass": [{}]}', '{"byClass": null}', "[]"])
def test_a_damaged_evaluation_is_not_blamed_on_the_model(altered: Path, damage: str) -> None:
    told = json.loads((altered / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    (altered / DESCRIPTION_FILE).write_text(json.dumps({**told, "evaluation": json.loads(damage)}), encoding="utf-8")
    with pytest.raises(ReleaseError, match=r"release\.json is damaged"):
        predict(altered, [])


def test_a_missing_or_damaged_release_is_one_clear_error_at_once(altered: Path, tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="does not exist"):
        predict(tmp_path / "nowhere", [])
    (altered / "1/model.onnx").write_bytes(b"damaged")
    with pytest.raises(ReleaseError, match="cannot load"):
        predict(altered, [])
