"""The DICOM listener: each study gets one result despite interruptions, and no images stay on disk."""

import asyncio
import socket
import ssl
from pathlib import Path

import pytest
from pydicom import dcmread
from pydicom.uid import EnhancedSRStorage

from datavector.apps.pacs import dimse
from datavector.apps.pacs import listener as listener_module
from datavector.apps.pacs.predictions import StudyPrediction
from datavector.apps.pacs.revoke import revoke
from datavector.apps.pacs.settings import ArchiveSettings, Tls
from datavector.apps.pacs.study_spool import ResultLog, ResultRecord, open_spool
from datavector.apps.serving.model_pool import ModelPool, ServedModel
from datavector.errors import UsageError
from datavector.labels import Classes
from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.datavector.apps.pacs.pacs import (
    PRIVATE_SOP_CLASS,
    expire_quiet_period,
    revoke_results,
    running_listener,
    spooled_files,
    wait_until,
)
from tests.datavector.release.samples import CLASSES, release_of


async def test_resent_study_gets_one_result_and_spool_is_emptied(pacs, settings, release, write_study: WriteStudy):
    pacs.open()
    async with running_listener(settings, release):
        paths = write_study()
        for _ in range(2):
            assert await asyncio.to_thread(pacs.send, settings, paths)
            await wait_until(lambda: len(pacs.results()) == 2 and not spooled_files(settings))
            mask = dcmread(paths[0])  # a segmentation that another program added later
            mask.Modality, mask.SOPInstanceUID = "SEG", "1.2.3.1.9"
            mask.file_meta.MediaStorageSOPInstanceUID = "1.2.3.1.9"
            mask.save_as(settings.spool_dir.parent / "mask.dcm", enforce_file_format=True)
            paths.append(settings.spool_dir.parent / "mask.dcm")
        forwarded = settings.spool_dir.parent / "back.dcm"  # a PACS forwards new objects of a study, including results
        pacs.results()[0].save_as(forwarded, enforce_file_format=True)
        assert await asyncio.to_thread(pacs.send, settings, [forwarded])
        assert spooled_files(settings) == []
    assert {dataset.StudyInstanceUID for dataset in pacs.results()} == {"1.2.3"}
    assert [record.state for record in ResultLog(settings.spool_dir).latest_records()] == ["sent"]


async def test_result_delivery_is_retried_until_pacs_is_reachable(
    pacs, settings, release, write_study: WriteStudy, monkeypatch, caplog
):
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.1)
    async with running_listener(settings, release):
        await asyncio.to_thread(pacs.send, settings, write_study())
        await wait_until(lambda: "will be retried: PACS at" in caplog.text)
        pacs.open()
        await wait_until(lambda: pacs.results() and not spooled_files(settings))


async def test_crash_before_logging_delivery_does_not_duplicate_result(
    pacs, settings, release, write_study: WriteStudy, monkeypatch
):
    def crash(*_: object) -> None:
        raise OSError("the power is gone")

    pacs.open()
    add = ResultLog.add
    monkeypatch.setattr(ResultLog, "add", lambda self, record: crash() if record.state == "sent" else add(self, record))
    async with running_listener(settings, release):
        await asyncio.to_thread(pacs.send, settings, write_study())
        await wait_until(lambda: len(pacs.results()) == 2)
    monkeypatch.undo()
    first_uids = {dataset.SOPInstanceUID for dataset in pacs.results()}
    async with running_listener(settings, release):
        await wait_until(lambda: not spooled_files(settings))
    assert {dataset.SOPInstanceUID for dataset in pacs.results()} == first_uids
    assert len(first_uids) == 2
    (record,) = ResultLog(settings.spool_dir).latest_records()
    assert record.state == "sent"
    assert {record.time[:16].replace("T", " ") in dataset.SeriesDescription for dataset in pacs.results()} == {True}


async def test_studies_stay_spooled_until_model_is_available(
    pacs, settings, release, write_study: WriteStudy, monkeypatch
):
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.1)
    pacs.open()
    async with running_listener(settings, release) as models:
        served = models.served["brain"]
        models.unload("brain", "was revoked")
        await asyncio.to_thread(pacs.send, settings, write_study())
        await asyncio.sleep(0.5)
        assert len(spooled_files(settings)) == 3
        models.activate(ServedModel("brain", served.folder, served.model))
        await wait_until(lambda: pacs.results() and not spooled_files(settings))


async def test_images_within_quiet_period_get_one_result(pacs, settings, release, write_study: WriteStudy):
    pacs.open()
    async with running_listener(settings.model_copy(update={"quiet_seconds": 3600.0}), release):
        first, *others = write_study(image_count=4)
        await asyncio.to_thread(pacs.send, settings, [first])
        await asyncio.to_thread(pacs.send, settings, others)
        await wait_until(lambda: expire_quiet_period(settings) or (pacs.results() and not spooled_files(settings)))
    assert len(ResultLog(settings.spool_dir).latest_records()) == 1


async def test_images_arriving_during_inference_are_included_in_single_result(
    pacs, settings, release, write_study: WriteStudy
):
    pacs.open()
    first, *others = write_study(image_count=4)

    class InterruptedPool(ModelPool):
        async def classify_study(self, study: Path, settings: ArchiveSettings) -> StudyPrediction:
            prediction = await super().classify_study(study, settings)
            if len(spooled_files(settings)) == 1:
                await asyncio.to_thread(pacs.send, settings, others)
            return prediction

    async with running_listener(settings, release, InterruptedPool()):
        await asyncio.to_thread(pacs.send, settings, [first])
        await wait_until(lambda: pacs.results() and not spooled_files(settings))
    assert [len(images) for images in pacs.scored_images()] == [4]


async def test_study_with_conflicting_patient_ids_still_gets_result_objects(
    pacs, settings, release, write_study: WriteStudy
):
    pacs.open()
    async with running_listener(settings, release):
        await asyncio.to_thread(pacs.send, settings, [*write_study(PatientID="A")[:1], *write_study(PatientID="B")[1:]])
        await wait_until(lambda: len(pacs.results()) == 2 and not spooled_files(settings))


async def test_corrupt_image_does_not_block_results_for_other_images(pacs, settings, tmp_path, write_study: WriteStudy):
    pacs.open()
    paths = write_study()
    damaged = dcmread(paths[1])
    damaged.PixelData = damaged.PixelData[:100]
    damaged.save_as(paths[1])
    async with running_listener(settings, release_of(tmp_path / "single", Classes(CLASSES))):
        await asyncio.to_thread(pacs.send, settings, paths)
        await wait_until(lambda: len(pacs.results()) == 2 and not spooled_files(settings))
    report = next(dataset for dataset in pacs.results() if dataset.Modality == "SR")
    assert (
        len(report.CurrentRequestedProcedureEvidenceSequence[0].ReferencedSeriesSequence[0].ReferencedSOPSequence) == 2
    )


async def test_private_sop_class_instance_does_not_block_study(pacs, settings, release, write_study: WriteStudy):
    pacs.open()
    private = dcmread(write_study()[0])
    private.SOPClassUID = private.file_meta.MediaStorageSOPClassUID = PRIVATE_SOP_CLASS
    private.SOPInstanceUID = private.file_meta.MediaStorageSOPInstanceUID = "1.2.3.1.9"
    private.save_as(settings.spool_dir.parent / "own.dcm", enforce_file_format=True)
    async with running_listener(settings, release):
        await asyncio.to_thread(pacs.send, settings, [settings.spool_dir.parent / "own.dcm", *write_study()])
        await wait_until(lambda: len(pacs.results()) == 2 and not spooled_files(settings))


async def test_pacs_without_structured_report_support_receives_only_page(
    pacs, settings, release, write_study: WriteStudy, monkeypatch
):
    pacs.entity.remove_supported_context(EnhancedSRStorage)
    pacs.open()
    async with running_listener(settings.model_copy(update={"quiet_seconds": 3600.0}), release):
        await asyncio.to_thread(pacs.send, settings, write_study())
        await wait_until(lambda: expire_quiet_period(settings) or (pacs.results() and not spooled_files(settings)))
    assert [dataset.Modality for dataset in pacs.results()] == ["OT"]


@pytest.mark.parametrize(("title", "senders"), [("OTHER", {"PACS": "127.0.0.1"}), ("PACS", {"PACS": "192.0.2.1"})])
async def test_sender_with_unknown_ae_title_or_address_is_rejected(
    pacs, settings, release, write_study: WriteStudy, title: str, senders: dict[str, str]
):
    async with running_listener(settings.model_copy(update={"senders": senders}), release):
        assert not await asyncio.to_thread(pacs.send, settings, write_study(), title)
    assert spooled_files(settings) == []


async def test_stalled_connection_times_out_and_frees_association_slot(
    pacs, settings, write_study: WriteStudy, monkeypatch
):
    monkeypatch.setattr(dimse, "TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(dimse, "MAX_ASSOCIATIONS", 1)
    with open_spool(settings.spool_dir) as studies:
        server = dimse.listen(settings, studies)
        with socket.create_connection(("127.0.0.1", int(settings.listen.rpartition(":")[2]))) as stalled:
            stalled.sendall(b"\x01\x00")
            await wait_until(lambda: server.active_associations)
            monkeypatch.setattr(dimse, "TIMEOUT_SECONDS", 60.0)
            await wait_until(lambda: pacs.send(settings, write_study()))
        server.ae.shutdown()


def test_spool_folder_cannot_be_shared_by_two_listeners(settings):
    with open_spool(settings.spool_dir), pytest.raises(UsageError, match="in use by another DICOM listener"):
        open_spool(settings.spool_dir).__enter__()


async def test_revocation_marks_each_result_in_pacs_once(pacs, settings, release, write_study: WriteStudy):
    pacs.open()
    async with running_listener(settings, release):
        for study in ("1.2.3", "1.2.4"):
            await asyncio.to_thread(pacs.send, settings, write_study(study))
        await wait_until(lambda: len(pacs.results()) == 4 and not spooled_files(settings))
    results = ResultLog(settings.spool_dir)
    (version,) = {record.version for record in results.latest_records()}
    results.add(
        ResultRecord("2026-01-01T00:00:00+00:00", version, "1.2.5", "", [["1.2", "1.3", "1.4"]])
    )  # a study that the PACS has since deleted
    written = {dataset.SOPInstanceUID for dataset in pacs.results()}
    messages = await asyncio.to_thread(revoke_results, settings, version)
    assert sorted(messages[:2]) == ["1.2.3 is marked", "1.2.4 is marked"]
    assert messages[2:] == [
        "1.2.5 is not marked: PACS has no study 1.2.5, or does not answer queries from DATAVECTOR",
        "1 of 3 results are not marked",
    ]
    assert await asyncio.to_thread(revoke_results, settings, version) == [messages[2], "1 of 1 results are not marked"]
    notes = [dataset for dataset in pacs.results() if dataset.Modality == "KO"]
    rejected = {
        item.ReferencedSOPInstanceUID
        for note in notes
        for study in note.CurrentRequestedProcedureEvidenceSequence
        for series in study.ReferencedSeriesSequence
        for item in series.ReferencedSOPSequence
    }
    assert rejected == written


async def test_listener_stops_scoring_with_revoked_model(pacs, settings, release, write_study: WriteStudy, caplog):
    pacs.open()
    async with running_listener(settings, release):
        await asyncio.to_thread(pacs.send, settings, write_study())
        await wait_until(lambda: pacs.results() and not spooled_files(settings))
        (record,) = ResultLog(settings.spool_dir).latest_records()
        await asyncio.to_thread(lambda: list(revoke(settings, record.version)))
        await asyncio.to_thread(pacs.send, settings, write_study("1.2.4"))
        await wait_until(lambda: f"the results of {record.version} were revoked" in caplog.text)
    assert len(spooled_files(settings)) == 3


async def test_studies_wait_while_the_hospital_rejects_the_model(
    pacs, listener_settings, release, write_study: WriteStudy, caplog
):
    pacs.open()
    async with running_listener(listener_settings, release) as models:
        models.rejection = "this hospital has rejected brain-1"
        assert await asyncio.to_thread(pacs.send, listener_settings, write_study())
        await wait_until(lambda: expire_quiet_period(listener_settings) or models.rejection in caplog.text)
        assert (len(spooled_files(listener_settings)), pacs.results()) == (3, [])
        models.rejection = ""
        await wait_until(lambda: len(pacs.results()) == 2)


def test_result_log_recovers_from_partially_written_line(tmp_path: Path):
    results = ResultLog(tmp_path)
    record = ResultRecord("2026-01-01T00:00:00+00:00", "brain-1", "1.2.3", "", [["1.2", "1.3", "1.4"]])
    results.path.write_text('{"format": "datavector-results/1", "time": "20')
    results.add(record)
    assert results.latest_records() == [record]


async def test_tls_listener_requires_client_certificate(
    pacs, settings, release, write_study: WriteStudy, tls_pair: tuple[Path, Path]
):
    certificate, key = tls_pair
    tls = settings.model_copy(update={"tls": Tls(certificate=certificate, key=key, ca=certificate)})
    contexts = []
    for purpose in (ssl.Purpose.CLIENT_AUTH, ssl.Purpose.SERVER_AUTH):
        context = ssl.create_default_context(purpose, cafile=certificate)
        context.load_cert_chain(certificate, key)
        contexts.append(context)
    pacs.open(contexts[0])
    async with running_listener(tls, release):
        assert not await asyncio.to_thread(pacs.send, settings, write_study())
        without_certificate = ssl.create_default_context(cafile=certificate)
        assert not await asyncio.to_thread(pacs.send, settings, write_study(), tls=without_certificate)
        assert await asyncio.to_thread(pacs.send, settings, write_study(), tls=contexts[1])
        await wait_until(lambda: len(pacs.results()) == 2 and not spooled_files(settings))
