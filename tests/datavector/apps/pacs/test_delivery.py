"""Results reach a PACS that refuses some objects, and are retried only while that may help (PS3.4 B.2.3, PS3.7 C)."""

import asyncio
from collections.abc import Callable
from datetime import timedelta

import pytest
from pydicom import Dataset
from pydicom.uid import SecondaryCaptureImageStorage

from datavector.apps.pacs import listener as listener_module
from datavector.apps.pacs.study_spool import ResultLog
from datavector.apps.serving.prediction_metrics import PredictionMetrics
from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.datavector.apps.pacs.pacs import attribute_values, deliver, revoke_results, running_listener
from tests.datavector.apps.serving.test_prediction_metrics import total

ABORT = None


def respond(modality: str, status: int | None, times: int = 1000) -> Callable[[Dataset], int | None]:
    """Return a handler that responds to the first objects of a modality with `status`, and stores all others."""
    statuses = iter([status] * times)
    return lambda dataset: next(statuses, 0) if dataset.Modality == modality else 0


@pytest.mark.parametrize(
    ("modality", "status", "stored"),
    [
        *(("SR", status, ["OT"]) for status in (0x0110, 0x0124, 0xA900, 0xC123, ABORT)),
        *(("OT", status, ["SR"]) for status in (0x0122, 0xA778, 0xC000)),
        *(("OT", status, ["OT", "SR"]) for status in (0x0001, 0x0107, 0x0111, 0x0116, 0xB007)),
    ],
)
async def test_final_store_status_for_one_object_does_not_block_the_other(
    pacs, listener_settings, release, write_study: WriteStudy, modality, status, stored
):
    pacs.status = respond(modality, status)
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, write_study())
    assert pacs.modalities() == stored
    assert len(pacs.attempts) <= 3
    (record,) = ResultLog(listener_settings.spool_dir).latest_records()
    assert record.state == "sent"


@pytest.mark.parametrize(
    ("modality", "status"), [("OT", 0xA700), ("SR", 0xA7FF), ("SR", 0x0213), ("OT", 0x0110), ("OT", ABORT)]
)
async def test_transient_store_failure_retries_only_failed_object(
    pacs, listener_settings, release, write_study: WriteStudy, modality, status
):
    pacs.status = respond(modality, status, times=3)
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, write_study())
    assert pacs.modalities() == ["OT", "SR"]
    assert len(pacs.attempts) == 5
    assert len(ResultLog(listener_settings.spool_dir).path.read_text().splitlines()) == 2


async def test_retries_stop_after_max_duration_when_pacs_stays_full(
    pacs, listener_settings, release, write_study: WriteStudy, monkeypatch
):
    monkeypatch.setattr(listener_module, "MAX_RETRY_DURATION", timedelta(0))
    pacs.status = respond("SR", 0xA700)
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, write_study())
    assert pacs.modalities() == ["OT"]


@pytest.mark.parametrize(("refused", "state"), [({"OT"}, "sent"), ({"OT", "SR"}, "refused")])
async def test_refused_result_objects_are_resent_with_next_transfer(
    pacs, listener_settings, release, write_study: WriteStudy, refused, state
):
    pacs.status = lambda dataset: 0x0124 if dataset.Modality in refused else 0
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, write_study())
        assert [record.state for record in ResultLog(listener_settings.spool_dir).latest_records()] == [state]
        pacs.status = lambda _: 0
        await deliver(pacs, listener_settings, write_study())
    assert pacs.modalities() == ["OT", "SR"]
    assert [len(record.objects) for record in ResultLog(listener_settings.spool_dir).latest_records()] == [2]


@pytest.mark.parametrize("status", [0x0110, ABORT])
async def test_unconfirmed_page_stays_in_result_log_and_is_resent_with_next_transfer(
    pacs, listener_settings, release, write_study: WriteStudy, monkeypatch, status
):
    monkeypatch.setattr(listener_module, "MAX_RETRY_DURATION", timedelta(0))
    pacs.open()
    async with running_listener(listener_settings, release):
        for response, state, stored in (
            (respond("OT", status), "unconfirmed", ["SR"]),
            (lambda _: 0x0124, "unconfirmed", ["SR"]),
            (lambda _: 0, "sent", ["OT", "SR"]),
        ):
            pacs.status = response
            await deliver(pacs, listener_settings, write_study())
            (record,) = ResultLog(listener_settings.spool_dir).latest_records()
            assert (record.state, len(record.objects), pacs.modalities()) == (state, 2, stored)


async def test_pacs_without_secondary_capture_support_receives_only_report(
    pacs, listener_settings, release, write_study: WriteStudy
):
    pacs.entity.remove_supported_context(SecondaryCaptureImageStorage)
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, write_study())
    assert pacs.modalities() == ["SR"]


async def deliver_and_get_version(pacs, listener_settings, release, write_study: WriteStudy) -> str:
    pacs.open()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, write_study())
    return ResultLog(listener_settings.spool_dir).latest_records()[0].version


@pytest.mark.parametrize("status", [0x0122, 0xA772, 0xC000, ABORT])
async def test_revocation_page_is_stored_even_if_rejection_note_is_refused(
    pacs, listener_settings, release, write_study: WriteStudy, status
):
    version = await deliver_and_get_version(pacs, listener_settings, release, write_study)
    pacs.status = respond("KO", status)
    await asyncio.to_thread(revoke_results, listener_settings, version)
    assert pacs.modalities() == ["OT", "OT", "SR"]
    assert [record.state for record in ResultLog(listener_settings.spool_dir).latest_records()] == ["revoked"]


@pytest.mark.parametrize(("modality", "status"), [("KO", 0xA700), ("OT", 0xA700), ("OT", 0xA900)])
async def test_retried_revocation_stores_each_object_once(
    pacs, listener_settings, release, write_study: WriteStudy, modality, status
):
    version = await deliver_and_get_version(pacs, listener_settings, release, write_study)
    pacs.status = respond(modality, status, times=1)
    for state in ("sent", "revoked"):
        await asyncio.to_thread(revoke_results, listener_settings, version)
        assert [record.state for record in ResultLog(listener_settings.spool_dir).latest_records()] == [state]
    assert pacs.modalities() == ["KO", "OT", "OT", "SR"]


async def test_rejection_note_references_only_objects_that_pacs_stored(
    pacs, listener_settings, release, write_study: WriteStudy
):
    pacs.status = respond("SR", 0xA900)
    version = await deliver_and_get_version(pacs, listener_settings, release, write_study)
    (page,) = pacs.results()
    await asyncio.to_thread(revoke_results, listener_settings, version)
    (note,) = (result for result in pacs.results() if result.Modality == "KO")
    assert set(attribute_values(note, "ReferencedSOPInstanceUID")) == {page.SOPInstanceUID}


async def test_metrics_count_each_study_once(
    pacs, listener_settings, tiny_release, write_study: WriteStudy, monkeypatch
):
    metrics = PredictionMetrics()
    monkeypatch.setattr("datavector.apps.serving.model_pool.PREDICTIONS", metrics)
    monkeypatch.setattr("datavector.apps.serving.prediction_metrics.REQUESTS_PER_STEP", 1)
    pacs.status = respond("OT", 0xA700, times=1)
    pacs.open()
    *paths, late = write_study()
    async with running_listener(listener_settings, tiny_release):
        await deliver(pacs, listener_settings, paths, paths, [late])
    assert [total(metrics.collect(), route="pacs", status=status) for status in ("classified", "failed")] == [1, 1]
