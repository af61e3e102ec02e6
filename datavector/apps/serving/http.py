"""The HTTP API: KServe's v2 inference protocol, and /api/v1/predict for plain image files.

Tests: tests/datavector/apps/serving/test_serving.py, tests/datavector/apps/serving/test_openapi.py.
"""

import json
import re
import zlib
from asyncio import to_thread
from collections.abc import AsyncGenerator, Callable, Sequence
from datetime import UTC, datetime
from importlib.metadata import version
from io import BytesIO
from typing import Any
from uuid import uuid4

from starlette.applications import Starlette
from starlette.datastructures import FormData, UploadFile
from starlette.exceptions import HTTPException
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp

from datavector.apps.pacs.predictions import SamplePrediction
from datavector.apps.serving.auth import Tokens
from datavector.apps.serving.memory_budget import MEBIBYTE, in_thread
from datavector.apps.serving.metrics import PREDICTIONS
from datavector.apps.serving.middleware import RequestGate
from datavector.apps.serving.model_pool import ModelPool, client_errors
from datavector.apps.serving.openapi import OPENAPI_PATH, PREDICT_PATH, describe_api
from datavector.apps.serving.request_files import (
    MAX_FILES_PER_REQUEST,
    RequestTooLarge,
    UploadedFile,
    as_files,
    check_inflated_size,
    unpack,
)
from datavector.apps.serving.responses import JsonLineResponse, error_response
from datavector.apps.serving.v2_protocol import (
    EXTENSIONS,
    HEADER_LENGTH,
    encode_response,
    model_config,
    model_metadata,
    parameters,
    parse_request,
    repository_index,
    statistics,
)
from datavector.errors import DataVectorError, NotFound, NotReady, ReleaseError
from datavector.inference.predict import Model
from datavector.inference.prediction_types import RawPrediction
from datavector.inference.results import to_result
from datavector.utils.extras import install_remedy

GZIP_OR_ZLIB = 32  # added to wbits, makes zlib detect the format
SEND_IMAGE_HINT = "send an image file, as `curl --data-binary @image.jpg` does"
PREDICT_METHODS = ["GET", "POST", "PUT"]  # GET only gets a usage hint
HTTP_STATUSES: dict[type[Exception], int] = {NotFound: 404, NotReady: 503, ReleaseError: 500, RequestTooLarge: 413}


def make_app(
    models: ModelPool, *, max_request_mib: int, tokens: Tokens | None, pages: Sequence[BaseRoute] = ()
) -> ASGIApp:
    """Create the ASGI application.

    Args:
        tokens: the valid tokens; None disables authentication. Health probes never need one.
        pages: the routes of the web UI.
    """
    api = ApiHandlers(models, max_request_mib)
    errors: dict[Any, Callable[..., Any]] = {
        DataVectorError: _handle_error,
        HTTPException: _handle_http_error,
        ClientDisconnect: _handle_disconnect,
    }
    return RequestGate(Starlette(routes=[*api.routes(), *pages], exception_handlers=errors), tokens)


class ApiHandlers:
    """The request handlers of the API."""

    def __init__(self, models: ModelPool, max_request_mib: int) -> None:
        self._models = models
        self._max_request_mib = max_request_mib

    def routes(self) -> list[Route]:
        model = "/v2/models/{name}"
        versioned = "/v2/models/{name}/versions/{version}"
        return [
            *(Route(PREDICT_PATH + name, self.predict, methods=PREDICT_METHODS) for name in ("", "/{name}")),
            *(Route(path, self.openapi) for path in (OPENAPI_PATH, "/openapi.json")),
            Route("/v2", self.server),
            Route("/v2/health/live", self.live),
            Route("/v2/health/ready", self.ready),
            Route("/v2/models", self.names),
            Route("/v2/models/stats", self.statistics),
            Route("/v2/repository/index", self.index, methods=["POST"]),
            *(Route(path, self.model) for path in (model, versioned)),
            *(Route(f"{path}/ready", self.model_ready) for path in (model, versioned)),
            *(Route(f"{path}/config", self.configuration) for path in (model, versioned)),
            *(Route(f"{path}/stats", self.statistics) for path in (model, versioned)),
            *(Route(f"{path}/infer", self.infer, methods=["POST"]) for path in (model, versioned)),
        ]

    async def openapi(self, _: Request) -> Response:
        return JsonLineResponse(describe_api())

    async def predict(self, request: Request) -> Response:
        """Classify an image file, or a case."""
        frame = read_number(request.query_params.get("frame"), "frame is the number of an image in the file, from 1")
        files = await read_files(request, self._max_request_mib)
        name = request.path_params.get("name", "")
        served = self._models.find(name)
        if not served.model.classes.is_case_level:
            if len(files) > 1:
                raise HTTPException(
                    400, f"{served.name} takes one image, not {len(files):,} files; send each in a request of its own"
                )
            await in_thread(check_inflated_size, files, self._max_request_mib)
            prediction = await self._models.classify(files[0].content, served.name, frame)
            if wants_dicom(request):
                return await in_thread(write_dicom, files, prediction, served.model, frame)
            return JsonLineResponse(to_result(prediction, served.model))
        if frame:
            raise HTTPException(400, f"{served.name} classifies a whole case; omit the frame")
        series = request.query_params.get("series", "")
        prediction = (await self._models.classify_case(served, files, self._max_request_mib, series)).prediction
        if wants_dicom(request):
            return await in_thread(
                write_dicom, await in_thread(unpack, files, self._max_request_mib), prediction, served.model
            )
        return JsonLineResponse(to_result(prediction, served.model))

    async def infer(self, request: Request) -> Response:
        served = self._models.find(**request.path_params)
        length = read_number(request.headers.get(HEADER_LENGTH), f"{HEADER_LENGTH} is a number of bytes")
        body = await read_body(request, self._max_request_mib)
        with PREDICTIONS.counting_failure(served.version, "v2_http"):
            inference_request = await to_thread(parse_request, body, length or None, served.model)
            outputs = await self._models.infer(served, inference_request.images)
        served.count("v2_http", outputs)
        content, headers = encode_response(served.name, served.model, inference_request, outputs)
        return Response(content, headers=headers)

    async def model(self, request: Request) -> Response:
        served = self._models.find(**request.path_params)
        details = parameters(served.model) | {"intended_use": json.dumps(served.model.intended_use, ensure_ascii=False)}
        return JsonLineResponse({**model_metadata(served.name, served.model), "parameters": details})

    async def model_ready(self, request: Request) -> Response:
        return JsonLineResponse({"name": self._models.find(**request.path_params).name, "ready": True})

    async def configuration(self, request: Request) -> Response:
        served = self._models.find(**request.path_params)
        return JsonLineResponse(model_config(served.name, served.model))

    async def statistics(self, request: Request) -> Response:
        return JsonLineResponse({"model_stats": statistics(self._models, **request.path_params)})

    async def index(self, _: Request) -> Response:
        return JsonLineResponse(repository_index(self._models))

    async def names(self, _: Request) -> Response:
        return JsonLineResponse({"models": sorted(self._models.served)})

    async def server(self, _: Request) -> Response:
        return JsonLineResponse({"name": "datavector", "version": version("datavector"), "extensions": EXTENSIONS})

    async def live(self, _: Request) -> Response:
        live = self._models.live
        return JsonLineResponse({"live": live}, 200 if live else 503)

    async def ready(self, _: Request) -> Response:
        ready = self._models.ready
        return JsonLineResponse({"ready": ready}, 200 if ready else 503)


def wants_dicom(request: Request) -> bool:
    """Return whether the client asks for the prediction as DICOM objects."""
    return "application/dicom" in request.headers.get("accept", "")


def write_dicom(files: Sequence[UploadedFile], prediction: RawPrediction, model: Model, frame: int = 0) -> Response:
    """Return a prediction as DICOM objects (a structured report and a rendered page), multipart as in DICOMweb.

    Raises:
        HTTPException: the packages for writing DICOM are not installed.
        DataError: the files are not DICOM.
    """
    try:
        from datavector.apps.pacs.result_objects import build_result
    except ImportError as error:
        reason = f"the package {error.name} is missing; {install_remedy('pacs')}"
        raise HTTPException(406, f"this server can only return JSON: {reason}") from error
    with as_files(files) as names:
        paths = {name: path for path, name in names.items()}
        images = [(paths[entry["image"]], entry["frame"]) for entry in prediction.get("images", [])]
        with client_errors(names):
            result = build_result(
                [SamplePrediction.of(prediction, images or [(next(iter(names)), frame)], model)],
                model.input,
                datetime.now(UTC),
            )
    body = BytesIO()
    boundary = uuid4().hex
    for entry in result:
        body.write(f"--{boundary}\r\nContent-Type: application/dicom\r\n\r\n".encode())
        entry.save_as(body, enforce_file_format=True)
        body.write(b"\r\n")
    body.write(f"--{boundary}--\r\n".encode())
    content_type = f'multipart/related; type="application/dicom"; boundary={boundary}'
    return Response(body.getvalue(), headers={"Content-Type": content_type})


def read_number(text: str | None, error_message: str) -> int:
    """Parse an optional positive integer of up to 9 digits; 0 if it is absent.

    Raises:
        HTTPException: the text is not such a number. The status is 400, with `error_message`.
    """
    if text is None:
        return 0
    if not re.fullmatch("[0-9]{1,9}", text) or not int(text):
        raise HTTPException(400, error_message)
    return int(text)


async def stream_body(request: Request, max_request_mib: int, too_large_message: str) -> AsyncGenerator[bytes]:
    """Yield a request's body in decompressed chunks.

    Raises:
        HTTPException: it exceeds `max_request_mib`, or its compression is unsupported or damaged.
    """
    too_large = HTTPException(413, too_large_message)
    max_bytes = max_request_mib * MEBIBYTE
    if int(request.headers.get("content-length", 0)) > max_bytes:
        raise too_large
    encoding = request.headers.get("content-encoding", "identity").lower()
    if encoding not in ("identity", "gzip", "x-gzip", "deflate"):
        raise HTTPException(415, f"the request is compressed with {encoding}; use gzip or deflate, or send it as it is")
    decompressor = None if encoding == "identity" else zlib.decompressobj(zlib.MAX_WBITS | GZIP_OR_ZLIB)
    received_bytes = unpacked_bytes = 0
    try:
        async for chunk in request.stream():
            received_bytes += len(chunk)
            # Inflate at most one byte beyond the limit, which detects a decompression bomb without unpacking it.
            unpacked = decompressor.decompress(chunk, max_bytes + 1 - unpacked_bytes) if decompressor else chunk
            unpacked_bytes += len(unpacked)
            if max(received_bytes, unpacked_bytes) > max_bytes:
                raise too_large
            yield unpacked
        if decompressor and received_bytes and not decompressor.eof:
            raise zlib.error  # the compressed stream is truncated
    except zlib.error as error:
        raise HTTPException(400, f"the request is not compressed with {encoding}, as its header says") from error


async def read_body(request: Request, max_request_mib: int) -> bytearray:
    """Read a request's whole body.

    Raises:
        HTTPException: it is empty, too large, or cannot be decompressed.
    """
    body = bytearray()
    too_large_message = f"a request may have {max_request_mib} MiB; send fewer images, or smaller ones"
    async for chunk in stream_body(request, max_request_mib, too_large_message):
        body += chunk
    if not body:
        raise HTTPException(400, f"the request is empty; {SEND_IMAGE_HINT}")
    return body


async def read_files(request: Request, max_request_mib: int) -> list[UploadedFile]:
    """Read a request's files, at least one: those of a multipart form, or else the body."""
    if not request.headers.get("content-type", "").startswith("multipart/"):
        return [UploadedFile("", await read_body(request, max_request_mib))]
    files = await read_form_files(await read_form(request, max_request_mib))
    if not files:
        raise HTTPException(400, f"the form has no file; give its part a file name, or {SEND_IMAGE_HINT}")
    return files


async def read_form_files(form: FormData) -> list[UploadedFile]:
    """Return the files of a parsed form."""
    parts = [part for _, part in form.multi_items() if isinstance(part, UploadFile)]
    return [UploadedFile(part.filename or "", await part.read()) for part in parts]


class InMemoryFormParser(MultiPartParser):
    """A form parser that never spools files to disk."""

    spool_max_size = 0  # no limit, for SpooledTemporaryFile


async def read_form(request: Request, max_request_mib: int) -> FormData:
    """Parse a request's multipart form; empty if there is none, or if it is malformed.

    Raises:
        HTTPException: it is too large, cannot be decompressed, or has too many files.
    """
    too_large = f"The upload is too large: send at most {max_request_mib} MiB at a time."
    chunks = stream_body(request, max_request_mib, too_large)
    try:
        return await InMemoryFormParser(request.headers, chunks, max_files=MAX_FILES_PER_REQUEST).parse()
    except (MultiPartException, KeyError) as error:  # KeyError: no Content-Type
        if "Too many files" in str(error):
            raise HTTPException(413, f"A request may have {MAX_FILES_PER_REQUEST:,} files; send one series.") from error
        return FormData()


def _handle_disconnect(request: Request, _: ClientDisconnect) -> Response:
    """Respond to an aborted upload. A client that has disconnected never sees this."""
    reason = "the upload was aborted: it was idle for too long, or slow while it blocked other requests"
    return error_response(request.scope, 408, reason, {"Connection": "close"})


def _handle_error(request: Request, error: DataVectorError) -> Response:
    return error_response(request.scope, HTTP_STATUSES.get(type(error), 400), str(error))


def _handle_http_error(request: Request, error: HTTPException) -> Response:
    return error_response(request.scope, error.status_code, error.detail, error.headers)
