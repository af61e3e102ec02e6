"""A node beside an archive: what comes is answered once, whatever ends in between, and nothing stays on the disk."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path

import pytest
from pydicom import dcmread
from pydicom.uid import EnhancedSRStorage

from datavector.errors import UsageError
from datavector.labels import Classes
from datavector.pacs import dimse as network
from datavector.pacs import listener as nodes
from datavector.pacs.predictions import StudyPrediction
from datavector.pacs.revoke import revoke
from datavector.pacs.settings import ArchiveSettings, Tls
from datavector.pacs.study_spool import ResultLog, ResultRecord, open_spool
from datavector.serving.model_pool import ModelPool, ServedModel
from tests.datavector.pacs.conftest import Scan
from tests.datavector.pacs.pacs import PRIVATE_SOP_CLASS, expire_quiet_period, mark, running, until, waiting
from tests.datavector.release.samples import CLASSES, release_of

pytestmark = pytest.mark.slow


async def test_a_study_gets_one_answer_however_often_it_is_sent_and_nothing_stays(
    archive, settings, release, scan: Scan
):
    archive.open()
    async with running(settings, release):
        paths = scan()
        for _ in range(2):
            assert await asyncio.to_thread(archive.send, settings, paths)
            await until(lambda: len(archive.answers()) == 2 and not waiting(settings))
            mask = dcmread(paths[0])  # of another program, which has come since
            mask.Modality, mask.SOPInstanceUID = "SEG", "1.2.3.1.9"
            mask.file_meta.MediaStorageSOPInstanceUID = "1.2.3.1.9"
            mask.save_as(settings.folder.parent / "mask.dcm", enforce_file_format=True)
            paths.append(settings.folder.parent / "mask.dcm")
        back = settings.folder.parent / "back.dcm"  # archives forward what is new in a study
        archive.answers()[0].save_as(back, enforce_file_format=True)
        assert await asyncio.to_thread(archive.send, settings, [back])
        assert waiting(settings) == []
    assert {each.StudyInstanceUID for each in archive.answers()} == {"1.2.3"}
    assert [line.state for line in ResultLog(settings.folder).latest_records()] == ["sent"]


async def test_an_answer_waits_for_an_archive_that_is_away(archive, settings, release, scan: Scan, monkeypatch, caplog):
    monkeypatch.setattr(nodes, "RETRY_SECONDS", 0.1)
    async with running(settings, release):
        await asyncio.to_thread(archive.send, settings, scan())
        await until(lambda: "will be retried: PACS at" in caplog.text)
        archive.open()
        await until(lambda: archive.answers() and not waiting(settings))


async def test_an_answer_that_was_on_its_way_comes_into_the_archive_once(
    archive, settings, release, scan: Scan, monkeypatch
):
    def end(*_: object) -> None:
        raise OSError("the power is gone")

    archive.open()
    add = ResultLog.add
    monkeypatch.setattr(ResultLog, "add", lambda self, line: end() if line.state == "sent" else add(self, line))
    async with running(settings, release):
        await asyncio.to_thread(archive.send, settings, scan())
        await until(lambda: len(archive.answers()) == 2)
    monkeypatch.undo()
    first = {each.SOPInstanceUID for each in archive.answers()}
    async with running(settings, release):
        await until(lambda: not waiting(settings))
    assert {each.SOPInstanceUID for each in archive.answers()} == first
    assert len(first) == 2
    (line,) = ResultLog(settings.folder).latest_records()
    assert line.state == "sent"
    assert {line.time[:16].replace("T", " ") in each.SeriesDescription for each in archive.answers()} == {True}


async def test_without_a_model_studies_wait(archive, settings, release, scan: Scan, monkeypatch):
    monkeypatch.setattr(nodes, "RETRY_SECONDS", 0.1)
    archive.open()
    async with running(settings, release) as models:
        served = models.served["brain"]
        models.unload("brain", "was revoked")
        await asyncio.to_thread(archive.send, settings, scan())
        await asyncio.sleep(0.5)
        assert len(waiting(settings)) == 3
        models.activate(ServedModel("brain", served.folder, served.model))
        await until(lambda: archive.answers() and not waiting(settings))


async def test_what_comes_late_is_answered_with_the_rest(archive, settings, release, scan: Scan):
    archive.open()
    async with running(settings.model_copy(update={"quiet_seconds": 3600.0}), release):
        first, *others = scan(pictures=4)
        await asyncio.to_thread(archive.send, settings, [first])
        await asyncio.to_thread(archive.send, settings, others)
        await until(lambda: expire_quiet_period(settings) or (archive.answers() and not waiting(settings)))
    assert len(ResultLog(settings.folder).latest_records()) == 1


async def test_what_comes_while_a_study_is_answered_is_part_of_the_only_answer(archive, settings, release, scan: Scan):
    archive.open()
    first, *others = scan(pictures=4)

    class Slow(ModelPool):
        async def classify_study(self, study: Path, settings: ArchiveSettings) -> StudyPrediction:
            found = await super().classify_study(study, settings)
            if len(waiting(settings)) == 1:
                await asyncio.to_thread(archive.send, settings, others)
            return found

    async with running(settings, release, Slow()):
        await asyncio.to_thread(archive.send, settings, [first])
        await until(lambda: archive.answers() and not waiting(settings))
    assert [len(images) for images in archive.scored()] == [4]


async def test_a_study_that_no_model_can_answer_is_told_why(archive, settings, release, scan: Scan):
    archive.open()
    async with running(settings, release):
        await asyncio.to_thread(archive.send, settings, [*scan(PatientID="A")[:1], *scan(PatientID="B")[1:]])
        await until(lambda: len(archive.answers()) == 2 and not waiting(settings))


async def test_a_damaged_picture_keeps_no_answer_about_the_others(archive, settings, tmp_path, scan: Scan):
    archive.open()
    paths = scan()
    damaged = dcmread(paths[1])
    damaged.PixelData = damaged.PixelData[:100]
    damaged.save_as(paths[1])
    async with running(settings, release_of(tmp_path / "single", Classes(CLASSES))):
        await asyncio.to_thread(archive.send, settings, paths)
        await until(lambda: len(archive.answers()) == 2 and not waiting(settings))
    report = next(each for each in archive.answers() if each.Modality == "SR")
    assert (
        len(report.CurrentRequestedProcedureEvidenceSequence[0].ReferencedSeriesSequence[0].ReferencedSOPSequence) == 2
    )


async def test_a_kind_that_no_standard_has_is_no_obstacle(archive, settings, release, scan: Scan):
    archive.open()
    own = dcmread(scan()[0])
    own.SOPClassUID = own.file_meta.MediaStorageSOPClassUID = PRIVATE_SOP_CLASS
    own.SOPInstanceUID = own.file_meta.MediaStorageSOPInstanceUID = "1.2.3.1.9"
    own.save_as(settings.folder.parent / "own.dcm", enforce_file_format=True)
    async with running(settings, release):
        await asyncio.to_thread(archive.send, settings, [settings.folder.parent / "own.dcm", *scan()])
        await until(lambda: len(archive.answers()) == 2 and not waiting(settings))


async def test_an_archive_without_reports_gets_the_page(archive, settings, release, scan: Scan, monkeypatch):
    archive.entity.remove_supported_context(EnhancedSRStorage)
    archive.open()
    async with running(settings.model_copy(update={"quiet_seconds": 3600.0}), release):
        await asyncio.to_thread(archive.send, settings, scan())
        await until(lambda: expire_quiet_period(settings) or (archive.answers() and not waiting(settings)))
    assert [each.Modality for each in archive.answers()] == ["OT"]


@pytest.mark.parametrize(("title", "senders"), [("OTHER", {"PACS": "127.0.0.1"}), ("PACS", {"PACS": "192.0.2.1"})])
async def test_nobody_else_may_send(archive, settings, release, scan: Scan, title: str, senders: dict[str, str]):
    async with running(settings.model_copy(update={"senders": senders}), release):
        assert not await asyncio.to_thread(archive.send, settings, scan(), title)
    assert waiting(settings) == []


async def test_a_sender_that_vanishes_in_the_middle_keeps_no_place(archive, settings, scan: Scan, monkeypatch):
    monkeypatch.setattr(network, "TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(network, "MAX_ASSOCIATIONS", 1)
    with open_spool(settings.folder) as studies:
        server = network.listen(settings, studies)
        with socket.create_connection(("127.0.0.1", int(settings.listen.rpartition(":")[2]))) as vanished:
            vanished.sendall(b"\x01\x00")
            await until(lambda: server.active_associations)
            monkeypatch.setattr(network, "TIMEOUT_SECONDS", 60.0)
            await until(lambda: archive.send(settings, scan()))
        server.ae.shutdown()


def test_a_folder_is_for_one_node(settings):
    with open_spool(settings.folder), pytest.raises(UsageError, match="in use by another DICOM listener"):
        open_spool(settings.folder).__enter__()


async def test_results_of_a_revoked_model_are_marked_once(archive, settings, release, scan: Scan):
    archive.open()
    async with running(settings, release):
        for study in ("1.2.3", "1.2.4"):
            await asyncio.to_thread(archive.send, settings, scan(study))
        await until(lambda: len(archive.answers()) == 4 and not waiting(settings))
    results = ResultLog(settings.folder)
    (version,) = {line.version for line in results.latest_records()}
    results.add(
        ResultRecord("2026-01-01T00:00:00+00:00", version, "1.2.5", "", [["1.2", "1.3", "1.4"]])
    )  # deleted since
    written = {each.SOPInstanceUID for each in archive.answers()}
    said = await asyncio.to_thread(mark, settings, version)
    assert sorted(said[:2]) == ["1.2.3 is marked", "1.2.4 is marked"]
    assert said[2:] == [
        "1.2.5 is not marked: PACS has no study 1.2.5, or does not answer queries from DATAVECTOR",
        "1 of 3 results are not marked",
    ]
    assert await asyncio.to_thread(mark, settings, version) == [said[2], "1 of 1 results are not marked"]
    notes = [each for each in archive.answers() if each.Modality == "KO"]
    rejected = {
        item.ReferencedSOPInstanceUID
        for note in notes
        for study in note.CurrentRequestedProcedureEvidenceSequence
        for series in study.ReferencedSeriesSequence
        for item in series.ReferencedSOPSequence
    }
    assert rejected == written


async def test_a_revoked_model_answers_no_more(archive, settings, release, scan: Scan, caplog):
    archive.open()
    async with running(settings, release):
        await asyncio.to_thread(archive.send, settings, scan())
        await until(lambda: archive.answers() and not waiting(settings))
        (line,) = ResultLog(settings.folder).latest_records()
        await asyncio.to_thread(lambda: list(revoke(settings, line.version)))
        await asyncio.to_thread(archive.send, settings, scan("1.2.4"))
        await until(lambda: f"the results of {line.version} were revoked" in caplog.text)
    assert len(waiting(settings)) == 3


def test_half_a_line_spoils_none_after_it(tmp_path: Path):
    results = ResultLog(tmp_path)
    line = ResultRecord("2026-01-01T00:00:00+00:00", "brain-1", "1.2.3", "", [["1.2", "1.3", "1.4"]])
    results.path.write_text('{"format": "datavector-results/1", "time": "20')
    results.add(line)
    assert results.latest_records() == [line]


async def test_tls_asks_both_sides_for_a_certificate(archive, settings, release, scan: Scan, pair: tuple[Path, Path]):
    certificate, key = pair
    tls = settings.model_copy(update={"tls": Tls(certificate=certificate, key=key, ca=certificate)})
    contexts = []
    for purpose in (ssl.Purpose.CLIENT_AUTH, ssl.Purpose.SERVER_AUTH):
        context = ssl.create_default_context(purpose, cafile=certificate)
        context.load_cert_chain(certificate, key)
        contexts.append(context)
    archive.open(contexts[0])
    async with running(tls, release):
        assert not await asyncio.to_thread(archive.send, settings, scan())
        anybody = ssl.create_default_context(cafile=certificate)
        assert not await asyncio.to_thread(archive.send, settings, scan(), tls=anybody)
        assert await asyncio.to_thread(archive.send, settings, scan(), tls=contexts[1])
        await until(lambda: len(archive.answers()) == 2 and not waiting(settings))
