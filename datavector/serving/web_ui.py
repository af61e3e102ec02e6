"""The web UI: the served models, the aggregator's status, and a form that classifies an image."""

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

from datavector.errors import DataVectorError, NotFound, ReleaseError, UnreadableData, UsageError
from datavector.release.leading_auroc import describe_mean_auroc, pooling_warning
from datavector.release.lineage import RELEASE_2, read_description
from datavector.release.population import separation_warning
from datavector.release.prediction_types import Prediction
from datavector.release.report_summary import describe_failed_detector, headline
from datavector.serving.http import HTTP_STATUSES, read_form, read_form_files, read_number
from datavector.serving.model_pool import ModelPool
from datavector.serving.request_files import UploadedFile
from datavector.serving.server import RouteFactory, ServerOptions, is_loopback
from datavector.serving.status_overview import READY, Overview, Version, read_overview
from datavector.serving.thumbnails import case_thumbnails, image_thumbnails, top_class_index
from datavector.templates import Script, render

SCRIPT = Script.read(Path(__file__).with_name("folder.js"))
TEMPLATE_DEFAULTS = {"left_out": (), "shares": (), "here": None}  # defaults for the template's optional keys
MAX_PLOTTED_VERSIONS = 8  # per model; more labels do not fit on a phone
HEADERS = {"Cache-Control": "no-store", "Content-Security-Policy": "frame-ancestors 'none'"}


def make_web_routes(source: Path, options: ServerOptions) -> RouteFactory:
    """Return the factory for the web UI's routes.

    Args:
        source: the served folder. An aggregator's store also provides the status overview.
    Raises:
        UsageError: other machines could reach the web UI without a token.
    """
    if not (options.tokens or is_loopback(options.listen)):
        raise UsageError(
            f"--web would show the web UI to everybody who reaches {options.listen}",
            remedy="give --token FILE, or listen on 127.0.0.1",
        )
    return lambda models: WebHandlers(models, source, options.max_request_mib).routes()


class WebHandlers:
    """The request handlers of the web UI."""

    def __init__(self, models: ModelPool, source: Path, max_request_mib: int) -> None:
        self._models = models
        self._source = source
        self._max_request_mib = max_request_mib

    def routes(self) -> list[Route]:
        return [
            Route("/", self.show),
            Route("/", self.predict, methods=["POST"]),
            Route("/releases/{version}/report.html", self.report),
        ]

    async def show(self, _: Request) -> Response:
        return await self._page()

    async def predict(self, request: Request) -> Response:
        """Classify the files of the submitted form, and render the page with the result."""
        try:
            form = await read_form(request, self._max_request_mib)
            files = await read_form_files(form)
            name = str(form.get("model", ""))
            frame = form.get("frame") or None
            if not any(content for _, content in files):
                raise HTTPException(400, "Choose an image first.")
            frame_number = read_number(frame and str(frame), "The frame number must be 1 or more.")
            if not name and len(self._models.served) > 1:
                raise HTTPException(400, "Choose a model.")
            # The checkbox "where" asks for an occlusion map, which shows the regions that the prediction depends on.
            prediction = await self._classify(files, name, frame_number, with_occlusion=bool(form.get("where")))
        except HTTPException as error:
            return await self._page(error.status_code, error_message=error.detail)
        except UnreadableData as error:  # omit the error's advice, which is written for API clients
            return await self._page(400, error_message=f"{error.message[:1].upper()}{error.message[1:]}.")
        except DataVectorError as error:
            return await self._page(HTTP_STATUSES.get(type(error), 400), error_message=str(error))
        file = files[0].name if len(files) == 1 else f"{len(files):,} files"
        return await self._page(prediction={**TEMPLATE_DEFAULTS, **prediction, "file": file})

    async def _classify(
        self, files: Sequence[UploadedFile], name: str, frame: int, *, with_occlusion: bool
    ) -> Mapping[str, Any]:
        """Return the prediction with what the template adds: `thumbnails`, `scores`, and for a case `shares`."""
        served = self._models.find(name)
        if served.model.classes.is_case_level:
            if frame:
                raise HTTPException(400, f"{served.name} classifies a whole case: leave the frame number empty.")
            case_result = await self._models.classify_case(served, files, self._max_request_mib)
            thumbnails = await case_thumbnails(self._models, served, case_result, with_occlusion=with_occlusion)
            shares = case_result.shares[:, top_class_index(case_result.prediction)].tolist()
            return {
                **case_result.prediction,
                "thumbnails": thumbnails,
                "shares": shares,
                "scores": _sorted_scores(case_result.prediction),
            }
        if len(files) > 1:
            raise HTTPException(400, f"{served.name} takes one image: choose one file.")
        prediction = await self._models.classify(files[0].content, name, frame)
        case = await self._models.load_thumbnail(served, files[0].content, frame)
        thumbnails = await image_thumbnails(self._models, served, case, prediction, with_occlusion=with_occlusion)
        return {**prediction, "thumbnails": thumbnails, "scores": _sorted_scores(prediction)}

    async def report(self, request: Request) -> Response:
        """Serve a version's report, if the page links to it."""
        version = request.path_params["version"]
        reports = await to_thread(lambda: self._reports(read_overview(self._source)))
        if version not in reports:
            raise NotFound(f"there is no report of {version}", remedy="the page / has links to all reports")
        return FileResponse(reports[version], headers=HEADERS)

    async def _page(
        self, status: int = 200, *, prediction: Mapping[str, Any] | None = None, error_message: str = ""
    ) -> Response:
        """Render the page, with either the result of `_classify`, or an error message, or neither."""
        content = await to_thread(self._render, prediction=prediction, error_message=error_message)
        return HTMLResponse(content, status, HEADERS)

    def _render(self, **values: object) -> str:
        overview = read_overview(self._source)
        served = dict(self._models.served)
        return render(
            Path(__file__).with_name("web.html"),
            overview=overview,
            names=sorted({*overview.reasons, *served, *self._models.ended}),
            served={name: entry.version for name, entry in served.items()},
            is_case_level=[entry.model.classes.is_case_level for entry in served.values()],
            ended=self._models.ended,
            accuracies={version.name: version.reached for version in overview.versions},
            reports=self._reports(overview),
            summaries={name: _summarize_release(entry.folder) for name, entry in served.items()},
            histories=_histories(overview),
            script=SCRIPT,
            **values,
        )

    def _reports(self, overview: Overview) -> dict[str, Path]:
        """Return the paths of the existing reports, by version."""
        folders = {
            entry.name: self._source / "releases" / entry.name for entry in overview.versions if entry.phase == READY
        }
        folders |= {entry.version: entry.folder for entry in self._models.served.values()}
        return {name: path for name, folder in folders.items() if (path := folder / "report.html").is_file()}


def _summarize_release(release: Path) -> str:
    """Return a release's AUROC and the headline of its report, with their warnings; "" if it has no report."""
    try:
        description = read_description(release)
    except (OSError, ReleaseError):  # a bare ONNX file, or a release that was just erased
        return ""
    if description["format"] == RELEASE_2:
        return ""
    auroc = f"{describe_mean_auroc(description)} {pooling_warning(description)}"
    warnings = f"{separation_warning(description)} {describe_failed_detector(description)}"
    return f"{auroc} {headline(description).title}. {warnings}"


class VersionScore(NamedTuple):
    """A point of the chart.

    Attributes:
        since: when the version became ready, as text.
        value, margin: its balanced accuracy, and the half-width of the 95% confidence interval.
        test_set: the number of evaluated patients at each hospital; empty if unknown.
        previous: the index of the latest earlier point with the same test set, to which a line is drawn; None if none.
    """

    name: str
    since: str
    value: float
    margin: float
    test_set: Mapping[str, int]
    previous: int | None


def _histories(overview: Overview) -> Mapping[str, Sequence[VersionScore]]:
    """Return the scores of each model's latest evaluated versions, oldest first."""
    versions_by_model = defaultdict[str, list[Version]](list)
    for version in reversed(overview.versions):
        if version.name in overview.figures:
            versions_by_model[version.name.rpartition("-")[0]].append(version)
    return {name: _scores(overview, versions[-MAX_PLOTTED_VERSIONS:]) for name, versions in versions_by_model.items()}


def _scores(overview: Overview, versions: Sequence[Version]) -> list[VersionScore]:
    scores: list[VersionScore] = []
    for version in versions:
        value, margin = overview.figures[version.name]
        test_set = overview.test_sets.get(version.name, {})
        comparable = [index for index, earlier in enumerate(scores) if test_set and earlier.test_set == test_set]
        scores.append(VersionScore(version.name, version.since, value, margin, test_set, max(comparable, default=None)))
    return scores


def _sorted_scores(prediction: Prediction) -> list[tuple[str, float]]:
    """Return (class, score) pairs, highest score first."""
    return sorted(prediction["probabilities"].items(), key=lambda entry: -entry[1])
