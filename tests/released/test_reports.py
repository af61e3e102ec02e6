"""`datavector release report` on the releases that earlier versions have signed."""

import json
import shutil
from pathlib import Path

import pytest

from datavector.commands.inference import release_report
from datavector.errors import ReleaseError
from tests.datavector.release.pages.exported_tables import assert_tables_equal_report, read_rows
from tests.released.recording import COMMITS, RECORDED, archive_contents

WITHOUT_FIGURES = "609bb02"  # its release has the first format


def report(recording: Path, output: Path) -> None:
    ca = recording / "ca.crt"
    release_report(recording / "release", output, ca=ca if ca.exists() else None, unsigned=not ca.exists())


def count_eligible(recording: Path, hospital: str) -> int:
    """Count the patients of a hospital's export who have neither objected nor been erased."""
    manifest = recording / "data" / hospital / "manifest.csv"
    if not manifest.exists():
        return len([*manifest.parent.glob("*/*.png")])
    roles = recording / "roles.json"
    gone = json.loads(roles.read_text()).get(hospital, {}).values() if roles.exists() else ()
    return len({row.get("patient") or row.get("case") or row["file"] for row in read_rows(manifest)} - {*gone})


@pytest.mark.parametrize("name", [name for name in RECORDED if name != WITHOUT_FIGURES])
def test_tables_equal_the_report_and_no_true_count_exceeds_its_bound(name: str, tmp_path: Path):
    recording = archive_contents(name)
    report(recording, tmp_path)
    assert_tables_equal_report(tmp_path)
    for flow in read_rows(tmp_path / "flow.csv"):
        if flow["role"]:
            eligible = count_eligible(recording, flow["hospital"])
            assert 0 <= int(flow["included_at_most"]) - eligible < 10, "two of its parts are rounded up to fives"


def test_release_without_figures_is_refused(tmp_path: Path):
    with pytest.raises(ReleaseError):
        report(archive_contents(WITHOUT_FIGURES), tmp_path)


def test_altered_results_are_refused(tmp_path: Path):
    recording = archive_contents(COMMITS[-1])
    shutil.copytree(recording / "release", tmp_path / "release")
    shutil.copy(recording / "ca.crt", tmp_path)
    description = tmp_path / "release/release.json"
    description.write_text(description.read_text().replace('"accuracy": 0.', '"accuracy": 0.9'))
    with pytest.raises(ReleaseError, match="altered"):
        report(tmp_path, tmp_path / "paper")
    assert not (tmp_path / "paper").exists()
