"""Results reach a PACS that refuses some objects, and are retried only while that may help (PS3.4 B.2.3, PS3.7 C)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta

import pytest
from pydicom import Dataset
from pydicom.uid import SecondaryCaptureImageStorage

from datavector.pacs import listener as node
from datavector.pacs.study_spool import ResultLog
from tests.datavector.pacs.conftest import Scan
from tests.datavector.pacs.pacs import deliver, mark, running, values

pytestmark = pytest.mark.slow

ABORT = None


def respond(modality: str, status: int | None, times: int = 1000) -> Callable[[Dataset], int | None]:
    """Answer the first objects of a modality with a status, and store all others."""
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
async def test_a_lasting_status_for_one_object_ends_the_study_with_the_other_stored(
    archive, listener, release, scan: Scan, modality, status, stored
):
    archive.status = respond(modality, status)
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, scan())
    assert archive.modalities() == stored
    assert len(archive.attempts) <= 3
    (line,) = ResultLog(listener.folder).latest_records()
    assert line.state == "sent"


@pytest.mark.parametrize(
    ("modality", "status"), [("OT", 0xA700), ("SR", 0xA7FF), ("SR", 0x0213), ("OT", 0x0110), ("OT", ABORT)]
)
async def test_a_passing_failure_is_retried_for_that_object_alone(
    archive, listener, release, scan: Scan, modality, status
):
    archive.status = respond(modality, status, times=3)
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, scan())
    assert archive.modalities() == ["OT", "SR"]
    assert len(archive.attempts) == 5
    assert len(ResultLog(listener.folder).path.read_text().splitlines()) == 2


async def test_a_pacs_that_stays_full_is_given_up(archive, listener, release, scan: Scan, monkeypatch):
    monkeypatch.setattr(node, "MAX_RETRY_DURATION", timedelta(0))
    archive.status = respond("SR", 0xA700)
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, scan())
    assert archive.modalities() == ["OT"]


@pytest.mark.parametrize(("refused", "state"), [({"OT"}, "sent"), ({"OT", "SR"}, "refused")])
async def test_a_refused_page_comes_with_the_next_transfer(archive, listener, release, scan: Scan, refused, state):
    archive.status = lambda dataset: 0x0124 if dataset.Modality in refused else 0
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, scan())
        assert [line.state for line in ResultLog(listener.folder).latest_records()] == [state]
        archive.status = lambda _: 0
        await deliver(archive, listener, scan())
    assert archive.modalities() == ["OT", "SR"]
    assert [len(line.objects) for line in ResultLog(listener.folder).latest_records()] == [2]


@pytest.mark.parametrize("status", [0x0110, ABORT])
async def test_a_page_that_was_given_up_stays_revocable_and_comes_with_the_next_transfer(
    archive, listener, release, scan: Scan, monkeypatch, status
):
    monkeypatch.setattr(node, "MAX_RETRY_DURATION", timedelta(0))
    archive.open()
    async with running(listener, release):
        for response, state, stored in (
            (respond("OT", status), "unconfirmed", ["SR"]),
            (lambda _: 0x0124, "unconfirmed", ["SR"]),
            (lambda _: 0, "sent", ["OT", "SR"]),
        ):
            archive.status = response
            await deliver(archive, listener, scan())
            (line,) = ResultLog(listener.folder).latest_records()
            assert (line.state, len(line.objects), archive.modalities()) == (state, 2, stored)


async def test_a_pacs_without_secondary_captures_gets_the_report(archive, listener, release, scan: Scan):
    archive.entity.remove_supported_context(SecondaryCaptureImageStorage)
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, scan())
    assert archive.modalities() == ["SR"]


async def answered_version(archive, listener, release, scan: Scan) -> str:
    archive.open()
    async with running(listener, release):
        await deliver(archive, listener, scan())
    return ResultLog(listener.folder).latest_records()[0].version


@pytest.mark.parametrize("status", [0x0122, 0xA772, 0xC000, ABORT])
async def test_the_revocation_page_arrives_although_the_rejection_note_is_refused(
    archive, listener, release, scan: Scan, status
):
    version = await answered_version(archive, listener, release, scan)
    archive.status = respond("KO", status)
    await asyncio.to_thread(mark, listener, version)
    assert archive.modalities() == ["OT", "OT", "SR"]
    assert [line.state for line in ResultLog(listener.folder).latest_records()] == ["revoked"]


@pytest.mark.parametrize(("modality", "status"), [("KO", 0xA700), ("OT", 0xA700), ("OT", 0xA900)])
async def test_a_revocation_that_is_repeated_adds_each_object_once(
    archive, listener, release, scan: Scan, modality, status
):
    version = await answered_version(archive, listener, release, scan)
    archive.status = respond(modality, status, times=1)
    for state in ("sent", "revoked"):
        await asyncio.to_thread(mark, listener, version)
        assert [line.state for line in ResultLog(listener.folder).latest_records()] == [state]
    assert archive.modalities() == ["KO", "OT", "OT", "SR"]


async def test_a_rejection_note_names_only_what_the_pacs_stored(archive, listener, release, scan: Scan):
    archive.status = respond("SR", 0xA900)
    version = await answered_version(archive, listener, release, scan)
    (page,) = archive.answers()
    await asyncio.to_thread(mark, listener, version)
    (note,) = (answer for answer in archive.answers() if answer.Modality == "KO")
    assert set(values(note, "ReferencedSOPInstanceUID")) == {page.SOPInstanceUID}
