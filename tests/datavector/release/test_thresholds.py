"""`released_thresholds`, with which the aggregator checks a release in its store."""

from pathlib import Path
from typing import Any

import pytest

from datavector.release import DESCRIPTION_FILE
from datavector.release.lineage import released_thresholds
from datavector.utils.fs import write_json

WITH_THRESHOLD = {"points": {"sensitivity95": {"threshold": 0.1}}}
EVALUATIONS = {
    "oldest format": (None, False),
    "not evaluated": ({"byClass": []}, False),
    "too few patients": ({"byClass": [{"points": {}}, {"points": {}}]}, False),
    "with thresholds for one class": ({"byClass": [{"points": {}}, WITH_THRESHOLD]}, True),
}


@pytest.mark.parametrize(("evaluation", "expected"), EVALUATIONS.values(), ids=EVALUATIONS)
def test_release_has_thresholds_if_any_class_has_one(tmp_path: Path, evaluation: Any, expected: bool):
    assert not released_thresholds(tmp_path)
    description = {"format": "datavector-release/4", "classes": ["a", "b"], "evaluation": evaluation}
    write_json(tmp_path / DESCRIPTION_FILE, description)
    assert bool(released_thresholds(tmp_path)) is expected


def test_corrupt_release_json_has_no_thresholds(tmp_path: Path):
    (tmp_path / DESCRIPTION_FILE).write_text("{")
    assert not released_thresholds(tmp_path)
