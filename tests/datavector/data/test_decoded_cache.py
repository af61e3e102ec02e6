import os
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data import ImageDataset, ImageRecord, decoded_cache, parallel_decode
from datavector.data.parallel_decode import DECODE_BATCH_SIZE
from datavector.errors import DataError, DataErrorCode, ImagesChanged
from datavector.labels import Classes
from tests.files.damage import read_errors

CLASSES = Classes("ab")
INPUT = Input(16, (0.5,) * 3, (0.5,) * 3)
ROW_BYTES = 3 * 16 * 16
WriteImage = Callable[..., Path]


@pytest.fixture
def records(write_image: WriteImage) -> list[ImageRecord]:
    rng = np.random.default_rng(0)
    return [
        ImageRecord(
            write_image(f"{label}/{number}.png", rng.integers(0, 256, (20 + number, 31, 3), dtype=np.uint8)), (label,)
        )
        for label in CLASSES
        for number in range(10)
    ]


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:60])


def test_decode_preserves_record_order_and_labels(records: list[ImageRecord]) -> None:
    decoded = ImageDataset(records[::-1], CLASSES).decode(INPUT)
    assert decoded.images.shape == (20, 3, 16, 16)
    assert decoded.images.dtype == torch.uint8
    assert decoded.labels.tolist() == [1] * 10 + [0] * 10
    assert decoded.records == tuple(records[::-1])
    assert decoded.corrupt == ()
    assert len(decoded) == 20
    assert torch.equal(decoded.images, ImageDataset(records, CLASSES).decode(INPUT).images.flip(0))


def test_cache_stores_error_codes(records: list[ImageRecord], tmp_path: Path) -> None:
    records[3].path.write_bytes(b"")
    images = ImageDataset(records, CLASSES)
    (failure,) = images.decode(INPUT, cache=tmp_path / "cache").corrupt
    assert failure.code is DataErrorCode.EMPTY_FILE
    assert images.decode(INPUT, cache=tmp_path / "cache").corrupt == (failure,)


def test_corrupt_image_is_reported_and_skipped(records: list[ImageRecord]) -> None:
    intact = ImageDataset(records, CLASSES).decode(INPUT)
    truncate(records[3].path)
    decoded = ImageDataset(records, CLASSES).decode(INPUT)
    assert [failure.path for failure in decoded.corrupt] == [records[3].path]
    assert "cannot be decoded" in decoded.corrupt[0][1]
    assert decoded.records == tuple(records[:3] + records[4:])
    assert torch.equal(decoded.images, torch.cat([intact.images[:3], intact.images[4:]]))


@pytest.mark.parametrize("cached", [False, True])
def test_corrupt_fraction_above_max_corrupt_raises(records: list[ImageRecord], tmp_path: Path, cached: bool) -> None:
    for record in records[:5]:
        truncate(record.path)
    cache = tmp_path / "cache" if cached else None
    for _ in range(2):
        with pytest.raises(
            DataError, match=r"5 of 20 images cannot be decoded, more than 20%: image [0-9a-f]{8} .*; \.\.\."
        ):
            ImageDataset(records, CLASSES).decode(INPUT, cache=cache, max_corrupt=0.2)
    assert len(ImageDataset(records, CLASSES).decode(INPUT, cache=cache, max_corrupt=0.25)) == 15


def test_max_corrupt_of_1_allows_all_images_to_be_corrupt(records: list[ImageRecord], tmp_path: Path) -> None:
    for record in records:
        truncate(record.path)
    assert len(ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache", max_corrupt=1.0)) == 0


def test_empty_dataset_decodes_to_empty_tensor(tmp_path: Path) -> None:
    for cache in (None, tmp_path):
        assert ImageDataset([], CLASSES).decode(INPUT, cache=cache).images.shape == (0, 3, 16, 16)


def test_cache_matches_uncached_decode_and_is_reused(records: list[ImageRecord], tmp_path: Path) -> None:
    truncate(records[7].path)
    uncached = ImageDataset(records, CLASSES).decode(INPUT, max_corrupt=0.1)
    first = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache", max_corrupt=0.1)
    mtimes = {path: path.stat().st_mtime_ns for path in (tmp_path / "cache").iterdir()}
    steps: list[tuple[int, int]] = []
    second = ImageDataset(records, CLASSES).decode(
        INPUT, cache=tmp_path / "cache", max_corrupt=0.1, progress=lambda *step: steps.append(step)
    )
    assert steps == [(20, 20)]
    assert mtimes == {path: path.stat().st_mtime_ns for path in (tmp_path / "cache").iterdir()}
    for decoded in (first, second):
        assert torch.equal(decoded.images, uncached.images)
        assert (decoded.records, decoded.corrupt) == (uncached.records, uncached.corrupt)


def test_cache_files_have_mode_0600(records: list[ImageRecord], tmp_path: Path) -> None:
    ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache")
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "cache").iterdir()} == {0o600}


def for_training(records: list[ImageRecord]) -> ImageDataset:
    return ImageDataset([replace(record, split="train") for record in records], CLASSES).identified(INPUT)


@pytest.fixture
def decoder(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(parallel_decode, "read_pixels", Mock(wraps=parallel_decode.read_pixels))
    return parallel_decode.read_pixels


def test_cache_reports_required_bytes_and_unused_files(records: list[ImageRecord], tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    assert for_training(records).cache_requirements(INPUT, cache) == (20 * ROW_BYTES, 0)
    first, second = map(for_training, (records[:10], records[10:]))
    for subset in (first, second):
        subset.decode(INPUT, cache=cache)
    assert for_training(records).cache_requirements(INPUT, cache) == (0, 0)
    assert first.cache_requirements(INPUT, cache)[1] > 10 * ROW_BYTES
    first.prune_cache(INPUT, cache)
    assert sorted(path.suffix for path in cache.iterdir()) == [".json", ".pixels"]
    assert for_training(records).cache_requirements(INPUT, cache) == (10 * ROW_BYTES, 0)


def test_random_lists_of_images_decode_only_what_the_cache_lacks(records, tmp_path, decoder) -> None:
    truncate(records[0].path)
    rows = dict(zip(records[1:], ImageDataset(records, CLASSES).decode(INPUT).images.numpy(), strict=True))
    choose = random.Random(0)
    cache = tmp_path / "cache"
    cached = set()
    for _ in range(40):
        chosen = choose.choice((sorted, list))(choose.choices(records, k=choose.randint(1, 30)))
        if choose.random() < 0.7:
            for_training(chosen).prune_cache(INPUT, cache)
            cached &= {*chosen}
            stored = b"".join(map(Path.read_bytes, cache.glob("*.pixels")))
            assert {record for record, row in rows.items() if row.tobytes() in stored} == cached - {records[0]}
        decoder.reset_mock()
        decoded = for_training(chosen).decode(INPUT, cache=cache, max_corrupt=1)
        assert decoded.images.numpy().tobytes() == b"".join(
            rows[record].tobytes() for record in chosen if record in rows
        )
        assert {call.args[0][0][0] for call in decoder.call_args_list} <= {
            record.path for record in {records[0], *chosen} - (cached - {records[0]})
        }
        cached |= {*chosen}


def test_removal_needs_no_room_on_the_disk_but_another_order_does(records, tmp_path, decoder, monkeypatch) -> None:
    cache = tmp_path / "cache"
    expected = for_training(records).decode(INPUT, cache=cache).images[1:].clone()
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=0))
    for_training(records[1:]).prune_cache(INPUT, cache)
    assert torch.equal(for_training(records[1:]).decode(INPUT, cache=cache).images, expected)
    assert decoder.call_count == 20
    assert torch.equal(for_training(records[:0:-1]).decode(INPUT, cache=cache).images, expected.flip(0))
    assert (decoder.call_count, len([*cache.glob("*.pixels")])) == (39, 1)


def test_file_that_is_replaced_after_its_identification_is_not_decoded(records, tmp_path) -> None:
    images = for_training(records[:2])
    records[2].path.replace(records[0].path)
    with pytest.raises(ImagesChanged):
        images.decode(INPUT, cache=tmp_path / "cache")


def test_changed_file_or_input_size_invalidates_cache(
    records: list[ImageRecord], tmp_path: Path, write_image: WriteImage
) -> None:
    first = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache")
    assert ImageDataset(records, CLASSES).decode(replace(INPUT, size=8), cache=tmp_path / "cache").images.shape[-1] == 8
    write_image("a/0.png", (0, 0, 0))
    os.utime(records[0].path, ns=(1, 1))
    second = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache")
    assert not second.images[0].any()
    assert torch.equal(second.images[1:], first.images[1:])


@pytest.mark.parametrize("extension", ["pixels", "json"])
def test_truncated_cache_file_is_rebuilt(records: list[ImageRecord], tmp_path: Path, extension: str) -> None:
    first = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache").images.clone()
    [file] = (tmp_path / "cache").glob(f"*.{extension}")
    file.write_bytes(file.read_bytes()[:-7])
    assert torch.equal(ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache").images, first)


def test_read_error_is_never_cached(records: list[ImageRecord], tmp_path: Path, decoder: Mock) -> None:
    images = for_training(records)
    with read_errors(records[3].path):
        (failure,) = images.decode(INPUT, cache=tmp_path / "cache").corrupt
    assert "Input/output error" in failure.reason
    assert (len(images.decode(INPUT, cache=tmp_path / "cache")), decoder.call_count) == (20, 21)


def test_non_utf8_file_names_round_trip_through_cache(records: list[ImageRecord], tmp_path: Path) -> None:
    renamed = [rename_to_latin_1(record) for record in records]
    truncate(renamed[7].path)
    first = ImageDataset(renamed, CLASSES).decode(INPUT, cache=tmp_path / "cache", max_corrupt=0.1)
    steps: list[tuple[int, int]] = []
    second = ImageDataset(renamed, CLASSES).decode(
        INPUT, cache=tmp_path / "cache", max_corrupt=0.1, progress=lambda *step: steps.append(step)
    )
    assert steps == [(20, 20)]
    assert [failure.path for failure in second.corrupt] == [renamed[7].path]
    assert (second.records, second.corrupt) == (first.records, first.corrupt)


def rename_to_latin_1(record: ImageRecord) -> ImageRecord:
    name = os.fsdecode(b"M\xfcller-" + record.path.name.encode())
    try:
        return ImageRecord(record.path.rename(record.path.with_name(name)), record.labels)
    except OSError as error:
        pytest.skip(f"this file system accepts only UTF-8 names ({error.strerror})")


def test_mutating_decoded_images_does_not_change_cache(records: list[ImageRecord], tmp_path: Path) -> None:
    first = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache")
    before = first.images.clone()
    first.images.zero_()
    assert torch.equal(ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache").images, before)


def test_progress_is_reported_for_every_image(write_image: WriteImage) -> None:
    path = write_image("a/1.png")
    steps: list[int] = []
    decoded = ImageDataset([ImageRecord(path, ("a",))] * (DECODE_BATCH_SIZE + 3), CLASSES).decode(
        replace(INPUT, size=8), progress=lambda done, _: steps.append(done)
    )
    assert steps == list(range(1, DECODE_BATCH_SIZE + 4))
    assert len(decoded) == DECODE_BATCH_SIZE + 3


def test_interrupted_decode_resumes_from_checkpoint(
    records: list[ImageRecord], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decoded_cache, "CHECKPOINT_INTERVAL_IMAGES", 4)
    truncate(records[2].path)
    cache = tmp_path / "cache"
    steps = list[int]()
    expected = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "other", max_corrupt=0.1)

    def decode(stop_at: int) -> int:
        """Decode, interrupt at record `stop_at`, and return the number of the first record that was decoded."""
        steps.clear()

        def stop(done: int, _: int) -> None:
            steps.append(done)
            if done == stop_at:
                raise KeyboardInterrupt

        with suppress(KeyboardInterrupt):
            decoded = ImageDataset(records, CLASSES).decode(INPUT, cache=cache, max_corrupt=0.1, progress=stop)
            assert torch.equal(decoded.images, expected.images)
            assert [failure.path for failure in decoded.corrupt] == [records[2].path]
        return steps[0]

    assert [decode(11), decode(18)] == [1, 8], "the damaged file is tried again"
    assert for_training(records).cache_requirements(INPUT, cache) == (6 * ROW_BYTES, 0)
    [partial_file] = cache.glob("*.pixels")
    partial_file.write_bytes(bytes(partial_file.stat().st_size))  # zeroed, as after a power failure
    assert [decode(13), decode(0)] == [1, 12]
    assert sorted(path.suffix for path in cache.iterdir()) == [".json", ".pixels"]


def test_mostly_missing_files_error_suggests_checking_mount(records: list[ImageRecord]) -> None:
    for record in records[:15]:
        record.path.unlink()
    with pytest.raises(DataError, match="15 of 20 images cannot be decoded") as raised:
        ImageDataset(records, CLASSES).decode(INPUT)
    assert raised.value.remedy == "check that their drive is mounted and readable, then start again"


def test_decode_rejects_label_outside_model_classes(records: list[ImageRecord]) -> None:
    with pytest.raises(DataError, match="has no class"):
        ImageDataset(records, ("a", "c")).decode(INPUT)


def test_missing_frame_does_not_affect_other_frames_of_file(tmp_path: Path) -> None:
    first, *others = (Image.new("L", (16, 16), grey) for grey in (0, 100, 200))
    first.save(tmp_path / "ct.tif", save_all=True, append_images=others)
    records = [ImageRecord(tmp_path / "ct.tif", ("a",), frame=frame) for frame in (3, 9, 2)]
    for _ in range(2):
        decoded = ImageDataset(records, CLASSES).decode(INPUT, cache=tmp_path / "cache", max_corrupt=0.5)
        assert decoded.images[:, 0, 0, 0].tolist() == [200, 100]
        assert [record.frame for record in decoded.records] == [3, 2]
        assert "has no frame 9" in decoded.corrupt[0][1]


def test_cache_key_depends_on_resize_mode_but_not_on_mirroring(records: list[ImageRecord], tmp_path: Path) -> None:
    padded, stretched = (
        ImageDataset(records, CLASSES).decode(replace(INPUT, fit=fit), cache=tmp_path) for fit in ("pad", "stretch")
    )
    assert not padded.images[0, :, 0].any()  # 31 wide, 20 high
    assert stretched.images[0, :, 0].any()
    ImageDataset(records, CLASSES).decode(replace(INPUT, mirror="both"), cache=tmp_path)
    assert len(list(tmp_path.glob("*.pixels"))) == 2


def test_all_images_decode_when_workers_share_small_pixel_budget(
    write_image: WriteImage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parallel_decode, "MAX_IMAGE_PIXELS", 1000)
    monkeypatch.setattr(parallel_decode, "available_cores", lambda: 8)
    path = write_image("a/1.png", (1, 2, 3), (30, 30))
    assert len(ImageDataset([ImageRecord(path, ("a",))] * 40, CLASSES).decode(INPUT)) == 40
