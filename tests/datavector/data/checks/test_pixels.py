import io
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray
from PIL import Image

from bench.safeguards.near_copies import FRAMES, error_rates, round_field
from bench.safeguards.near_copies import SIZE as FRAME_SIZE
from datavector.artifacts.base_model import Input
from datavector.data import ImageRecord
from datavector.data.checks.pixels import check_pixels, compute_signatures, report_decode_failures
from datavector.data.input_errors import DecodeFailure
from datavector.errors import DataErrorCode
from datavector.labels import Classes
from datavector.utils.names import display_name

SIZE = 64
COLOUR = Input(SIZE, (0.5,) * 3, (0.5,) * 3)
HOUNSFIELD = replace(COLOUR, values="measured", window=(-160, 240))
Pixels = NDArray[np.uint8]


def random_image(seed: int) -> Pixels:
    """Return a smooth random image, uint8 (3, SIZE, SIZE). Different seeds give unrelated images."""
    coarse = np.random.default_rng(seed).integers(0, 255, (8, 8, 3), dtype=np.uint8)
    return np.asarray(Image.fromarray(coarse).resize((SIZE, SIZE), Image.Resampling.BICUBIC)).transpose(2, 0, 1)


def add_noise(image: Pixels, seed: int) -> Pixels:
    noise = np.random.default_rng(seed).integers(-8, 9, image.shape)
    return np.clip(image + noise, 0, 255).astype(np.uint8)


def jpeg_round_trip(image: Pixels) -> Pixels:
    file = io.BytesIO()
    Image.fromarray(image.transpose(1, 2, 0)).save(file, "JPEG", quality=70)
    return np.asarray(Image.open(file)).transpose(2, 0, 1)


def make_record(number: int, label: str = "a", split: str = "train", patient: str = "") -> ImageRecord:
    return ImageRecord(Path(f"{number}.png"), (label,), split, patient)


def remarks_by_kind(
    records: list[ImageRecord], images: list[Pixels], max_unusable: float = 0.05, input: Input = COLOUR
) -> dict[str, tuple[str, str]]:
    """Run the pixel checks, and return the severity and text of each remark by its kind."""
    remarks = check_pixels(records, compute_signatures(np.stack(images)), input, max_unusable)
    return {remark.kind: (remark.severity, str(remark)) for remark in remarks}


def test_unrelated_images_produce_no_remarks() -> None:
    assert (
        remarks_by_kind([make_record(number) for number in range(20)], [random_image(number) for number in range(20)])
        == {}
    )


def test_constant_images_are_detected_even_with_black_padding() -> None:
    grey = np.full((3, SIZE, SIZE), 90, np.uint8)
    padded = grey.copy()
    padded[:, :10] = padded[:, -10:] = 0
    records = [make_record(number) for number in range(3)]
    severity, text = remarks_by_kind(records, [random_image(0), grey, padded])["constant"]
    assert severity == "fault"
    assert text.startswith("2 images are of one colour")
    assert remarks_by_kind(records, [random_image(0), grey, padded], max_unusable=0.7)["constant"][0] == "warning"


def test_empty_slide_tile_counts_as_constant_but_faint_or_dark_images_do_not() -> None:
    y, x = np.mgrid[:SIZE, :SIZE] / SIZE
    spot = 4 * np.exp(-((x - 0.5) ** 2 + (y - 0.5) ** 2) / 0.02)
    glass = add_noise(np.full((3, SIZE, SIZE), 238, np.uint8), 0) // 4 + 178
    speck = glass.copy()
    speck[:, 5, 5] = 150
    images = [
        random_image(0),
        glass,
        speck,
        *((grey + spot + 0 * random_image(0)).astype(np.uint8) for grey in (2, 120)),
    ]
    remark = remarks_by_kind([make_record(number) for number in range(5)], images)["constant"]
    assert remark[1].endswith(f"1 image is of one colour: remove or export them again. ({display_name(Path('1.png'))})")


def test_duplicate_images_are_reported_across_labels_and_splits() -> None:
    records = [make_record(0), make_record(1, "b"), make_record(2), make_record(3, split="val")]
    remarks = remarks_by_kind(records, [random_image(0), random_image(0), random_image(1), random_image(1)])
    assert remarks["two labels"][0] == "fault"
    assert f"({display_name(Path('0.png'))} = {display_name(Path('1.png'))})" in remarks["two labels"][1]
    assert remarks["copies"][1].startswith("2 images occur more than once (4 copies), 1 both in training")


@pytest.mark.parametrize(("copies", "severity"), [(2, "fault"), (5, "fault"), (6, "warning")])
def test_one_image_with_two_labels_is_a_fault_unless_it_is_a_placeholder(copies: int, severity: str) -> None:
    images = [random_image(max(0, number - copies + 1)) for number in range(200)]
    records = [make_record(number, "ab"[number % 2], patient=str(number)) for number in range(200)]
    assert remarks_by_kind(records, images)["two labels"][0] == severity


def test_blank_images_with_two_labels_are_no_contradiction() -> None:
    images = [random_image(number) * (number > 1) for number in range(50)]
    remarks = remarks_by_kind([make_record(number, "ab"[number % 2]) for number in range(50)], images)
    assert "two labels" not in remarks
    assert remarks["constant"][0] == "warning"


@pytest.mark.parametrize(("shared_images", "severity"), [(1, "warning"), (2, "fault")])
def test_cases_with_two_labels_are_a_fault_only_if_they_are_wholly_the_same(shared_images: int, severity: str) -> None:
    images = [random_image(number) for number in range(100)]
    images[2 : 2 + shared_images] = images[:shared_images]
    records = [make_record(number, "ab"[number // 2 % 2], patient=str(number // 2)) for number in range(100)]
    remarks = check_pixels(records, compute_signatures(np.stack(images)), COLOUR, 0.05, Classes("ab", max_images=2))
    assert [remark.severity for remark in remarks if remark.kind == "two labels"] == [severity]


def test_recompressed_duplicate_with_different_label_is_detected() -> None:
    images = [random_image(0), random_image(1), jpeg_round_trip(random_image(0))]
    records = [make_record(0, patient="p"), make_record(1, patient="q"), make_record(2, "b", patient="r")]
    severity, text = remarks_by_kind(records, images)["two labels, nearly the same"]
    assert (severity, text[:44]) == ("warning", "1 image looks nearly like one with another l")


def test_similar_slices_with_different_labels_are_only_a_warning() -> None:
    images = [random_image(0), (0.75 * random_image(0) + 0.25 * random_image(1)).astype(np.uint8)]
    records = [make_record(0, patient="p"), make_record(1, "b", patient="p")]
    assert remarks_by_kind(records, images)["two labels, nearly the same"][0] == "warning"


def test_image_saturated_by_fixed_window_is_reported() -> None:
    brain = np.full((3, SIZE, SIZE), 255, np.uint8)
    brain[:, :20] = random_image(0)[:, :20]
    records = [make_record(0), make_record(1)]
    images = [random_image(1), brain]
    assert remarks_by_kind(records, images, input=HOUNSFIELD)["window"][1].endswith(
        f"({display_name(records[1].path)})"
    )
    assert remarks_by_kind(records, images, input=replace(HOUNSFIELD, window=None, percentiles=(1, 99))) == {}


def test_duplicate_remark_mentions_window_only_for_windowed_input() -> None:
    records = [make_record(0), make_record(1)]
    images = [random_image(0)] * 2
    assert "through the window" in remarks_by_kind(records, images, input=HOUNSFIELD)["copies"][1]
    assert "through the window" not in remarks_by_kind(records, images)["copies"][1]


def test_near_duplicates_are_detected_despite_noise_compression_and_brightness() -> None:
    images = [
        random_image(0),
        add_noise(random_image(0), 1),
        jpeg_round_trip(random_image(0)),
        (random_image(0) * 0.7).astype(np.uint8),
        random_image(1),
    ]
    _, text = remarks_by_kind([make_record(number) for number in range(5)], images)["nearly the same"]
    assert text.startswith("4 of 5 images look nearly like another one")


def test_near_duplicates_of_known_patients_are_reported_only_across_splits() -> None:
    images = [random_image(0), add_noise(random_image(0), 1), random_image(1), random_image(2)]
    same_split = [
        make_record(0, patient="p"),
        make_record(1, patient="p"),
        make_record(2, patient="q"),
        make_record(3, "a", "val", "r"),
    ]
    assert remarks_by_kind(same_split, images) == {}
    across_splits = [make_record(0, patient="p"), make_record(1, "a", "val", "p again"), *same_split[2:]]
    _, text = remarks_by_kind(across_splits, images)["nearly the same"]
    assert text.startswith("1 of 2 held-out images look nearly like a training image of another patient")


def test_decode_failures_are_grouped_by_error_code() -> None:
    records = [make_record(number) for number in range(40)]
    corrupt = [
        DecodeFailure(records[0].path, "holds 40 frames", DataErrorCode.FRAME_REQUIRED),
        DecodeFailure(records[1].path, "holds 38 frames", DataErrorCode.FRAME_REQUIRED),
        DecodeFailure(records[2].path, "cannot be decoded (truncated)", DataErrorCode.DAMAGED_IMAGE),
    ]
    stacks, broken = report_decode_failures(records, corrupt, 0.05)
    assert str(stacks).startswith("2 files: the first holds 40 frames. (image ")
    assert str(broken).startswith("1 file cannot be decoded (truncated). (image ")
    assert {stacks.severity, broken.severity} == {"fault"}
    assert {remark.severity for remark in report_decode_failures(records, corrupt, 0.1)} == {"warning"}
    same_reason = [corrupt[0], corrupt[0]._replace(path=records[1].path)]
    assert str(report_decode_failures(records, same_reason, 0.05)[0]).startswith(
        "2 files: each holds 40 frames. (image "
    )


@pytest.mark.parametrize("count", [40, 200])
@pytest.mark.parametrize("frame", FRAMES)
def test_frame_of_a_device_makes_no_near_duplicates_and_hides_none(frame, count) -> None:
    faint = np.random.default_rng(0).normal(150, 15, (count, 16, 16)).astype(np.uint8)
    images = [Image.fromarray(pixels).resize((FRAME_SIZE, FRAME_SIZE)).convert("RGB") for pixels in faint]
    false_matches, recall = error_rates(images, FRAMES[frame])
    is_rare_device = frame == "several devices" and count == 40  # four images of a device look like copies
    assert false_matches <= (0.1 if is_rare_device else 0.01)
    assert recall >= 0.95


def test_blank_image_in_a_round_field_is_constant() -> None:
    blank = Image.new("RGB", (FRAME_SIZE, FRAME_SIZE), "salmon")
    lesion = blank.copy()
    lesion.paste("black", (30, 30, 50, 50))
    pixels = np.stack([np.asarray(round_field(image, 0)) for image in (blank, lesion)])
    assert compute_signatures(pixels.transpose(0, 3, 1, 2)).is_constant.tolist() == [True, False]


def test_copy_with_a_black_border_and_many_frames_of_a_clip_are_found() -> None:
    smaller = np.asarray(Image.fromarray(random_image(1).transpose(1, 2, 0)).resize((48, 48))).transpose(2, 0, 1)
    clip = [add_noise(random_image(0), seed) for seed in range(30)]
    images = [*clip, *map(random_image, range(1, 30)), np.pad(smaller, ((0, 0), (8, 8), (8, 8)))]
    _, text = remarks_by_kind([*map(make_record, range(60))], images)["nearly the same"]
    assert text.startswith("32 of 60 images")


@pytest.mark.parametrize(("white_count", "severity"), [(1, "warning"), (2, "fault")])
def test_white_images_are_a_fault_above_the_limit(white_count: int, severity: str) -> None:
    images = np.stack([random_image(seed) for seed in range(20)])
    images[:white_count, :, 20:] = 255
    records = [ImageRecord(Path(f"{number}.png"), ("a",)) for number in range(20)]
    remarks = check_pixels(records, compute_signatures(images), HOUNSFIELD, 0.05)
    assert [remark.severity for remark in remarks if remark.kind == "window"] == [severity]
