"""A DICOM slice gives the pixels of its NIfTI conversion, however the scanner has stored it."""

import json
from dataclasses import replace
from itertools import permutations, product
from pathlib import Path

import nibabel
import numpy as np
import pydicom
import pytest
from pydicom.uid import EnhancedCTImageStorage

from datavector.artifacts.base_model import Input
from datavector.data import DisplayImage, ImageRecord
from datavector.data.decode import decode, digest_decoded_dicom, read_images
from datavector.data.decoded_cache import DecodedCache
from datavector.data.image_identity import KnownFiles
from datavector.release.case import read_case
from tests.files.dicom import item, write_dicom

GREY = Input(32, (0.5,) * 3, (0.5,) * 3, values="grey")
MEASURED = replace(GREY, values="measured", percentiles=(1, 99))
AS_STORED = replace(GREY, orient_dicom=False)
SLICE = np.random.default_rng(0).integers(0, 256, (20, 30), dtype=np.uint8)
SUPINE = [1, 0, 0, 0, 1, 0]
PRONE = [-1, 0, 0, 0, -1, 0]
ON_THE_SIDE = [0, 1, 0, -1, 0, 0]
# The row and column directions of all 24 ways to store a slice along the patient's axes.
DIRECTIONS = [
    np.eye(3)[[*axes]] * np.array(signs)[:, None]
    for axes in permutations(range(3), 2)
    for signs in product((1, -1), repeat=2)
]


def write_slice(path: Path, cosines: object, pixels=SLICE, **elements: object) -> Path:
    return write_dicom(path, pixels, **{"Modality": "CT", "ImageOrientationPatient": cosines, **elements})


@pytest.mark.parametrize("input", [GREY, MEASURED])
@pytest.mark.parametrize("spacing", [(1, 1), (0.7, 1.6)])
@pytest.mark.parametrize("is_oblique", [False, True])
def test_slice_equals_its_nifti_conversion(tmp_path, input, spacing, is_oblique):
    random = np.random.default_rng(0)
    for directions in DIRECTIONS:
        row, column = directions @ np.linalg.qr(random.normal(size=(3, 3)))[0] if is_oblique else directions
        cosines = [round(float(value), 8) for value in (*row, *column)]
        path = write_slice(tmp_path / "slice.dcm", cosines, PixelSpacing=[*spacing])
        affine = np.eye(4)
        affine[:3, :3] = np.array([row * spacing[1], column * spacing[0], np.cross(row, column)]).T
        affine[:2] *= -1  # NIfTI's first axes point the other way
        nibabel.Nifti1Image(SLICE.T[..., None], affine).to_filename(tmp_path / "slice.nii")
        is_resized_before_rounding = input is MEASURED and spacing != (1, 1)  # an 8-bit volume is resized in 8 bits
        (expected,) = read_images([(tmp_path / "slice.nii", 1)], input)
        (actual,) = read_images([(path, 0)], input)
        np.testing.assert_allclose(
            np.array(actual), np.array(expected), atol=1 if is_resized_before_rounding else 0, rtol=0
        )


def test_colour_slice_is_turned(tmp_path):
    colours = np.stack([SLICE, 255 - SLICE, SLICE // 2], axis=2)
    path = write_slice(tmp_path / "fusion.dcm", ON_THE_SIDE, np.rot90(colours).copy())
    assert np.array_equal(decode(path, replace(GREY, values="colour")), colours)


@pytest.mark.parametrize("place", ["top level", "shared", "per frame"])
def test_frames_are_turned_alone_and_together(tmp_path, place):
    def group(cosines):
        return item(PlaneOrientationSequence=[item(ImageOrientationPatient=cosines)])

    elements = {
        "top level": {"ImageOrientationPatient": PRONE},
        "shared": {"SharedFunctionalGroupsSequence": [group(PRONE)]},
        "per frame": {"PerFrameFunctionalGroupsSequence": [group(PRONE), group(SUPINE)]},
    }[place]
    frames = np.stack([SLICE[::-1, ::-1], SLICE if place == "per frame" else SLICE[::-1, ::-1]])
    path = write_dicom(tmp_path / "volume.dcm", frames, SOPClassUID=EnhancedCTImageStorage, **elements)
    for image in (*read_images([(path, 1), (path, 2)], MEASURED), decode(path, MEASURED, 1), decode(path, MEASURED, 2)):
        assert np.array_equal(image, SLICE)


@pytest.mark.parametrize(
    ("cosines", "modality"),
    [(None, "CT"), ([0] * 6, "CT"), ([-1, 0, 0], "CT"), ([-1, 0, 0, -1, 0, 0], "MR"), (PRONE, "DX"), (PRONE, "MG")],
)
def test_image_without_a_valid_orientation_or_a_projection_stays_as_stored(tmp_path, cosines, modality):
    path = write_slice(tmp_path / "image.dcm", cosines, Modality=modality)
    assert np.array_equal(decode(path, GREY)[..., 0], SLICE)


def test_stored_preprocessing_keeps_its_pixels(tmp_path):
    stored = Input.parse({key: value for key, value in GREY.dump().items() if key != "orient_dicom"})
    assert stored == Input.parse(stored.dump()) == AS_STORED
    assert np.array_equal(decode(write_slice(tmp_path / "prone.dcm", PRONE), stored)[..., 0], SLICE)


def test_case_and_the_image_under_a_heat_map_are_turned(tmp_path):
    supine = write_slice(tmp_path / "supine.dcm", SUPINE)
    turned = write_slice(tmp_path / "turned.dcm", ON_THE_SIDE, np.rot90(SLICE).copy())
    assert np.array_equal(read_case([turned], GREY, 1).seen, read_case([supine], GREY, 1).seen)
    assert np.array_equal(np.array(DisplayImage.read(turned, 0, GREY).original)[..., 0], SLICE)


def identify(paths, input, known=None):
    records = (known or KnownFiles()).identify([ImageRecord(path, "a", path.name) for path in paths], input)
    return [record.ids[0] for record in records]


def test_orientation_changes_the_cache_key_of_turned_images_and_no_identity(tmp_path):
    paths = [write_slice(tmp_path / "supine.dcm", SUPINE), write_slice(tmp_path / "prone.dcm", PRONE)]
    (supine, prone), stored = identify(paths, GREY), identify(paths, AS_STORED)
    assert supine.key == stored[0].key == stored[1].key != prone.key
    assert supine.pixels == prone.pixels
    assert digest_decoded_dicom(paths[0]) != digest_decoded_dicom(paths[1]), "the listener notices the correction"


def test_cache_and_digests_of_an_earlier_version_give_a_new_base_model_turned_pixels(tmp_path):
    path = write_slice(tmp_path / "prone.dcm", PRONE, SLICE[:, :20].copy())
    file = tmp_path / "files.json"

    def cached(input):
        ids = identify([path], input, KnownFiles.load(file))
        return DecodedCache(tmp_path / "cache", input).decode([(path, 0)], ids, None)[0].numpy().astype(int)

    before = cached(AS_STORED)
    record = json.loads(file.read_text())
    digests = {key: [stamp, digest[:4]] for key, (stamp, digest) in record["digests"].items()}
    file.write_text(json.dumps(record | {"format": "datavector-files/1", "digests": digests}))
    assert np.array_equal(cached(AS_STORED), before)
    assert abs(cached(GREY) - before[..., ::-1, ::-1]).max() <= 1
    assert identify([path], GREY, KnownFiles.load(file)) == identify([path], GREY)
    assert np.array_equal(cached(AS_STORED), before)


@pytest.mark.parametrize("has_preamble", [True, False])
@pytest.mark.parametrize("is_length_undefined", [True, False])
def test_functional_groups_are_not_parsed_again_for_each_frame(
    tmp_path, monkeypatch, has_preamble, is_length_undefined
):
    frames = 30
    groups = [item(PlaneOrientationSequence=[item(ImageOrientationPatient=PRONE)]) for _ in range(frames)]
    path = write_dicom(tmp_path / "volume.dcm", np.stack([SLICE] * frames), PerFrameFunctionalGroupsSequence=groups)
    dataset = pydicom.dcmread(path)
    dataset["PerFrameFunctionalGroupsSequence"].is_undefined_length = is_length_undefined
    dataset.save_as(path)
    if not has_preamble:
        path.write_bytes(path.read_bytes()[132:])
    items = []
    read_item = pydicom.filereader.read_sequence_item
    monkeypatch.setattr(pydicom.filereader, "read_sequence_item", lambda *args: items.append(1) or read_item(*args))
    for read in (
        lambda: [*map(np.shape, read_images([(path, frame + 1) for frame in range(frames)], MEASURED))],
        lambda: digest_decoded_dicom(path),
        lambda: decode(path, MEASURED, frames),
    ):
        items.clear()
        read()
        assert frames <= len(items) <= 3 * frames + 3  # each group, its item, and a second pass if it cannot seek
