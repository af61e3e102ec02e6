"""Brain MRI slices in four classes, without patient IDs."""

import hashlib

from bench.datasets.dataset import MANIFEST, Dataset, Manifests, Sample, decode
from bench.datasets.repository import Repository, RepositoryFile, Source
from bench.datasets.splits import HOSPITALS, label_skew_split, random_split, stratified_split
from datavector.utils.console import progress

LABEL_BY_FOLDER = {
    "glioma_tumor": "glioma",
    "meningioma_tumor": "meningioma",
    "no_tumor": "no_tumor",
    "pituitary_tumor": "pituitary",
}
SPLIT_PERCENT = {"train": 70, "val": 10, "test": 20}
HOSPITAL_WEIGHTS = {  # one draw from Dirichlet(0.3) per class
    "glioma": (3, 286, 7, 324),
    "meningioma": (411, 1, 136, 28),
    "no_tumor": (0, 28, 1, 200),
    "pituitary": (185, 16, 78, 305),
}
CREDITS = """\
Brain MRI slices in four classes: glioma, meningioma, pituitary and no_tumor.

- **Credit:** Sartaj Bhuvaji, Ankita Kadam, Prajakta Bhumkar, Sameer Dedge and Swati Kanchan: Brain Tumor
  Classification (MRI). Kaggle, 2020. https://doi.org/10.34740/KAGGLE/DSV/1183165
- **Licence:** the commit below states none. Read the terms on the Kaggle page before you share the images.
- **Changes:** images with identical pixels were removed. The source's training and test folders overlap, and were
  replaced by a stratified 70/10/20 split. `hospital_iid` and `hospital_label_skew` divide the training images among
  four simulated hospitals, at random and with unequal class mixes. `val` is the aggregator's reference set.
- **Limits:** the source names no patients, so slices of one patient are on both sides of the split. Use the set to
  compare methods, not to estimate clinical accuracy.
"""


def select(repository: Repository) -> Manifests:
    originals = _distinct_images(repository)
    labels = {digest: LABEL_BY_FOLDER[file.path.parent.name] for digest, file in originals.items()}
    splits = stratified_split(labels, SPLIT_PERCENT, "split")
    training = {digest: label for digest, label in labels.items() if splits[digest] == "train"}
    iid_hospitals = random_split(training, dict.fromkeys(HOSPITALS, 1), "iid")
    skewed_hospitals = label_skew_split(training, HOSPITAL_WEIGHTS)
    samples = []
    for digest, original in originals.items():
        row = {
            "file": f"{splits[digest]}/{labels[digest]}/{digest}.jpg",
            "label": labels[digest],
            "split": splits[digest],
            "hospital_iid": iid_hospitals.get(digest, ""),
            "hospital_label_skew": skewed_hospitals.get(digest, ""),
        }
        samples.append(Sample(original, row))
    return {MANIFEST: samples}


def _distinct_images(repository: Repository) -> dict[str, RepositoryFile]:
    """Keep the first file of those with identical pixels, by the start of its blob's hash."""
    files = [*repository.list_files("Training"), *repository.list_files("Testing")]
    file_by_pixels: dict[bytes, RepositoryFile] = {}
    with progress("brain-mri: finding duplicates") as update:
        for done, (file, content) in enumerate(zip(files, repository.read_files(files), strict=True), start=1):
            pixels = decode(file, content, "L").tobytes()
            file_by_pixels.setdefault(hashlib.sha256(pixels).digest(), file)
            update(done, len(files))
    # The hash of the pixels would make a name too, but JPEG decoders differ in rounding.
    return {file.blob[:12]: file for file in file_by_pixels.values()}


BRAIN = Dataset(
    name="brain-mri",
    sources=[Source("SartajBhuvaji", "Brain-Tumor-Classification-DataSet", "3ea9f4eae54c67e5bddbf6f7a73582967a5f5f79")],
    select=select,
    mode="L",
    longest_side=160,
    credits=CREDITS,
)
