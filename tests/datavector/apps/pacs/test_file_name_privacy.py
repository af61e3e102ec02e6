"""No file or folder name reaches the DICOM result page or the structured report: names often identify patients.

Each test writes the same study under two names, and requires identical pages.
"""

import json
import pickle
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import nibabel
import numpy as np
import pytest
from PIL import Image

from datavector.apps.pacs.listener import _Listener
from datavector.apps.pacs.predictions import SamplePrediction
from datavector.apps.pacs.result_objects import Result, build_result
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.apps.serving.request_files import UploadedFile
from datavector.data import Note
from datavector.inference.predict import Model, predict_with_model
from datavector.utils.names import show_file_paths
from tests.datavector.release.samples import INPUT
from tests.files.dicom import write_dicom

NAMES = ("DOE_JANE", "ROE_RICHARD")
NOW = datetime(2026, 1, 2, 3, 4, tzinfo=UTC)
AXIAL = [1, 0, 0, 0, 1, 0]
CORONAL = [1, 0, 0, 0, 0, -1]


@pytest.fixture(autouse=True)
def paths_in_messages() -> None:
    """Messages name files by their paths, as in `datavector predict`."""
    show_file_paths()


def write_slice(folder: Path, number: int, position: int | None = None, **elements: object) -> Path:
    """Write an axial MR slice, whose file is named after its folder."""
    header = {
        "Modality": "MR",
        "StudyInstanceUID": "1.2",
        "SeriesInstanceUID": "1.2.1",
        "SOPInstanceUID": f"1.2.1.{number}",
        "InstanceNumber": number,
        "ImageOrientationPatient": AXIAL,
        "ImagePositionPatient": [0, 0, 5 * (number if position is None else position)],
    }
    pixels = np.random.default_rng(number).integers(0, 255, (20, 20), dtype=np.uint8)
    return write_dicom(folder / f"{folder.name}-{number}.dcm", pixels, **header | elements)


def write_volume(folder: Path, name: str, affine: np.ndarray | None) -> None:
    (folder / "volumes").mkdir(exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(np.zeros((4, 4, 2), np.uint8), affine), folder / "volumes" / f"{name}.nii")


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-100])


def add_mask(folder: Path) -> None:
    write_volume(folder, folder.name, np.eye(4))
    write_volume(folder, f"{folder.name}_mask", np.eye(4))


# How to provoke each kind of note in a folder with the slices 1 to 4.
CAUSES: dict[str, Callable[[Path], object]] = {
    "unreadable image": lambda folder: truncate(write_slice(folder, 2)),
    "report": lambda folder: write_slice(folder, 9, Modality="SR", SeriesInstanceUID="1.2.9"),
    "preview": lambda folder: Image.new("L", (8, 8)).save(folder / f"{folder.name}.png"),
    "mask": add_mask,
    "other series": lambda folder: write_slice(folder, 9, SeriesInstanceUID="1.2.2"),
    "volume as other series": lambda folder: write_volume(folder, folder.name, np.eye(4)),
    "volume without orientation": lambda folder: write_volume(folder, folder.name, None),
    "other plane": lambda folder: write_slice(folder, 9, ImageOrientationPatient=CORONAL),
    "second echo": lambda folder: [write_slice(folder, 10 + index, index, EchoTime=9) for index in range(1, 5)],
    "unknown stack": lambda folder: [write_slice(folder, 10 + index, index) for index in range(1, 5)],
    "time points": lambda folder: [write_slice(folder, index, 0) for index in range(1, 5)],
    "series per slice": lambda folder: [write_slice(folder, n, SeriesInstanceUID=f"1.3.{n}") for n in range(1, 6)],
    "too many images": lambda folder: [write_slice(folder, index) for index in range(5, 8)],
}


def write_mr_study(folder: Path) -> Path:
    for number in range(1, 5):
        write_slice(folder, number)
    return folder


def assert_anonymous(first: Result, second: Result) -> None:
    """Assert that the results for the two NAMES show nothing of them."""
    assert first.page.PixelData == second.page.PixelData
    for dataset in (*first, *second):
        text = " ".join(str(element.value) for element in dataset.iterall() if element.keyword != "PixelData")
        assert not [part for name in NAMES for part in name.split("_") if part in text]


def make_model_pool(release: Path) -> ModelPool:
    models = ModelPool()
    models.activate(ServedModel("brain", release, Model.open(release, None)))
    return models


@pytest.mark.parametrize("cause", CAUSES)
def test_predict_notes_put_no_file_names_in_dicom_results(release: Path, tmp_path: Path, cause: str) -> None:
    results = []
    for name in NAMES:
        folder = write_mr_study(tmp_path / name)
        CAUSES[cause](folder)
        (prediction,) = predict_with_model(Model.open(release, None), [folder], None, "")
        images = [(Path(image["image"]), image["frame"]) for image in prediction["images"]]
        results.append(build_result([SamplePrediction(prediction, images)], INPUT, NOW))
    assert_anonymous(*results)
    without_notes = build_result([SamplePrediction({**prediction, "left_out": []}, images)], INPUT, NOW)
    assert without_notes.page.Rows < results[-1].page.Rows, "the page shows the note"


async def test_server_notes_name_files_in_response_but_not_in_dicom_results(release: Path, tmp_path: Path) -> None:
    models = make_model_pool(release)
    results = []
    for name in NAMES:
        folder = write_mr_study(tmp_path / name)
        truncate(folder / f"{name}-2.dcm")
        (folder / f"{name}.txt").write_text("referral")
        files = [UploadedFile(path.name, path.read_bytes()) for path in folder.iterdir()]
        prediction = (await models.classify_case(models.find(), files, 1)).prediction
        not_an_image, unreadable = json.loads(json.dumps(prediction))["left_out"]
        assert f" {name}.txt" in not_an_image
        assert f" {name}-2.dcm " in unreadable
        images = [(folder / image["image"], image["frame"]) for image in prediction["images"]]
        results.append(build_result([SamplePrediction(prediction, images)], INPUT, NOW))
    assert_anonymous(*results)


@pytest.mark.parametrize("damaged", [1, 4], ids=["some images unreadable", "no image readable"])
async def test_listener_puts_no_file_names_in_dicom_results(
    release: Path, settings: ArchiveSettings, tmp_path: Path, damaged: int
) -> None:
    listener = _Listener(settings, make_model_pool(release), None)
    results = []
    for name in NAMES:
        folder = write_mr_study(tmp_path / name)
        files = sorted(folder.iterdir())
        for path in files[:damaged]:
            truncate(path)
        study_prediction = await listener._predict(folder, dict.fromkeys(files), "brain-1")
        assert ("error" in study_prediction.samples[0].prediction) == (damaged == len(files))
        results.append(build_result(study_prediction.samples, study_prediction.input, NOW))
    assert_anonymous(*results)


def test_note_equals_its_detail_and_keeps_summary_through_pickle_and_rename() -> None:
    path = Path("DOE_JANE/3.dcm")
    note = pickle.loads(pickle.dumps(Note("1 file left out.", detail=["Left out: ", path, "."])))
    assert (note, note.detail) == ("Left out: DOE_JANE/3.dcm.",) * 2
    renamed = note.with_file_names({path: "3.dcm"})
    assert (renamed.summary, renamed.detail) == ("1 file left out.", "Left out: 3.dcm.")
