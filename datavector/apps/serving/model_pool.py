"""The served models, with dynamic batching: requests that wait for the same model run as one batch.

The aggregator can revoke releases, and regularly *confirms* that the served ones are still valid.

Tests: tests/datavector/apps/serving/test_serving.py, tests/datavector/apps/serving/test_cases.py.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.apps.pacs.predictions import SamplePrediction, StudyPrediction
from datavector.apps.serving.memory_budget import (
    DECODE_BYTES_PER_PIXEL,
    MemoryBudget,
    estimate_bytes,
    in_thread,
    max_batch_size,
)
from datavector.apps.serving.metrics import MODEL_SECONDS, PREDICTIONS, PROCESSED_IMAGES
from datavector.apps.serving.prediction_metrics import Route
from datavector.apps.serving.request_files import UploadedFile, as_file, as_files, unpack
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DisplayImage, ImageDataset, ImageRecord, InputWarning, Note, inspect_files
from datavector.data.decode import stored_size
from datavector.errors import DataError, DataErrorCode, NotFound, NotReady, UnreadableData, UsageError
from datavector.inference.outcome import ResultOutcome, read_outcomes, study_outcome
from datavector.inference.predict import Batch, Model, adjust_for_prevalence
from datavector.inference.prediction_types import RawPrediction, with_warnings
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes
from datavector.release import DEFAULT_MAX_STALE_DAYS, IMAGE_WEIGHTS, IMAGES
from datavector.release.graph.gpu_check import is_allocation_failure
from datavector.utils.console import format_count
from datavector.utils.cpu_memory import available_cores

if TYPE_CHECKING:
    from datavector.apps.pacs.settings import ArchiveSettings

logger = logging.getLogger(__name__)

MAX_IMAGES_PER_STUDY = 16  # an image-level model classifies at most this many images of a study from the PACS
IMAGE_FORMATS_HINT = "send a PNG, JPEG, TIFF or DICOM file; if it has several frames, choose one, as in `?frame=1`"
CASE_FORMATS_HINT = "send the DICOM files of one study, or a zip with them; a volume (NIfTI), a clip, or images"
RAW_BYTES_HINT = "send the file's own bytes, not JSON or Base64, as `curl --data-binary @FILE` does"
RETRY_LATER = "retry later: the next version is loaded automatically"
RESTORE_CONTACT = "restore the connection to the aggregator; serving then resumes automatically"
AWAIT_LIFTED_REJECTION = "see the agent's report; serving resumes with a new version, or after a correction"

# Errors of `datavector.data` carry advice (a remedy) for people who prepare a training set. Clients of the server get
# the remedies below instead.
_UNUSABLE_FILE_CODES = (
    DataErrorCode.EMPTY_FILE,
    DataErrorCode.UNKNOWN_FORMAT,
    DataErrorCode.DAMAGED_IMAGE,
    DataErrorCode.DAMAGED_VIDEO,
    DataErrorCode.DICOM_DAMAGED_HEADER,
    DataErrorCode.DICOM_NOT_AN_IMAGE,
    DataErrorCode.DICOM_IN_COLOUR,
    DataErrorCode.EMPTY_CASE,
)
IMAGE_REMEDIES = {
    **dict.fromkeys(_UNUSABLE_FILE_CODES, f"send a PNG, JPEG, TIFF or DICOM file; {RAW_BYTES_HINT}"),
    DataErrorCode.NO_SUCH_FRAME: IMAGE_FORMATS_HINT,
    DataErrorCode.FRAME_REQUIRED: IMAGE_FORMATS_HINT,
    DataErrorCode.TOO_MANY_BITS: "export it with 8 bits, through the window that people look through",
    DataErrorCode.DICOM_NO_WINDOW: "export it with a window",
}
CASE_REMEDIES = IMAGE_REMEDIES | dict.fromkeys(_UNUSABLE_FILE_CODES, f"{CASE_FORMATS_HINT}; {RAW_BYTES_HINT}")

Outputs = Mapping[str, FloatArray]
"""A model's output arrays by name, with one row per image or case."""


class CaseResult(NamedTuple):
    """A case-level prediction, with what the web UI needs to explain it.

    Attributes:
        image_weights: each image's pooling weight for each class, shape (images, classes).
    """

    prediction: RawPrediction
    image_weights: FloatArray


@dataclass(eq=False)
class ServedModel:
    """A loaded release, and its queue of requests.

    Attributes:
        name: the model's name for clients, which stays the same across versions.
        folder: the release folder.
        prevalence: the local class prevalence, if it is known.
        end_reason: why it is no longer served, such as "brain-1 was revoked"; "" while it is.
    """

    name: str
    folder: Path
    model: Model
    prevalence: Prevalence | None = None
    end_reason: str = ""
    _waiting: deque[tuple[Batch, asyncio.Future[Outputs]]] = field(default_factory=deque)
    _batch_task: asyncio.Task[None] | None = None

    @property
    def version(self) -> str:
        return self.model.version

    def count(self, route: Route, outputs: Outputs) -> None:
        """Count the results of one request in the metrics."""
        PREDICTIONS.count(self.version, route, read_outcomes(self.model, outputs))

    async def infer(self, images: NDArray[Any], tensor: str = IMAGES) -> Outputs:
        """Queue a request's `Batch`, and return the model's outputs for it.

        Raises:
            NotReady: the model was unloaded in the meantime.
            UsageError: ONNX Runtime rejects the images.
        """
        future = asyncio.get_running_loop().create_future()
        self._waiting.append((Batch(images, tensor), future))
        if self._batch_task is None or self._batch_task.done():
            self._batch_task = asyncio.create_task(self._run_batches())
        try:
            outputs: Outputs = await future
        finally:
            if future.cancelled():  # the client has disconnected
                self._waiting = deque(entry for entry in self._waiting if entry[1] is not future)
        if self.end_reason:
            raise NotReady(self.end_reason, remedy=RETRY_LATER)
        return outputs

    async def _run_batches(self) -> None:
        """Run batches of consecutive requests with the same image shape, until the queue is empty."""
        while self._waiting:
            batch = [self._waiting.popleft()]
            first = batch[0][0]
            capacity = self._max_batch_size(first) - len(first.images)
            while self._waiting and _can_join(first, self._waiting[0][0]):
                capacity -= len(self._waiting[0][0].images)
                if capacity < 0:
                    break
                batch.append(self._waiting.popleft())
            try:
                results = await asyncio.to_thread(self._run, [request for request, _ in batch])
            except Exception as error:  # ONNX Runtime's errors have no narrower base class
                failure = _explain_failure(error)
                for _, future in batch:
                    if not future.done():
                        future.set_exception(failure)
                continue
            for (_, future), outputs in zip(batch, results, strict=True):
                if not future.done():  # else the client has disconnected
                    future.set_result(outputs)

    def _run(self, requests: list[Batch]) -> list[Outputs]:
        """Run the model on the images of several requests, and split its outputs by request."""
        images, tensor = requests[0]
        if len(requests) > 1:
            images = np.concatenate([request.images for request in requests])
        batch_size = self._max_batch_size(requests[0])
        with MODEL_SECONDS.labels(self.name).time():
            starts = range(0, len(images), batch_size)
            parts = [self.model.run(images[start : start + batch_size], tensor) for start in starts]
        PROCESSED_IMAGES.labels(self.name).inc(len(images))
        request_ends = np.cumsum([len(request.images) for request in requests])[:-1]
        split_outputs = {
            name: np.split(np.concatenate([part[name] for part in parts]), request_ends) for name in parts[0]
        }
        return [dict(zip(split_outputs, arrays, strict=True)) for arrays in zip(*split_outputs.values(), strict=True)]

    def _max_batch_size(self, batch: Batch) -> int:
        """Return the batch size limit. A case is always exactly one batch."""
        if self.model.classes.is_case_level:
            return len(batch.images)
        return max_batch_size(*batch.image_size, self.model.input)


class ModelPool:
    """The models that the server offers.

    Attributes:
        served: the loaded models, by name.
        ended: for each name that has lost its model, the reason.
        default_name: the model for requests that name none; "" if there is no default.
        confirmed: when the aggregator last confirmed the served versions; None if that is unknown.
        is_followed: a fetcher or a connected agent confirms the release folder.
        rejection: which version the hospital has rejected, and why; "" unless that is why nothing is served.
        is_detached: the release folder was replaced under its mount, so the server must be restarted.
        has_gpu_failed_at_load: a required GPU could not load a release, and none has been loaded since.

    Args:
        max_staleness: reject requests once `confirmed` is older than this; zero for no limit. The default is
            DEFAULT_MAX_STALE_DAYS for a followed folder, and no limit for others.
    """

    def __init__(self, max_staleness: timedelta | None = None) -> None:
        self._max_staleness = max_staleness
        self.confirmed: datetime | None = None
        self.is_followed = False
        self.rejection = ""
        self.default_name = ""
        self.is_detached = False
        self.has_gpu_failed_at_load = False
        self.served: dict[str, ServedModel] = {}
        self.ended: dict[str, str] = {}
        self._memory = MemoryBudget()
        self._decoding = asyncio.Semaphore(available_cores())  # more decoding threads would only slow inference
        # A case's files are unpacked before its memory can be reserved, so only one case at a time is unpacked.
        self._opening = asyncio.Lock()

    @property
    def ready(self) -> bool:
        """Whether at least one model accepts requests."""
        return bool(self.served) and self.live and not self.staleness

    @property
    def live(self) -> bool:
        """False if only a restart can make the server work again; see docs/serving.md#faults."""
        if self.has_gpu_failed_at_load and not self.served:  # a restart would also end a model that still works
            return False
        return not (self.is_detached or any(served.model.runtime.is_broken for served in self.served.values()))

    @property
    def staleness(self) -> str:
        """Why requests are rejected, if the aggregator's last confirmation is missing or too old; otherwise ""."""
        default = timedelta(days=DEFAULT_MAX_STALE_DAYS if self.is_followed else 0)
        limit = default if self._max_staleness is None else self._max_staleness
        if not (limit and self.served) or (self.confirmed and datetime.now(UTC) - self.confirmed <= limit):
            return ""
        versions = ", ".join(served.version for served in self.served.values())
        last = f"since {self.confirmed:%Y-%m-%d %H:%M}Z" if self.confirmed else "yet"
        return f"the aggregator has not confirmed {versions} {last}, and --max-stale-days is {limit / timedelta(1):g}"

    def find(self, name: str = "", version: str = "") -> ServedModel:
        """Return the model of that name; without a name, the default model or else the only one.

        Args:
            version: the required version; any if empty.
        Raises:
            NotFound: there is no such model or version.
            NotReady: the model has no version now, the hospital has rejected it, or its confirmation is stale.
            UsageError: no name is given, and there are several models but no default.
        """
        if not (self.served or self.live):
            problem = "the server's folder of releases is gone" if self.is_detached else "the required GPU has failed"
            raise NotReady(problem, remedy="restart the server, as Kubernetes does")
        if self.rejection:
            raise NotReady(self.rejection, remedy=AWAIT_LIFTED_REJECTION)
        names = ", ".join(sorted(self.served))
        name = name or self.default_name
        if name and name == self.default_name and name not in (*self.served, *self.ended):
            raise NotReady(f"{name} has no model now", remedy=RETRY_LATER)
        if not (self.served or self.ended):
            raise NotReady("there is no model yet", remedy=RETRY_LATER)
        if not name:
            if len(self.served) > 1:
                raise UsageError(f"there are several models: {names}", remedy="name one in the URL")
            name = list(self.served or self.ended)[-1]  # the only model, or the one that ended last
        if name in self.ended:
            raise NotReady(f"{self.ended[name]}, and {name} has no other version", remedy=RETRY_LATER)
        if name not in self.served:
            raise NotFound(f"there is no model {name!r}", remedy=f"ask for one of these: {names or 'none yet'}")
        served = self.served[name]
        if version not in ("", served.version):
            raise NotFound(f"{name} is {served.version}, and not {version}", remedy="leave the version out")
        if staleness := self.staleness:
            raise NotReady(staleness, remedy=RESTORE_CONTACT)
        return served

    def activate(self, served: ServedModel) -> None:
        """Serve a release from now on. Requests that are queued for the previous version still run on that one."""
        PREDICTIONS.track(served.name, served.version, served.model.labels)
        self.served[served.name] = served
        self.has_gpu_failed_at_load = False
        self.ended.pop(served.name, None)

    def unload(self, name: str, reason: str) -> None:
        """Stop serving a model immediately, and reject its queued requests.

        Args:
            reason: what happened to its version, such as "was revoked".
        """
        served = self.served.pop(name)
        served.end_reason = self.ended[name] = f"{served.version} {reason}"

    async def classify(
        self, image: bytes | bytearray, name: str = "", frame: int = 0, *, route: Route = "http"
    ) -> RawPrediction:
        """Classify one image file with an image-level model.

        Raises:
            UnreadableData: the file is not an image that the model accepts.
        """
        served = self.find(name)
        with PREDICTIONS.counting_failure(served.version, route), as_file(image) as path:
            async with self._decoding:  # seeking in some formats decodes the earlier frames
                width, height = await in_thread(_size, path, frame)
            async with self._memory.reserve(estimate_bytes(1, height, width, served.model.input)):
                async with self._decoding:
                    batch, warnings = await in_thread(_decode, path, served.model, frame)
                outputs = await served.infer(*batch)
        served.count(route, outputs)
        return self._add_server_fields(served, with_warnings(served.model.to_prediction(outputs), warnings))

    async def load_for_display(
        self,
        served: ServedModel,
        uploads: Sequence[UploadedFile],
        sources: Sequence[tuple[str, int]],
        max_request_mib: int,
    ) -> list[DisplayImage]:
        """Decode some of the uploaded images, given the file name and frame number of each."""
        input = served.model.input
        images = []
        async with self._opening:
            with as_files(await in_thread(unpack, uploads, max_request_mib)) as names, client_errors(names):
                paths = {name: path for path, name in names.items()}
                for name, frame in sources:
                    dataset = ImageDataset([ImageRecord(paths[name], (), frame=frame)])
                    pixel_count = await in_thread(dataset.max_pixel_count, input)
                    async with self._memory.reserve(DECODE_BYTES_PER_PIXEL * pixel_count), self._decoding:
                        images.append(await in_thread(DisplayImage.read, paths[name], frame, input))
        return images

    async def classify_case(
        self,
        served: ServedModel,
        uploads: Sequence[UploadedFile],
        max_request_mib: int,
        series: str = "",
        *,
        route: Route = "http",
    ) -> CaseResult:
        """Classify uploaded files as one case. The prediction calls files by their uploaded names.

        Args:
            served: a case-level model.
            max_request_mib: the limit for the unpacked files.
            series: the SeriesDescription of the series to use; by default the largest.
        Raises:
            DataVectorError: the files are not a case that the model accepts.
        """
        model = served.model
        async with AsyncExitStack() as reservation:
            with PREDICTIONS.counting_failure(served.version, route), ExitStack() as temporary_files:
                async with self._opening:
                    files = await in_thread(unpack, uploads, max_request_mib)
                    names = await in_thread(temporary_files.enter_context, as_files(files))
                    with client_errors(names):
                        # A single file must be readable. Several are treated as a folder, which may hold other files.
                        paths = {path.parent for path in names} if len(names) > 1 else names
                        dataset = await in_thread(ImageDataset.from_uploaded_files, paths, model.classes, series)
                        pixel_count = await in_thread(dataset.max_pixel_count, model.input)
                        dataset = replace(
                            dataset, case_notes=[*dataset.case_notes, *await in_thread(_note_non_images, names)]
                        )
                    side = model.input.size
                    # The files are in memory twice: as uploads, and as in-memory temporary files.
                    needed_bytes = 2 * sum(len(content) for _, content in files) + DECODE_BYTES_PER_PIXEL * pixel_count
                    needed_bytes += estimate_bytes(len(dataset.image_refs), side, side, model.input, is_case=True)
                    await reservation.enter_async_context(self._memory.reserve(needed_bytes))
                with client_errors(names):
                    async with self._decoding:
                        case = await in_thread(dataset.load_case, model.input)
            outputs = await served.infer(*model.batch_from_pixels(case.seen))
        served.count(route, outputs)
        prediction = model.to_prediction(outputs, [(names[path], frame) for path, frame in case.pictures])
        prediction = with_warnings(prediction, dataset.input_warnings(case))
        client_names = {path: name or "the file" for path, name in names.items()}
        prediction["left_out"] = [note.with_file_names(client_names) for note in case.left_out]
        return CaseResult(self._add_server_fields(served, prediction), outputs[IMAGE_WEIGHTS])

    def version_of(self, name: str) -> str:
        """Return the version that is served under a name."""
        return self.find(name).version

    async def classify_study(self, study: Path, settings: ArchiveSettings) -> StudyPrediction:
        """Classify a folder with one study, which the DICOM listener has received from the hospital's PACS.

        An image-level model gets up to MAX_IMAGES_PER_STUDY images, sampled evenly. Unreadable images are skipped and
        counted; UnreadableData is raised only if nothing can be classified.
        """
        served = self.find(settings.model)
        model = served.model
        is_case_level = served.model.classes.is_case_level
        file_count = len(await in_thread(lambda: [*study.iterdir()]))
        async with self._opening:
            classes = model.classes if is_case_level else Classes(model.labels, max_images=MAX_IMAGES_PER_STUDY)
            dataset = await in_thread(ImageDataset.from_uploaded_files, [study], classes, settings.series)
        single_images = [
            replace(dataset, records=[ImageRecord(path, (), frame=frame)], case_notes=())
            for path, frame in dataset.image_refs
        ]
        predictions = list[SamplePrediction]()
        outcomes = list[ResultOutcome]()
        errors = list[UnreadableData]()
        side = model.input.size
        for sample in [dataset] if is_case_level else single_images:
            try:
                pixel_count = await in_thread(sample.max_pixel_count, model.input)
                needed_bytes = DECODE_BYTES_PER_PIXEL * pixel_count + estimate_bytes(
                    len(sample.image_refs), side, side, model.input, is_case=is_case_level
                )
                async with self._memory.reserve(needed_bytes):
                    async with self._decoding:
                        case = await in_thread(sample.load_case, model.input)
                    outputs = await served.infer(*model.batch_from_pixels(case.seen))
            except UnreadableData as error:
                errors.append(error)
                continue
            outcomes += read_outcomes(model, outputs)
            names = [(str(path), frame) for path, frame in case.pictures]
            prediction = self._add_server_fields(served, model.to_prediction(outputs, names if is_case_level else ()))
            prediction = with_warnings(prediction, sample.input_warnings(case))
            prediction["left_out"] = case.left_out
            predictions.append(SamplePrediction.of(prediction, case.pictures, model))
        if not predictions:
            raise errors[0]
        notes = [Note(f"{format_count(file_count, 'file')} had been received when the model ran.")]
        if not is_case_level:
            notes += dataset.case_notes
        # The notes on the whole study are attached to the last prediction.
        prediction["left_out"] = [*prediction["left_out"], *notes]
        predictions = [entry.beside_unreadable(len(errors), model) for entry in predictions]
        decoded_count = sum(len(entry.images) for entry in predictions)
        return StudyPrediction(
            predictions, model.input, len(dataset.image_refs) - decoded_count, study_outcome(outcomes)
        )

    def count_study(self, prediction: StudyPrediction) -> None:
        """Count a new result for the PACS in the metrics."""
        PREDICTIONS.count(prediction.version, "pacs", [prediction.outcome])

    def _add_server_fields(self, served: ServedModel, prediction: RawPrediction) -> RawPrediction:
        """Add the prevalence adjustment and the time of confirmation to a prediction."""
        return {
            **adjust_for_prevalence(prediction, served.model, served.prevalence),
            "confirmed": f"{self.confirmed:%Y-%m-%dT%H:%M:%SZ}" if self.confirmed else None,
        }

    async def infer(self, served: ServedModel, images: NDArray[Any], tensor: str = IMAGES) -> Outputs:
        """Run a model on a `Batch`, once the memory budget allows it."""
        image_count = len(images)
        height, width = Batch(images, tensor).image_size
        model = served.model
        is_case_level = served.model.classes.is_case_level
        if is_case_level and image_count > model.max_images:
            raise UsageError(
                f"a case may have {model.max_images} images, but {image_count} were sent",
                remedy="send fewer, sampled evenly from the first to the last",
            )
        async with self._memory.reserve(estimate_bytes(image_count, height, width, model.input, is_case=is_case_level)):
            outputs = await served.infer(images, tensor)
        if tensor == IMAGES and np.isnan(outputs["logits"]).any():  # only a client's tensor can hold NaN
            raise UsageError("some values are NaN or infinite", remedy="give padding the lowest value of its image")
        return outputs


def _can_join(first: Batch, second: Batch) -> bool:
    return first.tensor == second.tensor and first.images.shape[1:] == second.images.shape[1:]


def _explain_failure(error: Exception) -> NotReady | UsageError:
    """Blame the client for a failed batch, unless the server lacks its GPU or memory."""
    if is_allocation_failure(error):
        error = NotReady("the server is out of memory", remedy="retry later, or send smaller images")
    if isinstance(error, NotReady):
        logger.error("%s", error.message)
        return error
    return UsageError(f"the model rejects the images ({error})", remedy="send them in the type and shape of its input")


def _size(path: Path, frame: int) -> tuple[int, int]:
    """Return an image's width and height; (1, 1) if it is unreadable, which `_decode` then reports."""
    with suppress(UnreadableData):
        return stored_size(path, frame)
    return 1, 1


def _decode(path: Path, model: Model, frame: int) -> tuple[Batch, list[InputWarning]]:
    """Decode and inspect an image file, with errors worded for clients."""
    try:
        return model.batch_from_file(path, frame), inspect_files([path]).warnings([path])
    except UnreadableData as error:
        raise _client_error(error, "the image", IMAGE_REMEDIES) from error


def _note_non_images(files: Collection[Path]) -> list[Note]:
    """Return a note on a case's files that are not images, if any. A single such file causes an error instead."""
    # `as_files` gives a path a suffix if it recognises the file's format.
    non_images = [path for path in files if not path.suffix]
    if not non_images or len(files) == 1:
        return []
    subject = f"{format_count(len(non_images), 'file is', 'files are')} not a readable image"
    return [Note(f"{subject}.", detail=[f"{subject}, the first ", non_images[0], "."])]


@contextmanager
def client_errors(names: Mapping[Path, str]) -> Iterator[None]:
    """Reword errors about a case's files for the client, given the uploaded name of each path."""
    try:
        yield
    except DataError as error:
        name = names.get(error.file) if error.file else None
        raise _client_error(error, name or "the file", CASE_REMEDIES) from error


def _client_error(error: DataError, file_name: str, remedies: Mapping[DataErrorCode, str]) -> UnreadableData:
    """Reword an error for a client: with the name under which it sent the file, and a remedy that it can follow."""
    return UnreadableData(error.describe(file_name), remedy=remedies.get(error.code, error.remedy), code=error.code)
