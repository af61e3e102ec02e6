"""A study that is corrected under its old UIDs gets one new result, which names those that it replaces."""

import asyncio
import json
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from pydicom import Dataset, dcmread
from pydicom.uid import CTImageStorage, RLELossless

from datavector.apps.pacs.listener import CORRECTED_PART
from tests.datavector.apps.pacs.pacs import Pacs, attribute_values, deliver, predecessors, running_listener
from tests.datavector.apps.pacs.test_delivery import respond

CORRECTIONS = {
    "pixels": {"PixelData": bytes(range(200)) * 10},
    "greys": {"PhotometricInterpretation": "MONOCHROME1"},
    "window": {"WindowCenter": 100, "WindowWidth": 50},
    "patient": {"PatientID": "P8"},
    "issuer": {"IssuerOfPatientID": "south"},
}


@pytest.fixture(autouse=True)
def _open_pacs(pacs) -> None:
    pacs.open()


def edited(paths: Sequence[Path], **attributes: object) -> list[Path]:
    copies = [path.with_suffix(".edited") for path in paths]
    for path, copy in zip(paths, copies, strict=True):
        image = dcmread(path)
        image.update(attributes)
        image.save_as(copy)
    return copies


def reports(pacs: Pacs) -> list[Dataset]:
    return [result for result in pacs.results() if result.Modality == "SR"]


@pytest.mark.parametrize("correction", CORRECTIONS.values(), ids=CORRECTIONS)
async def test_corrected_study_gets_one_new_result(pacs, listener_settings, release, write_study, correction):
    paths = write_study()
    corrected = edited(paths, **correction)
    for batch in (paths, corrected, corrected):
        async with running_listener(listener_settings, release):
            await deliver(pacs, listener_settings, batch)
    assert len(pacs.attempts) == 4
    old_page, old_report, page, report = pacs.results()
    assert (predecessors(old_report), predecessors(report)) == (set(), {old_report.SOPInstanceUID})
    assert page.ImageComments.removeprefix("This replaces the result of ").rstrip(".") in old_page.SeriesDescription
    assert page.PatientID == report.PatientID == correction.get("PatientID", "P7")


async def test_undone_correction_gets_a_result_too(pacs, listener_settings, release, write_study, tmp_path):
    paths = write_study()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths, edited(paths, **CORRECTIONS["pixels"]), paths)
    first, second, third = (attribute_values(report, "NumericValue") for report in reports(pacs))
    assert first == third != second
    if shutil.which("dciodvfy"):
        reports(pacs)[-1].save_as(tmp_path / "report.dcm", enforce_file_format=True)
        validator = await asyncio.to_thread(subprocess.run, ["dciodvfy", tmp_path / "report.dcm"], capture_output=True)
        assert b"Error" not in validator.stderr


async def test_study_without_a_misfiled_image_gets_a_new_result(pacs, listener_settings, release, write_study):
    paths = write_study()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths[:-1], paths)
        (inventory,) = (listener_settings.spool_dir / "received").iterdir()
        inventory.unlink()  # as the log advises after a deletion
        await deliver(pacs, listener_settings, paths[:-1], paths[:-1])
    _, with_misfiled_image, last = reports(pacs)
    assert with_misfiled_image.SOPInstanceUID in predecessors(last)


async def test_compressed_or_respelled_study_is_no_correction(pacs, listener_settings, release, write_study):
    paths = write_study()
    copies = edited(paths, PatientName="Mueller^Joerg", StudyDescription="Chest")
    for path in copies:
        image = dcmread(path)
        image.compress(RLELossless, generate_instance_uid=False)
        image.save_as(path)
    pacs.entity.add_requested_context(CTImageStorage, RLELossless)
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths, copies)
    assert len(pacs.attempts) == 2


async def test_corrected_image_alone_voids_the_result_despite_a_busy_pacs(
    pacs, listener_settings, release, write_study
):
    paths = write_study()
    corrected = edited(paths[:1], **CORRECTIONS["pixels"])
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths)
        pacs.status = respond("SR", 0xA700, times=1)
        await deliver(pacs, listener_settings, corrected, corrected, corrected + paths[1:])
    first, notice, _ = reports(pacs)
    assert CORRECTED_PART in attribute_values(notice, "CodeMeaning")
    assert predecessors(notice) == {first.SOPInstanceUID}
    assert (len(pacs.scored_images()), len(pacs.results())) == (2, 6)


async def test_study_with_one_result_gets_another_once_its_inventory_is_removed(
    pacs, listener_settings, release, write_study
):
    paths = write_study()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths)
        (inventory,) = (listener_settings.spool_dir / "received").iterdir()
        inventory.unlink()
        moved = edited(paths, PatientID="another")
        for _ in range(2):
            await deliver(pacs, listener_settings, moved)
    assert [report.PatientID == "another" for report in reports(pacs)] == [False, True]


async def test_study_of_an_older_release_gets_no_duplicate(pacs, listener_settings, release, write_study):
    paths = write_study()
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths)
        (path,) = (listener_settings.spool_dir / "received").iterdir()
        inventory = json.loads(path.read_text())
        del inventory["content"]
        path.write_text(json.dumps(inventory))
        await deliver(pacs, listener_settings, paths)
        assert len(pacs.attempts) == 2
        await deliver(pacs, listener_settings, edited(paths, **CORRECTIONS["pixels"]))
    assert len(reports(pacs)) == 2
