"""Releases of case-level models, which predict one label for several images."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from pydicom.uid import SecondaryCaptureImageStorage, UltrasoundImageStorage

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import preprocess
from datavector.data import ImageDataset, ImageRecord
from datavector.evaluation.patient_counts import softmax
from datavector.head.case_pooling import pool_logits, pooling_weights
from datavector.inference.predict import Model
from datavector.labels import Classes
from datavector.release import DESCRIPTION_FILE, MODEL_FILE
from datavector.release.case import read_case
from datavector.release.graph.onnx_session import open_model
from datavector.release.graph.parity_probes import generate_probes
from datavector.release.verify import verify_release
from tests.datavector.inference.edited_releases import notice_bright
from tests.datavector.inference.raw_predictions import predict, top_label
from tests.datavector.inference.sample_results import write_prevalence
from tests.datavector.release.samples import CLASSES, INPUT, release_of, tiny, train
from tests.files.dicom import write_dicom


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release of a case-level model with up to 5 images per case. Do not modify it."""
    return release_of(tmp_path_factory.mktemp("cases"), Classes(CLASSES, max_images=5))


def test_case_level_onnx_model_pools_batch_into_one_prediction(release: Path, tiny_release: Path) -> None:
    report = verify_release(release)
    assert report.ok, report.checks
    images = generate_probes(INPUT)[0]
    per_image = open_model(tiny_release / MODEL_FILE).run(["logits", "probabilities"], {"images": images})
    model = open_model(release / MODEL_FILE)
    outputs = dict(
        zip([output.name for output in model.get_outputs()], model.run(None, {"images": images}), strict=True)
    )
    expected = pool_logits(per_image[0], (len(images),), is_multilabel=False)
    np.testing.assert_allclose(outputs["logits"], expected, atol=1e-4)
    np.testing.assert_allclose(outputs["picture_probabilities"], per_image[1], atol=1e-5)
    np.testing.assert_allclose(
        outputs["shares"], pooling_weights(per_image[0], (len(images),), is_multilabel=False), atol=1e-4
    )
    assert outputs["probabilities"].shape == (1, len(CLASSES))
    assert "max_batch_size: 0" in (release / "config.pbtxt").read_text()


def test_predict_reports_decisive_image_of_case(release: Path, tmp_path: Path) -> None:
    for number, pixels in enumerate([*generate_probes(INPUT)[0], *generate_probes(INPUT)[1]]):
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")
    (prediction,) = predict(release, [tmp_path])
    assert [image["image"] for image in prediction["images"]] == [
        str(tmp_path / f"{number}.png") for number in (0, 1, 2, 4, 5)
    ]
    label = top_label(prediction)
    decisive = prediction["decided_by"][label]
    assert decisive["share"] >= 1 / 5
    assert decisive["image"] in {image["image"] for image in prediction["images"]}
    assert "5" in prediction["left_out"][0]
    write_prevalence(tmp_path.with_suffix(".json"), {**dict.fromkeys(CLASSES, 0), CLASSES[2]: 10**9})
    (adjusted,) = predict(release, [tmp_path], prevalence=tmp_path.with_suffix(".json"))
    assert top_label(adjusted.pop("adjusted")) == CLASSES[2]
    assert adjusted == prediction


def test_case_level_formats_declare_minimum_version(release: Path) -> None:
    description = json.loads((release / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    assert (description["format"], description["needs"]) == ("datavector-release/7", "0.23.0")
    assert description["pictures"] == 5
    base = json.loads((release.with_name("base") / "base.json").read_text())
    assert (base["format"], base["needs"]) == ("datavector-base/11", "0.23.0")


def test_report_counts_cases_and_states_max_images_per_case(release: Path) -> None:
    page = (release / "report.html").read_text(encoding="utf-8")
    assert "It was trained on 200 cases of 2 hospitals" in page
    assert "A case has up to 5 images" in page


def test_predict_groups_individually_listed_files_into_one_case(release: Path, tmp_path: Path) -> None:
    for name in ("1.png", "2.png", "study/1.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        Image.fromarray(generate_probes(INPUT)[0][len(name) % 3]).save(tmp_path / name)
    predictions = predict(release, [tmp_path / "1.png", tmp_path / "study", tmp_path / "2.png"])
    assert [len(prediction["images"]) for prediction in predictions] == [2, 1]


def test_case_prediction_matches_pytorch_network(tmp_path: Path) -> None:
    """Also with per-image percentile windowing in the graph, and with non-square images."""
    release = release_of(tmp_path, Classes(CLASSES, max_images=5), values="measured", percentiles=(1, 99))
    random = np.random.default_rng(0)
    folder = tmp_path / "study"
    folder.mkdir()
    for number in range(4):
        values = random.integers(0, 3000, (24, 16)).repeat(4, axis=0).repeat(4, axis=1)
        Image.fromarray(values.astype(np.uint16)).save(folder / f"{number}.png")
    (prediction,) = predict(release, [folder])
    base = BaseModelFolder.load(tmp_path / "base")
    extra_images = tuple((folder / f"{number}.png", 0) for number in (1, 2, 3))
    decoded = ImageDataset(
        [ImageRecord(folder / "0.png", CLASSES[:1], extra_images=extra_images)], base.classes
    ).decode(base.input)
    network = train(tiny())
    logits = network(preprocess(decoded.images, base.input)).detach().numpy()
    expected = softmax(pool_logits(logits, (4,), is_multilabel=False), len(CLASSES))[0]
    np.testing.assert_allclose([*prediction["probabilities"].values()], expected, atol=1e-5)


@pytest.mark.parametrize(("shapes", "batch"), [([(30, 20)] * 2, (2, 30, 20)), ([(30, 20), (20, 30)], (2, 24, 24))])
def test_read_case_keeps_the_values_of_views_with_one_shape_for_a_percentile_model(tmp_path, shapes, batch) -> None:
    for number, shape in enumerate(shapes):
        Image.fromarray(np.arange(600, dtype=np.uint16).reshape(shape)).save(tmp_path / f"{number}.png")
    images = read_case([tmp_path], replace(INPUT, values="measured", percentiles=(1, 99)), 4).images
    assert (images.shape, images.max() > 255) == (batch, shapes[0] == shapes[1])


def is_case_ood(logits: list[list[float]], is_ood: list[bool]) -> bool:
    """Return whether a model with a threshold of 0.4 per class flags a case with these logits as OOD."""
    image_logits = np.array(logits, dtype=np.float32)
    sizes = (len(logits),)
    labels = ("a", "b", "c")
    case_logits = pool_logits(image_logits, sizes, is_multilabel=False)
    thresholds = {label: {"sensitivity95": 0.4} for label in labels}
    model = Model(None, labels, INPUT, "scans-1", thresholds, max_images=8)
    outputs = {
        "logits": case_logits,
        "probabilities": softmax(case_logits, 3),
        "shares": pooling_weights(image_logits, sizes, is_multilabel=False),
    }
    return model.is_ood({**outputs, "unfamiliar": np.array(is_ood, dtype=np.float32)[:, None]})


@pytest.mark.parametrize(
    ("logits", "is_ood", "expected"),
    [
        ([[3, 0, 0], [0, 0, 0], [0, 0, 0], [0, 0, 0]], [False, True, False, False], False),
        ([[3, 0, 0], [0, 0, 0], [0, 0, 0], [0, 0, 0]], [True, False, False, False], True),
        ([[3, 0, 0], [0, 0, 0], [0, 0, 0], [0, 0, 0]], [False, True, True, False], True),
        ([[3, 0, 0], [0, 4, 0], [0, 0, 0], [0, 0, 0]], [False, True, False, False], True),
        ([[3, 0, 0], [0, 2.8, 0], [0, 0, 0], [0, 0, 0]], [False, True, False, False], True),
        ([[3, 0, 0], [0, 1, 0], [0, 0, 0], [0, 0, 0]], [False, True, False, False], False),
    ],
    ids=["not decisive", "decisive", "half of the images", "changes the label", "crosses a threshold", "no effect"],
)
def test_case_is_ood_if_ood_images_affect_prediction_or_make_up_half(
    logits: list[list[float]], is_ood: list[bool], expected: bool
) -> None:
    assert is_case_ood(logits, is_ood) is expected


def test_case_prediction_has_ood_flag_per_image(release: Path, tmp_path: Path) -> None:
    (tmp_path / "study").mkdir()
    for number, grey in enumerate((10, 20, 250, 30)):
        Image.new("RGB", (20, 20), (grey, grey, grey)).save(tmp_path / f"study/{number}.png")
    (prediction,) = predict(notice_bright(release, tmp_path / "release"), [tmp_path / "study"])
    assert [image["is_ood"] for image in prediction["images"]] == [False, False, True, False]
    (prediction,) = predict(release, [tmp_path / "study"])
    assert {image["is_ood"] for image in (*prediction["images"], *prediction["decided_by"].values())} == {None}
    assert prediction["is_ood"] is None


def test_secondary_capture_is_excluded_from_study_unless_given_alone(release: Path, tmp_path: Path) -> None:
    tags = {"StudyInstanceUID": "1.2", "Modality": "US"}
    for number in range(3):
        pixels = generate_probes(INPUT)[0][number]
        write_dicom(
            tmp_path / f"study/{number}", pixels, SeriesInstanceUID="1.2.1", SOPClassUID=UltrasoundImageStorage, **tags
        )
    capture = np.full((90, 90), 255, np.uint8)
    write_dicom(
        tmp_path / "study/page", capture, SeriesInstanceUID="1.2.2", SOPClassUID=SecondaryCaptureImageStorage, **tags
    )
    for paths in ([tmp_path / "study"], sorted((tmp_path / "study").iterdir())):
        (prediction,) = predict(release, paths)
        assert len(prediction["images"]) == 3
        assert prediction["left_out"] == ["Left out: 1 secondary capture."]
    (capture_prediction,) = predict(release, [tmp_path / "study/page"])
    assert len(capture_prediction["images"]) == 1
