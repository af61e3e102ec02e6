"""The routes of the web UI, and the coordinator's page: the served models and the aggregator's status."""

from asyncio import to_thread
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, Response
from starlette.routing import Route

from datavector.apps.serving.model_pool import ModelPool
from datavector.apps.serving.prediction_page import PredictionPage, describe_refusal
from datavector.apps.serving.responses import PAGE_HEADERS
from datavector.errors import ReleaseError
from datavector.evaluation.classification import format_with_margin
from datavector.release.formats import has_renderable_results
from datavector.release.formatting import NOISE_NOTE, is_noised, model_warning
from datavector.release.lineage import is_interim, read_description
from datavector.release.pages.leading_auroc import describe_mean_auroc, pooling_warning
from datavector.release.pages.population import separation_warning
from datavector.release.pages.prediction_outcomes import served_decisions
from datavector.release.pages.report_summary import describe_failed_detector, headline
from datavector.release.personalised import PRIVACY_WARNING
from datavector.release.schema import ReleaseInfo
from datavector.release.states import newest_state
from datavector.status.overview import READY, REVOKED, Overview, Version, read_overview
from datavector.templates import render
from datavector.utils.paths import is_file

MAX_PLOTTED_VERSIONS = 8  # per model; more labels do not fit on a phone


class WebHandlers:
    """The request handlers of the web UI.

    Args:
        source: the served folder. An aggregator's store also provides the status overview.
    """

    def __init__(self, models: ModelPool, source: Path, max_request_mib: int) -> None:
        self._models = models
        self._source = source
        self._prediction_page = PredictionPage(models, max_request_mib)

    def routes(self) -> list[Route]:
        return [
            Route("/", self.show),
            Route("/classify", self._prediction_page.show),
            *(Route(path, self._prediction_page.submit, methods=["POST"]) for path in ("/classify", "/")),
            Route("/releases/{version}/report.html", self.report),
        ]

    async def show(self, _: Request) -> Response:
        return HTMLResponse(await to_thread(self._render), headers=PAGE_HEADERS)

    async def report(self, request: Request) -> Response:
        """Serve a version's report, if the page links to it."""
        version = request.path_params["version"]
        overview = await to_thread(read_overview, self._source)
        reports = await to_thread(self._reports, overview)
        if version not in reports:
            raise HTTPException(404, self._explain_missing_report(version, overview))
        return FileResponse(reports[version], headers=PAGE_HEADERS)

    def _explain_missing_report(self, version: str, overview: Overview) -> str:
        entry = next((entry for entry in overview.versions if entry.name == version), None)
        if entry and entry.phase == REVOKED:
            return f"{version} was revoked: {entry.note}. Its copies must no longer be used, and it has no report."
        endings = [f"{version} is {entry.phase}"] if entry else []
        endings += [reason for reason in self._models.ended.values() if reason.startswith(f"{version} ")]
        return f"{endings[0]}, so it has no report." if endings else f"There is no {version}."

    def _render(self) -> str:
        overview = read_overview(self._source)
        served = dict(self._models.served)
        releases = {name: release for name, entry in served.items() if (release := _read_release(entry.folder))}
        return render(
            Path(__file__).with_name("web.html"),
            overview=overview,
            names=sorted({*overview.reasons, *served, *self._models.ended}),
            served={name: entry.version for name, entry in served.items()},
            ended=self._models.ended,
            refusal=describe_refusal(self._models),
            accuracies={version.name: version.reached for version in overview.versions},
            reports=self._reports(overview),
            summaries={name: _summarize_release(release) for name, release in releases.items()},
            results={name: release["evaluation"].get("hospitals") for name, release in releases.items()},
            in_percent=format_with_margin,
            histories=_histories(overview),
        )

    def _reports(self, overview: Overview) -> dict[str, Path]:
        """Return the paths of the existing reports, by version."""
        folders = {
            entry.name: newest_state(self._source / "releases" / entry.name)
            for entry in overview.versions
            if entry.phase == READY
        }
        folders |= {entry.version: entry.folder for entry in self._models.served.values()}
        return {name: path for name, folder in folders.items() if is_file(path := folder / "report.html")}


def _read_release(folder: Path) -> ReleaseInfo | None:
    """Return a release's description; None if it has no results in today's form."""
    try:
        description = read_description(folder)
    except OSError, ReleaseError:  # a bare ONNX file, or a release that was just deleted
        return None
    return description if has_renderable_results(description) else None


def _summarize_release(description: ReleaseInfo) -> str:
    """Return a release's AUROC and the headline of its report, with their warnings."""
    limits = model_warning(description.get("untrained", ()), is_interim=is_interim(description))
    if "personalised" in description:
        return f"{limits} {PRIVACY_WARNING} Its report has the results on this hospital's patients."
    auroc = f"{describe_mean_auroc(description)} {pooling_warning(description)}"
    warnings = f"{separation_warning(description)} {describe_failed_detector(description)}"
    noise = NOISE_NOTE if is_noised(description) and served_decisions(description) else ""
    return f"{limits} {auroc} {headline(description).title}. {noise} {warnings}"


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
