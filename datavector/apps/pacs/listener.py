"""The DICOM listener: receives studies from the PACS, classifies them, and stores the results in the same study.

`study` is a study's folder in the spool. A study's inventory lists the images that were already processed. Its primary
images are those of the configured series, or else all but localizers and screen captures.
"""

import asyncio
import logging
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Protocol

from pydicom.uid import SecondaryCaptureImageStorage

from datavector.apps.pacs.dimse import check_connection, listen, store
from datavector.apps.pacs.predictions import SamplePrediction, StudyPrediction
from datavector.apps.pacs.result_objects import Result, build_result
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.pacs.store_statuses import Outcome, Response
from datavector.apps.pacs.study_completeness import (
    Headers,
    Inventory,
    primary_images,
    read_images,
    request_digest,
    start_inventories,
)
from datavector.apps.pacs.study_spool import (
    Files,
    ResultRecord,
    StudySpool,
    digest,
    list_files,
    object_uids,
    open_spool,
)
from datavector.artifacts.base_model import Input
from datavector.errors import DataError, DataVectorError, TryAgain
from datavector.inference.outcome import FAILED
from datavector.utils.console import format_count
from datavector.utils.paths import exists

logger = logging.getLogger(__name__)

MAX_CONCURRENT_STUDIES = 4
POLL_SECONDS = 0.5
RETRY_SECONDS = 30.0  # after a study has failed
MAX_RETRY_DURATION = timedelta(days=1)  # for an object that the PACS cannot store at the moment
MAX_BACKOFF_DOUBLINGS = 5  # how often RETRY_SECONDS doubles for such an object; each retry runs the model

# Reasons for giving no prediction. A report has room for 64 characters of each, and uses the hash of the text as its
# code, so do not reword them.
INTERRUPTED = "the transfer broke off; send the whole study again"
LATE_IMAGES = "images came after the last answer; send the whole study again"
CORRECTED_PART = "a part of the study was corrected; send the whole study again"

DELETED_IMAGES_HINT = (
    "If images were deleted from this study, tell your administrator: the server's log has the remedy."
)


class _NotStoredYet(TryAgain):
    """The PACS cannot store an object at the moment."""


class _StillArriving(Exception):
    """More files of a study arrived during inference."""


class Predictor(Protocol):
    """What the listener needs of the server's models."""

    def version_of(self, name: str) -> str:
        """Return the version that is served under a name."""

    async def classify_study(self, study: Path, settings: ArchiveSettings) -> StudyPrediction:
        """Run the model on the files in a study's folder.

        Raises:
            DataError: these files can never be classified, unless the error `is_transient`. After a transient error
                or any other exception, the listener tries again.
        """

    def count_study(self, prediction: StudyPrediction) -> None:
        """Count a new result in the metrics."""


async def run_listener(settings: ArchiveSettings, models: Predictor) -> None:
    """Run the DICOM listener until it is cancelled."""
    with open_spool(settings.spool_dir) as studies:
        start_inventories(settings.spool_dir, studies.results)
        await _Listener(settings, models, studies).run()


class _Listener:
    """Polls the spool for complete studies, and processes them."""

    def __init__(self, settings: ArchiveSettings, models: Predictor, studies: StudySpool) -> None:
        self._settings = settings
        self._models = models
        self._studies = studies
        self._tasks = dict[Path, asyncio.Task[None]]()
        self._postponed = dict[Path, tuple[float, str]]()  # the time of the next attempt, and the last error
        self._retries = dict[Path, int]()  # the retry count of each study whose result the PACS could not store
        self._settled = dict[Path, dict[str, Response]]()  # per study: objects that need no retry, by SOPInstanceUID
        self._unconfirmed = dict[Path, set[str]]()  # per study: objects that an earlier delivery may have stored

    async def run(self) -> None:
        """Receive studies, and process up to MAX_CONCURRENT_STUDIES at a time."""
        server = listen(self._settings, self._studies)
        logger.info("receiving studies as %s on %s", self._settings.ae_title, self._settings.listen)
        try:
            while True:
                self._tasks = {study: task for study, task in self._tasks.items() if not task.done()}
                complete = await asyncio.to_thread(
                    self._studies.complete_studies,
                    self._settings.quiet_seconds,
                    require_release=self._settings.require_release,
                )
                for study in sorted(complete, key=self._postponed.__contains__):  # new studies before retries
                    is_due = self._postponed.get(study, (0.0, ""))[0] < time.monotonic()
                    if is_due and study not in self._tasks and len(self._tasks) < MAX_CONCURRENT_STUDIES:
                        self._tasks[study] = asyncio.create_task(self._handle(study))
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await asyncio.to_thread(server.ae.shutdown)
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _handle(self, study: Path) -> None:
        """Process a study and remove it from the spool. After any failure it is retried from the start."""
        try:
            files = list_files(study)
            await asyncio.to_thread(check_connection, self._settings)  # skip inference if the PACS is down
            await self._process(study, files)
            await asyncio.to_thread(self._studies.remove, study, files)
            self._retries.pop(study, None)
            self._settled.pop(study, None)
            self._unconfirmed.pop(study, None)
            if self._postponed.pop(study, None) and not self._postponed:
                logger.info("all postponed studies have been processed")
        except _StillArriving:
            return
        except Exception as error:  # one study's failure must not stop the others
            reason = str(error) if isinstance(error, DataVectorError | OSError) else f"{type(error).__name__}: {error}"
            if reason not in {last_reason for _, last_reason in self._postponed.values()}:
                logger.warning("a study is postponed and will be retried: %s", reason)
            delay = RETRY_SECONDS
            if isinstance(error, _NotStoredYet):
                retries = self._retries.get(study, 0)
                self._retries[study] = retries + 1
                delay *= 2 ** min(retries, MAX_BACKOFF_DOUBLINGS)
            self._postponed[study] = time.monotonic() + delay, reason

    async def _process(self, study: Path, files: Files) -> None:
        """Classify a study if it is complete, and add its images to the inventory."""
        series = self._settings.series
        images = await asyncio.to_thread(read_images, files)
        primary = await asyncio.to_thread(primary_images, images, series)
        inventory = await asyncio.to_thread(Inventory.read, self._settings.spool_dir, study.name)
        earlier_instances = inventory.instances(series)
        present_instances = {file.stem for file in primary}
        lacks_series = bool(series and images and not earlier_instances)  # the result will say that it is missing
        if not primary and not lacks_series:
            logger.info("skipped files without primary images, such as localizers, screen captures or reports")
            return
        if not exists(inventory.path) and await asyncio.to_thread(self._studies.results.count, study) > 0:
            inventory.content.start_revision()  # it was removed by hand, to get a new result
        await asyncio.to_thread(inventory.content.update, images)
        # Compare with all files, because an image that was primary earlier may count as a localizer now.
        has_all_earlier_images = earlier_instances <= {file.stem for file in files}
        if not has_all_earlier_images or not await asyncio.to_thread(inventory.covers_requests, study, images):
            logger.warning(
                "part of an already processed study arrived, and gets no score: send the whole study again; "
                "if images were deleted from it, remove %s first",
                inventory.path,
            )
            if inventory.content.is_outdated:
                await self._send_result(study, files, images, inventory, obstacle=CORRECTED_PART)
            elif present_instances - earlier_instances:
                await self._send_result(study, files, images, inventory, obstacle=LATE_IMAGES)
        elif self._settings.require_release and self._studies.is_interrupted(study):
            if present_instances != earlier_instances or inventory.content.is_outdated:
                await self._send_result(study, files, images, inventory, obstacle=INTERRUPTED)
        else:
            await self._send_result(study, files, images, inventory)
            inventory.requests.clear()
        inventory.add(primary)
        inventory.content.is_outdated = False
        await asyncio.to_thread(inventory.write)

    async def _send_result(
        self, study: Path, files: Files, images: Headers, inventory: Inventory, obstacle: str = ""
    ) -> None:
        """Send the prediction, or "no answer" for the reason `obstacle`, unless the PACS already has that result."""
        results = self._studies.results
        version = self._models.version_of(self._settings.model)
        await self._require_valid(version)
        content = inventory.content
        request = request_digest(study, images)
        if content.revision:
            request = digest([request, content.revision])
        record = await asyncio.to_thread(results.find, request, version)
        if not _has_page(record):
            study_prediction = (
                _no_prediction(obstacle, version, images) if obstacle else await self._predict(study, images, version)
            )
            # A result with missing scores gets a different digest, so that the study is not skipped as already
            # classified when it is sent again with intact files.
            if defects := _defects(study_prediction):
                request = digest([request, *defects])
            record = await asyncio.to_thread(results.find, request, study_prediction.version)
        if _has_page(record):
            logger.info(
                "skipped a study that %s has already classified; for a new result, remove %s", version, inventory.path
            )
            if not (obstacle or content.pixels):  # an older release did not record which images the model saw
                await asyncio.to_thread(content.watch, images)
            return
        await asyncio.to_thread(content.watch, study_prediction.seen_files)
        if await asyncio.to_thread(list_files, study) != files:
            raise _StillArriving
        await asyncio.to_thread(inventory.write)  # a retry needs the same revision
        replaced = []
        if study_prediction.seen_files or content.is_outdated:  # otherwise the earlier scores stay valid
            replaced = await asyncio.to_thread(results.predecessors, study, request, study_prediction.version)
        if record and record.state == "sent":  # the PACS has the report, and needs only the page
            self._settled.setdefault(study, {}).update({uid: Response(Outcome.STORED) for _, _, uid in record.objects})
        if record and record.state == "unconfirmed":
            self._unconfirmed[study] = {uid for _, _, uid in record.objects}
        # A result that was in transit at a crash may have arrived, so it is resent with the same timestamp.
        resumed = record if record and record.state == "sending" else None
        now = datetime.fromisoformat(resumed.time) if resumed else datetime.now(UTC)
        image_count_text = format_count(len(images), "image")
        try:
            result = await asyncio.to_thread(
                build_result, study_prediction.samples, study_prediction.input, now, request, replaced
            )
        except DataError as error:
            logger.error("no result can be written for a study of %s: %s", image_count_text, error)
            self._models.count_study(study_prediction._replace(outcome=FAILED))
            return
        if record is None:  # a retry runs the model again, but is no further result
            self._models.count_study(study_prediction)
        objects = [object_uids(dataset) for dataset in result]
        study_uid = str(result.page.StudyInstanceUID)
        record = ResultRecord(
            now.isoformat(timespec="seconds"), study_prediction.version, study_uid, request, objects, "sending"
        )
        if not resumed:
            await asyncio.to_thread(results.add, record)  # write-ahead, so that a crash loses no record
        await self._require_valid(study_prediction.version)  # any revocation after this check finds the record
        record = await asyncio.to_thread(
            self._deliver, study, result, record, retry=datetime.now(UTC) - now < MAX_RETRY_DURATION
        )
        await asyncio.to_thread(results.add, record)
        prediction = study_prediction.samples[0].prediction
        if "error" in prediction:
            logger.warning("a study of %s gets no score: %s", image_count_text, prediction["error"])
        elif study_prediction.outcome.status == "out_of_distribution":
            logger.warning("%s finds a study of %s out of distribution", study_prediction.version, image_count_text)
        elif record.state == "sent":
            logger.info("%s classified a study of %s", study_prediction.version, image_count_text)

    async def _predict(self, study: Path, images: Headers, version: str) -> StudyPrediction:
        try:
            return await self._models.classify_study(study, self._settings)
        except DataError as error:
            if error.is_transient:
                raise
            return _no_prediction(error.describe("an image"), version, images)

    def _deliver(self, study: Path, result: Result, record: ResultRecord, *, retry: bool) -> ResultRecord:
        """Store the page, then the report. Return the record with the objects that the PACS has, or may have.

        Raises:
            TryAgain: the PACS is unreachable, or, if `retry` is set, cannot store an object at the moment.
        """
        title = self._settings.results.ae_title
        settled = self._settled.setdefault(study, {})
        pending = list[str]()
        for name, dataset in (("page", result.page), ("report", result.report)):
            if dataset.SOPInstanceUID in settled:
                continue
            response = store(dataset, self._settings)
            # Some PACS fail on every report without saying why. People need the page, so only that is retried.
            is_transient = response.outcome is Outcome.BUSY or (response.outcome is Outcome.FAILED and name == "page")
            if is_transient and retry:
                pending.append(f"the {name} ({response.reason})")
                continue
            settled[dataset.SOPInstanceUID] = response
            if response.outcome is not Outcome.STORED:
                logger.error("%s did not store the %s (%s); giving up, see its log", title, name, response.reason)
        if pending:
            raise _NotStoredYet(f"{title} cannot store {' and '.join(pending)} now", remedy="see its log")
        stored = {uid for uid, response in settled.items() if response.outcome is Outcome.STORED}
        failed = {uid for uid, response in settled.items() if response.outcome is Outcome.FAILED}
        unconfirmed = (failed | self._unconfirmed.get(study, set())) - stored
        objects = [uids for uids in record.objects if uids[2] in stored | unconfirmed]  # [2]: the SOPInstanceUID
        if not objects:
            return record._replace(state="refused")
        return record._replace(
            objects=objects, state="unconfirmed" if result.page.SOPInstanceUID in unconfirmed else "sent"
        )

    async def _require_valid(self, version: str) -> None:
        """Raise TryAgain if a version has been revoked."""
        if await asyncio.to_thread(self._studies.results.is_revoked, version):
            raise TryAgain(f"the results of {version} were revoked", remedy="give `datavector serve` another release")


def _has_page(record: ResultRecord | None) -> bool:
    """Return whether the PACS has a result's page."""
    if record is None or record.state != "sent":
        return False
    return any(sop_class == SecondaryCaptureImageStorage for sop_class, _, _ in record.objects)


def _no_prediction(reason: str, version: str, images: Headers) -> StudyPrediction:
    hint = DELETED_IMAGES_HINT if reason in (LATE_IMAGES, CORRECTED_PART) else ""
    sample = SamplePrediction({"error": reason, "version": version}, [(min(images), 0)], warning=hint)
    # The input specification is a dummy: without a prediction, no image is decoded.
    return StudyPrediction([sample], Input(1, (0, 0, 0), (1, 1, 1)))


def _defects(study_prediction: StudyPrediction) -> list[str]:
    """List the reasons why some images have no scores; empty if all have."""
    defects = [f"{study_prediction.unreadable} unreadable"] if study_prediction.unreadable else []
    for index, sample in enumerate(study_prediction.samples):
        if "error" in sample.prediction:
            defects.append(sample.prediction["error"])
        elif sample.prediction["is_ood"]:
            defects.append(f"{index} out of distribution")
    return defects
