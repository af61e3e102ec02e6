"""A finished version's thresholds, with the detector's, and calibration. They outlast its files, as its name does.

    released/<version>.thresholds    an evaluation, as in release.json, that has nothing else

A version can be built again, as after a loss, or be restored from a backup in which it was interim. A threshold can be
one patient's noisy score, so the file goes when its version is revoked, or its resource is gone.

Tests: tests/aggregator/embedded/test_publishing.py.
"""

import json
from pathlib import Path

from datavector.release.pooled_results import evaluate_reference_set, keep_thresholds
from datavector.release.schema import Evaluation
from datavector.utils.fs import write_json
from datavector.utils.paths import glob


def threshold_files(root: Path) -> dict[str, Path]:
    """Return a store's files, by version."""
    return {path.stem: path for path in glob(root, "released/*.thresholds")}


def read_fixed_thresholds(root: Path, version: str) -> Evaluation | None:
    try:
        fixed: Evaluation = json.loads((root / "released" / f"{version}.thresholds").read_bytes())
    except FileNotFoundError, ValueError:  # the release has them too
        return None
    return fixed


def save_fixed_thresholds(root: Path, version: str, evaluation: Evaluation) -> None:
    fixed = evaluate_reference_set(None)
    keep_thresholds(fixed, evaluation)
    if (fixed["byClass"] or "oodThreshold" in fixed) and fixed != read_fixed_thresholds(root, version):
        write_json(root / "released" / f"{version}.thresholds", fixed, mode=0o600)
