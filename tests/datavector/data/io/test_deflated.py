"""Deflated DICOM gives the results of the uncompressed file, in linear time and with little memory."""

import tracemalloc
import zlib
from collections import Counter

import numpy as np
import pydicom
import pytest
from pydicom import uid

from datavector.artifacts.base_model import Input
from datavector.data import inflated_size, read_dicom_info, read_tags
from datavector.data.decode import decode, digest_decoded_dicom, read_images
from datavector.data.io import deflated, dicom
from datavector.data.io.stored_pixels import digest_file
from datavector.errors import DataErrorCode, UnreadableData
from tests.files.dicom import deflate, write_dicom

GREY = Input(64, (0.5,) * 3, (0.5,) * 3, values="grey")
CLIP = np.random.default_rng(0).integers(0, 32, (40, 500, 500), np.uint8)  # ten pieces, which end inside frames


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    plain = write_dicom(tmp_path_factory.mktemp("clip") / "clip.dcm", CLIP, PatientID="7")
    return plain, deflate(plain)


def split(path):
    """Return a file's preamble with its file meta information, and the rest."""
    content = path.read_bytes()
    end = 144 + int.from_bytes(content[140:144], "little")
    return content[:end], content[end:]


@pytest.mark.parametrize(
    "read",
    [read_dicom_info, digest_file, digest_decoded_dicom, lambda path: [*dicom.read_attributes([(path, 2)]).values()]],
)
def test_headers_and_digests_equal_those_of_the_uncompressed_file(clip, read):
    assert read(clip[1]) == read(clip[0])


def test_long_header_value_has_the_same_digest(tmp_path):
    table = pydicom.Dataset()
    table.add_new("LUTDescriptor", "US", [256, 0, 16])
    table.add_new("LUTData", "OW", np.arange(256, dtype="<u2").tobytes())
    table.add_new("EncapsulatedDocument", "OB", bytes(2 << 20))  # pydicom then defers reading the sequence
    plain = write_dicom(tmp_path / "1.dcm", CLIP[0], VOILUTSequence=[table])
    assert digest_file(deflate(plain)) == digest_file(plain)
    assert np.array_equal(decode(deflate(plain), GREY), decode(plain, GREY))


@pytest.mark.parametrize(("frames", "passes"), [(range(1, 41), 1), (range(40, 0, -1), 2)], ids=["forward", "backward"])
def test_frames_do_not_inflate_the_file_again(clip, monkeypatch, frames, passes):
    counts = Counter()
    inflate = deflated.InflatingReader._inflate
    monkeypatch.setattr(
        deflated.InflatingReader, "_inflate", lambda self, index: counts.update([index]) or inflate(self, index)
    )
    for frame, image in zip(frames, read_images([(clip[1], frame) for frame in frames], GREY), strict=True):
        assert np.array_equal(image, CLIP[frame - 1])
    assert max(counts.values()) == passes


def test_no_reader_holds_the_inflated_file(tmp_path):
    path = deflate(write_dicom(tmp_path / "1.dcm", np.zeros((1000, 256, 256), np.uint8)))
    decode(path, GREY, 1)  # imports
    tracemalloc.start()
    try:
        read_dicom_info(path)
        read_tags(path, ["Rows"])
        digest_file(path)
        decode(path, GREY, 1000)
        assert 50e6 < inflated_size(path.read_bytes(), 50_000_000) < 52e6
        assert tracemalloc.get_traced_memory()[1] < 16e6
    finally:
        tracemalloc.stop()


def test_file_above_the_limit_is_refused_but_names_its_patient(tmp_path):
    plain = write_dicom(tmp_path / "1.dcm", CLIP[0], NumberOfFrames=3601, PatientID="7")
    assert read_dicom_info(deflate(plain)) == read_dicom_info(plain)
    with pytest.raises(UnreadableData, match="more than 900 MB") as error:
        decode(deflate(plain), GREY, 1)
    assert error.value.code == DataErrorCode.VOLUME_TOO_LARGE


def test_limit_holds_whatever_the_header_declares(tmp_path, monkeypatch):
    monkeypatch.setattr(deflated, "MAX_COMPRESSED_VOLUME_BYTES", 100_000)
    for elements in ({"Rows": 1}, {"EncapsulatedDocument": bytes(200_000)}):
        with pytest.raises(UnreadableData, match="TooLargeWhenInflated"):
            decode(deflate(write_dicom(tmp_path / "1.dcm", CLIP[0], **elements)), GREY)


def test_file_that_is_deflated_twice_is_inflated_once(tmp_path):
    path = deflate(write_dicom(tmp_path / "1.dcm", CLIP[0], PatientID="7"))
    start, stream = split(path)
    path.write_bytes(start + zlib.compress(start[132:] + stream, wbits=-15))
    with pytest.raises(UnreadableData):
        decode(path, GREY)


def test_truncated_file_gives_no_wrong_frame(clip, tmp_path):
    path = tmp_path / "cut.dcm"
    path.write_bytes(clip[1].read_bytes()[:-1000])
    first, last = read_images([(path, 1), (path, 40)], GREY)
    assert np.array_equal(first, CLIP[0])
    assert isinstance(last, UnreadableData)
    assert digest_file(path).is_malformed


def test_another_file_under_the_same_name_has_its_own_pixels(tmp_path):
    for frames in (CLIP[:2], CLIP[2:4]):
        path = deflate(write_dicom(tmp_path / "upload", frames))
        assert np.array_equal([*read_images([(path, 1), (path, 2)], GREY)], frames)


@pytest.mark.parametrize("is_implicit", [False, True])
@pytest.mark.parametrize(
    "syntax", [uid.DeflatedExplicitVRLittleEndian, uid.ExplicitVRLittleEndian, uid.ImplicitVRLittleEndian]
)
@pytest.mark.filterwarnings("ignore:Expected .* VR")
def test_frames_are_right_whichever_vr_encoding_is_declared(tmp_path, syntax, is_implicit):
    path = write_dicom(tmp_path / "1.dcm", CLIP[:3])
    dataset = pydicom.dcmread(path)
    dataset.file_meta.TransferSyntaxUID = syntax
    start, rest = pydicom.filebase.DicomBytesIO(), pydicom.filebase.DicomBytesIO()
    rest.is_little_endian, rest.is_implicit_VR = True, is_implicit
    pydicom.filewriter.write_file_meta_info(start, dataset.file_meta)
    pydicom.filewriter.write_dataset(rest, dataset)
    content = zlib.compress(rest.getvalue(), wbits=-15) if syntax.is_deflated else rest.getvalue()
    path.write_bytes(bytes(128) + b"DICM" + start.getvalue() + content)
    assert np.array_equal([*read_images([(path, 1), (path, 2), (path, 3)], GREY)], CLIP[:3])
    with dicom.open_dicom(path) as opened:
        assert bool(dicom._seek_pixel_data(opened, 2)) == (is_implicit == syntax.is_implicit_VR)


def test_clip_without_pixel_data_is_reported_as_such(tmp_path):
    plain = write_dicom(tmp_path / "1.dcm", CLIP[:3])
    dataset = pydicom.dcmread(plain)
    del dataset.PixelData
    dataset.save_as(plain)
    errors = read_images([(plain, 1), (deflate(plain), 1)], GREY)
    assert [error.code for error in errors] == [DataErrorCode.DICOM_NO_PIXEL_DATA] * 2


def test_element_behind_short_pixel_data_is_not_read_as_pixels(tmp_path):
    plain = write_dicom(tmp_path / "1.dcm", CLIP[:3])
    dataset = pydicom.dcmread(plain)
    dataset.PixelData = dataset.PixelData[:-100]
    dataset.DataSetTrailingPadding = bytes(200)
    dataset.save_as(plain)
    for path in (plain, deflate(plain)):
        second, third = read_images([(path, 2), (path, 3)], GREY)
        assert np.array_equal(second, CLIP[1])
        assert isinstance(third, UnreadableData)
