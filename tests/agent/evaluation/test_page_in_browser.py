"""The hospital's own evaluation page, in a real browser."""

from pathlib import Path

import pytest

from tests.agent.evaluation.test_model_comparison import confident_logits, make_comparison
from tests.datavector.release.browser import CHROMIUM, browser


@pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium here; Debian's package chromium has it")
def test_each_wrong_prediction_has_its_file_name_below_the_image(tmp_path: Path) -> None:
    make_comparison(release=confident_logits(87)).write(tmp_path / "page.html")
    with browser(tmp_path / "profile") as chromium:
        chromium.open(tmp_path / "page.html", width=1280)
        captions = chromium.evaluate("[...document.querySelectorAll('img + figcaption')].map(e => e.innerText)")
    assert sorted(caption.rpartition(" ")[2] for caption in captions) == ["87.png", "88.png", "89.png"]
