"""DICOM decoding: transfer syntaxes, modality and VOI transforms, malformed files, and the privacy of headers."""

import logging
import subprocess
import sys
import warnings
from pathlib import Path

import gdcm
import numpy as np
import pydicom
import pytest
from numpy.typing import NDArray
from pydicom.dataset import Dataset
from pydicom.sequence import Sequence

from datavector.artifacts.base_model import Input
from datavector.data import inspect_files
from datavector.data.decode import decode
from datavector.data.io.dicom import is_dicom, read_dicom_info, read_values
from datavector.errors import UnreadableData
from tests.files.dicom import FILES, write_dicom

HALF = (0.5,) * 3
COLOUR = Input(64, HALF, HALF)
GREY = Input(64, HALF, HALF, values="grey")
WINDOW = Input(64, HALF, HALF, values="measured", window=(-160, 240))
RAMP = np.arange(0, 4096, 16, dtype=np.uint16).reshape(16, 16)  # 12 bits
TWELVE_BITS = {"BitsStored": 12, "HighBit": 11}


# --- Measured values


def test_ct_decodes_to_hounsfield_units(tmp_path: Path) -> None:
    path = write_dicom(tmp_path / "IM0001", RAMP, **TWELVE_BITS, Modality="CT", RescaleSlope=2, RescaleIntercept=-1024)
    pixels = decode(path, WINDOW)
    assert (pixels.dtype, pixels.shape) == (np.float32, (16, 16))
    np.testing.assert_array_equal(pixels, RAMP * 2.0 - 1024)


LOSSLESS_SYNTAXES = ("bigendian", "expb", "implicit", "jp2klossless", "jpeg_ls_lossless", "padded", "RLE")


@pytest.mark.parametrize("syntax", LOSSLESS_SYNTAXES)
def test_lossless_transfer_syntaxes_decode_to_same_values(syntax: str) -> None:
    expected = decode(FILES / "MR_small.dcm", WINDOW)
    assert len(np.unique(expected)) > 500
    np.testing.assert_array_equal(decode(FILES / f"MR_small_{syntax}.dcm", WINDOW), expected)


@pytest.mark.parametrize("syntax", ["JPEGLosslessProcess14", "JPEGLosslessProcess14_1"])
def test_lossless_jpeg_decodes_exactly(tmp_path: Path, syntax: str) -> None:
    reader = gdcm.ImageReader()
    reader.SetFileName(str(write_dicom(tmp_path / "plain", RAMP, **TWELVE_BITS)))
    assert reader.Read()
    change = gdcm.ImageChangeTransferSyntax()
    change.SetTransferSyntax(gdcm.TransferSyntax(getattr(gdcm.TransferSyntax, syntax)))
    change.SetInput(reader.GetImage())
    assert change.Change()
    writer = gdcm.ImageWriter()
    writer.SetFileName(str(tmp_path / "packed"))
    writer.SetFile(reader.GetFile())
    writer.SetImage(change.GetOutput())
    assert writer.Write()
    np.testing.assert_array_equal(decode(tmp_path / "packed", WINDOW), RAMP)


def test_monochrome1_measured_values_are_inverted_except_for_ct(tmp_path: Path) -> None:
    monochrome1 = {**TWELVE_BITS, "PhotometricInterpretation": "MONOCHROME1"}
    np.testing.assert_array_equal(
        decode(write_dicom(tmp_path / "dx", RAMP, **monochrome1, Modality="DX"), WINDOW), 4095 - RAMP
    )
    np.testing.assert_array_equal(
        decode(write_dicom(tmp_path / "ct", RAMP, **monochrome1, Modality="CT"), WINDOW), RAMP
    )


def test_colour_image_is_rejected_for_measured_input() -> None:
    with pytest.raises(UnreadableData, match="has colours, and the base model takes raw intensities"):
        decode(FILES / "examples_rgb_color.dcm", WINDOW)


# --- 8-bit display values


@pytest.mark.parametrize(("function", "width"), [("LINEAR", 1999), ("LINEAR_EXACT", 2000)])
def test_greyscale_input_applies_first_window_in_header(tmp_path: Path, function: str, width: int) -> None:
    window = {"WindowCenter": [2000, 40], "WindowWidth": [2000, 400], "VOILUTFunction": function}
    pixels = decode(write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, **window), GREY)
    expected = (RAMP.astype(float) - 1000).clip(0, width) * (255 / width)
    np.testing.assert_allclose(pixels, np.repeat(expected[:, :, None], 3, axis=2), atol=0.501)


def test_8_bit_monochrome1_is_inverted(tmp_path: Path) -> None:
    greys = np.arange(256, dtype=np.uint8).reshape(16, 16)
    path = write_dicom(tmp_path / "a", greys, PhotometricInterpretation="MONOCHROME1")
    np.testing.assert_array_equal(decode(path, COLOUR)[..., 0], 255 - greys)


def test_16_bit_greyscale_without_window_is_rejected_for_8_bit_input() -> None:
    with pytest.raises(UnreadableData, match=r"no window.*a base model of raw intensities"):
        decode(FILES / "CT_small.dcm", COLOUR)


@pytest.mark.parametrize(
    ("name", "colour"),
    [
        ("SC_rgb_dcmtk_+eb+cr.dcm", (255, 0, 0)),
        ("SC_rgb_dcmtk_+eb+cy+np.dcm", (254, 0, 0)),  # YBR_FULL_422, JPEG
        ("SC_rgb_rle.dcm", (255, 0, 0)),
        ("SC_ybr_full_422_uncompressed.dcm", (254, 0, 0)),
    ],
)
def test_rgb_and_ybr_files_decode_to_rgb(name: str, colour: tuple[int, int, int]) -> None:
    np.testing.assert_allclose(decode(FILES / name, COLOUR)[5, 50], colour, atol=3)


def test_palette_colour_decodes_to_rgb() -> None:
    pixels = decode(FILES / "examples_palette.dcm", COLOUR)
    assert pixels.shape == (350, 800, 3)
    assert (pixels[..., 0] != pixels[..., 2]).any()


def test_window_of_width_1_acts_as_threshold(tmp_path: Path) -> None:
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, WindowCenter=1600, WindowWidth=1)
    np.testing.assert_array_equal(decode(path, COLOUR)[..., 0], np.where(RAMP >= 1600, 255, 0))


def test_12_bit_rgb_is_reduced_to_8_bits(tmp_path: Path) -> None:
    path = write_dicom(tmp_path / "a", np.stack([RAMP] * 3, axis=-1), **TWELVE_BITS)
    np.testing.assert_array_equal(decode(path, COLOUR)[..., 0], RAMP // 16)


# --- Lookup tables (LUTs), with 8- or 16-bit entries and possibly more than 256 of them


def make_lut(entries: NDArray[np.integer], first: int = 0) -> Dataset:
    lut = Dataset()
    lut.add_new("LUTDescriptor", "US", [len(entries) % 65536, first, 8 * entries.itemsize])
    lut.add_new("LUTData", "OW", entries.tobytes())
    return lut


@pytest.mark.parametrize("entries", [np.arange(4096) // 16, np.arange(4096) * 16, np.arange(65536) % 4096 * 16])
def test_voi_lut_is_applied_for_any_length_and_bit_depth(tmp_path: Path, entries: NDArray[np.integer]) -> None:
    entries = entries.astype(np.uint8 if entries.max() < 256 else np.uint16)
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, VOILUTSequence=Sequence([Dataset(), make_lut(entries)]))
    np.testing.assert_allclose(decode(path, COLOUR)[..., 0], RAMP / 16 * 255 / 256, atol=1)


@pytest.mark.parametrize(("declared", "used"), [(16, 12), (16, 10), (16, 14), (12, 16)])
def test_voi_lut_is_scaled_by_used_rather_than_declared_bits(tmp_path: Path, declared: int, used: int) -> None:
    lut = make_lut(np.linspace(0, 2**used - 1, 4096).astype(np.uint16))
    lut.LUTDescriptor = [4096, 0, declared]
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, VOILUTSequence=[lut])
    np.testing.assert_allclose(decode(path, COLOUR)[..., 0], RAMP / 4095 * 255, atol=1)


def test_voi_lut_that_stops_short_of_white_is_not_stretched(tmp_path: Path) -> None:
    path = write_dicom(
        tmp_path / "a", RAMP, **TWELVE_BITS, VOILUTSequence=[make_lut(np.arange(4096, dtype=np.uint16) * 7)]
    )
    np.testing.assert_allclose(decode(path, COLOUR)[..., 0], RAMP * 7.0 / 65535 * 255, atol=1)


def test_voi_lut_may_start_at_negative_value(tmp_path: Path) -> None:
    entries = np.arange(4096, dtype=np.uint16) * 16
    scale = {
        "RescaleSlope": 1,
        "RescaleIntercept": -1024,
        "VOILUTSequence": Sequence([make_lut(entries, 65536 - 1024)]),
    }
    np.testing.assert_allclose(
        decode(write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, **scale), COLOUR)[..., 0], RAMP / 16 * 255 / 256, atol=1
    )


def test_modality_lut_is_applied(tmp_path: Path) -> None:
    path = write_dicom(
        tmp_path / "a", RAMP, **TWELVE_BITS, ModalityLUTSequence=[make_lut(np.arange(4096, dtype=np.uint16) * 3)]
    )
    np.testing.assert_array_equal(decode(path, WINDOW), RAMP * 3)


@pytest.mark.parametrize("depth", [np.uint8, np.uint16])
def test_palette_with_more_than_256_entries_is_applied(tmp_path: Path, depth: type[np.integer]) -> None:
    entries = (np.arange(4096) // 16).astype(np.uint16) * (257 if depth == np.uint16 else 1)
    palette = {
        f"{colour}PaletteColorLookupTable{part}": value
        for colour in ("Red", "Green", "Blue")
        for part, value in (
            ("Descriptor", [4096, 0, 8 * np.dtype(depth).itemsize]),
            ("Data", entries.astype(depth).tobytes()),
        )
    }
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, PhotometricInterpretation="PALETTE COLOR", **palette)
    np.testing.assert_array_equal(decode(path, COLOUR)[..., 2], RAMP // 16)


# --- Quirks of anonymisers, scanners and PACS


@pytest.mark.parametrize(
    "elements", [{"RescaleSlope": None}, {"RescaleIntercept": ""}, {"ModalityLUTSequence": [Dataset()]}]
)
def test_empty_rescale_or_lut_element_falls_back_to_default(tmp_path: Path, elements: dict[str, object]) -> None:
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, **{"RescaleSlope": 1, "RescaleIntercept": 0, **elements})
    np.testing.assert_array_equal(decode(path, WINDOW), RAMP)


def test_window_centre_without_width_counts_as_no_window(tmp_path: Path) -> None:
    with pytest.raises(UnreadableData, match="no window"):
        decode(write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, WindowCenter=40, WindowWidth=None), COLOUR)


def test_decimal_comma_in_window_is_read_as_point(tmp_path: Path) -> None:
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, WindowCenter="2048.5", WindowWidth="4096.0")
    expected = decode(path, COLOUR)
    path.write_bytes(path.read_bytes().replace(b"2048.5", b"2048,5").replace(b"4096.0", b"4096,0"))
    np.testing.assert_array_equal(decode(path, COLOUR), expected)


@pytest.mark.parametrize(
    "padding", [{"PixelPaddingValue": 0, "PixelPaddingRangeLimit": 96}, {"PixelPaddingValue": 4080}]
)
def test_padding_pixels_are_set_to_minimum(tmp_path: Path, padding: dict[str, int]) -> None:
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, **padding, WindowCenter=2048, WindowWidth=4096)
    unpadded = (RAMP > 96) if len(padding) == 2 else (RAMP < 4080)
    np.testing.assert_array_equal(decode(path, WINDOW), np.where(unpadded, RAMP, RAMP[unpadded].min()))
    assert not decode(path, COLOUR)[~unpadded].any()


@pytest.mark.parametrize(
    ("shape", "elements"),
    [
        ((8, 16), {"PixelAspectRatio": [1, 2]}),
        ((16, 4), {"PixelSpacing": [2, 0.5]}),
        ((16, 16), {"PixelSpacing": [0.5, 0.501]}),
    ],
)
def test_non_square_pixels_are_resampled_to_square(
    tmp_path: Path, shape: tuple[int, int], elements: dict[str, object]
) -> None:
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS, **elements, WindowCenter=2048, WindowWidth=4096)
    assert decode(path, COLOUR).shape[:2] == decode(path, WINDOW).shape == shape


@pytest.mark.parametrize("offset", [128 + 4, -1])
def test_file_without_preamble_or_file_meta_is_decoded(tmp_path: Path, offset: int) -> None:
    """Some files lack the first 132 bytes; the oldest also lack group 2, which names the transfer syntax."""
    path = write_dicom(tmp_path / "a", RAMP, **TWELVE_BITS)
    content = path.read_bytes()
    path.write_bytes(content[offset if offset > 0 else content.index(b"\x08\x00\x16\x00UI") :])
    assert is_dicom(path)
    np.testing.assert_array_equal(decode(path, WINDOW), RAMP)


def test_file_without_pixel_data_is_rejected(tmp_path: Path) -> None:
    path = write_dicom(tmp_path / "a", RAMP)
    content = path.read_bytes()
    path.write_bytes(content[: content.index(b"\xe0\x7f\x10\x00")])
    with pytest.raises(UnreadableData, match="lacks its pixels; export it again"):
        decode(path, COLOUR)


# --- Multi-frame, non-image and compressed files


def test_multi_frame_file_requires_frame_number_and_uses_per_frame_rescale(tmp_path: Path) -> None:
    def frame_with_slope(slope: int) -> Dataset:
        value = Dataset()
        group = Dataset()
        value.RescaleSlope, value.RescaleIntercept = slope, 0
        group.PixelValueTransformationSequence = Sequence([value])
        return group

    frames = Sequence([frame_with_slope(1), frame_with_slope(10), frame_with_slope(100)])
    path = write_dicom(tmp_path / "a", np.stack([RAMP] * 3), **TWELVE_BITS, PerFrameFunctionalGroupsSequence=frames)
    with pytest.raises(UnreadableData, match="holds 3 frames"):
        decode(path, WINDOW)
    np.testing.assert_array_equal(decode(path, WINDOW, 2), RAMP * 10.0)


def test_structured_report_has_no_frames_and_is_rejected() -> None:
    assert read_dicom_info(FILES / "test-SR.dcm").frames == 0
    with pytest.raises(UnreadableData, match="is a DICOM file without an image"):
        decode(FILES / "test-SR.dcm", COLOUR)


def test_unsupported_compression_error_suggests_uncompressed_export(tmp_path: Path) -> None:
    file = pydicom.dcmread(FILES / "JPGExtended.dcm")
    file.file_meta.TransferSyntaxUID = pydicom.uid.HTJ2KLossless
    file.save_as(tmp_path / "new.dcm")
    with pytest.raises(UnreadableData, match=r"cannot be decompressed here \(.*export it uncompressed from the PACS"):
        decode(tmp_path / "new.dcm", WINDOW)


@pytest.mark.parametrize("frames", [1, 2])
def test_12_bit_jpeg_matches_gdcm_and_prints_nothing_to_stderr(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], frames: int
) -> None:
    file = pydicom.dcmread(FILES / "JPGExtended.dcm")
    content = pydicom.encaps.get_frame(file.PixelData, 0, number_of_frames=1)
    file.PixelData, file.NumberOfFrames = pydicom.encaps.encapsulate([content] * frames), frames
    file.save_as(tmp_path / "film.dcm")
    pixels = read_values(tmp_path / "film.dcm", frames if frames > 1 else 0, lambda _: None)
    assert capfd.readouterr().err == ""
    reader = gdcm.ImageReader()
    reader.SetFileName(str(FILES / "JPGExtended.dcm"))
    reader.Read()
    expected = np.frombuffer(reader.GetImage().GetBuffer().encode("utf-8", "surrogateescape"), np.uint16)
    assert (pixels.ravel() == expected).all()
    assert (pixels.min(), pixels.max()) == (0, 264)


# --- File detection, patient identity and privacy


def test_is_dicom_detects_files_by_content(tmp_path: Path) -> None:
    assert is_dicom(write_dicom(tmp_path / "IM0001", RAMP))
    assert not is_dicom(FILES / "dicomdirtests/DICOMDIR")
    assert not is_dicom(FILES / "README.txt")
    with pytest.raises(FileNotFoundError):
        is_dicom(tmp_path / "absent")


def test_patient_and_study_ids_are_hashed(tmp_path: Path) -> None:
    first, same_patient, other, no_patient = (
        read_dicom_info(write_dicom(tmp_path / str(number), RAMP, StudyInstanceUID=f"1.2.{number}", **elements))
        for number, elements in enumerate([{"PatientID": "0815"}, {"PatientID": "0815 "}, {"PatientID": "4711"}, {}])
    )
    assert first.patient == same_patient.patient != other.patient
    assert first.study != same_patient.study
    assert (no_patient.patient, no_patient.series, no_patient.frames) == ("", "", 1)
    assert "0815" not in str(first)


def test_damaged_header_raises_unreadable_data_without_file_name(tmp_path: Path) -> None:
    path = write_dicom(tmp_path / "a", RAMP)
    content = path.read_bytes()
    path.write_bytes(content.replace(b"IS\x02\x001 ", b"IS\x02\x00x "))  # NumberOfFrames
    with pytest.raises(UnreadableData, match=r"^image [0-9a-f]{8} has a damaged header \(ValueError\)"):
        read_dicom_info(path)
    path.write_bytes(content[:140])
    with pytest.raises(UnreadableData, match=r"^image [0-9a-f]{8} "):
        decode(path, WINDOW)


@pytest.mark.filterwarnings("default")
def test_header_values_do_not_leak_into_errors_logs_or_warnings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    secrets = ("Muster", "0815")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        path = write_dicom(
            tmp_path / "Muster.dcm", RAMP, PatientName="Muster^Erika", PatientID="0815", StudyInstanceUID="0815.Muster"
        )
    path.write_bytes(path.read_bytes()[:-100])
    with caplog.at_level(logging.DEBUG), warnings.catch_warnings(record=True) as caught:
        read_dicom_info(path)
        with pytest.raises(UnreadableData) as error:
            decode(path, WINDOW)
    output = str(error.value) + caplog.text + "".join(str(warning.message) for warning in caught)
    assert not [secret for secret in secrets if secret in output]


def test_missing_pydicom_error_names_extra_to_install() -> None:
    program = f"""
import sys
from pathlib import Path
sys.modules["pydicom"] = None
from datavector.data.io.dicom import read_dicom_info
read_dicom_info(Path({str(FILES / "MR_small.dcm")!r}))
"""
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "run `pip install '.[dicom]'`" in process.stderr.splitlines()[-1]


def test_negative_rescale_slope_inverts_greyscale(tmp_path: Path) -> None:
    ramp = np.arange(256, dtype=np.uint8).reshape(16, 16)
    plain = decode(write_dicom(tmp_path / "plain", ramp), GREY)
    inverted = decode(write_dicom(tmp_path / "inverted", ramp, RescaleSlope=-1, RescaleIntercept=255), GREY)
    np.testing.assert_array_equal(inverted, 255 - plain)


def test_frames_of_a_deflated_file_decode(tmp_path):
    dataset = pydicom.dcmread(write_dicom(tmp_path / "plain.dcm", np.stack([RAMP, RAMP.T])))
    dataset.file_meta.TransferSyntaxUID = pydicom.uid.DeflatedExplicitVRLittleEndian
    dataset.save_as(tmp_path / "deflated.dcm", enforce_file_format=True)
    assert np.array_equal(read_values(tmp_path / "deflated.dcm", 2, lambda _: None), RAMP.T)


@pytest.mark.parametrize(
    ("modality", "image_type", "is_scout"),
    [
        ("CT", "AXIAL", False),
        ("CT", "LOCALIZER", True),
        ("CT", "", True),
        ("MR", "AXIAL", True),
        ("CT", "VOLUME", False),
        ("CT", "REFORMATTED", False),
        ("CT", "SCOUT", True),
        ("CT", "AXIAL\\LOCALIZER", False),
        ("CT", "LOCALIZER\\CT_SOM5 TOP", True),
    ],
)
def test_third_image_type_of_a_ct_overrules_its_description(tmp_path, modality, image_type, is_scout):
    elements = {"ImageType": f"ORIGINAL\\PRIMARY\\{image_type}", "SeriesDescription": "Skeletal Survey 2.0"}
    path = write_dicom(tmp_path / "1.dcm", RAMP, Modality=modality, **elements)
    assert bool(inspect_files([path]).warnings([path])) == is_scout


@pytest.mark.parametrize(
    ("modality", "third", "kind"), [("CT", "AXIAL", ""), ("CT", "", "scout"), ("MR", "M", "scout")]
)
def test_fourth_image_type_makes_a_scout_unless_a_ct_has_a_third(tmp_path, modality, third, kind):
    path = write_dicom(tmp_path / "1.dcm", RAMP, Modality=modality, ImageType=f"ORIGINAL\\PRIMARY\\{third}\\LOCALIZER")
    assert read_dicom_info(path).kind == kind


@pytest.mark.parametrize(("image_type", "is_scout"), [("REFORMATTED", False), ("", True)])
def test_third_image_type_of_a_ct_overrules_three_planes(tmp_path, image_type, is_scout):
    elements = {"ImageType": ["DERIVED", "SECONDARY", image_type], "Modality": "CT", "ImagePositionPatient": [0, 0, 0]}
    paths = [
        write_dicom(tmp_path / f"{index}.dcm", RAMP, ImageOrientationPatient=axes, **elements)
        for index, axes in enumerate(([1, 0, 0, 0, 1, 0], [1, 0, 0, 0, 0, 1], [0, 1, 0, 0, 0, 1]))
    ]
    assert bool(inspect_files(paths).non_diagnostic) == is_scout
