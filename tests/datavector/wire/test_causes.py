from pathlib import Path

import pytest

from datavector.wire.causes import Cause, read_cause


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", ""),
        ("training.retrain", "training.retrain"),
        ("its weights are too far, and privacy.max_update_norm_ratio allows 4; ask", Cause.OTHER),
        ("an error", Cause.OTHER),
        ("/images/data.jane_doe", Cause.OTHER),
        ("/images/jane-doe.png is damaged", Cause.OTHER),
    ],
)
def test_only_a_cause_or_the_name_of_a_setting_passes(text, cause):
    assert read_cause(text) == cause


@pytest.mark.parametrize("cause", Cause)
def test_every_cause_passes_and_is_named_in_the_manual(cause):
    assert read_cause(cause) == cause
    assert f"`{cause}`" in (Path(__file__).parents[3] / "docs/reference.md").read_text()
