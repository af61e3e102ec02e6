"""What the site reads of a release that clients find in its store."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from datavector.release import DESCRIPTION_FILE
from datavector.release.lineage import has_thresholds
from datavector.utils.fs import write_json

KNOWN = {"points": {"screening": {"threshold": 0.1}}}
EVALUATIONS = {
    "of the oldest software": (None, False),
    "that nobody has tried": ({"byClass": []}, False),
    "that few patients have tried": ({"byClass": [{"points": {}}, {"points": {}}]}, False),
    "with thresholds for one class": ({"byClass": [{"points": {}}, KNOWN]}, True),
}


@pytest.mark.parametrize(("evaluation", "expected"), EVALUATIONS.values(), ids=EVALUATIONS)
def test_a_release_has_thresholds_if_it_has_some_for_any_class(tmp_path: Path, evaluation: Any, expected: bool):
    assert not has_thresholds(tmp_path)
    description = {"format": "datavector-release/4", "classes": ["a", "b"], "evaluation": evaluation}
    write_json(tmp_path / DESCRIPTION_FILE, description)
    assert has_thresholds(tmp_path) is expected


def test_a_damaged_release_has_none_and_stops_nothing(tmp_path: Path):
    (tmp_path / DESCRIPTION_FILE).write_text("{")
    assert not has_thresholds(tmp_path)
