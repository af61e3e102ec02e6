"""Dataset checks that use only file and folder names."""

from __future__ import annotations

from pathlib import Path

from datavector.data import ImageRecord
from datavector.data.checks.ignored_files_and_headers import check_files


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
