"""Parsing of the model card fields in `about.toml`."""

from pathlib import Path

import pytest

from datavector.errors import ConfigError
from datavector.release.card_fields import read_about


def test_card_fields_collapse_whitespace_and_omit_blank_values(tmp_path: Path):
    path = tmp_path / "about.toml"
    path.write_text('labels = """two dermatologists,\n  by histology"""\ndevices = " "\n', encoding="utf-8")
    assert read_about(path).stated() == {"labels": "two dermatologists, by histology"}


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        ('label = "x"', "did you mean 'labels'"),
        (f'labels = "{"x" * 501}"', "at most 500 characters"),
        ("labels = 7", "labels"),
        ("labels = ", "cannot be read"),
    ],
)
def test_invalid_about_toml_raises_descriptive_config_error(tmp_path: Path, text: str, expected_message: str):
    path = tmp_path / "about.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError) as caught:
        read_about(path)
    assert expected_message in str(caught.value)
