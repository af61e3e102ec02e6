"""The web page on which a person classifies an image or a study.

Tests: tests/datavector/apps/serving/test_web_ui.py.
"""

from __future__ import annotations

from asyncio import to_thread
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from datavector.apps.serving.http import HTTP_STATUSES, read_form, read_form_files, read_number
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.apps.serving.request_files import UploadedFile, check_inflated_size
from datavector.errors import DataVectorError, UnreadableData
from datavector.inference.heatmap import explained_label, heatmap_from_outputs, occluded_batches, require_label
from datavector.inference.result_text import (
    DISCLAIMER,
    NO_INTENDED_USE,
    NO_RISK,
    class_table,
    describe_intended_use,
    summarize,
)
from datavector.inference.results import to_result
from datavector.release import REPORT_FILE
from datavector.templates import Script, png_data_url, render

SCRIPT = Script.read(Path(__file__).with_name("folder.js"))
HEADERS = {"Cache-Control": "no-store", "Content-Security-Policy": "frame-ancestors 'none'"}
MAX_SHOWN_IMAGES = 4
MAX_SHOWN_SIDE = 640  # pixels: twice the width on the page, for dense screens
MIN_RELATIVE_WEIGHT = 0.1  # an image of a case is shown only if its weight is at least this fraction of the largest


class ShownImage(NamedTuple):
    """An image on the page. `position` is its index in the case."""

    data_url: str
    file: str
    frame: int
    position: int


class PredictionPage:
    """The request handlers of the page."""

    def __init__(self, models: ModelPool, max_request_mib: int) -> None:
        self._models = models
        self._max_request_mib = max_request_mib

    async def show(self, _: Request) -> Response:
        return await self._respond()

    async def submit(self, request: Request) -> Response:
        """Classify the files of the form, and show the result."""
        try:
            form = await read_form(request, self._max_request_mib)
            files = await read_form_files(form)
            name = str(form.get("model", ""))
            if not any(content for _, content in files):
                raise HTTPException(400, "Choose an image first.")
            frame = read_number(str(form.get("frame", "")) or None, "The frame number must be 1 or more.")
            if not name and len(self._models.served) > 1:
                raise HTTPException(400, "Choose a model.")
            served = self._models.find(name)
            label = str(form.get("label", ""))
            require_label(served.model, label)
            outcome = await self._classify(served, files, frame, label, with_heatmap=bool(form.get("where")))
        except HTTPException as error:
            return await self._respond(error.status_code, error_message=error.detail)
        except UnreadableData as error:  # omit the error's advice, which is written for API clients
            return await self._respond(400, error_message=f"{error.message[:1].upper()}{error.message[1:]}.")
        except DataVectorError as error:
            return await self._respond(HTTP_STATUSES.get(type(error), 400), error_message=str(error))
        return await self._respond(**outcome)

    async def _classify(
        self, served: ServedModel, files: Sequence[UploadedFile], frame: int, label: str, *, with_heatmap: bool
    ) -> dict[str, Any]:
        """Return the template's values for a result. `label` is the class to explain; "" for that of the result."""
        model = served.model
        if model.classes.is_case_level:
            if frame:
                raise HTTPException(400, f"{served.name} classifies a whole case: leave the frame number empty.")
            prediction, image_weights = await self._models.classify_case(
                served, files, self._max_request_mib, route="web"
            )
            sources = [(image["image"], image["frame"]) for image in prediction["images"]]
        else:
            if len(files) > 1:
                raise HTTPException(400, f"{served.name} takes one image: choose one file.")
            await to_thread(check_inflated_size, files, self._max_request_mib)
            prediction = await self._models.classify(files[0].content, served.name, frame, route="web")
            image_weights = np.ones((1, len(model.labels)), dtype=np.float32)
            sources = [(files[0].name, frame)]
        result = to_result(prediction, model)
        if result["status"] == "classified":
            label = label or explained_label(model, result)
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
        values = {
            "label": label,
            "subject": files[0].name if len(files) == 1 else f"{len(files):,} files",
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
        if with_heatmap and result["status"] == "classified":
            outputs = [await self._models.infer(served, *batch) for batch in occluded_batches(model, images[0].square)]
            heatmap = heatmap_from_outputs(model, outputs, class_index)
            overlay = await to_thread(heatmap.overlay, images[0].original, model.input.fit)
            values["heatmap_url"] = await to_thread(png_data_url, overlay) if heatmap.cells.any() else ""
        return values

    async def _respond(self, status: int = 200, **values: Any) -> Response:
        return HTMLResponse(await to_thread(_render, dict(self._models.served), values), status, HEADERS)


def _key_positions(weights: Sequence[float]) -> list[int]:
    """Return the positions of the images that contribute most, the highest weight first."""
    order = sorted(range(len(weights)), key=lambda position: -weights[position])[:MAX_SHOWN_IMAGES]
    return [position for position in order if weights[position] >= MIN_RELATIVE_WEIGHT * max(weights)]


def _render(served: Mapping[str, ServedModel], values: Mapping[str, object]) -> str:
    return render(
        Path(__file__).with_name("prediction.html"),
        models={name: served[name].model for name in sorted(served)},
        no_intended_use=NO_INTENDED_USE,
        with_report={name for name, entry in served.items() if (entry.folder / REPORT_FILE).is_file()},
        class_table=class_table,
        disclaimer=DISCLAIMER,
        no_risk=NO_RISK,
        script=SCRIPT,
        **values,
    )
