import io
import struct
import zlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pydicom
import pytest
import simplejpeg
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.decode import decode, read_8bit_image, read_images
from datavector.errors import DataErrorCode, UnreadableData
from datavector.utils import names
from tests.files.dicom import write_dicom

WriteImage = Callable[..., Path]
ORIENTATION = 0x0112
HALF = (0.5,) * 3
COLOUR = Input(64, HALF, HALF)
GREY = Input(64, HALF, HALF, values="grey")
WINDOW = Input(64, HALF, HALF, values="measured", window=(-160, 240))
PERCENTILES = Input(64, HALF, HALF, values="measured", percentiles=(1, 99))


@pytest.mark.parametrize("extension", ["png", "bmp", "tif", "webp", "jpg", "gif", "jp2"])
def test_common_file_formats_decode_to_rgb_uint8(write_image: WriteImage, extension: str) -> None:
    options = {"lossless": True} if extension == "webp" else {}
    pixels = decode(write_image(f"a.{extension}", (200, 30, 10), (12, 10), **options), COLOUR)
    assert pixels.shape == (10, 12, 3)
    assert pixels.dtype == np.uint8
    np.testing.assert_allclose(pixels[5, 5], (200, 30, 10), atol=2)


@pytest.mark.parametrize("mode", ["1", "L", "LA", "P", "RGBA", "CMYK"])
def test_every_colour_mode_decodes_to_rgb(tmp_path: Path, mode: str) -> None:
    path = tmp_path / "a.tif"
    Image.new("RGB", (5, 4), "white").convert(mode).save(path)
    assert decode(path, COLOUR).shape == (4, 5, 3)
    assert decode(path, COLOUR).min() >= 250


def test_greyscale_input_converts_colour_to_luma(write_image: WriteImage) -> None:
    assert (decode(write_image("a.png", (200, 30, 10)), GREY) == 79).all()  # 0.299, 0.587, 0.114


def test_exif_orientation_is_applied(tmp_path: Path) -> None:
    image = Image.fromarray(np.array([[[255, 0, 0], [0, 255, 0]]], dtype=np.uint8))  # red left of green
    exif = Image.Exif()
    exif[ORIENTATION] = 6  # rotate 90 degrees clockwise for display
    image.save(tmp_path / "a.png", exif=exif)
    assert decode(tmp_path / "a.png", COLOUR).tolist() == [[[255, 0, 0]], [[0, 255, 0]]]


def test_transparent_pixels_become_black_and_fully_transparent_image_is_rejected(write_image: WriteImage) -> None:
    pixels = np.full((2, 2, 4), 200, dtype=np.uint8)
    pixels[..., 3] = [[255, 0], [255, 255]]
    assert decode(write_image("a.png", pixels), COLOUR)[..., 0].tolist() == [[200, 0], [200, 200]]
    pixels[..., 3] = 0
    with pytest.raises(UnreadableData, match="is fully transparent"):
        decode(write_image("b.png", pixels), COLOUR)


# --- Bit depths above 8


@pytest.mark.parametrize("values", [np.uint16([[0, 4095], [7, 9]]), np.float32([[-0.5, 0.25], [1, 2]])])
def test_measured_values_decode_unchanged_as_float32(write_image: WriteImage, values: np.ndarray) -> None:
    pixels = decode(write_image("a.tif", values), WINDOW)
    assert pixels.dtype == np.float32
    assert pixels.tolist() == values.tolist()


@pytest.mark.parametrize("input", [COLOUR, GREY], ids=["colour", "grey"])
def test_8_bit_input_rejects_16_bit_greyscale_image(write_image: WriteImage, input: Input) -> None:
    with pytest.raises(UnreadableData, match=r"has values of more than 8 bits.*a check with --pixel-type raw"):
        decode(write_image("a.png", np.uint16([[0, 4095]])), input)


def test_16_bit_rgb_png_is_reduced_to_8_bits(tmp_path: Path) -> None:
    pixel = np.array([0xC800, 0x1E00, 0x0AFF], dtype=">u2").tobytes()
    content = b"\x89PNG\r\n\x1a\n"
    for chunk in (b"IHDR" + struct.pack(">IIBBBBB", 1, 1, 16, 2, 0, 0, 0), b"IDAT" + zlib.compress(b"\0" + pixel)):
        content += struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk))
    (tmp_path / "a.png").write_bytes(content)
    assert decode(tmp_path / "a.png", COLOUR).tolist() == [[[200, 30, 10]]]


def test_white_is_zero_tiff_is_inverted_for_percentiles_but_not_for_fixed_window(write_image: WriteImage) -> None:
    path = write_image("film.tif", np.uint16([[0, 65_535]]), tiffinfo={262: 0})
    assert decode(path, PERCENTILES).tolist() == [[65_535, 0]]
    assert decode(path, WINDOW).tolist() == [[0, 65_535]]


def test_8_bit_greyscale_is_rejected_for_fixed_window_but_accepted_for_percentiles(write_image: WriteImage) -> None:
    path = write_image("a.png", np.uint8([[0, 200]]))
    with pytest.raises(
        UnreadableData, match=r"8-bit grey levels, which are not measured values from -160 to 240; use the orig"
    ):
        decode(path, WINDOW)
    assert decode(path, PERCENTILES).tolist() == [[0, 200]]


def test_nan_and_inf_pixels_are_replaced_by_minimum(write_image: WriteImage) -> None:
    path = write_image("f.tif", np.float32([[np.nan, -1, 0, np.inf]]))
    assert decode(path, PERCENTILES).tolist() == [[-1, -1, 0, -1]]


# --- Multi-frame, oversized and invalid files


def write_stack(path: Path, greys: list[int]) -> Path:
    first, *others = (Image.new("L", (4, 4), grey) for grey in greys)
    first.save(path, save_all=True, append_images=others)
    return path


@pytest.mark.parametrize("extension", ["tif", "gif"])
def test_multi_frame_file_requires_valid_frame_number(tmp_path: Path, extension: str) -> None:
    path = write_stack(tmp_path / f"ct.{extension}", [0, 100, 200])
    with pytest.raises(UnreadableData, match=r"holds 3 frames.*specify it in a manifest's column frame"):
        decode(path, COLOUR)
    assert [decode(path, COLOUR, frame)[0, 0, 0] for frame in (1, 2, 3)] == [0, 100, 200]
    with pytest.raises(UnreadableData, match="has no frame 4: it holds 3"):
        decode(path, COLOUR, 4)


def test_multi_frame_16_bit_file_error_gives_both_remedies(write_image: WriteImage) -> None:
    path = write_image("ct.tif", np.uint16([[0, 4095]]), save_all=True, append_images=[Image.new("I;16", (2, 1))])
    with pytest.raises(UnreadableData, match=r"holds 2 frames.*; it has values of more than 8 bits") as error:
        decode(path, COLOUR)
    assert "column frame" in error.value.remedy
    assert "--pixel-type raw" in error.value.remedy


def test_mpo_preview_is_not_counted_as_frame(tmp_path: Path) -> None:
    first = Image.new("RGB", (32, 32), "white")
    preview = Image.new("RGB", (8, 8))
    first.save(tmp_path / "photo.jpg", "MPO", save_all=True, append_images=[preview])
    assert decode(tmp_path / "photo.jpg", COLOUR).min() == 255


def test_jpeg_is_downscaled_during_decode_and_reserves_reduced_size(write_image: WriteImage) -> None:
    path = write_image("a.jpg", (10, 20, 30), (1600, 1200))
    reserved = list[int]()
    assert read_8bit_image(path, COLOUR, min_side=256, reserve=reserved.append).size == (400, 300)
    assert reserved == [400 * 300]
    assert decode(path, COLOUR).shape == (1200, 1600, 3)


def jpeg_of_noise(mode: str = "L", **options: object) -> bytes:
    file = io.BytesIO()
    noise = np.random.default_rng(0).integers(0, 256, (96, 96), np.uint8)
    Image.fromarray(noise).convert(mode).save(file, "JPEG", **options)
    return file.getvalue()


def cut_short(jpeg: bytes) -> bytes:
    return jpeg[:-200] + jpeg[-2:]


@pytest.mark.parametrize("options", [{}, {"progressive": True}, {"restart_marker_rows": 1}], ids=str)
@pytest.mark.parametrize(("mode", "input"), [("L", PERCENTILES), ("RGB", COLOUR), ("CMYK", COLOUR)])
def test_jpeg_with_lost_data_is_unreadable(tmp_path: Path, mode: str, input: Input, options: dict) -> None:
    (tmp_path / "a.jpg").write_bytes(cut_short(jpeg_of_noise(mode, **options)))
    Image.open(tmp_path / "a.jpg").load()
    with pytest.raises(UnreadableData) as raised:
        decode(tmp_path / "a.jpg", input)
    assert raised.value.code == DataErrorCode.DAMAGED_IMAGE


def test_jpeg_with_a_harmless_warning_keeps_its_pixels(tmp_path: Path) -> None:
    whole = jpeg_of_noise()
    padded = whole[:-2] + bytes(range(1, 40)) + whole[-2:] + b"a phone's trailer"
    with pytest.raises(ValueError, match="extraneous bytes"):
        simplejpeg.decode_jpeg(padded)
    (tmp_path / "a.jpg").write_bytes(padded)
    assert np.array_equal(read_8bit_image(tmp_path / "a.jpg", GREY), Image.open(io.BytesIO(whole)))


@pytest.mark.parametrize("whole_frames", [0, 2])
def test_dicom_frame_with_lost_jpeg_data_is_unreadable(tmp_path: Path, whole_frames: int) -> None:
    whole = jpeg_of_noise()
    path = write_dicom(tmp_path / "a.dcm", np.zeros((whole_frames + 1, 96, 96), np.uint8))
    dataset = pydicom.dcmread(path)
    dataset.file_meta.TransferSyntaxUID = pydicom.uid.JPEGBaseline8Bit
    dataset.PixelData = pydicom.encaps.encapsulate([*[whole] * whole_frames, cut_short(whole)])
    dataset.save_as(path)
    *images, error = read_images([(path, frame + 1) for frame in range(whole_frames + 1)], GREY)
    assert [np.array_equal(image, Image.open(io.BytesIO(whole))) for image in images] == [True] * whole_frames
    assert error.code == DataErrorCode.DAMAGED_IMAGE


@pytest.mark.parametrize("side", [10_000, 14_000])
def test_image_above_pixel_limit_is_rejected(tmp_path: Path, side: int) -> None:
    Image.new("1", (side, side)).save(tmp_path / "huge.png")
    with pytest.raises(UnreadableData, match="has more than 90 million pixels; save it at a lower resolution"):
        decode(tmp_path / "huge.png", COLOUR)


def test_truncated_file_error_gives_reason_but_not_file_name(write_image: WriteImage) -> None:
    path = write_image("Erika Muster.jpg", (9, 9, 9), (64, 64))
    path.write_bytes(path.read_bytes()[:400])
    with pytest.raises(
        UnreadableData, match=r"^image [0-9a-f]{8} cannot be decoded \(OSError: (?i:.*truncated)"
    ) as error:
        decode(path, COLOUR)
    assert "Erika" not in str(error.value)


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"", "the file is empty"), (b"not an image", "unknown image format"), (b"\x89PNG\r\n\x1a\n" + bytes(40), "")],
)
def test_non_image_content_is_rejected_without_file_name(tmp_path: Path, content: bytes, reason: str) -> None:
    (tmp_path / "Erika.png").write_bytes(content)
    with pytest.raises(UnreadableData, match=f"cannot be decoded.*{reason}") as error:
        decode(tmp_path / "Erika.png", COLOUR)
    assert "Erika" not in str(error.value)


def test_heic_and_avif_are_detected_despite_jpg_extension(tmp_path: Path) -> None:
    (tmp_path / "a.jpg").write_bytes(b"\0\0\0\x28ftypheic\0\0\0\0mif1MiHEmiafMiHBheic" + bytes(range(256)))
    with pytest.raises(UnreadableData, match="is a HEIC photograph, which is not supported; export it as JPEG"):
        decode(tmp_path / "a.jpg", COLOUR)
    (tmp_path / "b.jpg").write_bytes(b"\0\0\0\x20ftypavif\0\0\0\0avifmif1miafMA1B" + bytes(range(256)))
    with pytest.raises(UnreadableData, match="is an AVIF photograph"):
        decode(tmp_path / "b.jpg", COLOUR)


def test_unsupported_tiff_compression_is_named_in_error(write_image: WriteImage) -> None:
    path = write_image("a.tif")
    entry = struct.pack("<HHI", 259, 3, 1)
    path.write_bytes(path.read_bytes().replace(entry + struct.pack("<H", 1), entry + struct.pack("<H", 34712)))
    with pytest.raises(UnreadableData, match="compressed with JPEG 2000, which is not supported; save it uncompressed"):
        decode(path, COLOUR)


def test_missing_file_error_includes_path_when_paths_are_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "_paths_are_shown", True)
    with pytest.raises(UnreadableData, match=r"absent\.png cannot be decoded \(No such file or directory\)"):
        decode(tmp_path / "absent.png", COLOUR)


def test_png_may_have_a_colour_profile_of_up_to_32_mib(tmp_path):
    rgb = Input(8, (0, 0, 0), (1, 1, 1))
    for mebibytes in (13, 33):
        Image.new("RGB", (8, 8)).save(tmp_path / f"{mebibytes}.png", icc_profile=bytes(mebibytes << 20))
    assert decode(tmp_path / "13.png", rgb).shape == (8, 8, 3)
    with pytest.raises(UnreadableData, match="colour profile or text has more than 32 MiB"):
        decode(tmp_path / "33.png", rgb)
