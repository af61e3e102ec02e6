"""What the names of files and folders tell."""

from __future__ import annotations

from pathlib import Path

from datavector.data import ImageRecord
from datavector.data.checks.ignored_files_and_headers import check_files


def kinds(root: Path, *names: str) -> dict[str, str]:
    """Findings about images in folders for class and patient."""
    records = [ImageRecord(root / name, tuple(name.split("/")[:1]), "train", name.split("/")[1]) for name in names]
    return {remark.kind: str(remark) for remark in check_files(root, records)}


def test_few_patients_with_many_folders_may_be_subtypes(tmp_path: Path) -> None:
    subtypes = [f"benign/{subtype}/P{subtype}{patient}/1.png" for subtype in "ab" for patient in range(3)]
    assert "benign has 2 patients with 6 folders" in kinds(tmp_path, *subtypes)["patients"]
    assert not kinds(
        tmp_path, *(f"benign/P{patient}/{side}/1.png" for patient in range(3) for side in ("left", "right"))
    )


def test_masks_are_known_by_the_image_beside_them(tmp_path: Path) -> None:
    names = ["benign (1).png", "benign (1)_mask.png", "benign (1)_mask_1.png", "lone_mask.png"]
    assert kinds(tmp_path, *(f"benign/P/{name}" for name in names))["masks"].startswith("2 images are masks")
