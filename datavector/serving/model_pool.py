"""The releases that answer now. Requests that wait for a model are answered together."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import Case, Images, Note, Record, is_dicom
from datavector.data.decode import decode, stored_size
from datavector.errors import DataError, DataErrorCode, NotFound, NotReady, UnreadableData, UsageError
from datavector.labels import Classes
from datavector.pacs.predictions import Answered, Asked
from datavector.release import SHARES
from datavector.release.predict import Model, adjust_for_prevalence
from datavector.release.prediction_types import Prediction
from datavector.release.prevalence import Frequencies
from datavector.serving.memory_budget import DECODED, Memory, how_many_together, in_thread, needed_for
from datavector.serving.metrics import IMAGES, MODEL_SECONDS
from datavector.serving.request_files import Sent, as_file, as_files, unpack
from datavector.utils.console import format_count
from datavector.utils.cpu_memory import available_cores

if TYPE_CHECKING:
    from datavector.pacs.settings import ArchiveSettings

MOST_SINGLE = 16  # pictures of a study about which a model of single ones is asked
OUTPUTS = ("logits", "probabilities")  # that all models have; of a case they have one row
KNOWN_KINDS = "send a PNG, JPEG, TIFF or DICOM file; of several pictures name one, as in `?frame=1`"
KINDS_OF_CASES = "send the DICOM files of one study, or a zip with them; a volume (NIfTI), a clip, or images"
ASK_LATER = "ask again later: the next version takes over by itself"

# The remedies of the data layer address people who prepare a training set. Clients get these instead.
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
    **dict.fromkeys(_UNUSABLE_FILE_CODES, KNOWN_KINDS),
    DataErrorCode.NO_SUCH_FRAME: KNOWN_KINDS,
    DataErrorCode.FRAME_REQUIRED: KNOWN_KINDS,
    DataErrorCode.TOO_MANY_BITS: "export it with 8 bits, through the window that people look through",
    DataErrorCode.DICOM_NO_WINDOW: "export it with a window",
}
CASE_REMEDIES = IMAGE_REMEDIES | dict.fromkeys(_UNUSABLE_FILE_CODES, KINDS_OF_CASES)

Outputs = Mapping[str, FloatArray]
"""An array with a row for each image, for each output of a model."""


class Study(NamedTuple):
    """A model's answer about a case.

    Attributes:
        said: the answer of `datavector predict`, as `Models.classify` gives it.
        case: its pictures.
        shares: how much each probability of the case rests on each picture: shape (pictures, classes).
    """

    said: Prediction
    case: Case
    shares: FloatArray


@dataclass(eq=False)
class Served:
    """A release that answers.

    Attributes:
        name: the model's name for clients; it stays when another version takes over.
        folder: the release.
        here: the frequencies of the patients about whom it is asked, if they are known.
        ended: why it answers no more, as "brain-1 was revoked"; "" while it does. Requests that wait are refused.
    """

    name: str
    folder: Path
    model: Model
    here: Frequencies | None = None
    ended: str = ""
    _waiting: deque[tuple[NDArray[Any], asyncio.Future[Outputs]]] = field(default_factory=deque)
    _work: asyncio.Task[None] | None = None

    @property
    def version(self) -> str:
        return self.model.version

    async def ask(self, images: NDArray[Any]) -> Outputs:
        """The model's answers for images of one shape. While others are answered, requests wait and gather.

        Raises:
            NotReady: the release has ended meanwhile.
            UsageError: ONNX Runtime refuses the images.
        """
        answered = asyncio.get_running_loop().create_future()
        self._waiting.append((images, answered))
        if self._work is None or self._work.done():
            self._work = asyncio.create_task(self._answer())
        try:
            found: Outputs = await answered
        finally:
            if answered.cancelled():  # its client has gone
                self._waiting = deque(each for each in self._waiting if each[1] is not answered)
        if self.ended:
            raise NotReady(self.ended, remedy=ASK_LATER)
        return found

    async def _answer(self) -> None:
        while self._waiting:
            batch = [self._waiting.popleft()]
            room = self._together(batch[0][0]) - len(batch[0][0])
            while self._waiting and self._waiting[0][0].shape[1:] == batch[0][0].shape[1:]:
                room -= len(self._waiting[0][0])
                if room < 0:
                    break
                batch.append(self._waiting.popleft())
            try:
                found = await asyncio.to_thread(self._run, [images for images, _ in batch])
            except Exception as error:  # ONNX Runtime's own have no common base but this
                for _, answered in batch:
                    if not answered.done():
                        answered.set_exception(
                            UsageError(f"the model refuses the images ({error})", remedy="send them as its input says")
                        )
                continue
            for (_, answered), answers in zip(batch, found, strict=True):
                if not answered.done():  # else its client is gone
                    answered.set_result(answers)

    def _run(self, requests: list[NDArray[Any]]) -> list[Outputs]:
        images = requests[0] if len(requests) == 1 else np.concatenate(requests)
        most = self._together(images)
        with MODEL_SECONDS.labels(self.name).time():
            parts = [self.model.answer(images[start : start + most]) for start in range(0, len(images), most)]
        IMAGES.labels(self.name).inc(len(images))
        ends = np.cumsum([len(each) for each in requests])[:-1]
        found = {name: np.split(np.concatenate([each[name] for each in parts]), ends) for name in parts[0]}
        return [dict(zip(found, answers, strict=True)) for answers in zip(*found.values(), strict=True)]

    def _together(self, images: NDArray[Any]) -> int:
        """The number of images that the model may answer at once: those of a case, and no others."""
        if self.model.classes.is_case_level:
            return len(images)
        return how_many_together(images.shape[1], images.shape[2], self.model.input)


class Models:
    """The releases that answer.

    Attributes:
        served: by the model's name.
        ended: why the last version ended, by the names that have no model now.
        usual: the name of the model that is meant where several are served and none is named; "" if there is none.
        confirmed: the time when the aggregation site last confirmed what is served; None if nothing says so.

    Args:
        at_most: how long that may be ago; then no model answers. By default any time.
    """

    def __init__(self, at_most: timedelta | None = None) -> None:
        self._at_most = at_most
        self.confirmed: datetime | None = None
        self.usual = ""
        self.served: dict[str, Served] = {}
        self.ended: dict[str, str] = {}
        self._memory = Memory()
        self._decoding = asyncio.Semaphore(available_cores())  # further threads would only slow the models
        self._opening = asyncio.Lock()  # so that of all cases one at most has files in memory that was not lent

    @property
    def ready(self) -> bool:
        """True if there is a model that answers."""
        return bool(self.served) and not self._too_old()

    def _too_old(self) -> bool:
        """True if the site has not confirmed for too long what is served."""
        if self._at_most is None:
            return False
        return self.confirmed is None or datetime.now(UTC) - self.confirmed > self._at_most

    def find(self, name: str = "", version: str = "") -> Served:
        """The model of that name; without a name the usual one, or else the only one.

        Args:
            version: that it must have; any if empty.
        Raises:
            NotReady: there is none now, or the site has not confirmed it for too long.
        """
        known = ", ".join(sorted(self.served))
        if not name and self.usual:
            name = self.usual
            if name not in (*self.served, *self.ended):
                raise NotReady(f"{name} has no model now", remedy=ASK_LATER)
        if not name:
            if len(self.served) > 1:
                raise UsageError(f"there are several models: {known}", remedy="name one in the address")
            if not (self.served or self.ended):
                raise NotReady("there is no model yet", remedy=ASK_LATER)
            name = list(self.served or self.ended)[-1]  # the only model, or the one that ended last
        if name in self.ended:
            raise NotReady(f"{self.ended[name]}, and {name} has no other version", remedy=ASK_LATER)
        if name not in self.served:
            raise NotFound(f"there is no model {name!r}", remedy=f"ask for one of these: {known or 'none yet'}")
        found = self.served[name]
        if version not in ("", found.version):
            raise NotFound(f"{name} is {found.version}, and not {version}", remedy="leave the version out")
        if self._too_old():
            last = f"since {self.confirmed:%Y-%m-%d %H:%M}Z" if self.confirmed else "yet"
            raise NotReady(
                f"the aggregation site has not confirmed {found.version} {last}, longer than this server may go on",
                remedy="see why nobody reaches the site; then it answers again by itself",
            )
        return found

    def take_over(self, served: Served) -> None:
        """Lets a release answer from now on. Requests that wait for the one before are still answered by it."""
        self.served[served.name] = served
        self.ended.pop(served.name, None)

    def end(self, name: str, reason: str) -> None:
        """Ends a model at once: also requests that wait for it are refused.

        Args:
            reason: what happened to its version, such as "was revoked".
        """
        served = self.served.pop(name)
        served.ended = self.ended[name] = f"{served.version} {reason}"

    async def classify(self, image: bytes | bytearray, name: str = "", frame: int = 0) -> Prediction:
        """The answer of `datavector predict` for an image file, with the model's thresholds, and `confirmed` as text.

        Raises:
            UnreadableData: the file is no image that the model takes.
        """
        served = self.find(name)
        async with self._opened(served, image, frame) as path:
            async with self._decoding:
                pixels = await in_thread(_decode, path, served.model.input, frame)
            answers = await served.ask(pixels[None])
        return self._told(served, served.model.tell(answers))

    async def look(self, served: Served, image: bytes | bytearray, frame: int = 0) -> Case:
        """The picture of an image file as the model sees it."""
        async with self._opened(served, image, frame) as path, self._decoding:
            return await in_thread(Images([Record(path, (), frame=frame)]).case, served.model.input)

    @asynccontextmanager
    async def _opened(self, served: Served, image: bytes | bytearray, frame: int) -> AsyncIterator[Path]:
        """An image as a file, with the memory that its picture takes until it is answered."""
        with as_file(image) as path:
            async with self._decoding:  # of some kinds of files, the pictures before are decoded, too
                width, height = await in_thread(_size, path, frame)
            async with self._memory.lend(needed_for(1, height, width, served.model.input)):
                yield path

    async def study(self, served: Served, sent: Sequence[Sent], largest: int, series: str = "") -> Study:
        """The answer of `datavector predict` about a case, with the names of the sent files.

        Args:
            served: a model of cases.
            largest: as for `unpack`.
            series: as for `Images.find`.
        Raises:
            DataVectorError: the files are no case that the model takes.
        """
        model = served.model
        async with AsyncExitStack() as lent:
            with ExitStack() as lying:
                async with self._opening:
                    files = await in_thread(unpack, sent, largest)
                    names = await in_thread(lying.enter_context, as_files(files))
                    with explained(names):
                        # A single file must be readable. Among several there may be others, as in a folder.
                        places = {path.parent for path in names} if len(names) > 1 else names
                        found = await in_thread(Images.find_sent, places, model.classes, series)
                        pixels = await in_thread(found.most_pixels, model.input)
                        found = replace(found, left_out=[*found.left_out, *await in_thread(_odd, names)])
                    side = found.largest_side(model.input)
                    size = 2 * sum(len(content) for _, content in files) + DECODED * pixels
                    size += needed_for(len(found.pictures), side, side, model.input, one_case=True)
                    await lent.enter_async_context(self._memory.lend(size))
                with explained(names):
                    async with self._decoding:
                        case = await in_thread(found.case, model.input)
            answers = await served.ask(case.images)
        told = model.tell(answers, [(names[path], frame) for path, frame in case.pictures])
        client_names = {path: name or "the file" for path, name in names.items()}
        told["left_out"] = [note.with_file_names(client_names) for note in case.left_out]
        return Study(self._told(served, told), case, answers[SHARES])

    def version_of(self, name: str) -> str:
        """The version of a model that answers now."""
        return self.find(name).version

    async def ask_about(self, study: Path, settings: ArchiveSettings) -> Answered:
        """The answers about a study on disk, for `datavector.pacs.listener`.

        A model that looks at single pictures is asked about up to MOST_SINGLE, taken evenly.
        """
        served = self.find(settings.model)
        model, of_cases = served.model, served.model.classes.is_case_level
        came = len(await in_thread(lambda: [*study.iterdir()]))
        async with self._opening:
            classes = model.classes if of_cases else Classes(model.labels, pictures=MOST_SINGLE)
            found = await in_thread(Images.find_sent, [study], classes, settings.series)
        pictures = [
            replace(found, records=[Record(path, (), frame=frame)], left_out=()) for path, frame in found.pictures
        ]
        asked, errors, side = list[Asked](), list[UnreadableData](), found.largest_side(model.input)
        for each in [found] if of_cases else pictures:
            try:
                pixels = await in_thread(each.most_pixels, model.input)
                size = DECODED * pixels + needed_for(len(each.pictures), side, side, model.input, one_case=of_cases)
                async with self._memory.lend(size):
                    async with self._decoding:
                        case = await in_thread(each.case, model.input)
                    answers = await served.ask(case.images)
            except UnreadableData as error:
                errors.append(error)
                continue
            names = [(str(path), frame) for path, frame in case.pictures]
            said = self._told(served, model.tell(answers, names if of_cases else ()))
            said["left_out"] = case.left_out
            asked.append(Asked(said, case.pictures))
        if not asked:
            raise errors[0]
        notes = [Note(f"{format_count(came, 'file')} had come when the model was asked.")]
        if not of_cases:
            notes += found.left_out
        if errors:
            notes.append(Note(f"{format_count(len(errors), 'picture')} left out, which cannot be read."))
        said["left_out"] = [*said["left_out"], *notes]  # of the last prediction
        decoded = sum(len(answer.pictures) for answer in asked)
        return Answered(asked, model.input, unreadable=len(found.pictures) - decoded)

    def _told(self, served: Served, answer: Prediction) -> Prediction:
        """A model's answer, with what the server knows besides."""
        return {
            **adjust_for_prevalence(answer, served.here),
            "thresholds": served.model.by_class(served.model.thresholds),
            "confirmed": f"{self.confirmed:%Y-%m-%dT%H:%M:%SZ}" if self.confirmed else None,
        }

    async def ask(self, served: Served, images: NDArray[Any]) -> Outputs:
        """As `Served.ask`. Many or large images wait until there is memory for them."""
        many, height, width = images.shape[:3]
        model, of_cases = served.model, served.model.classes.is_case_level
        if of_cases and many > model.pictures:
            raise UsageError(
                f"a case may have {model.pictures} pictures, and {many} came",
                remedy="send fewer, taken evenly from the first to the last",
            )
        async with self._memory.lend(needed_for(many, height, width, model.input, one_case=of_cases)):
            answers = await served.ask(images)
        if np.isnan(answers["logits"]).any():
            raise UsageError("some values are no numbers", remedy="give padding the lowest value of its picture")
        return answers


def _size(path: Path, frame: int) -> tuple[int, int]:
    """Width and height of a picture; 1 if there is none, as `_decode` will say."""
    with suppress(UnreadableData):
        return stored_size(path, frame)
    return 1, 1


def _decode(path: Path, input: Input, frame: int) -> NDArray[Any]:
    """The pixels of an image file. Errors do not name it."""
    try:
        return decode(path, input, frame)
    except UnreadableData as error:
        raise _client_error(error, "the image", IMAGE_REMEDIES) from error


def _odd(files: Collection[Path]) -> list[Note]:
    """A note on files of a case that are no pictures, if there are any. A single one is refused."""
    odd = [path for path in files if not (path.suffix or is_dicom(path))]
    if not odd or len(files) == 1:
        return []
    subject = f"{format_count(len(odd), 'file is', 'files are')} no picture that can be read"
    return [Note(f"{subject}.", detail=[f"{subject}, the first ", odd[0], "."])]


@contextmanager
def explained(names: Mapping[Path, str]) -> Iterator[None]:
    """Turns errors about the files of a case into those for clients."""
    try:
        yield
    except DataError as error:
        name = names.get(error.file) if error.file else None
        raise _client_error(error, name or "the file", CASE_REMEDIES) from error


def _client_error(error: DataError, file_name: str, remedies: Mapping[DataErrorCode, str]) -> UnreadableData:
    """Reword an error for a client: with the name under which it sent the file, and a remedy that it can follow."""
    return UnreadableData(error.describe(file_name), remedy=remedies.get(error.code, error.remedy), code=error.code)
