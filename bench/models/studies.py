"""Synthetic CT studies as a PACS exports them: forty slices each, of which three show a lesion, or none does.

    python -m bench.models.studies OUTPUT --studies 200 --seed 0

writes `export/`, with DICOM files and scouts in folders that name no patient; `diagnoses.csv`, with the columns
PatientID and diagnosis; and `lesions.csv`, which lists the slices with a lesion and serves only for evaluation.

    python -m bench.models.studies OUTPUT --release RELEASE

prints how often the slice that a release reports as decisive shows the lesion.
"""

import csv
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import pydicom
from numpy.typing import NDArray
from pydicom.dataset import FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, generate_uid

from bench.common.cli import create_parser
from bench.common.predictions import predict_or_exit

SLICES = 40
LESION_SLICES = 3
SIZE = 192  # pixels


def draw_volume(random: np.random.Generator, *, has_lesion: bool) -> tuple[NDArray[np.int16], range]:
    """Draw an abdomen in Hounsfield units, shape (SLICES, SIZE, SIZE). Also return the slices that show a lesion."""
    y, x = (np.mgrid[0:SIZE, 0:SIZE] / SIZE - 0.5) / random.uniform(0.9, 1.1)
    volume = np.full((SLICES, SIZE, SIZE), -1000.0)

    def fill_ellipse(index: int, centre: tuple[float, float], radii: tuple[float, float], hounsfield: float) -> None:
        volume[index][((y - centre[0]) / radii[0]) ** 2 + ((x - centre[1]) / radii[1]) ** 2 < 1] = hounsfield

    body_width = random.uniform(0.38, 0.46)
    liver_hounsfield = random.uniform(50, 65)
    lesion_slices = range(0)
    if has_lesion:
        first = int(random.integers(4, SLICES - 4 - LESION_SLICES))
        lesion_slices = range(first, first + LESION_SLICES)
    lesion_centre = (random.uniform(-0.08, 0.08), random.uniform(-0.22, -0.1))
    for index in range(SLICES):
        scale = np.sin(np.pi * (index + 3) / (SLICES + 6))  # organs are largest in the middle slices
        fill_ellipse(index, (0, 0), (0.33, body_width), -90)  # fat
        fill_ellipse(index, (0, 0), (0.29, body_width - 0.04), 40)  # soft tissue
        fill_ellipse(index, (0.2, 0), (0.06, 0.06), 350)  # spine
        fill_ellipse(index, (-0.02, -0.16), (0.2 * scale, 0.19 * scale), liver_hounsfield)
        fill_ellipse(index, (0.02, 0.2), (0.1 * scale, 0.08 * scale), 80)  # spleen
        fill_ellipse(index, (0.09, 0.07), (0.025, 0.025), 150)  # aorta
        if index in lesion_slices:
            radius = random.uniform(0.045, 0.06) * (1 if index == lesion_slices[1] else 0.75)
            fill_ellipse(index, lesion_centre, (radius, radius), liver_hounsfield - 45)
    volume += random.normal(0, 12, volume.shape)
    return volume.astype(np.int16), lesion_slices


def write_series(
    folder: Path, volume: NDArray[np.int16], description: str, *, patient: str, study_uid: str, seed: int
) -> None:
    """Write slices as DICOM files, whose names are in random order."""
    folder.mkdir(parents=True)
    series_uid = generate_uid(entropy_srcs=[study_uid, description])
    for file_number, index in enumerate(np.random.default_rng(seed).permutation(len(volume))):
        dataset = pydicom.Dataset()
        dataset.file_meta = FileMetaDataset()
        dataset.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
        dataset.SOPClassUID = dataset.file_meta.MediaStorageSOPClassUID = CTImageStorage
        instance_uid = generate_uid(entropy_srcs=[series_uid, str(index)])
        dataset.SOPInstanceUID = dataset.file_meta.MediaStorageSOPInstanceUID = instance_uid
        attributes = {
            "PatientID": patient,
            "StudyInstanceUID": study_uid,
            "SeriesInstanceUID": series_uid,
            "Modality": "CT",
            "SeriesDescription": description,
            "InstanceNumber": int(index) + 1,
            "ImageType": ["ORIGINAL", "PRIMARY", "LOCALIZER" if "Topogram" in description else "AXIAL"],
            "ImagePositionPatient": [0, 0, 5 * int(index)],
            "ImageOrientationPatient": [1, 0, 0, 0, 1, 0],
            "PixelSpacing": [2, 2],
            "RescaleSlope": 1,
            "RescaleIntercept": 0,
            "Rows": volume.shape[1],
            "Columns": volume.shape[2],
            "SamplesPerPixel": 1,
            "PhotometricInterpretation": "MONOCHROME2",
            "BitsAllocated": 16,
            "BitsStored": 16,
            "HighBit": 15,
            "PixelRepresentation": 1,
            "PixelData": volume[index].tobytes(),
        }
        for keyword, value in attributes.items():
            setattr(dataset, keyword, value)
        dataset.save_as(folder / f"IM{file_number:05}", enforce_file_format=True)


def write_study(export: Path, seed: int, number: int) -> tuple[str, list[str]]:
    """Write one study; every second has a lesion. Return its patient, and the InstanceNumbers that show the lesion."""
    patient = str(7 * number + 100_000 * (seed + 1))
    volume, lesion_slices = draw_volume(np.random.default_rng([seed, number]), has_lesion=number % 2 == 1)
    study_uid = generate_uid(entropy_srcs=[str(seed), str(number)])
    folder = export / f"PA{number:04}" / "ST0000"
    write_series(folder / "SE0000", volume[:1], "Topogram", patient=patient, study_uid=study_uid, seed=number)
    write_series(folder / "SE0001", volume, "Abdomen 5.0", patient=patient, study_uid=study_uid, seed=number)
    return patient, [str(index + 1) for index in lesion_slices]


def write_archive(folder: Path, studies: int, seed: int) -> None:
    with ProcessPoolExecutor() as pool:
        lesions = dict(pool.map(partial(write_study, folder / "export", seed), range(studies)))
    diagnoses = [(patient, _diagnosis(slices)) for patient, slices in lesions.items()]
    _write_csv(folder / "diagnoses.csv", [("PatientID", "diagnosis"), *diagnoses])
    slice_lists = [(patient, " ".join(slices)) for patient, slices in lesions.items()]
    _write_csv(folder / "lesions.csv", [("PatientID", "slices"), *slice_lists])
    print(f"{folder}: export/, diagnoses.csv and lesions.csv")


def evaluate_release(folder: Path, release: Path) -> None:
    """Print how often a release is correct, and how often the decisive slice shows the lesion."""
    with (folder / "lesions.csv").open(newline="", encoding="utf-8") as file:
        lesions = {row["PatientID"]: row["slices"].split() for row in csv.DictReader(file)}
    studies = sorted((folder / "export").glob("*"))
    correct = detected = localised = 0
    for study, prediction in zip(studies, predict_or_exit(release, studies), strict=True):
        slices = lesions[_read_header(next(study.rglob("IM*"))).PatientID]
        probabilities = prediction["probabilities"]
        is_correct = max(probabilities, key=probabilities.__getitem__) == _diagnosis(slices)
        correct += int(is_correct)
        if slices:
            decisive = _read_header(prediction["decided_by"]["lesion"]["image"])
            localised += int(str(decisive.InstanceNumber) in slices)
            detected += int(is_correct)
    positives = sum(1 for slices in lesions.values() if slices)
    print(f"{correct} of {len(studies)} studies are classified correctly, and {detected} of {positives} with a lesion")
    print(f"the decisive slice shows the lesion in {localised} of {positives}")


def _diagnosis(lesion_slices: Sequence[str]) -> str:
    return "lesion" if lesion_slices else "no lesion"


def _read_header(path: Path | str) -> pydicom.Dataset:
    return pydicom.dcmread(path, stop_before_pixels=True)


def _write_csv(path: Path, rows: Iterable[Sequence[str]]) -> None:
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(rows)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("output", type=Path)
    parser.add_argument("--studies", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--release", type=Path)
    arguments = parser.parse_args()
    if arguments.release:
        evaluate_release(arguments.output, arguments.release)
    else:
        write_archive(arguments.output, arguments.studies, arguments.seed)


if __name__ == "__main__":
    main()
