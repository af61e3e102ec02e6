"""The web page on which a person classifies images or a study.

Tests: tests/datavector/apps/serving/test_web_ui.py.
"""

from asyncio import to_thread
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from datavector.apps.serving.http import HTTP_STATUSES, read_form, read_form_files, read_number
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.apps.serving.request_files import UploadedFile, as_files, check_inflated_size
from datavector.apps.serving.responses import PAGE_HEADERS
from datavector.data import is_dicom, read_dicom_info
from datavector.data.decode import count_images
from datavector.errors import DataErrorCode, DataVectorError, UnreadableData
from datavector.inference.heatmap import explained_label, heatmap_from_outputs, occluded_batches, require_label
from datavector.inference.result_text import (
    DISCLAIMER,
    NO_INTENDED_USE,
    NO_RISK,
    Summary,
    class_table,
    describe_intended_use,
    summarize,
)
from datavector.inference.results import to_result
from datavector.release import REPORT_FILE
from datavector.templates import Script, png_data_url, render
from datavector.utils.paths import is_file

SCRIPT = Script.read(Path(__file__).with_name("prediction.js"))
MAX_RESULTS = 20  # files for an image-level model; a result with its heat map has up to 2 MB
MAX_SHOWN_IMAGES = 4
MAX_SHOWN_SIDE = 640  # pixels: twice the width on the page, for dense screens
MIN_RELATIVE_WEIGHT = 0.1  # an image of a case is shown only if its weight is at least this fraction of the largest
# What a person reads in place of a decoder's message.
PLAIN_PROBLEMS = {
    DataErrorCode.EMPTY_FILE: "The file is empty.",
    DataErrorCode.UNKNOWN_FORMAT: "The file is not an image, or is in a format that cannot be read.",
    DataErrorCode.DICOM_NOT_AN_IMAGE: "The DICOM file holds no image. It may be a report or a plan, or incomplete.",
    **dict.fromkeys(
        (DataErrorCode.DICOM_NO_WINDOW, DataErrorCode.TOO_MANY_BITS),
        "The file holds raw values, as of a CT slice, and this model takes images as they are displayed. "
        "If it is of the model's kind, export it from your viewer with 8 bits.",
    ),
    **dict.fromkeys(
        (DataErrorCode.DAMAGED_IMAGE, DataErrorCode.DAMAGED_VIDEO, DataErrorCode.DICOM_DAMAGED_HEADER),
        "The file is damaged or incomplete. Export it again.",
    ),
    **dict.fromkeys(
        (
            DataErrorCode.UNSUPPORTED_TIFF_COMPRESSION,
            DataErrorCode.DICOM_UNSUPPORTED_COMPRESSION,
            DataErrorCode.DICOM_NO_TRANSFER_SYNTAX,
        ),
        "The file is compressed in a way that cannot be read. Export it without compression.",
    ),
}


class ShownImage(NamedTuple):
    """An image on the page. `position` is its index in the case."""

    data_url: str
    file: str
    frame: int
    position: int


class Choices(NamedTuple):
    """The form's fields, which the next form shows again. `label` is the class to explain; "" for the result's."""

    model: str = ""
    frame: str = ""
    label: str = ""
    with_heatmap: bool = True


class PredictionPage:
    """The request handlers of the page."""

    def __init__(self, models: ModelPool, max_request_mib: int) -> None:
        self._models = models
        self._max_request_mib = max_request_mib

    async def show(self, _: Request) -> Response:
        return await self._respond(Choices())

    async def submit(self, request: Request) -> Response:
        """Classify the files of the form, and show the results."""
        choices = Choices()
        try:
            form = await read_form(request, self._max_request_mib)
            name, frame, label = (str(form.get(field, "")) for field in ("model", "frame", "label"))
            choices = Choices(name, frame, label, with_heatmap=bool(form.get("where")))
            outcomes = await self._classify_files(await read_form_files(form), choices)
        except HTTPException as error:
            return await self._respond(choices, error.status_code, error_message=error.detail)
        except DataVectorError as error:
            return await self._respond(choices, HTTP_STATUSES.get(type(error), 400), error_message=str(error))
        status = 200 if any("result" in outcome for outcome in outcomes) else 400
        return await self._respond(choices, status, outcomes=outcomes)

    async def _classify_files(self, files: Sequence[UploadedFile], choices: Choices) -> list[dict[str, Any]]:
        """Return the template's values for each file, or for the case. An unreadable file does not stop the others."""
        if not any(name or content for name, content in files):
            raise HTTPException(400, "Choose an image first.")
        frame = read_number(choices.frame or None, "The frame number must be 1 or more.")
        if not choices.model and len(self._models.served) > 1:
            raise HTTPException(400, "Choose a model.")
        served = self._models.find(choices.model)
        require_label(served.model, choices.label)
        samples = [files] if served.model.classes.is_case_level else [[file] for file in files]
        if len(samples) > MAX_RESULTS:
            raise HTTPException(400, f"These are {len(files):,} files. Choose at most {MAX_RESULTS} at a time.")
        await to_thread(check_inflated_size, files, self._max_request_mib)
        outcomes = []
        for sample in samples:
            try:
                outcome = await self._classify(sample, frame, choices)
            except UnreadableData as error:  # omit the error's advice, which is written for API clients
                sentence = f"{error.message[:1].upper()}{error.message[1:]}."
                if error.code in (DataErrorCode.FRAME_REQUIRED, DataErrorCode.NO_SUCH_FRAME):
                    sentence += " Choose a frame in the field “Frame number”."
                outcome = {"summary": Summary("No prediction", PLAIN_PROBLEMS.get(error.code, sentence))}
            outcomes.append(outcome | {"subject": sample[0].name if len(sample) == 1 else f"{len(sample):,} files"})
        return outcomes

    async def _classify(self, files: Sequence[UploadedFile], frame: int, choices: Choices) -> dict[str, Any]:
        """Return the template's values for one image or case."""
        served = self._models.find(choices.model)  # a new version may have taken over since the previous file
        model = served.model
        if model.classes.is_case_level:
            if frame:
                raise HTTPException(400, f"{served.name} classifies a whole case: leave the frame number empty.")
            prediction, image_weights = await self._models.classify_case(
                served, files, self._max_request_mib, route="web"
            )
            sources = [(image["image"], image["frame"]) for image in prediction["images"]]
        else:
            if frame and not await to_thread(_has_several_frames, files[0]):
                frame = 0
            prediction = await self._models.classify(files[0].content, served.name, frame, route="web")
            image_weights = np.ones((1, len(model.labels)), dtype=np.float32)
            sources = [(files[0].name, frame)]
        result = to_result(prediction, model)
        if result["status"] == "classified":
            label = choices.label or explained_label(model, result)
            class_index = model.labels.index(label)
        else:  # the page names no class, but still shows images
            label = ""
            class_index = int(np.argmax([*prediction["probabilities"].values()]))
        weights = image_weights[:, class_index].tolist()
        positions = _key_positions(weights)
        shown = [sources[position] for position in positions]
        images = await self._models.load_for_display(served, files, shown, self._max_request_mib)
        for image in images:
            await to_thread(image.original.thumbnail, (MAX_SHOWN_SIDE, MAX_SHOWN_SIDE))
        classes = result["classes"] if result["status"] == "classified" else []
        positives = [entry["label"] for entry in classes if entry["decision"] == "positive"]
        values = {
            "label": label,
            "critical_positive": model.critical if model.critical in positives else "",
            "result": result,
            "summary": summarize(result, model.critical),
            "warning": model.warning,
            "intended_use": describe_intended_use(model.intended_use),
            "weights": weights,
            "images": [
                ShownImage(await to_thread(png_data_url, image.original), *sources[position], position)
                for image, position in zip(images, positions, strict=True)
            ],
        }
        if choices.with_heatmap and result["status"] == "classified":
            outputs = [await self._models.infer(served, *batch) for batch in occluded_batches(model, images[0].square)]
            heatmap = heatmap_from_outputs(model, outputs, class_index)
            overlay = await to_thread(heatmap.overlay, images[0].original, model.input.fit)
            values["heatmap_url"] = await to_thread(png_data_url, overlay) if heatmap.cells.any() else ""
        return values

    async def _respond(self, choices: Choices, status: int = 200, **values: Any) -> Response:
        refusal = describe_refusal(self._models)
        served = {} if refusal else dict(self._models.served)
        page = await to_thread(_render, served, {"choices": choices, "refusal": refusal, **values})
        return HTMLResponse(page, status, PAGE_HEADERS)


def describe_refusal(models: ModelPool) -> str:
    """Say why the server refuses all requests although it has a release; "" if it does not."""
    reason = models.rejection or models.staleness
    return reason and f"{reason[0].upper()}{reason[1:]}."


def _has_several_frames(file: UploadedFile) -> bool:
    with as_files([file._replace(name="")]) as (path,), suppress(UnreadableData):  # the name may mislead
        return (read_dicom_info(path).frames if is_dicom(path) else count_images(path)) > 1
    return False


def _key_positions(weights: Sequence[float]) -> list[int]:
    """Return the positions of the images that contribute most, the highest weight first."""
    order = sorted(range(len(weights)), key=lambda position: -weights[position])[:MAX_SHOWN_IMAGES]
    return [position for position in order if weights[position] >= MIN_RELATIVE_WEIGHT * max(weights)]


def _render(served: Mapping[str, ServedModel], values: Mapping[str, object]) -> str:
    return render(
        Path(__file__).with_name("prediction.html"),
        models={name: served[name].model for name in sorted(served)},
        no_intended_use=NO_INTENDED_USE,
        with_report={name for name, entry in served.items() if is_file(entry.folder / REPORT_FILE)},
        class_table=class_table,
        disclaimer=DISCLAIMER,
        no_risk=NO_RISK,
        script=SCRIPT,
        **values,
    )
