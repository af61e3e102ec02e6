"""Frontal chest X-rays of ChestX-ray14 with eight findings. A hospital is a detector, known by its pixel spacing."""

import csv
import gzip
import statistics
from collections import defaultdict
from collections.abc import Mapping

from bench.datasets.dataset import MANIFEST, Dataset, Manifests, Sample
from bench.datasets.repository import Repository, RepositoryFile, Source
from bench.datasets.splits import random_split

METADATA = "torchxrayvision/data/Data_Entry_2017_v2020.csv.gz"
FINDINGS = ("Atelectasis", "Cardiomegaly", "Effusion", "Infiltration", "Mass", "Nodule", "Pneumonia", "Pneumothorax")
DETECTORS = {f"0.{spacing}": f"detector-{spacing}" for spacing in (139, 143, 168, 171, 194)}  # by spacing in mm
MAX_IMAGES_PER_PATIENT = 8
SPLIT_PERCENT = {"train": 89, "val": 11}
CREDITS = """\
Frontal chest X-rays with eight findings, joined by `|`. `No Finding` means none of these eight.

- **Credit:** the NIH Clinical Center provides the data, at https://nihcc.app.box.com/v/ChestXray-NIHCC. Xiaosong Wang,
  Yifan Peng, Le Lu, Zhiyong Lu, Mohammadhadi Bagheri and Ronald Summers: ChestX-ray8: Hospital-scale Chest X-ray
  Database and Benchmarks on Weakly-Supervised Classification and Localization of Common Thorax Diseases. CVPR 2017.
- **Licence:** use is unrestricted, provided that you give the link, cite the paper and name the provider.
- **Changes:** the first repository below gives `train` and `val`, the aggregator's reference set; the second gives
  `test`. Test patients were removed from the others. Each patient keeps at most eight images, all of one detector.
- **Limits:** the authors mined the labels from reports. A hospital is one of five detectors of one institution, told
  apart by pixel spacing. The test images are enriched for findings.
"""


def select(training_images: Repository, test_images: Repository, labels: Repository) -> Manifests:
    table = csv.DictReader(gzip.decompress(labels.read_file(METADATA)).decode().splitlines())
    metadata = {entry["Image Index"].removesuffix(".png"): entry for entry in table}
    test = [_sample(file, metadata[file.path.stem], "test") for file in test_images.list_files("starter_images")]
    test_patients = {sample.row["patient"] for sample in test}

    by_patient: dict[str, list[Sample]] = defaultdict(list)
    for file in training_images.list_files("images"):
        sample = _sample(file, metadata[file.path.stem], "train")
        if sample.row["hospital"] and sample.row["patient"] not in test_patients:
            by_patient[sample.row["patient"]].append(sample)

    training = []
    for patient, split in random_split(by_patient, SPLIT_PERCENT, "split").items():
        detector = statistics.mode(sample.row["hospital"] for sample in by_patient[patient])
        samples = [sample for sample in by_patient[patient] if sample.row["hospital"] == detector]
        columns = {"split": split, "hospital": detector if split == "train" else ""}
        training += [Sample(sample.original, {**sample.row, **columns}) for sample in samples[:MAX_IMAGES_PER_PATIENT]]
    return {MANIFEST: [*training, *test]}


def _sample(file: RepositoryFile, entry: Mapping[str, str], split: str) -> Sample:
    findings = [finding for finding in FINDINGS if finding in entry["Finding Labels"].split("|")]
    spacing = entry["OriginalImagePixelSpacing[x"]  # the header's "[x,y]" spans two columns
    row = {
        "file": f"images/{file.path.stem}.jpg",
        "label": "|".join(findings) or "No Finding",
        "split": split,
        "hospital": DETECTORS.get(spacing[:5], ""),
        "patient": entry["Patient ID"],
    }
    return Sample(file, row)


CHEST = Dataset(
    name="chest",
    sources=[
        Source("adleberg", "medical-ai", "56de7f5f706e73159507a01d869f7e6f81b49afc"),
        Source("jrzech", "reproduce-chexnet", "a011a9ab108cb03a533aeab52dc934b02a823ac8"),
        Source("mlmed", "torchxrayvision", "f4087a0b0d0cdc6a5877fb5456965b6d29adb1e5"),
    ],
    select=select,
    mode="L",
    longest_side=224,
    credits=CREDITS,
)
