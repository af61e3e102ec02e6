"""`base create --consent`. No withdrawal reaches a base model, so the command stops if it may miss a refusal."""

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

from datavector.commands.main import command_line
from datavector.errors import DataError
from tests.datavector.training.dinov2 import register_tiny_dinov2


@pytest.fixture
def create(tmp_path, monkeypatch):
    """Run the command on 60 images of 30 patients. The first row has `answer`, and the last is a copy of its image."""
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", lambda *_, **__: None)  # slow
    monkeypatch.setattr("datavector.release.missing_decisions.forecast_missing_decisions", lambda *_: "")  # needs it
    for number in range(60):
        pixels = np.random.default_rng(number % 59).integers(0, 255, (42, 42, 3), np.uint8)
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")

    def create(answer, *options):
        rows = [f"{row}.png,{'xy'[row % 59 % 2]},p{row // 2},{'yes' if row else answer}" for row in range(60)]
        (tmp_path / "manifest.csv").write_text("\n".join(["file,label,patient,consent", *rows]))
        network = ["--architecture", "dinov2_tiny", "--weights", "random", "--size", "42"]
        arguments = ["base", "create", "--images", str(tmp_path), *network, "--output", str(tmp_path / "base")]
        return CliRunner().invoke(command_line(), [*arguments, *options])

    return create


def test_objector_and_copy_are_not_in_the_reference_set(create, tmp_path):
    result = create("no", "--consent", "consent=yes")
    assert result.exit_code == 0
    assert "1 objection, of which 1 matches an image" in result.output
    with np.load(tmp_path / "base/reference.npz") as reference:
        assert len(reference["labels"]) == 56, "the ID with the copy is the objector too"


@pytest.mark.parametrize(("answer", "options"), [("no", ()), ("yes", ()), ("no", ("--consent", "research=yes"))])
def test_unread_column_stops_the_command(create, tmp_path, answer, options):
    error = create(answer, *options).exception
    assert isinstance(error, DataError)
    assert "--consent" in error.remedy
    assert not (tmp_path / "base").exists()


def test_column_may_be_declared_irrelevant(create):
    assert create("Yes", "--ignore-column", "consent").exit_code == 0
