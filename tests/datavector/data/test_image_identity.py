"""An image is its stored pixels. Metadata count only if they change the decoded image, and then as an edit."""

from dataclasses import replace
from unittest.mock import Mock

import nibabel
import numpy as np
import pydicom
import pytest
from PIL import ExifTags, Image
from pydicom.uid import DeflatedExplicitVRLittleEndian, ImplicitVRLittleEndian, RLELossless

from datavector.artifacts.base_model import Input
from datavector.data import ImageDataset, ImageId, ImageRecord, ManifestOptions, image_identity
from datavector.data.decode import decode
from datavector.data.image_identity import KnownFiles
from datavector.data.index.dicom_headers import clear_header_cache
from datavector.data.io.stored_pixels import digest_file
from datavector.errors import UnreadableData
from tests.files.damage import read_errors
from tests.files.dicom import FILES, write_dicom

INPUT = Input(16, (0.5,) * 3, (0.5,) * 3)
MEASURED = replace(INPUT, values="measured", percentiles=(1, 99))
PIXELS = np.random.default_rng(0).integers(0, 256, (24, 32), dtype=np.uint8)
WINDOW = {"WindowCenter": "100", "WindowWidth": "200"}


def identify(path, input=INPUT, frame=0, known=None) -> ImageId:
    (record,) = (known or KnownFiles()).identify([ImageRecord(path, (), frame=frame)], input)
    return record.ids[0]


def write_photo(path, pixels=PIXELS, **tags):
    exif = Image.Exif()
    exif.update({ExifTags.Base[name]: value for name, value in tags.items()})
    Image.fromarray(pixels).save(path, exif=exif)
    return path


@pytest.mark.parametrize("suffix", ["png", "jpg", "tif"])
def test_photo_is_known_without_its_metadata_and_orientation_is_an_edit(tmp_path, suffix):
    plain = identify(write_photo(tmp_path / f"1.{suffix}"))
    assert plain.is_readable
    assert identify(write_photo(tmp_path / f"2.{suffix}", ImageDescription="P17", Orientation=1)).key == plain.key
    turned = identify(write_photo(tmp_path / f"3.{suffix}", Orientation=6))
    assert (turned.pixels, turned.key == plain.key) == (plain.pixels, False)
    assert identify(write_photo(tmp_path / f"4.{suffix}", 255 - PIXELS)).pixels != plain.pixels


@pytest.mark.parametrize("syntax", [ImplicitVRLittleEndian, DeflatedExplicitVRLittleEndian])
@pytest.mark.parametrize("repeats", [1, 40], ids=["small", "over a megabyte"])
def test_dicom_is_known_with_other_ids_and_spellings(tmp_path, syntax, repeats):
    pixels = np.tile(PIXELS, (repeats, repeats))
    first = identify(write_dicom(tmp_path / "1", pixels, PatientID="A", **WINDOW))
    tags = {"WindowCenter": "100.0", "WindowWidth": "2e2", "RescaleSlope": "1", "PixelSpacing": [0.5, 0.5]}
    second = pydicom.dcmread(write_dicom(tmp_path / "2", pixels, PatientID="another", **tags))
    second.file_meta.TransferSyntaxUID = syntax
    second.save_as(tmp_path / "2")
    assert identify(tmp_path / "2").key == first.key
    pixels[7, 7] ^= 1
    assert identify(write_dicom(tmp_path / "3", pixels)).pixels != first.pixels


@pytest.mark.parametrize("input", [INPUT, MEASURED], ids=["display", "raw"])
@pytest.mark.parametrize(
    "tags",
    [
        {"PhotometricInterpretation": "MONOCHROME1"},
        {"WindowCenter": "90"},
        {"VOILUTFunction": "SIGMOID"},
        {"RescaleIntercept": "-20"},
        {"PixelSpacing": [1, 2]},
        {"PixelPaddingValue": int(PIXELS.max())},
        {"PixelRepresentation": 1},
        {"SeriesDescription": "chest"},
    ],
    ids=str,
)
def test_tag_is_an_edit_exactly_if_it_changes_the_decoded_image(tmp_path, tags, input):
    paths = write_dicom(tmp_path / "1", PIXELS, **WINDOW), write_dicom(tmp_path / "2", PIXELS, **(WINDOW | tags))
    first, second = (identify(path, input) for path in paths)
    assert first.pixels == second.pixels
    assert (first.key == second.key) == np.array_equal(*(decode(path, input) for path in paths))


def test_transcoded_image_is_a_new_one_but_its_offset_table_does_not_count(tmp_path):
    original = write_dicom(tmp_path / "plain", PIXELS)
    for name in ("basic", "extended"):
        dataset = pydicom.dcmread(original)
        dataset.compress(RLELossless, encapsulate_ext=name == "extended")
        dataset.save_as(tmp_path / name)
    assert identify(tmp_path / "basic").key == identify(tmp_path / "extended").key
    assert identify(tmp_path / "basic").pixels != identify(original).pixels


def test_no_real_dicom_file_that_decodes_counts_as_damaged():
    paths = sorted(FILES.glob("*.dcm"))
    damaged = [path for path in paths if digest_file(path).is_malformed]
    assert len(paths) - len(damaged) > 50
    for path in damaged:
        for input in (INPUT, MEASURED):
            with pytest.raises(UnreadableData):
                decode(path, input, frame=1)


def test_volume_is_known_without_its_description_and_compression(tmp_path):
    for name in ("1.nii", "2.nii.gz"):
        volume = nibabel.Nifti1Image(PIXELS.reshape(12, 16, 4), np.eye(4))
        volume.header["descrip"] = name
        nibabel.save(volume, tmp_path / name)
    assert identify(tmp_path / "1.nii", frame=2).key == identify(tmp_path / "2.nii.gz", frame=2).key
    assert identify(tmp_path / "1.nii", frame=2).pixels != identify(tmp_path / "1.nii", frame=3).pixels


@pytest.mark.parametrize("name", ["1.png", "1.jpg", "1.tif", "1.dcm"])
def test_half_written_file_is_not_readable(tmp_path, name):
    path = (write_dicom if name.endswith("dcm") else write_photo)(tmp_path / name, PIXELS)
    content = path.read_bytes()
    for length in (0, 20, len(content) // 2, len(content) - 30):
        path.write_bytes(content[:length])
        assert not identify(path).is_readable, length


@pytest.fixture
def export(tmp_path):
    """A function that indexes and identifies a list of patients, as a new process does."""
    for number in range(3):
        tags = {"PatientID": f"patient{number}", "StudyInstanceUID": f"1.{number}"}
        write_dicom(tmp_path / "data" / f"patient{number}", PIXELS + number, **tags)
    (tmp_path / "data/manifest.csv").write_text("PatientID,label\npatient0,a\npatient1,b")

    def read():
        clear_header_cache()
        known = KnownFiles.load(tmp_path / "files.json")
        with known.serving_headers():
            images = ImageDataset.read(tmp_path / "data", ManifestOptions())
        return [(record.group, record.pixels) for record in images.identified(INPUT, known)], known

    return read


def test_unchanged_files_are_not_opened_after_a_restart(export, tmp_path):
    first, _ = export()
    with read_errors(*tmp_path.glob("data/patient[01]")):
        second, known = export()
    assert (second, known.unreadable) == (first, set())


def test_stored_digests_name_no_patient_or_file_and_have_mode_0600(export, tmp_path):
    export()
    text = (tmp_path / "files.json").read_text()
    assert ("patient0" in text, text.count('"study"')) == (False, 2)
    assert (tmp_path / "files.json").stat().st_mode & 0o777 == 0o600


def test_unreadable_file_is_what_it_was_until_it_is_written_again(export, tmp_path):
    first, _ = export()
    path = tmp_path / "data/patient0"
    path.chmod(0o600)
    with read_errors(path):
        records, known = export()
        assert (records, known.unreadable, known.unknown) == (first, {path}, {})
        write_dicom(path, PIXELS, PatientID="patient0")
        records, known = export()
        assert (records, [*known.unknown]) == ([("patient0", ()), first[1]], [path])
    assert export()[0] == first


def test_interrupted_identification_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(image_identity, "BATCH_FILES", 2)
    monkeypatch.setattr(image_identity, "digest_file", read := Mock(wraps=digest_file))
    records = [ImageRecord(write_photo(tmp_path / f"{number}.png"), ()) for number in range(5)]
    with pytest.raises(KeyboardInterrupt):
        KnownFiles.load(tmp_path / "files.json").identify(records, INPUT, Mock(side_effect=KeyboardInterrupt))
    KnownFiles.load(tmp_path / "files.json").identify(records, INPUT)
    assert read.call_count == len(records)
