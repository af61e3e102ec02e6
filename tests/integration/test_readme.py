"""The manual's settings files are valid."""

import re
import tomllib
from pathlib import Path

import pytest
import yaml

from agent.settings import AgentSettings, Data, Training
from aggregator.embedded.policy_file import load_policies
from aggregator.settings import AggregatorSettings
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.config import load_settings
from datavector.release.card_fields import read_about
from devcluster.pages import blocks
from tests.integration.processes import ROOT

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_policies_and_config_files_are_valid(page: Path, tmp_path: Path):
    for language, text in blocks(page.read_text()):
        file = tmp_path / f"shown.{language}"
        file.write_text(text)
        if language == "yaml":
            kinds = {document.get("kind") for document in yaml.safe_load_all(text)}  # also for Prometheus or Kubernetes
            assert "MergePolicy" not in kinds or load_policies(file)
        elif text.startswith(("[data]", "[data.")):  # a part of agent.toml
            assert Data(**{"path": "images"} | tomllib.loads(text)["data"])
        elif text.startswith("[training]"):
            assert Training(**tomllib.loads(text)["training"])
        elif text.startswith("labels"):  # about.toml
            assert read_about(file).stated()
        elif language == "toml":
            kinds = {"store": AggregatorSettings, r"\[senders]": ArchiveSettings, "": AgentSettings}
            kind = next(kind for pattern, kind in kinds.items() if re.search(f"^{pattern}", text, re.MULTILINE))
            load_settings(kind, file, {}, prefix="", environment={})
