"""The text and the example client of a release's model card."""

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.inference.predict import Model
from datavector.inference.standalone_onnx import notice
from datavector.release.lineage import read_description
from datavector.release.pages.model_card import model_card
from tests.datavector.release.rewrite import rewrite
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


def test_model_card_states_the_training_that_each_hospital_announced(tiny_release: Path) -> None:
    description = read_description(tiny_release)
    assert not re.search(r"\d (epoch|step)", model_card(description)), "defaults are no facts"
    for entry, epochs in zip(description["inputs"], (3, 1), strict=True):
        entry["training"] = {"epochs": epochs, "steps": 7 * epochs, "learningRate": 2e-5, "noise": 0.08}
    assert (
        "north (3 epochs, 21 steps, peak learning rate 2e-05, noise 8 %), "
        "south (1 epoch, 7 steps, peak learning rate 2e-05, noise 8 %)"
    ) in model_card(description)


def test_release_is_interim_only_until_its_update_ends(release_copy: Path) -> None:
    digests = set()
    for is_interim in (True, False):
        digests.add(rewrite(release_copy, interim=is_interim).immutable_digest)
        assert Model.open(release_copy, None).is_interim == is_interim
        assert ("an interim model" in notice(read_description(release_copy))) == is_interim
        for page in ("MODEL_CARD.md", "report.html"):
            assert ("an interim model" in (release_copy / page).read_text(encoding="utf-8")) == is_interim
    assert len(digests) == 1
