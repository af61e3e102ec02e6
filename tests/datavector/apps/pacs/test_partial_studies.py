"""A partial study is never scored as if it were complete, and a "no result" outcome can be superseded."""

import asyncio
from pathlib import Path

import pytest
from pydicom import dcmread
from pydicom.uid import EnhancedSRStorage, SecondaryCaptureImageStorage

from datavector.apps.pacs.study_spool import ResultLog, ResultRecord, digest, open_spool
from datavector.labels import Classes
from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.datavector.apps.pacs.pacs import (
    associate,
    attribute_values,
    deliver,
    instance_uids,
    running_listener,
    settle,
)
from tests.datavector.release.samples import CLASSES, release_of

ORIENTATIONS = [1, 0, 0, 0, 1, 0], [1, 0, 0, 0, 0, -1], [0, 1, 0, 0, 0, -1]


@pytest.fixture(autouse=True)
def _open_pacs(pacs) -> None:
    pacs.open()


def copy_to_series(path: Path, name: str, number: int = 1, **attributes: object) -> Path:
    """A copy of an image as an instance of another series."""
    image = dcmread(path)
    series = f"{image.StudyInstanceUID}.{sum(name.encode())}"
    image.update({"SeriesInstanceUID": series, "SOPInstanceUID": f"{series}.{number}", **attributes})
    image.file_meta.MediaStorageSOPInstanceUID = image.SOPInstanceUID
    image.file_meta.MediaStorageSOPClassUID = image.SOPClassUID
    image.save_as(copy := path.with_name(f"{name}{number}.dcm"))
    return copy


def truncated_copy(path: Path) -> Path:
    image = dcmread(path)
    image.PixelData = image.PixelData[:100]
    image.save_as(copy := path.with_suffix(".cut"))
    return copy


@pytest.mark.parametrize(
    "late",
    [[slice(2, 5)], [slice(4, 5), slice(2, 4)], [slice(1, 5)], [slice(2, 5), slice(2, 5)], [slice(0, 1)]],
    ids=["more than the first", "in reverse", "overlapping", "twice", "a part again"],
)
async def test_late_images_get_no_score_until_whole_study_is_resent(
    pacs, listener_settings, release, write_study: WriteStudy, late
):
    paths = write_study(image_count=5)
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths[:2], *(paths[part] for part in late))
        assert pacs.scored_images() == [instance_uids(paths[:2])]
        await deliver(pacs, listener_settings, paths)
    assert pacs.scored_images() == [instance_uids(paths[:2]), instance_uids(paths)]


async def test_late_images_get_unscored_result_after_restart_with_other_model(
    pacs, listener_settings, release, write_study: WriteStudy, tmp_path
):
    paths = write_study(image_count=4)
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths[:2])
    async with running_listener(listener_settings, release_of(tmp_path / "single", Classes(CLASSES))):
        await deliver(pacs, listener_settings, paths[2:])
    assert len(pacs.scored_images()) == 1
    assert pacs.modalities() == ["OT", "OT", "SR", "SR"]


async def test_late_images_get_no_score_for_study_logged_by_version_0_13(
    pacs, listener_settings, release, write_study: WriteStudy
):
    paths = write_study(image_count=4)
    names = sorted(f"{digest([uid])}.dcm" for uid in instance_uids(paths[:2]))
    request_digest = digest([digest(["1.2.3"]), *names])
    listener_settings.spool_dir.mkdir()
    (listener_settings.spool_dir / ".datavector-archive").touch()
    ResultLog(listener_settings.spool_dir).add(
        ResultRecord("2026-01-01T00:00:00+00:00", "old", "1.2.3", request_digest, [["1", "2", "3"]], "sent")
    )
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, paths[2:], paths[2:])
        assert pacs.scored_images() == []
        await deliver(pacs, listener_settings, paths)
    assert pacs.scored_images() == [instance_uids(paths)]


@pytest.mark.parametrize("kind", ["image type", "three planes", "description", "screen capture"])
async def test_localizers_and_screen_captures_get_no_score_before_or_after_study(
    pacs, listener_settings, release, write_study: WriteStudy, kind: str
):
    paths = write_study(Modality="MR")
    attributes = {
        "image type": [{"ImageType": ["ORIGINAL", "PRIMARY", "LOCALIZER"]}],
        "three planes": [{"ImagePositionPatient": [0, 0, 0], "ImageOrientationPatient": axes} for axes in ORIENTATIONS],
        "description": [{"SeriesDescription": "AAHead_Scout"}],
        "screen capture": [{"SOPClassUID": SecondaryCaptureImageStorage, "ImageType": ["DERIVED", "", "SCREEN SAVE"]}],
    }[kind]
    extras = [copy_to_series(paths[0], "extra", number, **elements) for number, elements in enumerate(attributes)]
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, extras, paths, extras)
    assert pacs.scored_images() == [instance_uids(paths)]
    assert pacs.modalities() == ["OT", "SR"]


async def test_unmarked_localizer_sent_first_does_not_block_scoring(
    pacs, listener_settings, release, write_study: WriteStudy
):
    template = write_study(Modality="MR")[0]
    geometries = [(0, ORIENTATIONS[1]), *((5 * index, ORIENTATIONS[0]) for index in range(4))]
    localizer, *slices = (
        copy_to_series(template, "series", number, ImagePositionPatient=[0, 0, height], ImageOrientationPatient=axes)
        for number, (height, axes) in enumerate(geometries)
    )
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, [localizer], [localizer, *slices])
    assert pacs.scored_images()[-1] == instance_uids(slices)


async def test_photographs_stored_as_secondary_captures_are_scored(
    pacs, listener_settings, release, write_study: WriteStudy
):
    photo = copy_to_series(write_study()[0], "photo", SOPClassUID=SecondaryCaptureImageStorage, Modality="OT")
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, [photo])
    assert pacs.scored_images() == [instance_uids([photo])]


async def test_configured_series_is_scored_regardless_of_arrival_order(
    pacs, listener_settings, release, write_study: WriteStudy
):
    wanted = write_study(SeriesDescription="T1")
    before, after = ([copy_to_series(wanted[0], name, SeriesDescription=name)] for name in ("T2", "DWI"))
    async with running_listener(listener_settings.model_copy(update={"series": "t1"}), release):
        await deliver(pacs, listener_settings, before, wanted)
        result_count = len(pacs.results())
        await deliver(pacs, listener_settings, after)
    assert pacs.scored_images() == [instance_uids(wanted)]
    assert len(pacs.results()) == result_count


def send_and_abort(settings, paths: list[Path]) -> None:
    association = associate(settings)
    for path in paths:
        assert association.send_c_store(dcmread(path)).Status == 0
    association.abort()


async def test_aborted_transfer_gets_no_score_until_study_is_resent(
    pacs, listener_settings, release, write_study: WriteStudy
):
    paths = write_study()
    async with running_listener(listener_settings, release):
        await asyncio.to_thread(send_and_abort, listener_settings, paths[:2])
        await settle(listener_settings)
        assert (pacs.scored_images(), pacs.modalities()) == ([], ["OT", "SR"])
        await deliver(pacs, listener_settings, paths)
    assert pacs.scored_images() == [instance_uids(paths)]


async def test_resumed_transfer_is_scored_as_whole_study(pacs, listener_settings, release, write_study: WriteStudy):
    paths = write_study()
    async with running_listener(listener_settings, release):
        await asyncio.to_thread(send_and_abort, listener_settings, paths[:2])
        await deliver(pacs, listener_settings, paths[2:])
    assert pacs.scored_images() == [instance_uids(paths)]


@pytest.mark.parametrize("kind", ["report", "other series", "rest of the series"])
async def test_aborted_transfer_is_resumed_only_by_interrupted_series(
    pacs, listener_settings, release, write_study: WriteStudy, kind: str
):
    paths = write_study(image_count=4)
    localizer = copy_to_series(paths[0], "localizer", ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"])
    report = dcmread(report_path := copy_to_series(paths[0], "report", SOPClassUID=EnhancedSRStorage, Modality="SR"))
    del report[0x00280000:]
    report.save_as(report_path)
    later = {"report": report_path, "other series": localizer, "rest of the series": paths[3]}[kind]
    async with running_listener(listener_settings, release):
        await asyncio.to_thread(send_and_abort, listener_settings, [localizer, *paths[:3]])
        await deliver(pacs, listener_settings, [later])
    assert pacs.modalities() == ["OT", "SR"]
    assert pacs.scored_images() == ([instance_uids(paths)] if later in paths else [])


async def test_aborted_transfer_is_scored_when_require_release_is_false(
    pacs, listener_settings, release, write_study: WriteStudy
):
    async with running_listener(listener_settings.model_copy(update={"require_release": False}), release):
        await asyncio.to_thread(send_and_abort, listener_settings, paths := write_study())
        await settle(listener_settings)
    assert pacs.scored_images() == [instance_uids(paths)]


async def test_transfer_interrupted_by_restart_gets_no_score(pacs, listener_settings, release, write_study: WriteStudy):
    with open_spool(listener_settings.spool_dir) as studies:
        studies.add_file(write_study()[0], object())
    async with running_listener(listener_settings, release):
        await settle(listener_settings)
    assert (pacs.scored_images(), pacs.modalities()) == ([], ["OT", "SR"])


async def test_study_gets_no_score_when_disk_is_full_for_one_file(
    pacs, listener_settings, release, write_study: WriteStudy, monkeypatch
):
    paths = write_study()
    rename = Path.rename

    def rename_unless_second(path: Path, target: Path) -> Path:
        if target.stem == digest([*instance_uids(paths[1:2])]):
            raise OSError(28, "No space left on device")
        return rename(path, target)

    def send() -> list[int]:
        association = associate(listener_settings)
        statuses = [association.send_c_store(dcmread(path)).Status for path in paths]
        association.release()
        return statuses

    monkeypatch.setattr(Path, "rename", rename_unless_second)
    async with running_listener(listener_settings, release):
        assert await asyncio.to_thread(send) == [0, 0xA700, 0]
        await settle(listener_settings)
    assert pacs.scored_images() == []


async def test_gap_in_instance_numbers_is_flagged_as_partial_study(
    pacs, listener_settings, release, write_study: WriteStudy
):
    with_gap = write_study("1.2.3", 5, Modality="CT")
    complete = write_study("1.2.4", 5, Modality="CT")
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, with_gap[:2] + with_gap[3:], complete)
    reports = [result for result in pacs.results() if result.Modality == "SR"]
    assert ["Partial study" in attribute_values(report, "CodeMeaning") for report in reports] == [True, False]


async def test_study_with_corrupt_image_is_rescored_once_intact(
    pacs, listener_settings, release, write_study: WriteStudy
):
    paths = write_study()
    damaged = [*paths[:2], truncated_copy(paths[2])]
    async with running_listener(listener_settings, release):
        await deliver(pacs, listener_settings, damaged, damaged, paths, paths, damaged)
    assert pacs.scored_images() == [instance_uids(paths[:2]), instance_uids(paths)]
    reports = [result for result in pacs.results() if result.Modality == "SR"]
    assert ["Partial study" in attribute_values(report, "CodeMeaning") for report in reports] == [True, False]


async def test_unscored_result_is_sent_once_and_corrected_study_is_scored(
    pacs, listener_settings, release, write_study: WriteStudy
):
    async with running_listener(listener_settings, release):
        for _ in range(2):
            await deliver(
                pacs,
                listener_settings,
                [write_study()[0], copy_to_series(write_study()[0], "second", PatientID="other")],
            )
        assert pacs.modalities() == ["OT", "SR"]
        await deliver(
            pacs, listener_settings, corrected := [write_study()[0], copy_to_series(write_study()[0], "second")]
        )
    assert pacs.scored_images() == [instance_uids(corrected)]


async def test_unscored_study_is_scored_after_series_setting_is_corrected(
    pacs, listener_settings, release, write_study: WriteStudy
):
    paths = write_study(SeriesDescription="T1")
    for series in ("T 1", "T1"):
        async with running_listener(listener_settings.model_copy(update={"series": series}), release):
            await deliver(pacs, listener_settings, paths)
    assert pacs.scored_images() == [instance_uids(paths)]
