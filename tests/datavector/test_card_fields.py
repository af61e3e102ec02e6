"""`about.toml`: text stays text, and a misspelt question is named."""

from __future__ import annotations

from pathlib import Path

import pytest

from datavector.card_fields import read_about
from datavector.errors import ConfigError


def test_answers_are_single_lines_and_empty_ones_are_not_stated(tmp_path: Path):
    path = tmp_path / "about.toml"
    path.write_text('labels = """two dermatologists,\n  by histology"""\ndevices = " "\n', encoding="utf-8")
    assert read_about(path).stated() == {"labels": "two dermatologists, by histology"}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('label = "x"', "did you mean 'labels'"),
        (f'labels = "{"x" * 501}"', "at most 500 characters"),
        ("labels = 7", "labels"),
        ("labels = ", "cannot be read"),
    ],
)
def test_a_wrong_file_is_one_sentence(tmp_path: Path, text: str, says: str):
    path = tmp_path / "about.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError) as caught:
        read_about(path)
    assert says in str(caught.value)
