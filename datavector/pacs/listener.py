"""The node: studies come from the archive, a model answers, and the answers go back into their studies."""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Protocol

from pydicom.uid import SecondaryCaptureImageStorage

from datavector.artifacts.base_model import Input
from datavector.errors import DataError, DataVectorError, TryAgain
from datavector.pacs.dimse import greet, listen, store
from datavector.pacs.predictions import Answered, Asked
from datavector.pacs.result_objects import Result, write_result
from datavector.pacs.settings import ArchiveSettings
from datavector.pacs.store_statuses import Outcome, Response
from datavector.pacs.study_completeness import (
    Headers,
    Inventory,
    has_gaps,
    primary_images,
    read_images,
    request_digest,
    start_inventories,
)
from datavector.pacs.study_spool import Files, Line, Studies, digest, files_of, numbers_of, open_studies
from datavector.utils.console import format_count, print_line

AT_ONCE = 4  # studies
LOOK_SECONDS = 0.5
AGAIN_SECONDS = 30.0  # after which a study without an answer is tried again
RETRY_FOR = timedelta(days=1)  # an object that the archive cannot store now
MOST_DOUBLINGS = 5  # of AGAIN_SECONDS, between retries of such an object: each retry runs the model

# A report has room for 64 characters of these reasons.
INTERRUPTED = "the transfer broke off; send the whole study again"
LATE_IMAGES = "images came after the last answer; send the whole study again"


class _NotStoredYet(TryAgain):
    """The archive cannot store an object now."""


class _StillArriving(Exception):
    """More files of a study came while the model looked at it."""


class Models(Protocol):
    """Whom a node asks."""

    def version_of(self, name: str) -> str:
        """The version of a model that answers now."""

    async def ask_about(self, study: Path, settings: ArchiveSettings) -> Answered:
        """What a model says of a study's files.

        Raises:
            DataError: it can never say anything of them. After other errors it is asked again.
        """


async def answer_studies(settings: ArchiveSettings, models: Models) -> None:
    """Runs a node until this is cancelled."""
    with open_studies(settings.folder) as studies:
        start_inventories(settings.folder, studies.results)
        await _Node(settings, models, studies).run()


class _Node:
    def __init__(self, settings: ArchiveSettings, models: Models, studies: Studies) -> None:
        self._settings, self._models, self._studies = settings, models, studies
        self._working = dict[Path, asyncio.Task[None]]()
        self._again = dict[Path, tuple[float, str]]()  # when to try a study again, and what keeps it waiting
        self._retries = dict[Path, int]()  # of studies whose result the archive could not store
        self._settled = dict[Path, dict[str, Response]]()  # their objects that need no retry, by SOPInstanceUID
        self._unconfirmed = dict[Path, set[str]]()  # their objects that an earlier delivery may have stored

    async def run(self) -> None:
        """Listens, and answers AT_ONCE studies at once."""
        server = listen(self._settings, self._studies)
        print_line(f"taking studies for {self._settings.title} on {self._settings.listen}")
        try:
            while True:
                self._working = {study: task for study, task in self._working.items() if not task.done()}
                complete = await asyncio.to_thread(
                    self._studies.complete, self._settings.quiet_seconds, require_release=self._settings.require_release
                )
                for study in sorted(complete, key=self._again.__contains__):  # those first that nothing keeps waiting
                    is_due = self._again.get(study, (0.0, ""))[0] < time.monotonic()
                    if is_due and study not in self._working and len(self._working) < AT_ONCE:
                        self._working[study] = asyncio.create_task(self._answer(study))
                await asyncio.sleep(LOOK_SECONDS)
        finally:
            await asyncio.to_thread(server.ae.shutdown)
            for task in self._working.values():
                task.cancel()
            await asyncio.gather(*self._working.values(), return_exceptions=True)

    async def _answer(self, study: Path) -> None:
        """Has a study answered, and removes it. Whatever ends this, it begins anew."""
        try:
            files = files_of(study)
            await asyncio.to_thread(greet, self._settings)  # no model is asked in vain
            await self._process(study, files)
            await asyncio.to_thread(self._studies.end, study, files)
            self._retries.pop(study, None)
            self._settled.pop(study, None)
            self._unconfirmed.pop(study, None)
            if self._again.pop(study, None) and not self._again:
                print_line("all studies are answered again")
        except _StillArriving:
            return
        except Exception as error:  # the others go on, whatever this one has
            why = str(error) if isinstance(error, DataVectorError | OSError) else f"{type(error).__name__}: {error}"
            if why not in {each for _, each in self._again.values()}:
                print_line(f"a study waits, and is tried again: {why}")
            delay = AGAIN_SECONDS
            if isinstance(error, _NotStoredYet):
                retries = self._retries.get(study, 0)
                self._retries[study] = retries + 1
                delay *= 2 ** min(retries, MOST_DOUBLINGS)
            self._again[study] = time.monotonic() + delay, why

    async def _process(self, study: Path, files: Files) -> None:
        """Answer a study if it is whole, and remember its images."""
        series = self._settings.series
        images = await asyncio.to_thread(read_images, files)
        primary = await asyncio.to_thread(primary_images, images, series)
        inventory = await asyncio.to_thread(Inventory.read, self._settings.folder, study.name)
        earlier = inventory.instances(series)
        present = {file.stem for file in primary}
        lacks_series = bool(series and images and not earlier)  # the answer then says so
        if not primary and not lacks_series:
            print_line(
                "files without a study's own images, such as localizers, screen captures or reports, get no answer"
            )
            return
        has_earlier = earlier <= {file.stem for file in files}  # one of them may count as a localizer by now
        if not has_earlier or not await asyncio.to_thread(inventory.covers_requests, study, images):
            print_line(
                "a part of an answered study has come, and gets no score: send the whole study again; "
                f"if images were deleted from it, remove {inventory.path} first"
            )
            if present - earlier:
                await self._write(study, files, images, refusal=LATE_IMAGES)
        elif self._settings.require_release and self._studies.is_interrupted(study):
            if present != earlier:
                await self._write(study, files, images, refusal=INTERRUPTED)
        else:
            await self._write(study, files, images)
            inventory.requests.clear()
        inventory.add(primary)
        await asyncio.to_thread(inventory.write)

    async def _write(self, study: Path, files: Files, images: Headers, refusal: str = "") -> None:
        """Send the model's answer, or "no answer" for the reason `refusal`, unless the archive has it already."""
        results = self._studies.results
        version = self._models.version_of(self._settings.model)
        await self._require_valid(version)
        request = request_digest(study, images)
        line = await asyncio.to_thread(results.find, request, version)
        if not _has_page(line):
            answered = _no_answer(refusal, version, images) if refusal else await self._ask(study, images, version)
            # An answer with a defect gets a digest of its own, so that it does not block the repaired study.
            if defects := _defects(answered):
                request = digest([request, *defects])
            line = await asyncio.to_thread(results.find, request, answered.version)
        if _has_page(line):
            print_line(f"a study has come again, and {version} has answered before")
            return
        if await asyncio.to_thread(files_of, study) != files:
            raise _StillArriving
        if line and line.state == "sent":  # the archive has the report, and needs only the page
            self._settled.setdefault(study, {}).update({uid: Response(Outcome.STORED) for _, _, uid in line.objects})
        if line and line.state == "unconfirmed":
            self._unconfirmed[study] = {uid for _, _, uid in line.objects}
        # What was on its way when this program ended may have arrived, and says when it was asked for.
        resumed = line if line and line.state == "sending" else None
        now = datetime.fromisoformat(resumed.time) if resumed else datetime.now(UTC)
        size = format_count(len(images), "picture")
        partial = _why_partial(answered, images)
        try:
            result = await asyncio.to_thread(write_result, answered.asked, answered.input, now, request, partial)
        except DataError as error:
            print_line(f"a study of {size} gets no answer: {error}")
            return
        objects, study_uid = [numbers_of(dataset) for dataset in result], str(result.page.StudyInstanceUID)
        line = Line(now.isoformat(timespec="seconds"), answered.version, study_uid, request, objects, "sending")
        if not resumed:
            await asyncio.to_thread(results.add, line)  # what may be in the archive can be found, whatever ends this
        await self._require_valid(answered.version)  # who revokes it now finds the line
        line = await asyncio.to_thread(self._deliver, study, result, line, retry=datetime.now(UTC) - now < RETRY_FOR)
        await asyncio.to_thread(results.add, line)
        prediction = answered.asked[0].said
        if "error" in prediction:
            print_line(f"a study of {size} gets no score: {prediction['error']}")
        elif line.state == "sent":
            print_line(f"{answered.version} has answered about a study of {size}")

    async def _ask(self, study: Path, images: Headers, version: str) -> Answered:
        try:
            return await self._models.ask_about(study, self._settings)
        except DataError as error:
            if error.may_pass:
                raise
            return _no_answer(error.describe("an image"), version, images)

    def _deliver(self, study: Path, result: Result, line: Line, *, retry: bool) -> Line:
        """Store the page, then the report. Returns the line with the objects that the archive has, or may have.

        Raises:
            TryAgain: the archive is away, or, if `retry` is set, cannot store an object now.
        """
        title, settled = self._settings.results.title, self._settled.setdefault(study, {})
        pending = list[str]()
        for name, dataset in (("page", result.page), ("report", result.report)):
            if dataset.SOPInstanceUID in settled:
                continue
            response = store(dataset, self._settings)
            # Some archives fail on every report without saying why. People need the page, so only that is retried.
            may_pass = response.outcome is Outcome.BUSY or (response.outcome is Outcome.FAILED and name == "page")
            if may_pass and retry:
                pending.append(f"the {name} ({response.reason})")
                continue
            settled[dataset.SOPInstanceUID] = response
            if response.outcome is not Outcome.STORED:
                print_line(f"{title} does not take the {name} ({response.reason}), which is given up; see its log")
        if pending:
            raise _NotStoredYet(f"{title} cannot store {' and '.join(pending)} now", remedy="see its log")
        stored = {uid for uid, response in settled.items() if response.outcome is Outcome.STORED}
        failed = {uid for uid, response in settled.items() if response.outcome is Outcome.FAILED}
        unconfirmed = (failed | self._unconfirmed.get(study, set())) - stored
        objects = [uids for uids in line.objects if uids[2] in stored | unconfirmed]
        if not objects:
            return line._replace(state="refused")
        return line._replace(
            objects=objects, state="unconfirmed" if result.page.SOPInstanceUID in unconfirmed else "sent"
        )

    async def _require_valid(self, version: str) -> None:
        """Raises TryAgain if a version no longer counts."""
        if await asyncio.to_thread(self._studies.results.is_revoked, version):
            raise TryAgain(f"the answers of {version} were revoked", remedy="give `datavector serve` another release")


def _has_page(line: Line | None) -> bool:
    """True if the archive has the page of an answer."""
    if line is None or line.state != "sent":
        return False
    return any(sop_class == SecondaryCaptureImageStorage for sop_class, _, _ in line.objects)


def _no_answer(reason: str, version: str, images: Headers) -> Answered:
    about = Asked({"error": reason, "version": version}, [(min(images), 0)])
    return Answered([about], Input(1, (0, 0, 0), (1, 1, 1)))


def _defects(answered: Answered) -> list[str]:
    """What keeps an answer from having scores for all its images; empty if nothing does."""
    defects = [f"{answered.unreadable} unreadable"] if answered.unreadable else []
    for index, asked in enumerate(answered.asked):
        if "error" in asked.said:
            defects.append(asked.said["error"])
        elif asked.said["unfamiliar"]:
            defects.append(f"{index} out of distribution")
    return defects


def _why_partial(answered: Answered, images: Headers) -> str:
    """Why scores may rest on a part of the study; "" if nothing suggests that."""
    if "error" in answered.asked[0].said:
        return ""
    if answered.unreadable:
        return f"{format_count(answered.unreadable, 'image')} could not be read."
    used = {file for asked in answered.asked for file, _ in asked.pictures}
    return "the instance numbers have gaps, so images may be missing." if has_gaps(images, used) else ""
