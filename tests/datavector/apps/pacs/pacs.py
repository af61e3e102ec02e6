"""A PACS on loopback, and a running DICOM listener beside it."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from pydicom import Dataset, dcmread
from pydicom.uid import CTImageStorage, EnhancedSRStorage, ExplicitVRLittleEndian, SecondaryCaptureImageStorage
from pynetdicom import AE, evt
from pynetdicom.association import Association
from pynetdicom.sop_class import KeyObjectSelectionDocumentStorage, StudyRootQueryRetrieveInformationModelFind

from datavector.apps.pacs.listener import run_listener
from datavector.apps.pacs.revoke import revoke
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.errors import TryAgain
from datavector.inference.predict import Model

SOP_CLASSES = (CTImageStorage, EnhancedSRStorage, SecondaryCaptureImageStorage, KeyObjectSelectionDocumentStorage)
STORED_STATUSES = (0x0000, 0x0001, 0x0107, 0x0111, 0x0116, 0xB000, 0xB006, 0xB007)
PRIVATE_SOP_CLASS = "1.2.3.4.5.6"  # some vendors' PACS use private SOP classes


class Pacs:
    """A PACS that stores objects, answers C-FIND queries, and sends studies."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.stored = dict[str, Dataset]()
        self.entity = AE("PACS")
        for sop_class in SOP_CLASSES:
            self.entity.add_supported_context(sop_class)
            self.entity.add_requested_context(sop_class)
        self.entity.add_requested_context(PRIVATE_SOP_CLASS)
        self.entity.add_supported_context(StudyRootQueryRetrieveInformationModelFind)
        self.attempts = list[str]()  # the modality of each object that was offered
        self.status: Callable[[Dataset], int | None] = lambda _: 0  # the response to a C-STORE; None aborts
        self._server = None

    def open(self, tls: object = None) -> None:
        def store(event: evt.Event) -> int:
            dataset = event.dataset
            dataset.file_meta = event.file_meta
            self.attempts.append(dataset.Modality)
            status = self.status(dataset)
            if status is None:
                event.assoc.abort()
            elif status in STORED_STATUSES:
                self.stored[dataset.SOPInstanceUID] = dataset
            return status or 0

        def find(event: evt.Event) -> Iterator[tuple[int, Dataset | None]]:
            for entry in self.stored.values():
                if entry.StudyInstanceUID == event.identifier.StudyInstanceUID:
                    match = Dataset()
                    for tag in (0x00080005, *event.identifier.keys()):
                        if tag in entry:
                            match[tag] = entry[tag]
                    yield 0xFF00, match
                    break
            yield 0, None

        handlers = [(evt.EVT_C_STORE, store), (evt.EVT_C_FIND, find)]
        self._server = self.entity.start_server(
            ("127.0.0.1", self.port), block=False, evt_handlers=handlers, ssl_context=tls
        )

    def close(self) -> None:
        if self._server:
            self._server.shutdown()

    def send(self, settings: ArchiveSettings, paths: Sequence[Path], title: str = "PACS", tls: object = None) -> bool:
        """Send files to the listener. Return False if it rejects the association."""
        self.entity.ae_title = title
        port = int(settings.listen.rpartition(":")[2])
        association = self.entity.associate(
            "127.0.0.1", port, ae_title=settings.ae_title, tls_args=(tls, "localhost") if tls else None
        )
        if not association.is_established:
            return False
        assert [association.send_c_store(dcmread(path)).Status for path in paths] == [0] * len(paths)
        association.release()
        return True

    def forget(self, study: str) -> None:
        self.stored = {name: entry for name, entry in self.stored.items() if entry.StudyInstanceUID != study}

    def results(self) -> list[Dataset]:
        return [entry for entry in self.stored.values() if entry.Manufacturer == "DataVector"]

    def modalities(self) -> list[str]:
        return sorted(result.Modality for result in self.results())

    def scored_images(self) -> list[set[str]]:
        """Return the image UIDs that each structured report with scores references."""
        reports = [result for result in self.results() if attribute_values(result, "NumericValue")]
        return [set(attribute_values(report, "ReferencedSOPInstanceUID")) - predecessors(report) for report in reports]


def predecessors(report: Dataset) -> set[str]:
    """The UIDs of the reports that a report replaces."""
    studies = report.get("PredecessorDocumentsSequence", ())
    return {uid for study in studies for uid in attribute_values(study, "ReferencedSOPInstanceUID")}


def attribute_values(dataset: Dataset, keyword: str) -> list[str]:
    """The values of an attribute at any depth."""
    return [str(element.value) for element in dataset.iterall() if element.keyword == keyword]


def instance_uids(paths: Sequence[Path]) -> set[str]:
    return {dcmread(path).SOPInstanceUID for path in paths}


def associate(settings: ArchiveSettings, *contexts: tuple[str, Sequence[str]]) -> Association:
    """Open an association with the listener. By default it proposes uncompressed CT images."""
    entity = AE("PACS")
    for sop_class, syntaxes in contexts or [(CTImageStorage, [ExplicitVRLittleEndian])]:
        entity.add_requested_context(sop_class, syntaxes)
    return entity.associate("127.0.0.1", int(settings.listen.rpartition(":")[2]), ae_title=settings.ae_title)


@asynccontextmanager
async def running_listener(
    settings: ArchiveSettings, release: Path, models: ModelPool | None = None
) -> AsyncIterator[ModelPool]:
    """Run a DICOM listener with a model, as `datavector serve` does."""
    models = models or ModelPool()
    models.activate(ServedModel("brain", release, Model.open(release, None)))
    task = asyncio.create_task(run_listener(settings, models))
    await asyncio.sleep(0)
    try:
        yield models
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 50
    while not condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0.05)


def spooled_files(settings: ArchiveSettings) -> list[Path]:
    folders = os.walk(settings.spool_dir)  # unlike rglob, tolerates a folder that is being removed
    return [Path(folder, name) for folder, _, names in folders for name in names if name.endswith(".dcm")]


def expire_quiet_period(settings: ArchiveSettings) -> None:
    """Backdate all spooled studies, so that they count as complete."""
    for study in (settings.spool_dir / "waiting").iterdir():
        with suppress(FileNotFoundError):
            os.utime(study, (0, 0))


async def settle(settings: ArchiveSettings) -> None:
    """Expire the quiet period until the listener has processed every study."""
    await wait_until(lambda: expire_quiet_period(settings) or not spooled_files(settings))


async def deliver(pacs: Pacs, settings: ArchiveSettings, *batches: Sequence[Path]) -> None:
    """Send each batch of files once the listener has finished with the one before."""
    for paths in batches:
        assert await asyncio.to_thread(pacs.send, settings, paths)
        await settle(settings)


def revoke_results(settings: ArchiveSettings, version: str) -> list[str]:
    messages = list[str]()
    try:
        for entry in revoke(settings, version):
            messages.append(entry)
    except TryAgain as error:
        messages.append(error.message)
    return messages
