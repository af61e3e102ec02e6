"""Every `base.json` that a release has written keeps what its releases still need of its recipe."""

import pytest

from datavector.artifacts.base_model import BaseModelFolder
from tests.released.recording import RECORDED, RETIRED, archive_contents, recorded_since


@pytest.mark.parametrize("name", RECORDED)
def test_recorded_base_model_keeps_its_method_and_test_split_even_if_retired(name: str):
    base = BaseModelFolder.load_description(archive_contents(name) / "base")
    method = "mean" if name in recorded_since("5b3a581") else "scaled-sum"
    assert base.is_retired == (name in RETIRED)
    assert base.recipe.method == ("rescaled-mean" if name in recorded_since("889db01") else method)
    assert base.recipe.trains_on_validation == (name in recorded_since("f1e9f8d"))
