"""A file has one score: that of the agent's pixels, on every route, for every pixel type and resize mode."""

import json
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
from PIL import Image
from pydicom.uid import CTImageStorage

from agent.evaluation.evaluate import run_release
from datavector.apps.serving.model_pool import ModelPool
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import DisplayImage, ImageDataset, ImageRecord
from datavector.evaluation.patient_counts import softmax
from datavector.inference.heatmap import Heatmap, compute_heatmap, occlude
from datavector.inference.predict import Model
from datavector.labels import Classes
from datavector.release.case import read_case
from datavector.release.write import write_release
from datavector.training.inference import run_inference
from tests.datavector.apps.pacs.pacs import deliver, running_listener
from tests.datavector.apps.pacs.test_every_route import post, predict
from tests.datavector.apps.serving.conftest import Server, serving
from tests.datavector.apps.serving.page_requests import form
from tests.datavector.inference.raw_predictions import probabilities_of
from tests.datavector.release.samples import CLASSES, base_of, lineage, save_weights, tiny, train
from tests.files.dicom import write_dicom
from tests.files.graph_cache import write_graph_cached

TOLERANCE = 2e-6  # in probability, between torch and ONNX Runtime
PIXEL_TYPES = {
    "colour": {},
    "grey": {"values": "grey"},
    "window": {"values": "measured", "window": (-160, 240)},
    "percentiles": {"values": "measured", "percentiles": (1, 99)},
}
RESIZE_MODES = ("pad", "crop", "stretch")
CORE_CELLS = {  # each pixel type, resize mode and unit at least once
    ("colour", "crop", "image"),
    ("grey", "pad", "case"),
    ("window", "stretch", "case"),
    ("percentiles", "pad", "image"),
}
SHAPES = ((61, 37), (40, 95))  # a portrait and a landscape view
LARGE_SHAPE = (2000, 3000)


class Cell(NamedTuple):
    """A release, and the samples to score: single files, or the files of one case."""

    release: Path
    base: BaseModelFolder
    server: Server
    samples: list[list[Path]]
    dicom_samples: list[list[Path]]


def draw(shape, channels=()):
    """Return values from 0 to 1: a gradient, which shows stretching, with noise, which shows resampling."""
    random = np.random.default_rng(shape)
    gradient = np.add.outer(np.linspace(0, 0.3, shape[0]), np.linspace(0, 0.3, shape[1]))
    return (gradient.T + 0.4 * random.random((*channels, *shape[::-1]), np.float32) ** 3).T


@pytest.fixture(scope="module")
def large_jpeg(tmp_path_factory):
    path = tmp_path_factory.mktemp("photograph") / "large.jpg"
    Image.fromarray((255 * draw(LARGE_SHAPE, (3,))).astype(np.uint8)).save(path)
    return path


def write_view(path, shape, pixel_type):
    header = {"Modality": "DX", "PatientID": "P7", "StudyInstanceUID": "1.2", "SOPClassUID": CTImageStorage}
    header |= {"SeriesInstanceUID": "1.2.1", "InstanceNumber": 1 + SHAPES.index(shape)}
    if PIXEL_TYPES[pixel_type].get("values") == "measured":
        return write_dicom(path, (600 * draw(shape)).astype(np.uint16), RescaleIntercept=-200, RescaleSlope=1, **header)
    return write_dicom(path, (255 * draw(shape, (3,))).astype(np.uint8), **header)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(cell, marks=pytest.mark.core if cell in CORE_CELLS else ())
        for cell in product(PIXEL_TYPES, RESIZE_MODES, ("image", "case"))
    ],
    ids="-".join,
)
def cell(request, tmp_path_factory, large_jpeg) -> Iterator[Cell]:
    pixel_type, mode, unit = request.param
    folder = tmp_path_factory.mktemp("cell")
    classes = Classes(CLASSES, max_images=4 if unit == "case" else 1)
    base = base_of(folder / "base", tiny(), classes=classes, fit=mode, **PIXEL_TYPES[pixel_type])
    write_graph_cached(base, tiny())
    weights = save_weights(folder / "weights", base, train(tiny()))
    release = write_release(folder / "release", base=base, weights=weights, lineage=lineage())
    views = [write_view(folder / f"study/{index}.dcm", shape, pixel_type) for index, shape in enumerate(SHAPES)]
    dicom_samples = [views] if unit == "case" else [[view] for view in views]
    photographs = [] if base.input.window else [[large_jpeg]]  # a JPEG has no Hounsfield units
    with serving(release) as server:
        yield Cell(release, base, server, dicom_samples + photographs, dicom_samples)


def decode(cell, samples):
    records = [
        ImageRecord(first, CLASSES[:1], extra_images=tuple((path, 0) for path in rest)) for first, *rest in samples
    ]
    return ImageDataset(records, cell.base.classes).decode(cell.base.input)


def by_agent(cell, samples):
    """Return the probabilities of the agent's evaluation: the torch network on the pixels that it trains on."""
    images = decode(cell, samples)
    logits = run_inference(train(tiny()), cell.base, images.images, case_sizes=images.case_sizes).logits
    return softmax(logits.numpy(), len(CLASSES))


def in_label_order(prediction):
    probabilities = probabilities_of(prediction) if "classes" in prediction else prediction["probabilities"]
    return [probabilities[label] for label in CLASSES]


def by_predict(cell, files):
    return in_label_order(json.loads(predict(cell.release, *files)))


def by_http(cell, files):
    return in_label_order(
        post(f"{cell.server.url}/api/v1/predict", form(**{file.name: file.read_bytes() for file in files}))
    )


def by_evaluate(cell, files):
    logits, _, _ = run_release(Model.open(cell.release, None), decode(cell, [files]))
    return softmax(logits, len(CLASSES))[0]


@pytest.mark.parametrize("route", [by_predict, by_http, by_evaluate])
def test_route_gives_the_agents_probabilities(cell, route):
    probabilities = [route(cell, files) for files in cell.samples]
    np.testing.assert_allclose(probabilities, by_agent(cell, cell.samples), atol=TOLERANCE, rtol=0)


class RecordingPool(ModelPool):
    """Keeps the listener's last prediction, since the reports for the PACS round their figures."""

    async def classify_study(self, study, settings):
        self.prediction = await super().classify_study(study, settings)
        return self.prediction


async def test_dicom_listener_gives_the_agents_probabilities(cell, pacs, listener_settings):
    pacs.open()
    async with running_listener(listener_settings, cell.release, RecordingPool()) as models:
        await deliver(pacs, listener_settings, [file for files in cell.dicom_samples for file in files])
    probabilities = [in_label_order(sample.prediction) for sample in models.prediction.samples]
    np.testing.assert_allclose(probabilities, by_agent(cell, cell.dicom_samples), atol=TOLERANCE, rtol=0)


def test_heat_map_explains_the_agents_pixels(cell):
    (path, *_) = cell.samples[-1]
    (pixels,) = decode(cell, [[path]]).images
    logits = run_inference(train(tiny()), cell.base, pixels.new_tensor(occlude(pixels.numpy()))).image_logits
    probabilities = softmax(logits.numpy(), len(CLASSES))
    square = DisplayImage.read(path, 0, cell.base.input).square
    assert np.array_equal(square, pixels)
    model = Model.open(cell.release, None)
    for index in range(len(CLASSES)):
        expected = Heatmap.from_probabilities(probabilities, index, is_multilabel=False)
        np.testing.assert_allclose(compute_heatmap(model, square, index).cells, expected.cells, atol=1e-3)


def test_batch_of_read_case_stretches_no_view(cell):
    files = [file for files in cell.dicom_samples for file in files]
    outputs = Model.open(cell.release, None).run(read_case(files, cell.base.input, 4).images)
    images = decode(cell, cell.dicom_samples).images
    expected = softmax(run_inference(train(tiny()), cell.base, images).image_logits.numpy(), len(CLASSES))
    is_windowed_twice = cell.base.input.percentiles and cell.base.input.fit != "crop"
    probabilities = outputs.get("picture_probabilities", outputs["probabilities"])
    np.testing.assert_allclose(probabilities, expected, atol=0.01 if is_windowed_twice else TOLERANCE, rtol=0)
