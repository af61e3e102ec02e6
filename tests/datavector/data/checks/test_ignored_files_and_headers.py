"""Dataset checks that use only names and DICOM headers."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.data import ImageDataset, ImageRecord, ManifestOptions
from datavector.data.checks.ignored_files_and_headers import check_files
from datavector.data.input_errors import SkipNote
from tests.files.dicom import write_dicom


def remarks_by_kind(root: Path, *names: str) -> dict[str, str]:
    """Check images at `class/patient/...` paths, and return the text of each remark by its kind."""
    records = [ImageRecord(root / name, tuple(name.split("/")[:1]), "train", name.split("/")[1]) for name in names]
    return {remark.kind: str(remark) for remark in check_files(root, records)}


def test_warns_that_few_patients_with_many_subfolders_may_be_subtypes(tmp_path: Path) -> None:
    subtypes = [f"benign/{subtype}/P{subtype}{patient}/1.png" for subtype in "ab" for patient in range(3)]
    assert "benign has 2 patients with 6 folders" in remarks_by_kind(tmp_path, *subtypes)["patients"]
    assert not remarks_by_kind(
        tmp_path, *(f"benign/P{patient}/{side}/1.png" for patient in range(3) for side in ("left", "right"))
    )


def read_names(root: Path, types: dict[str, str], *, in_manifest: bool) -> tuple[set[str], list[str]]:
    """Write a study for each file, with the third value of its ImageType. Return the names that are used, and notes."""
    pixels = np.zeros((8, 8), np.uint8)
    (root / "a").mkdir()
    for name, image_type in types.items():
        if image_type:
            write_dicom(root / "a" / name, pixels, Modality="CT", ImageType=["ORIGINAL", "PRIMARY", image_type])
        else:
            Image.fromarray(pixels).save(root / "a" / name)
    if in_manifest:
        (root / "manifest.csv").write_text("file,label,patient\n" + "".join(f"a/{name},a,{name}\n" for name in types))
    dataset = ImageDataset.read(root, ManifestOptions())
    return {record.path.name for record in dataset}, [note for note in dataset.notes if isinstance(note, SkipNote)]


@pytest.mark.parametrize("in_manifest", [False, True])
def test_declared_scouts_and_previews_are_skipped(tmp_path: Path, in_manifest: bool) -> None:
    types = {"1.dcm": "AXIAL", "2.dcm": "LOCALIZER", "3.dcm": "DOSE_INFO", "1.2.3": "AXIAL"}
    types |= dict.fromkeys(("1.png", "2.dcm.jpg", "1.2.3.png", "1.2.png", "4.png"), "")
    names, notes = read_names(tmp_path, types, in_manifest=in_manifest)
    assert (names, len(notes)) == ({"1.dcm", "1.2.3", "1.2.png", "4.png"}, 2)


@pytest.mark.parametrize("in_manifest", [False, True])
def test_dataset_of_only_scouts_is_used(tmp_path: Path, in_manifest: bool) -> None:
    types = {"1.dcm": "LOCALIZER", "2.dcm": "LOCALIZER"}
    assert read_names(tmp_path, types, in_manifest=in_manifest) == ({*types}, [])
