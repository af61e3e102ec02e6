"""The option `--task` of `datavector base create` and `datavector check`."""

import pytest
from typer.testing import CliRunner

from datavector.artifacts.base_model import BaseModelFolder
from datavector.commands.main import command_line


@pytest.mark.parametrize("task", ["multiclass", "multilabel"])
def test_labels_option_selects_single_label_or_multilabel_classes(tmp_path, monkeypatch, task):
    monkeypatch.setattr(
        "datavector.base_creation.create_and_warm_start.write_graph", lambda *_, **__: None
    )  # the export is slow
    (tmp_path / "classes.txt").write_text("effusion\nnodule\n")
    model_options = [
        "--architecture",
        "shufflenet_v2_x0_5",
        "--weights",
        "random",
        "--size",
        "32",
        "--classes",
        str(tmp_path / "classes.txt"),
    ]
    arguments = ["base", "create", *model_options, "--task", task, "--output", str(tmp_path / "base")]
    result = CliRunner().invoke(command_line(), arguments)
    assert result.exit_code == 0
    assert BaseModelFolder.load(tmp_path / "base").classes.is_multilabel == (task == "multilabel")


def test_check_command_rejects_multilabel_option_combined_with_base(tmp_path):
    result = CliRunner().invoke(command_line(), ["check", "--base", str(tmp_path), "--task", "multilabel"])
    assert result.exception.exit_code == 2
    assert "--task" in result.exception.message  # a base model already determines the kind of labels
