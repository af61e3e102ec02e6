"""What the texts of a release say: its model card, and Triton's configuration."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.release.lineage import read_description
from datavector.release.model_card import model_card
from tests.datavector.release.samples import CLASSES


def test_the_model_cards_client_refuses_greys_of_16_bits(tiny_release: Path, tmp_path: Path) -> None:
    found = re.search(r"```python\n(.*?)```", (tiny_release / "MODEL_CARD.md").read_text(encoding="utf-8"), re.DOTALL)
    assert found
    Image.fromarray(np.full((8, 8), 40_000, np.uint16)).save(tmp_path / "image.png")
    done = subprocess.run([sys.executable, "-c", found[1]], cwd=tmp_path, capture_output=True, text=True)
    assert "ValueError: it has more than 8 bits a colour" in done.stderr


@pytest.mark.parametrize(
    ("gaps", "says"),
    [
        ((), "Probabilities are not calibrated: "),
        ((None, 0.05, 0.2, 0.1), "Probabilities are not calibrated: "),
        ((0.01, 0.05, None, 0.049), f"calibrated probabilities, but none for {CLASSES[1]}, {CLASSES[2]}."),
        ((0.01, 0.02, 0.03, 0.04), "also give calibrated probabilities."),
    ],
)
def test_the_model_card_says_which_probabilities_are_not_calibrated(
    tiny_release: Path, gaps: tuple[float | None, ...], says: str
) -> None:
    description = read_description(tiny_release)
    description["evaluation"]["byClass"] = [
        {"patients": 20, "others": 20, "auroc": None, "elsewhere": None, "expected": 20.0, "points": {}}
        | {"calibration": {"intercept": 0.0, "slope": 1.0, "gap": gap}}
        for gap in gaps
    ]
    assert says in model_card(description)


def test_a_model_that_notices_unfamiliar_images_says_so_wherever_it_is_described(tiny_release: Path) -> None:
    description = read_description(tiny_release)
    assert "`unfamiliar`" not in model_card(description)
    card = model_card({**description, "unfamiliar": True})
    assert "1 or more for an out-of-distribution image" in card
    assert "If `unfamiliar` is 1 or more, do not rely on them." in card
