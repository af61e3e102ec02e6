"""Grouping of DICOM slices, photographs, NIfTI volumes and video frames into cases."""

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from pydicom.dataset import Dataset

from datavector.artifacts.base_model import Input
from datavector.data import ImageDataset, ImageRecord, ImageRef, ManifestOptions
from datavector.data.decode import count_images, decode, read_images, stored_size
from datavector.data.index.case_grouping import find_case
from datavector.data.index.manifest import write_manifest
from datavector.data.io import nifti
from datavector.data.records import assign_splits
from datavector.errors import DataError, UnreadableData
from datavector.labels import Classes
from tests.datavector.data.conftest import WriteImage, WriteSeries
from tests.datavector.data.index.manifests import read_records
from tests.files.dicom import write_dicom

CASES = Classes(max_images=64)
INPUT = Input(16, (0.5,) * 3, (0.5,) * 3)
MEASURED_INPUT = Input(16, (0.5,) * 3, (0.5,) * 3, values="measured", percentiles=(1, 99))


def decode_all(image_refs: Sequence[ImageRef], input: Input) -> list[np.ndarray | UnreadableData]:
    images = read_images(image_refs, input)
    return [image if isinstance(image, UnreadableData) else np.array(image) for image in images]


def file_paths(record: ImageRecord) -> list[Path]:
    return [path for path, _ in record.image_refs]


def test_slices_of_one_study_form_one_case_across_folders(tmp_path: Path, write_series: WriteSeries) -> None:
    first = write_series("a/day 1", 5, "1")
    second = write_series("b/x/y", 4, "2")
    moved = first[2].rename(tmp_path / "a" / "loose")
    first_case, second_case = read_records(tmp_path, ManifestOptions(classes=CASES))
    assert file_paths(first_case) == [*first[:2], moved, *first[3:]]
    assert (first_case.labels, file_paths(second_case), second_case.labels) == (("a",), second, ("b",))


def test_slices_without_position_are_ordered_by_instance_number_or_file_name(
    tmp_path: Path, write_series: WriteSeries
) -> None:
    slices = write_series("a", 5, "1", ImagePositionPatient=None)
    for number, path in enumerate(slices):
        path.rename(path.with_name(f"IM{number + 8}"))
    numbered = [
        write_dicom(
            tmp_path / "b" / f"{10 - index}", np.zeros((8, 8), np.uint8), StudyInstanceUID="1.3", InstanceNumber=index
        )
        for index in (8, 9, 10)
    ]
    by_name, by_number = read_records(tmp_path, ManifestOptions(classes=CASES))
    assert [path.name for path in file_paths(by_name)] == ["IM8", "IM9", "IM10", "IM11", "IM12"]
    assert file_paths(by_number) == numbered


def test_largest_series_is_selected_unless_filter_names_another(tmp_path: Path, write_series: WriteSeries) -> None:
    large = write_series("a", 5, "1")
    small = write_series("a", 3, "1", "T2")
    write_series("b", 2, "2")
    notes = list[str]()
    case, _ = read_records(tmp_path, ManifestOptions(classes=CASES), notes.append)
    assert file_paths(case) == large
    assert notes == ["1 case has several series. Taken: MR axial (1)."]
    (filtered,) = read_records(
        tmp_path, ManifestOptions(classes=CASES, select={"SeriesDescription": "t2|T2 post"}), notes.append
    )
    assert file_paths(filtered) == small
    assert notes[1] == "1 case left out, without a series called 't2|T2 post'."
    with pytest.raises(DataError, match="no study has a series called 'DWI'"):
        read_records(tmp_path, ManifestOptions(classes=CASES, select={"SeriesDescription": "DWI"}))


def test_mammography_views_in_separate_series_form_one_case(tmp_path: Path, write_series: WriteSeries) -> None:
    views = [write_series("a", 1, "1", view, Modality="MG")[0] for view in ("CC", "MLO")]
    (case,) = read_records(tmp_path, ManifestOptions(classes=CASES))
    assert file_paths(case) == views


def test_slices_above_case_limit_are_sampled_evenly(tmp_path: Path, write_series: WriteSeries) -> None:
    slices = write_series("a", 73, "1")
    notes = list[str]()
    (case,) = read_records(tmp_path, ManifestOptions(classes=Classes(max_images=5)), notes.append)
    assert file_paths(case) == [slices[index] for index in (0, 18, 36, 54, 72)]
    assert notes == ["1 case has more than 5 images (up to 73): 5 are taken, evenly from the first to the last."]


def test_photographs_are_grouped_by_study_or_patient_folder(tmp_path: Path, write_image: WriteImage) -> None:
    for name in ("P1/day 1/2", "P1/day 1/10", "P1/day 2/1", "P2/1", "P2/1a", "3", "4"):
        write_image(f"a/{name}.png")
    records = read_records(tmp_path, ManifestOptions(classes=CASES))
    names = [(record.group, [path.stem for path in file_paths(record)]) for record in records]
    assert names == [("", ["3"]), ("", ["4"]), ("P1", ["2", "10"]), ("P1", ["1"]), ("P2", ["1", "1a"])]


def test_previews_beside_dicom_files_are_skipped_unless_listed(
    tmp_path: Path, write_series: WriteSeries, write_image: WriteImage
) -> None:
    for study in "12":
        write_series(f"a/P{study}", 3, study)
        preview = write_image(f"a/P{study}/preview.jpg")
    photo = write_image("a/P3/1.jpg")
    notes = list[str]()
    records = read_records(tmp_path, ManifestOptions(classes=CASES), notes.append)
    assert [len(record.image_refs) for record in records] == [3, 3, 1]
    assert records[2].path == photo
    assert notes == [
        "2 files left out, as previews or exports of the DICOM files beside them.",
        "Cases show different kinds of images: MR axial (2), one that is not named here (1).",
    ]
    assert len(find_case([tmp_path / "a/P1"], 9)[0]) == 3
    (tmp_path / "table.csv").write_text(f"file,label\n{preview},x\n")
    assert file_paths(*read_records(tmp_path / "table.csv", ManifestOptions(classes=CASES))) == [preview]


def test_study_with_conflicting_labels_is_rejected(tmp_path: Path, write_series: WriteSeries) -> None:
    first, *_ = write_series("a", 3, "1")
    write_series("b", 1, "2")
    first.rename(tmp_path / "b" / "1")
    with pytest.raises(DataError, match=r"images of 1 case have different labels.*column study"):
        read_records(tmp_path, ManifestOptions(classes=CASES))


def test_study_uid_shared_by_all_files_is_treated_as_placeholder(tmp_path: Path, write_series: WriteSeries) -> None:
    elements = {"StudyInstanceUID": "1.2", "PatientID": "ANONYMOUS"}
    flat = [write_series(f"flat/{label}", 3, study, **elements) for study, label in (("1", "a"), ("2", "b"))]
    deep = [write_series(f"deep/{folder}", 2, "1", **elements) for folder in ("a/P1/day 1", "a/P1/day 2", "b/P2/day 1")]
    manifest = tmp_path / "table.csv"
    manifest.write_text("file,label\n" + "".join(f"{path},{path.parent.name}\n" for paths in flat for path in paths))
    notes = list[str]()
    for source, expected in ((tmp_path / "flat", flat), (manifest, flat), (tmp_path / "deep", deep)):
        assert [
            file_paths(record) for record in read_records(source, ManifestOptions(classes=CASES), notes.append)
        ] == expected
    expected_note = (
        "All DICOM files name one study, which is a placeholder: folders, patients or series stand for studies."
    )
    assert notes == 3 * [expected_note]


def test_manifest_defines_cases_by_study_patient_folder_or_file(
    tmp_path: Path, write_series: WriteSeries, write_image: WriteImage
) -> None:
    slices = {study: write_series(f"dicom/{study}", 3, study, PatientID="P1") for study in "12"}
    photos = [write_image(f"photos/{name}.png") for name in "abc"]
    manifest = tmp_path / "table.csv"
    for lines, expected in {
        "PatientID,label\nP1,x\n": [slices["1"], slices["2"]],
        "StudyInstanceUID,label\n1.2.2,x\n": [slices["2"]],
        "file,label\nphotos,x\n": [photos],
        "file,label\nphotos/a.png,x\nphotos/b.png,x\n": [photos[:1], photos[1:2]],
        "file,patient,label\nphotos/a.png,7,x\nphotos/b.png,7,x\nphotos/c.png,8,x\n": [photos[:2], photos[2:]],
        "file,patient,study,label\nphotos/a.png,7,1,x\nphotos/b.png,7,2,x\nphotos/c.png,7,1,x\n": [
            [photos[0], photos[2]], [photos[1]],
        ],
        "file,study,label\ndicom,1.2.1,x\ndicom,1.2.2,y\n": [slices["1"], slices["2"]],
    }.items():  # fmt: skip
        manifest.write_text(lines)
        assert [file_paths(record) for record in read_records(manifest, ManifestOptions(classes=CASES))] == expected
    for lines in ("StudyInstanceUID,label\n1.2.3,x\n", "file,study,label\ndicom,1.2.3,x\n"):
        manifest.write_text(lines)
        with pytest.raises(UnreadableData, match="row 2: no DICOM file has this patient, study"):
            read_records(manifest, ManifestOptions(classes=CASES))


def test_case_is_decoded_without_its_corrupt_slice(tmp_path: Path, write_series: WriteSeries) -> None:
    slices = [*write_series("a", 4, "1"), *write_series("b", 1, "2", side=12)]
    slices[1].write_bytes(slices[1].read_bytes()[:-30])
    decoded = ImageDataset(read_records(tmp_path, ManifestOptions(classes=CASES)), Classes("ab", max_images=64)).decode(
        INPUT, max_corrupt=0.2
    )
    assert (decoded.case_sizes, decoded.labels.tolist(), len(decoded.images), len(decoded.corrupt)) == (
        (3, 1),
        [0, 1],
        4,
        1,
    )


def test_find_case_selects_images_of_one_unlabelled_study(
    tmp_path: Path, write_series: WriteSeries, write_image: WriteImage
) -> None:
    slices = write_series("a", 5, "1")
    write_series("a", 2, "1", "T2")
    assert find_case([tmp_path / "a"], 3)[:2] == (
        [(slices[index], 0) for index in (0, 2, 4)],
        [
            "There are 2 series: MR axial T1 is taken, with 5 images, not MR axial T2 (2).",
            "There are more than 3 images (5): 3 are taken, evenly from the first to the last.",
        ],
    )
    photo = write_image("b/1.png")
    assert find_case([photo], 3)[:2] == ([(photo, 0)], [])
    write_series("a", 1, "2")
    with pytest.raises(DataError, match="these files are of 2 studies"):
        find_case([tmp_path / "a"], 3)
    (tmp_path / "empty").mkdir()
    with pytest.raises(DataError, match="there is no image"):
        find_case([tmp_path / "empty"], 3)


def test_each_frame_uses_its_own_rescale_slope(tmp_path: Path) -> None:
    frames = [Dataset(), Dataset(), Dataset()]
    for slope, frame in enumerate(frames[:2], start=2):
        frame.PixelValueTransformationSequence = [Dataset()]
        frame.PixelValueTransformationSequence[0].RescaleSlope = slope
    path = write_dicom(tmp_path / "a", np.full((3, 4, 4), 7, np.uint16), PerFrameFunctionalGroupsSequence=frames)
    assert [pixels.max() for pixels in decode_all([(path, 1), (path, 2), (path, 3)], MEASURED_INPUT)] == [14, 21, 7]


def test_batch_read_of_frames_matches_single_frame_decode(tmp_path: Path, write_image: WriteImage) -> None:
    pages = [Image.new("RGB", (9 + index, 7), (80 * index, 10, 0)) for index in range(3)]
    for name in ("a.tif", "a.gif", "a.webp"):
        frames = pages if name == "a.tif" else [page.resize((9, 7)) for page in pages]
        path = write_image(name, np.asarray(frames[0]), save_all=True, append_images=frames[1:])
        image_refs = [(path, frame) for frame in (1, 3, 2, 4)]
        *images, absent = decode_all(image_refs, INPUT)
        for (_, frame), pixels in zip(image_refs, images, strict=False):
            np.testing.assert_array_equal(pixels, decode(path, INPUT, frame))
        assert "has no frame 4: it holds 3" in str(absent)


@pytest.fixture
def write_volume(tmp_path: Path) -> Callable[..., Path]:
    """Return a function that writes a NIfTI volume, by default in RAS orientation."""
    nibabel = pytest.importorskip("nibabel")

    def write(name: str, voxels: np.ndarray, affine: object = np.diag([1, 1, 3, 1])) -> Path:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        image = nibabel.Nifti1Image(voxels, None if affine is None else np.array(affine, float))
        image.header.set_slope_inter(2, 1)
        nibabel.save(image, tmp_path / name)
        return tmp_path / name

    return write


def test_nifti_slices_are_reoriented_to_dicom_convention(tmp_path: Path, write_volume: Callable[..., Path]) -> None:
    voxels = np.zeros((6, 8, 3), np.int16)
    voxels[-1, :, 1], voxels[:, -1, 1] = 100, 200  # the patient's right, and the front
    write_volume("a/P1/t1.nii.gz", voxels)
    write_volume("a/P1/t2.nii", voxels[..., :2])
    permuted_affine = [[0, -1, 0, 5], [0, 0, 1, 0], [3, 0, 0, 0], [0, 0, 0, 1]]
    write_volume("b/P2/t1.nii", voxels[::-1].transpose(2, 0, 1), permuted_affine)
    expected = np.ones((8, 6))
    expected[:, 0], expected[0] = 201, 401
    for case in read_records(tmp_path, ManifestOptions(classes=CASES)):
        assert [(path.stem[:2], frame) for path, frame in case.image_refs] == [("t1", 1), ("t1", 2), ("t1", 3)]
        np.testing.assert_array_equal(decode_all(case.image_refs, MEASURED_INPUT)[1], expected)


def test_nifti_is_sliced_along_acquisition_axis(write_volume: Callable[..., Path]) -> None:
    for shape, spacing, expected in (
        ((8, 8, 3), (1, 1, 5), 3),
        ((8, 8, 12), (1, 1, 2), 12),  # more slices than rows
        ((12, 8, 8), (2, 1, 1), 12),
        ((8, 8, 12), (1, 1, 1), 8),
        ((8, 6, 7), (1, 1, 1), 6),
    ):
        path = write_volume("1.nii", np.zeros(shape, np.int16), np.diag([*spacing, 1]))
        sides = sorted(shape)
        sides.remove(expected)
        assert count_images(path) == expected
        assert sorted(stored_size(path)) == sides
        assert all(isinstance(image, np.ndarray) for image in decode_all([(path, expected)], MEASURED_INPUT))


def test_nifti_masks_are_skipped_unless_listed(tmp_path: Path, write_volume: Callable[..., Path]) -> None:
    for name in ("a/P1/t1", "a/P1/mask", "a/P2", "a/P2_Segmentation-1", "b/P3/scan/label", "b/P3/scan/weight"):
        write_volume(f"{name}.nii.gz", np.zeros((4, 4, 3), np.int16))
    notes = list[str]()
    records = read_records(tmp_path, ManifestOptions(classes=CASES), notes.append)
    assert [record.path.name for record in records] == ["t1.nii.gz", "P2.nii.gz", "weight.nii.gz"]
    assert notes == ["3 volumes left out, by name masks of others."]
    manifest = tmp_path / "table.csv"
    manifest.write_text(
        "file,label\na/P1,x\na/P2_Segmentation-1.nii.gz,y\n"
    )  # a mask that is listed explicitly is kept
    folder, listed = read_records(manifest, ManifestOptions(classes=CASES), notes.append)
    assert (folder.path.name, listed.path.name) == ("t1.nii.gz", "P2_Segmentation-1.nii.gz")
    assert notes[1] == "1 volume left out, by name a mask of others."


def test_series_filter_matches_nifti_file_names(tmp_path: Path, write_volume: Callable[..., Path]) -> None:
    for name in ("P1/t1", "P1/t2", "P2/P2_T1", "P2/P2_t1ce"):
        write_volume(f"a/{name}.nii", np.zeros((4, 4, 3), np.int16))
    notes = list[str]()
    for pattern, expected in {"": ["t1", "P2_T1"], "t1": ["t1", "P2_T1"], "t2|t1ce": ["t2", "P2_t1ce"]}.items():
        records = read_records(
            tmp_path, ManifestOptions(classes=CASES, select={"SeriesDescription": pattern}), notes.append
        )
        assert [(record.path.stem, len(record.image_refs)) for record in records] == [(name, 3) for name in expected]
    assert notes[0] == "2 cases have several series. Taken: one that is not named here (2)."


def test_nifti_without_orientation_produces_note(tmp_path: Path, write_volume: Callable[..., Path]) -> None:
    path = write_volume("a/P1.nii.gz", np.zeros((4, 4, 3), np.int16), None)
    notes = list[str]()
    write_volume("a/P2.nii.gz", np.zeros((4, 4, 3), np.int16))
    read_records(tmp_path, ManifestOptions(classes=CASES), notes.append)
    expected_note = "1 volume does not say which side is left, and may be mirrored: save it with its orientation."
    assert notes == find_case([path], 9)[1] == [expected_note]


def test_nifti_pixels_are_made_square_and_4d_volume_is_rejected(write_volume: Callable[..., Path]) -> None:
    (pixels,) = decode_all(
        [(write_volume("a.nii", np.zeros((6, 8, 3), np.int16), np.diag([1, 2, 3, 1])), 1)], MEASURED_INPUT
    )
    assert isinstance(pixels, np.ndarray)
    assert pixels.shape == (8, 3)
    time_series = write_volume("b.nii.gz", np.zeros((6, 8, 3, 5), np.int16))
    (error,) = decode_all([(time_series, 1)], MEASURED_INPUT)
    assert "holds 5 volumes, and the labelled one is not specified" in str(error)


@pytest.fixture
def write_clip(tmp_path: Path) -> Callable[[str], Path]:
    """Return a function that writes a video of 25 frames at 25 fps, each 10 grey levels brighter than the last."""
    cv2 = pytest.importorskip("cv2")

    def write(name: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        writer = cv2.VideoWriter(str(path), cv2.VideoWriter.fourcc(*"mp4v"), 25, (64, 48))
        for grey in range(0, 250, 10):
            writer.write(np.full((48, 64, 3), grey, np.uint8))
        writer.release()
        return path

    return write


def test_video_frames_are_sampled_evenly_and_decoded(tmp_path: Path, write_clip: Callable[[str], Path]) -> None:
    path = write_clip("a/clip.avi")
    (case,) = read_records(tmp_path, ManifestOptions(classes=Classes(max_images=3)))
    assert case.image_refs == ((path, 1), (path, 13), (path, 25))
    greys = [np.mean(pixels) for pixels in decode_all([*case.image_refs, (path, 2)], INPUT)]
    np.testing.assert_allclose(greys, [0, 120, 240, 10], atol=4)


def test_non_square_video_pixels_are_resampled_to_square(tmp_path: Path) -> None:
    cv2 = pytest.importorskip("cv2")
    path = tmp_path / "clip.mpg"
    writer = cv2.VideoWriter(str(path), cv2.VideoWriter.fourcc(*"MPG2"), 25, (64, 48))
    writer.write(np.zeros((48, 64, 3), np.uint8))
    writer.release()
    stored = path.read_bytes()
    aspect = stored.index(b"\0\0\1\xb3") + 7  # 4 bits of the MPEG sequence header; 3 means 16:9
    path.write_bytes(stored[:aspect] + bytes([3 << 4 | stored[aspect] & 15]) + stored[aspect + 1 :])
    (pixels,) = decode_all([(path, 1)], INPUT)
    assert isinstance(pixels, np.ndarray)
    assert pixels.shape == (36, 64, 3)


def test_trimmed_mp4_uses_only_frames_in_edit_list(tmp_path: Path, write_clip: Callable[[str], Path]) -> None:
    path = write_clip("a/clip.mp4")
    content = path.read_bytes()
    duration_offset = content.index(b"elst") + 12  # the playback duration in the edit list, in ms
    path.write_bytes(content[:duration_offset] + (600).to_bytes(4, "big") + content[duration_offset + 4 :])
    (case,) = read_records(tmp_path, ManifestOptions(classes=Classes(max_images=3)))
    assert case.image_refs == ((path, 1), (path, 8), (path, 15))
    assert [round(np.mean(pixels), -1) for pixels in decode_all(case.image_refs, INPUT)] == [0, 70, 140]


def test_playlist_disguised_as_video_is_rejected(tmp_path: Path) -> None:
    pytest.importorskip("cv2")
    path = tmp_path / "list.mp4"
    path.write_text("#EXTM3U\n#EXT-X-TARGETDURATION:10\n#EXTINF:10,\nother.mp4\n#EXT-X-ENDLIST\n")
    (error,) = decode_all([(path, 0)], INPUT)
    assert "is not a readable video" in str(error)


def test_image_level_model_rejects_nifti_volumes(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "1.nii.gz").touch()
    with pytest.raises(DataError, match=r"holds 1 volumes \(NIfTI\), which are not read: a sample is one image"):
        read_records(tmp_path)


def test_empty_folders_are_counted_in_note(tmp_path: Path, write_series: WriteSeries) -> None:
    write_series("a/P1", 2, "1")
    for name in ("a/P2/day 1", "b"):
        (tmp_path / name).mkdir(parents=True)
    notes = list[str]()
    read_records(tmp_path, ManifestOptions(classes=CASES), notes.append)
    assert notes == ["2 folders hold no image, and so no case."]


def test_cases_round_trip_through_manifest(tmp_path: Path, write_series: WriteSeries, write_image: WriteImage) -> None:
    write_series("images/a/P1", 3, "1")
    write_image("images/b/P2/1.png")
    write_image("images/b/P2/2.png")
    records = read_records(tmp_path / "images", ManifestOptions(classes=CASES))
    write_manifest(tmp_path / "table.csv", records, folder=tmp_path)
    assert read_records(tmp_path / "table.csv", ManifestOptions(classes=CASES)) == records


@pytest.mark.parametrize(("package", "file"), [("nibabel", "1.nii.gz"), ("cv2", "1.mp4")])
def test_missing_nibabel_or_opencv_error_names_extra_to_install(
    tmp_path: Path, package: str, file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / file).touch()
    monkeypatch.setitem(sys.modules, package, None)
    monkeypatch.setattr(nifti, "_nibabel", nifti._nibabel.__wrapped__)
    with pytest.raises(UnreadableData, match=r"is not installed; run `pip install '\.\[medical-formats\]'`"):
        read_records(tmp_path, ManifestOptions(classes=CASES))


def test_studies_without_patient_ids_get_test_split(tmp_path: Path, write_image: WriteImage) -> None:
    lines = ["file,study,label"]
    for study in range(60):
        for name in ("1.png", "2.png"):  # the same file names in every study
            write_image(f"{study}/{name}")
            lines.append(f"{study}/{name},{study},{'ab'[study % 2]}")
    (tmp_path / "table.csv").write_text("\n".join(lines))
    records = read_records(tmp_path / "table.csv", ManifestOptions(classes=CASES))
    splits = [record.split for record in assign_splits(records, validation=0.15, seed=0, test=0.2)]
    assert (len(splits), splits.count("test")) == (60, 12)
