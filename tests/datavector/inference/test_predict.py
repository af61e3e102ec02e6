"""Inference on a release, with `datavector predict` and with plain onnxruntime."""

import json
import math
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

from datavector.errors import ReleaseError
from datavector.inference.predict import Model
from datavector.release import DESCRIPTION_FILE
from datavector.release.checksums import hash_files, write_checksums
from datavector.release.graph.parity_probes import generate_probes
from datavector.release.signature import write_signature
from tests.datavector.inference.edited_releases import learn, notice_bright
from tests.datavector.inference.raw_predictions import predict, top_label
from tests.datavector.release.samples import CLASSES, INPUT

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Photographs of three shapes, as PNG files."""
    folder = tmp_path_factory.mktemp("images")
    for number, batch in enumerate(generate_probes(INPUT)):
        Image.fromarray(batch[0]).save(folder / f"{number}.png")
    return sorted(folder.iterdir())


def test_predict_returns_probability_of_every_class(tiny_release: Path, images: list[Path]) -> None:
    results = list(predict(tiny_release, images))
    assert [result["image"] for result in results] == [str(image) for image in images]
    for result in results:
        assert list(result["probabilities"]) == list(CLASSES)
        assert sum(result["probabilities"].values()) == pytest.approx(1)
        assert result["version"] == "brain-0123456789"
    assert len({max(result["probabilities"].values()) for result in results}) == len(images)


def test_above_field_is_null_for_classes_without_thresholds(release_copy: Path, images: list[Path]) -> None:
    assert next(predict(release_copy, images))["above"] is None
    learn(release_copy, {"screening": 0, "confirming": 2}, {"screening": 2}, {})
    glioma, _, no_tumour, lesion = CLASSES
    assert next(predict(release_copy, images))["above"] == {glioma: ["sensitivity95"], no_tumour: None, lesion: None}


def test_calibrated_probability_is_given_only_for_validated_classes(release_copy: Path, images: list[Path]) -> None:
    assert next(predict(release_copy, images))["calibrated"] is None
    description = json.loads((release_copy / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    description["evaluation"]["byClass"] = [
        {"points": {}, "calibration": {"intercept": -1.0, "slope": 0.5, "gap": 0.049}},
        {"points": {}, "calibration": {"intercept": -1.0, "slope": 0.5, "gap": 0.05}},
        {"points": {}, "calibration": {"intercept": -1.0, "slope": 0.5, "gap": None}},
        {"points": {}, "calibration": None},
    ]
    (release_copy / DESCRIPTION_FILE).write_text(json.dumps(description), encoding="utf-8")
    write_checksums(release_copy)
    prediction = next(predict(release_copy, images))
    probability = prediction["probabilities"][CLASSES[0]]
    expected = 1 / (1 + math.exp(1 - 0.5 * math.log(probability / (1 - probability))))
    assert prediction["calibrated"] == {CLASSES[0]: pytest.approx(expected), **dict.fromkeys(CLASSES[1:])}


def test_predict_flags_ood_image_only_if_model_has_detector(tiny_release: Path, tmp_path: Path) -> None:
    for name in ("black", "white"):
        Image.new("RGB", (30, 20), name).save(tmp_path / f"{name}.png")
    files = [tmp_path / "black.png", tmp_path / "white.png"]
    flags = [prediction["is_ood"] for prediction in predict(notice_bright(tiny_release, tmp_path / "release"), files)]
    assert flags == [False, True]
    assert next(predict(tiny_release, files))["is_ood"] is None


def test_plain_onnxruntime_client_matches_predict_but_for_rounded_pixels(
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
        by_label = dict(zip(labels, probabilities.tolist(), strict=True))
        assert by_label == pytest.approx(expected["probabilities"], abs=3e-4)
        assert labels[probabilities.argmax()] == top_label(expected)


def test_predict_reports_unreadable_image_and_continues(tiny_release: Path, images: list[Path], tmp_path: Path) -> None:
    truncated = tmp_path / "torn.png"
    truncated.write_bytes(images[0].read_bytes()[:1000])
    results = list(predict(tiny_release, [images[0], truncated, tmp_path / "absent.png", images[1]]))
    assert ["error" in result for result in results] == [False, True, True, False]
    assert set(results[1]) == {"image", "error"}
    assert results[1]["image"] == str(truncated)
    assert "cannot be decoded" in results[1]["error"]


def test_predict_handles_non_utf8_file_names(tiny_release: Path, images: list[Path], tmp_path: Path):
    image = tmp_path / os.fsdecode(b"M\xfcller.png")
    try:
        shutil.copy(images[0], image)
    except OSError as error:
        pytest.skip(f"this file system accepts only UTF-8 names ({error.strerror})")
    command = [sys.executable, "-m", "datavector", "predict", "--unsigned", tiny_release]
    command += [image, tmp_path / os.fsdecode(b"\xfc.png")]
    process = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    prediction, failure = (json.loads(line) for line in process.stdout.splitlines())
    assert (prediction["file"], failure["file"]) == (str(image), str(tmp_path / os.fsdecode(b"\xfc.png")))
    assert prediction["status"] == "classified"
    assert "1 of 2 images could not be read" in process.stderr
    assert "Traceback" not in process.stderr


def test_predict_applies_exif_orientation(tiny_release: Path, tmp_path: Path) -> None:
    upright = Image.fromarray(generate_probes(INPUT)[2][0])
    upright.save(tmp_path / "upright.png")
    exif = Image.Exif()
    exif[0x0112] = 6  # the camera was turned by 90 degrees
    upright.transpose(Image.Transpose.ROTATE_90).save(tmp_path / "turned.png", exif=exif)
    files = [tmp_path / name for name in ("upright.png", "turned.png")]
    first, second = (result["probabilities"] for result in predict(tiny_release, files))
    assert second == pytest.approx(first)


def test_predict_does_not_import_heavy_dependencies(tiny_release: Path, images: list[Path]) -> None:
    program = """
import json, sys
from datavector import load_release
print(json.dumps(load_release(sys.argv[1], unsigned=True).classify(sys.argv[2])[0]["classes"][0]["label"]))
heavy = {"pydicom", "torch", "onnxscript", "grpc", "jinja2", "pydantic", "safetensors"}
sys.exit(f"imported: {heavy & set(sys.modules)}" if heavy & set(sys.modules) else 0)
"""
    process = subprocess.run(
        [sys.executable, "-c", program, str(tiny_release), str(images[0])], capture_output=True, text=True
    )
    assert (process.returncode, process.stderr) == (0, "")
    assert json.loads(process.stdout) in CLASSES


def test_predict_rejects_signed_release_without_release_json(release_copy: Path, authority: Path) -> None:
    write_signature(
        release_copy, hash_files(release_copy), certificate=authority / "releases.crt", key=authority / "releases.key"
    )
    predict(release_copy, [], authority / "ca.crt")
    (release_copy / DESCRIPTION_FILE).unlink()
    with pytest.raises(ReleaseError, match=r"release\.json cannot be read"):
        predict(release_copy, [], authority / "ca.crt")


@pytest.mark.parametrize("damage", ['{"byClass": [{}]}', '{"byClass": null}', "[]"])
def test_malformed_evaluation_is_reported_as_damaged_release_json(release_copy: Path, damage: str) -> None:
    description = json.loads((release_copy / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    (release_copy / DESCRIPTION_FILE).write_text(
        json.dumps({**description, "evaluation": json.loads(damage)}), encoding="utf-8"
    )
    write_checksums(release_copy)
    with pytest.raises(ReleaseError, match=r"release\.json is damaged \("):
        predict(release_copy, [])


def test_predict_raises_eagerly_for_missing_or_corrupt_model(release_copy: Path, tmp_path: Path) -> None:
    with pytest.raises(ReleaseError, match="give the folder of a release"):
        predict(tmp_path / "nowhere", [])
    (release_copy / "1/model.onnx").write_bytes(b"damaged")
    write_checksums(release_copy)
    with pytest.raises(ReleaseError, match="is no ONNX model"):
        predict(release_copy, [])


@pytest.mark.parametrize("key", ["version", "weights_sha256"])
def test_description_of_another_model_is_refused(tiny_release: Path, tmp_path: Path, key: str) -> None:
    path = shutil.copytree(tiny_release, tmp_path / "mixed") / DESCRIPTION_FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | {key: "other"}))
    write_checksums(path.parent)
    with pytest.raises(ReleaseError, match="describes another model"):
        Model.open(path.parent, None)
