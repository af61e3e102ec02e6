"""Dermoscopic images of HAM10000 in seven classes, from four real clinics."""

import csv
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

from bench.datasets.dataset import MANIFEST, Dataset, Manifests, Sample
from bench.datasets.repository import Repository, Source
from bench.datasets.splits import random_split, shuffled, stratified_split

METADATA = "flamby/datasets/fed_isic2019/HAM10000_metadata"
FOLDS = "flamby/datasets/fed_isic2019/dataset_creation_scripts/train_test_split"
SPLIT_PERCENT = {"train": 80, "test": 20}
REFERENCE_CLINIC = "rosendahl"
REFERENCE_SHARE = 0.2  # of that clinic's training images
SMALL_CLINIC_LESIONS = 500  # at most, before a clinic is split into four
CREDITS = """\
Dermoscopic images from four clinics in seven classes: akiec (actinic keratosis), bcc (basal cell carcinoma), bkl
(benign keratosis), df (dermatofibroma), mel (melanoma), nv (naevus) and vasc (vascular lesion).

- **Credit:** Philipp Tschandl, Cliff Rosendahl and Harald Kittler: The HAM10000 dataset. Scientific Data 5, 180161,
  2018. https://doi.org/10.7910/DVN/DBW86T. The metadata and folds are those of Fed-ISIC2019 in Owkin's FLamby.
- **Licence:** CC BY-NC 4.0, which forbids commercial use. https://creativecommons.org/licenses/by-nc/4.0/
- **Changes:** the first repository below resized the images to squares. One image of each lesion in FLamby's training
  fold was kept, and these were split 80/20 within each clinic and class. A fifth of the training images of rosendahl
  became `val`, the aggregator's reference set, and name no hospital.
- **Limits:** `patient` is the lesion, because the source names no patients. Most images are naevi, so compare
  balanced accuracy and AUROC.
"""


def select(images: Repository, flamby: Repository) -> Manifests:
    metadata = {row["image_id"]: row for row in _read_table(flamby, METADATA)}
    training_fold = {row["image"] for row in _read_table(flamby, FOLDS) if row["fold"] == "train"}
    usable = metadata.keys() & training_fold
    originals = {
        metadata[file.path.stem]["lesion_id"]: file for file in images.list_files("images") if file.path.stem in usable
    }
    labels = {lesion: metadata[file.path.stem]["dx"] for lesion, file in originals.items()}
    clinics = {lesion: metadata[file.path.stem]["dataset"].replace("_", "-") for lesion, file in originals.items()}

    strata = {lesion: f"{clinics[lesion]}/{labels[lesion]}" for lesion in originals}
    splits = stratified_split(strata, SPLIT_PERCENT, "split")
    candidates = [lesion for lesion in originals if clinics[lesion] == REFERENCE_CLINIC and splits[lesion] == "train"]
    splits |= dict.fromkeys(_reference_set({lesion: labels[lesion] for lesion in candidates}), "val")

    samples = []
    for lesion, file in originals.items():
        row = {
            "file": f"{strata[lesion]}/{file.path.stem}.jpg",
            "label": labels[lesion],
            "split": splits[lesion],
            "hospital": "" if splits[lesion] == "val" else clinics[lesion],
            "patient": lesion,
        }
        samples.append(Sample(file, row))
    return {MANIFEST: samples}


def select_small(images: Repository, flamby: Repository) -> Manifests:
    """Split a sample of each clinic's training lesions into four clinics. The first of them gets all test lesions."""
    samples = select(images, flamby)[MANIFEST]
    training = {sample.row["patient"]: sample for sample in samples if sample.row["split"] == "train"}
    clinics = {lesion: sample.row["hospital"] for lesion, sample in training.items()}
    selected = [sample for sample in samples if sample.row["split"] == "val"]
    selected += [sample.at(f"{sample.row['hospital']}-1") for sample in samples if sample.row["split"] == "test"]
    for clinic in set(clinics.values()):
        lesions = shuffled((lesion for lesion in clinics if clinics[lesion] == clinic), "small")
        quarters = random_split(lesions[:SMALL_CLINIC_LESIONS], dict.fromkeys("1234", 1), "small clinics")
        selected += [training[lesion].at(f"{clinic}-{quarter}") for lesion, quarter in quarters.items()]
    return {MANIFEST: selected}


def _reference_set(labels: Mapping[str, str]) -> Iterator[str]:
    """Draw REFERENCE_SHARE of the lesions of each class, rounded up so that no class is missing."""
    for label in set(labels.values()):
        lesions = shuffled((lesion for lesion in labels if labels[lesion] == label), "reference")
        yield from lesions[: math.ceil(REFERENCE_SHARE * len(lesions))]


def _read_table(repository: Repository, path: str) -> Iterator[dict[str, str]]:
    return csv.DictReader(repository.read_file(path).decode().splitlines())


SKIN = Dataset(
    name="skin-sites",
    sources=[
        Source("congtran19", "XLA", "a8ba08aca1f0d9ee7524079182654870bc6420cc"),
        Source("owkin", "FLamby", "edacf54d5211520583b0133d55ac39b6fda8324b"),
    ],
    select=select,
    mode="RGB",
    longest_side=128,
    credits=CREDITS,
)
SKIN_224 = replace(SKIN, name="skin-sites-224", longest_side=224)  # the same images and splits, at the source's size
SKIN_SMALL = replace(
    SKIN,
    name="skin-small",
    select=select_small,
    credits=f"{CREDITS}- **In this set,** a sample of each clinic is split into four small clinics.\n",
)
