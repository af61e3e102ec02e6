"""The text and the example client of a release's model card."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.release.lineage import read_description
from datavector.release.pages.model_card import model_card
from tests.datavector.release.samples import CLASSES


def test_model_card_client_rejects_16_bit_grayscale(tiny_release: Path, tmp_path: Path) -> None:
    code_block = re.search(
        r"```python\n(.*?)```", (tiny_release / "MODEL_CARD.md").read_text(encoding="utf-8"), re.DOTALL
    )
    assert code_block
    Image.fromarray(np.full((8, 8), 40_000, np.uint16)).save(tmp_path / "image.png")
    process = subprocess.run([sys.executable, "-c", code_block[1]], cwd=tmp_path, capture_output=True, text=True)
    assert "ValueError: it has more than 8 bits a colour" in process.stderr


@pytest.mark.parametrize(
    ("gaps", "expected"),
    [
        ((), "Probabilities are not calibrated: "),
        ((None, 0.05, 0.2, 0.1), "Probabilities are not calibrated: "),
        ((0.01, 0.05, None, 0.049), f"calibrated probabilities, but none for {CLASSES[1]}, {CLASSES[2]}."),
        ((0.01, 0.02, 0.03, 0.04), "also give calibrated probabilities."),
    ],
)
def test_model_card_states_which_classes_are_uncalibrated(
    tiny_release: Path, gaps: tuple[float | None, ...], expected: str
) -> None:
    description = read_description(tiny_release)
    description["evaluation"]["byClass"] = [
        {"patients": 20, "others": 20, "auroc": None, "elsewhere": None, "expected": 20.0, "points": {}}
        | {"calibration": {"intercept": 0.0, "slope": 1.0, "gap": gap}}
        for gap in gaps
    ]
    assert expected in model_card(description)


def test_model_card_documents_ood_output_only_if_model_has_detector(tiny_release: Path) -> None:
    description = read_description(tiny_release)
    assert "ood_score" not in model_card(description)
    card = model_card({**description, "hasOodDetector": True})
    assert "1 or more for an out-of-distribution image" in card
    assert "If `ood_score` is 1 or more, do not rely on them." in card
    assert "datavector release export" in card
    assert "fromhex" not in card


def test_model_card_says_that_overlap_is_not_checked(tiny_release: Path) -> None:
    limitations = model_card(read_description(tiny_release)).partition("## Limitations")[2]
    assert "Overlap between hospitals, or with the reference set, is not checked." in limitations
