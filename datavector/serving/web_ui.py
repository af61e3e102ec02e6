"""The page for people: the models, the reasons why none is newer, and a model's answer for an image."""

from __future__ import annotations

from asyncio import to_thread
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, Response
from starlette.routing import Route

from datavector.errors import DataVectorError, NotFound, UnreadableData, UsageError
from datavector.release.prediction_types import Prediction
from datavector.serving.http import CODES, files_in, read_form, read_number
from datavector.serving.model_pool import Models
from datavector.serving.request_files import Sent
from datavector.serving.server import Options, Pages, is_own
from datavector.serving.status_overview import READY, Overview, read_overview
from datavector.serving.thumbnails import find_highest, show_decisive, show_picture
from datavector.templates import Script, render

SCRIPT = Script.read(Path(__file__).with_name("folder.js"))
ABSENT = {"left_out": (), "shares": (), "here": None}  # what some answers do not have
MOST_DRAWN = 20  # versions of a model
HEADERS = {"Cache-Control": "no-store", "Content-Security-Policy": "frame-ancestors 'none'"}


def make_pages(source: Path, options: Options) -> Pages:
    """The addresses for people.

    Args:
        source: as for `Folder`. The store of an aggregator also has an overview.
    Raises:
        UsageError: others than the users of this machine would need no token.
    """
    if not (options.tokens or is_own(options.listen)):
        raise UsageError(
            f"--web would show the page to everybody who reaches {options.listen}",
            remedy="give --token FILE, or listen on 127.0.0.1",
        )
    return lambda models: Web(models, source, options.largest).routes()


class Web:
    """The functions behind the addresses for people."""

    def __init__(self, models: Models, source: Path, largest: int) -> None:
        self._models = models
        self._source = source
        self._largest = largest

    def routes(self) -> list[Route]:
        return [
            Route("/", self.show),
            Route("/", self.ask, methods=["POST"]),
            Route("/releases/{version}/report.html", self.report),
        ]

    async def show(self, _: Request) -> Response:
        return await self._page()

    async def ask(self, request: Request) -> Response:
        """The page with a model's answer for the image in its form."""
        try:
            form = await read_form(request, self._largest)
            files, name, frame = await files_in(form), str(form.get("model", "")), form.get("frame") or None
            if not any(content for _, content in files):
                raise HTTPException(400, "Choose an image first.")
            number = read_number(frame and str(frame), "The number of a picture is 1 or more.")
            if not name and len(self._models.served) > 1:
                raise HTTPException(400, "Choose the model that you want to ask.")
            said = await self._classify(files, name, number, where=bool(form.get("where")))
        except HTTPException as error:
            return await self._page(error.status_code, refusal=error.detail)
        except UnreadableData as error:  # its remedy may be for programs
            return await self._page(400, refusal=f"{error.message[:1].upper()}{error.message[1:]}.")
        except DataVectorError as error:
            return await self._page(CODES.get(type(error), 400), refusal=str(error))
        file = files[0].name if len(files) == 1 else f"{len(files):,} files"
        return await self._page(said={**ABSENT, **said, "file": file})

    async def _classify(self, files: Sequence[Sent], name: str, frame: int, *, where: bool) -> Mapping[str, Any]:
        """The answer of a model, with the pictures that are `shown`; that about a case with the `shares` of all."""
        served = self._models.find(name)
        if served.model.classes.is_case_level:
            if frame:
                raise HTTPException(400, f"{served.name} looks at all pictures: leave the number of one out.")
            study = await self._models.study(served, files, self._largest)
            shown = await show_decisive(self._models, served, study, where=where)
            shares = study.shares[:, find_highest(study.said)].tolist()
            return {**study.said, "shown": shown, "shares": shares, "scores": _ordered(study.said)}
        if len(files) > 1:
            raise HTTPException(400, f"{served.name} looks at one picture: choose one file.")
        said = await self._models.classify(files[0].content, name, frame)
        case = await self._models.look(served, files[0].content, frame)
        shown = await show_picture(self._models, served, case, said, where=where)
        return {**said, "shown": shown, "scores": _ordered(said)}

    async def report(self, request: Request) -> Response:
        """The report of a version, if the page links to it."""
        version = request.path_params["version"]
        reports = await to_thread(lambda: self._reports(read_overview(self._source)))
        if version not in reports:
            raise NotFound(f"there is no report of {version}", remedy="the page / has links to all reports")
        return FileResponse(reports[version], headers=HEADERS)

    async def _page(self, status: int = 200, *, said: Mapping[str, Any] | None = None, refusal: str = "") -> Response:
        """The page.

        Args:
            said: the answer of `_classify`, with the image's file and the classes' scores, highest first.
            refusal: the reason why there is no answer.
        """
        content = await to_thread(self._render, said=said, refusal=refusal)
        return HTMLResponse(content, status, HEADERS)

    def _render(self, **values: object) -> str:
        overview, served = read_overview(self._source), dict(self._models.served)
        return render(
            Path(__file__).with_name("web.html"),
            overview=overview,
            names=sorted({*overview.reasons, *served, *self._models.ended}),
            served={name: each.version for name, each in served.items()},
            of_cases=[each.model.classes.is_case_level for each in served.values()],
            ended=self._models.ended,
            reached={version.name: version.reached for version in overview.versions},
            reports=self._reports(overview),
            history_of=_histories(overview),
            script=SCRIPT,
            **values,
        )

    def _reports(self, overview: Overview) -> dict[str, Path]:
        """The reports that are there, by version."""
        folders = {
            each.name: self._source / "releases" / each.name for each in overview.versions if each.phase == READY
        }
        folders |= {each.version: each.folder for each in self._models.served.values()}
        return {name: path for name, folder in folders.items() if (path := folder / "report.html").is_file()}


class VersionScore(NamedTuple):
    """The balanced accuracy of a version, with half the width of its interval."""

    name: str
    since: str
    value: float
    margin: float


def _histories(overview: Overview) -> Mapping[str, Sequence[VersionScore]]:
    """For each model its last versions that were tried, the oldest first."""
    found = defaultdict[str, list[VersionScore]](list)
    for each in reversed(overview.versions):
        if each.name in overview.figures:
            found[each.name.rpartition("-")[0]].append(
                VersionScore(each.name, each.since, *overview.figures[each.name])
            )
    return {name: versions[-MOST_DRAWN:] for name, versions in found.items()}


def _ordered(said: Prediction) -> list[tuple[str, float]]:
    """The classes with their scores, highest first."""
    return sorted(said["probabilities"].items(), key=lambda each: -each[1])
