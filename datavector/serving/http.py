"""The addresses over HTTP: the v2 inference protocol, and /predict for plain image files."""

from __future__ import annotations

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

from datavector.artifacts.base_model import Input
from datavector.errors import DataVectorError, NotFound, NotReady
from datavector.pacs.predictions import Asked
from datavector.release.prediction_types import Prediction
from datavector.serving.auth import Tokens
from datavector.serving.memory_budget import MEBIBYTE, in_thread
from datavector.serving.middleware import LineResponse, RequestGate
from datavector.serving.model_pool import Models, explained
from datavector.serving.request_files import MOST_FILES, Sent, as_files, unpack
from datavector.serving.v2_protocol import (
    EXTENSIONS,
    HEADER_LENGTH,
    configure,
    describe,
    index,
    parameters,
    read_question,
    statistics,
    write_answer,
)
from datavector.utils.console import format_count

GZIP_OR_ZLIB = 32  # has zlib find out which of them it is
SEND = "send an image file, as `curl --data-binary @image.jpg` does"
CODES: dict[type[Exception], int] = {NotFound: 404, NotReady: 503}


def make_app(models: Models, *, largest: int, tokens: Tokens | None, pages: Sequence[BaseRoute] = ()) -> ASGIApp:
    """All addresses.

    Args:
        largest: MiB that a request may have.
        tokens: one of which each request must bring, but for `datavector.serving.middleware.HEALTH`.
        pages: further addresses, for people.
    """
    api = Handlers(models, largest)
    errors: dict[Any, Callable[..., Any]] = {
        DataVectorError: _explain,
        HTTPException: _refuse,
        ClientDisconnect: _stop,
    }
    return RequestGate(Starlette(routes=[*api.routes(), *pages], exception_handlers=errors), tokens)


class Handlers:
    """The functions behind the addresses for programs."""

    def __init__(self, models: Models, largest: int) -> None:
        self._models = models
        self._largest = largest

    def routes(self) -> list[Route]:
        model, versioned = "/v2/models/{name}", "/v2/models/{name}/versions/{version}"
        return [
            *(Route(path, self.predict, methods=["GET", "POST", "PUT"]) for path in ("/predict", "/predict/{name}")),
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

    async def predict(self, request: Request) -> Response:
        """The answer of a model for an image file, or a case. GET has no image, and is told how to send one.

        A model of single pictures takes the first file, and says so. A model of cases takes all.
        """
        frame = read_number(request.query_params.get("frame"), "frame is the number of a picture in the file, from 1")
        files, name = await read_files(request, self._largest), request.path_params.get("name", "")
        served = self._models.find(name)
        if not served.model.classes.is_case_level:
            said = await self._models.classify(files[0].content, name, frame)
            if wants_dicom(request):
                return await in_thread(write_dicom, files[:1], said, served.model.input, frame)
            others = f"{format_count(len(files) - 1, 'file')} left out: this model looks at one picture."
            return LineResponse({**said, "left_out": [others]} if len(files) > 1 else said)
        if frame:
            raise HTTPException(400, f"{served.name} answers about a whole case; leave the frame out")
        series = request.query_params.get("series", "")
        said = (await self._models.study(served, files, self._largest, series)).said
        if wants_dicom(request):
            return await in_thread(write_dicom, await in_thread(unpack, files, self._largest), said, served.model.input)
        return LineResponse(said)

    async def infer(self, request: Request) -> Response:
        served = self._models.find(**request.path_params)
        length = read_number(request.headers.get(HEADER_LENGTH), f"{HEADER_LENGTH} is a number of bytes")
        body = await read_body(request, self._largest)
        question = await to_thread(read_question, body, length or None, served.model)
        answers = await self._models.ask(served, question.images)
        content, headers = write_answer(served.name, served.model, question, answers)
        return Response(content, headers=headers)

    async def model(self, request: Request) -> Response:
        served = self._models.find(**request.path_params)
        return LineResponse({**describe(served.name, served.model), "parameters": parameters(served.model)})

    async def model_ready(self, request: Request) -> Response:
        return LineResponse({"name": self._models.find(**request.path_params).name, "ready": True})

    async def configuration(self, request: Request) -> Response:
        served = self._models.find(**request.path_params)
        return LineResponse(configure(served.name, served.model))

    async def statistics(self, request: Request) -> Response:
        return LineResponse({"model_stats": statistics(self._models, **request.path_params)})

    async def index(self, _: Request) -> Response:
        return LineResponse(index(self._models))

    async def names(self, _: Request) -> Response:
        return LineResponse({"models": sorted(self._models.served)})

    async def server(self, _: Request) -> Response:
        return LineResponse({"name": "datavector", "version": version("datavector"), "extensions": EXTENSIONS})

    async def live(self, _: Request) -> Response:
        return LineResponse({"live": True})

    async def ready(self, _: Request) -> Response:
        ready = self._models.ready
        return LineResponse({"ready": ready}, 200 if ready else 503)


def wants_dicom(request: Request) -> bool:
    """True if a client wants the answer as DICOM objects of the study."""
    return "application/dicom" in request.headers.get("accept", "")


def write_dicom(files: Sequence[Sent], said: Prediction, input: Input, frame: int = 0) -> Response:
    """The report and the page about a study, as DICOMweb sends several objects.

    Raises:
        HTTPException: this server cannot write DICOM.
        DataError: the files are no DICOM.
    """
    try:
        from datavector.pacs.result_objects import write_result
    except ImportError as error:
        why = f"the package {error.name} is missing; run: pip install 'datavector[archive]'"
        raise HTTPException(406, f"this server answers in JSON alone: {why}") from error
    with as_files(files) as names:
        paths = {name: path for path, name in names.items()}
        pictures = [(paths[each["image"]], each["frame"]) for each in said.get("pictures", [])]
        with explained(names):
            result = write_result([Asked(said, pictures or [(next(iter(names)), frame)])], input, datetime.now(UTC))
    body, boundary = BytesIO(), uuid4().hex
    for each in result:
        body.write(f"--{boundary}\r\nContent-Type: application/dicom\r\n\r\n".encode())
        each.save_as(body, enforce_file_format=True)
        body.write(b"\r\n")
    body.write(f"--{boundary}--\r\n".encode())
    kind = f'multipart/related; type="application/dicom"; boundary={boundary}'
    return Response(body.getvalue(), headers={"Content-Type": kind})


def read_number(text: str | None, refusal: str) -> int:
    """A number in a request, from 1; 0 if the request does not have it.

    Raises:
        HTTPException: it is none, or has more than 9 digits.
    """
    if text is None:
        return 0
    if not re.fullmatch("[0-9]{1,9}", text) or not int(text):
        raise HTTPException(400, refusal)
    return int(text)


async def read_parts(request: Request, largest: int, refusal: str) -> AsyncGenerator[bytes, None]:
    """The body of a request, unpacked. One of more than `largest` MiB is refused with a sentence, without keeping it.

    Raises:
        HTTPException: it is too large, or compressed in another way than with gzip or deflate.
    """
    too_large, most = HTTPException(413, refusal), largest * MEBIBYTE
    if int(request.headers.get("content-length", 0)) > most:
        raise too_large
    encoding = request.headers.get("content-encoding", "identity").lower()
    if encoding not in ("identity", "gzip", "x-gzip", "deflate"):
        raise HTTPException(415, f"the request is compressed with {encoding}; use gzip or deflate, or send it as it is")
    unpacker = None if encoding == "identity" else zlib.decompressobj(zlib.MAX_WBITS | GZIP_OR_ZLIB)
    arrived = size = 0
    try:
        async for part in request.stream():
            arrived += len(part)
            unpacked = unpacker.decompress(part, most + 1 - size) if unpacker else part
            size += len(unpacked)
            if max(arrived, size) > most:
                raise too_large
            yield unpacked
        if unpacker and arrived and not unpacker.eof:
            raise zlib.error
    except zlib.error as error:
        raise HTTPException(400, f"the request is not compressed with {encoding}, as its header says") from error


async def read_body(request: Request, largest: int) -> bytearray:
    """The body of a request.

    Raises:
        HTTPException: as `read_parts`, or it is empty.
    """
    body = bytearray()
    refusal = f"a request may have {largest} MiB; send fewer images, or smaller ones"
    async for part in read_parts(request, largest, refusal):
        body += part
    if not body:
        raise HTTPException(400, f"the request is empty; {SEND}")
    return body


async def read_files(request: Request, largest: int) -> list[Sent]:
    """The files that a request has, at least one: its whole body, or those in a form."""
    if not request.headers.get("content-type", "").startswith("multipart/"):
        return [Sent("", await read_body(request, largest))]
    found = await files_in(await read_form(request, largest))
    if not found:
        raise HTTPException(400, f"the form has no file; {SEND}")
    return found


async def files_in(form: FormData) -> list[Sent]:
    """The files in a form."""
    parts = [part for _, part in form.multi_items() if isinstance(part, UploadFile)]
    return [Sent(part.filename or "", await part.read()) for part in parts]


class InMemory(MultiPartParser):
    """Keeps the files of a form in memory, whatever their size."""

    spool_max_size = 0


async def read_form(request: Request, largest: int) -> FormData:
    """The form of a request; empty if there is none.

    Raises:
        HTTPException: as `read_parts`, or it has too many files.
    """
    parts = read_parts(request, largest, f"The file is too large: at most {largest} MiB can be sent.")
    try:
        return await InMemory(request.headers, parts, max_files=MOST_FILES).parse()
    except (MultiPartException, KeyError) as error:  # KeyError: no Content-Type
        if "Too many files" in str(error):
            raise HTTPException(413, f"A request may have {MOST_FILES:,} files; send one series.") from error
        return FormData()


def _stop(_: Request, __: ClientDisconnect) -> Response:
    """The answer to a request that has stopped to arrive. A client that has gone does not get it."""
    why = "the request did not arrive as a whole: its line was silent, or slow while others waited for the memory"
    return LineResponse({"error": why}, 408, {"Connection": "close"})


def _explain(_: Request, error: DataVectorError) -> Response:
    return LineResponse({"error": str(error)}, CODES.get(type(error), 400))


def _refuse(_: Request, error: HTTPException) -> Response:
    return LineResponse({"error": error.detail}, error.status_code, error.headers)
