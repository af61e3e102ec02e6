"""Knee X-rays in five Kellgren-Lawrence grades, with both knees of each patient."""

from collections import defaultdict
from dataclasses import replace

from bench.datasets.dataset import MANIFEST, Dataset, Manifests, Sample
from bench.datasets.repository import Repository, RepositoryFile, Source
from bench.datasets.splits import label_skew_split, shuffled, stratified_split

CASE_MANIFEST = "cases.csv"
PATIENTS_BY_SPLIT = {"train": 1100, "val": 80, "test": 400}
PATIENT_ID_LENGTH = 7  # a file is ClaheDataset224/SPLIT/GRADE/9003175L.png
HOSPITAL_WEIGHTS = {  # by a patient's worse grade; one draw from Dirichlet(0.5) per grade
    "kl0": (2, 74, 218, 14),
    "kl1": (3, 77, 3, 76),
    "kl2": (76, 99, 160, 21),
    "kl3": (91, 85, 14, 18),
    "kl4": (19, 5, 17, 28),
}
PATIENTS_BY_SIZE = {"large": 379, "medium": 127, "small": 61}  # with the default splits, about 600, 200 and 100 train
CREDITS = """\
Knee X-rays in five Kellgren-Lawrence grades of osteoarthritis, kl0 to kl4.

- **Credit:** Pingjun Chen: Knee Osteoarthritis Severity Grading Dataset. Mendeley Data, version 1.
  https://doi.org/10.17632/56rmx5bjcr.1. Images and grades are from the Osteoarthritis Initiative.
- **Licence:** CC BY 4.0, https://creativecommons.org/licenses/by/4.0/
- **Changes:** the repository below equalised the contrast. Patients were sampled from each of its splits, and those
  of the training split divided among four simulated hospitals with unequal class mixes. `val` is the aggregator's
  reference set. In `cases.csv`, both knees of a patient are one case, labelled with the worse grade.
- **Limits:** a few images are inverted, as in the source.
"""


def select(repository: Repository) -> Manifests:
    knees: dict[str, list[RepositoryFile]] = defaultdict(list)
    split_by_patient = {}
    for file in repository.list_files("ClaheDataset224"):
        patient = file.path.name[:PATIENT_ID_LENGTH]
        knees[patient].append(file)
        split_by_patient[patient] = file.path.parts[1]
    worse_grades = {patient: max(map(_grade, files)) for patient, files in knees.items()}

    images = []
    for split, count in PATIENTS_BY_SPLIT.items():
        patients = shuffled((patient for patient in knees if split_by_patient[patient] == split), "sample")[:count]
        training = {patient: worse_grades[patient] for patient in patients if split == "train"}
        hospitals = label_skew_split(training, HOSPITAL_WEIGHTS)
        for patient in patients:
            for file in knees[patient]:
                row = {
                    "file": f"images/{file.path.stem}.jpg",
                    "label": _grade(file),
                    "split": split,
                    "hospital": hospitals.get(patient, ""),
                    "patient": patient,
                }
                images.append(Sample(file, row))
    cases = [Sample(image.original, {**image.row, "label": worse_grades[image.row["patient"]]}) for image in images]
    return {MANIFEST: images, CASE_MANIFEST: cases}


def select_for_sixteen(repository: Repository) -> Manifests:
    """Select the same images, and split each hospital's patients at random into four hospitals, such as north-1."""
    images = select(repository)[MANIFEST]
    hospitals = {image.row["patient"]: image.row["hospital"] for image in images if image.row["hospital"]}
    quarters = stratified_split(hospitals, dict.fromkeys("1234", 1), "sixteen hospitals")
    names = {patient: f"{hospital}-{quarters[patient]}" for patient, hospital in hospitals.items()}
    return {MANIFEST: [image.at(names.get(image.row["patient"], "")) for image in images]}


def select_by_size(repository: Repository) -> Manifests:
    """Select the same test and reference images, and deal random training patients to hospitals of three sizes."""
    images = select(repository)[MANIFEST]
    patients = shuffled({image.row["patient"] for image in images if image.row["hospital"]}, "sizes")
    seats = [hospital for hospital, size in PATIENTS_BY_SIZE.items() for _ in range(size)]
    hospitals = dict(zip(patients, seats, strict=False))
    images = [image for image in images if not image.row["hospital"] or image.row["patient"] in hospitals]
    return {MANIFEST: [image.at(hospitals.get(image.row["patient"], "")) for image in images]}


def _grade(file: RepositoryFile) -> str:
    return f"kl{file.path.parent.name}"


KNEE = Dataset(
    name="knee",
    sources=[Source("Rohan-145", "KneeOA_Analysis", "d403ccad31eda5800165492251f6686abbb5ca04")],
    select=select,
    mode="L",
    longest_side=224,
    credits=CREDITS,
)
KNEE_16 = replace(
    KNEE,
    name="knee-16",
    select=select_for_sixteen,
    credits=f"{CREDITS}- **In this set,** each hospital is split into four, and there is no `cases.csv`.\n",
)
KNEE_SIZES = replace(
    KNEE,
    name="knee-sizes",
    select=select_by_size,
    credits=f"{CREDITS}- **In this set,** three hospitals have random patients, and there is no `cases.csv`.\n",
)
