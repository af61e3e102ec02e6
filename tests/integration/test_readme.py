"""The manual's settings files are valid, and the manual setup of docs/quickstart.md ends in a release."""

from __future__ import annotations

import csv
import re
import shlex
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from agent.settings import AgentSettings, Data
from aggregator.embedded.policy_file import load_policies
from aggregator.settings import AggregatorSettings
from aggregator.store.files import Store
from datavector.backbones.factory import DEFAULT
from datavector.card_fields import read_about
from datavector.config import load_settings
from datavector.pacs.settings import ArchiveSettings
from tests.e2e.pages import blocks, section, typed
from tests.integration.conftest import draw_images
from tests.integration.processes import ENVIRONMENT, ROOT, Aggregator, Process, free_port

pytestmark = pytest.mark.slow

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
PAGE = ROOT / "docs" / "quickstart.md"
FILE_NAME = re.compile(r"# (\S+\.(?:toml|yaml))\n")  # the first line of a block that the reader saves
HOSPITALS = ("north", "south")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_policies_and_config_files_are_valid(page: Path, tmp_path: Path):
    for language, text in blocks(page.read_text()):
        file = tmp_path / f"shown.{language}"
        file.write_text(text)
        if language == "yaml":
            kinds = {document.get("kind") for document in yaml.safe_load_all(text)}  # also for Prometheus or Kubernetes
            assert "MergePolicy" not in kinds or load_policies(file)
        elif text.startswith("[data]"):  # a part of agent.toml
            assert Data(**tomllib.loads(text)["data"])
        elif text.startswith("labels"):  # about.toml
            assert read_about(file).stated()
        elif language == "toml":
            kinds = {"store": AggregatorSettings, r"\[senders]": ArchiveSettings, "": AgentSettings}
            kind = next(kind for pattern, kind in kinds.items() if re.search(f"^{pattern}", text, re.MULTILINE))
            load_settings(kind, file, {}, prefix="", environment={})


def test_quickstart_policy_and_commands_use_same_base_model(tmp_path: Path):
    text = manual_setup()
    (policy,) = [block for language, block in blocks(text) if language == "yaml"]
    (tmp_path / "policy.yaml").write_text(policy)
    (loaded,) = load_policies(tmp_path / "policy.yaml")
    assert loaded.spec.base_model_ref == DEFAULT
    assert "--architecture" not in text


def test_quickstart_manual_setup_produces_release(tmp_path: Path, running: ExitStack):
    demo = tmp_path / "demo-out"
    manifests = {name: demo / "sites" / name / "manifest.csv" for name in HOSPITALS} | {"site": demo / "site.csv"}
    for seed, (name, manifest) in enumerate(manifests.items()):
        write_dataset(demo / "images" / name, manifest, seed=seed)
    folder = tmp_path
    port = free_port()
    outputs = {}
    aggregator: Aggregator | None = None
    for language, text in blocks(speed_up(manual_setup(), port)):
        if language != "console":
            (folder / FILE_NAME.match(text)[1]).write_text(text)
            continue
        for line in typed(text):
            arguments = shlex.split(line, comments=True)
            if arguments[0] != "datavector":
                folder = run_shell(line, folder)
                continue
            if arguments[1] == "status":
                assert aggregator is not None
                aggregator.wait_for("Ready", *HOSPITALS)
            if arguments[1] == "withdraw":
                arguments.append("--yes")  # skip the confirmation prompt
            process = Process(arguments[1:], folder / f"{len(outputs)}.log")
            running.callback(process.clear)
            if arguments[1] == "aggregator":
                process.wait_for("listening on ")
                aggregator = Aggregator(process, Store(folder / "store"), f"localhost:{port}")
                continue
            outputs[" ".join(arguments[1:])] = process.succeed()

    assert "Ready" in outputs["status --store store"]
    assert "FAIL" not in outputs["release fetch --config north/agent.toml --output model"]
    assert (folder / "model" / "1" / "model.onnx").exists()
    for hospital in HOSPITALS:
        agent_output = outputs[f"agent --config {hospital}/agent.toml --once --set training.epochs=4"]
        assert "its sums make the next version's" in agent_output
    assert " evaluation " in outputs["agent ledger --config north/agent.toml"]
    assert "revoked: trial-" in outputs["withdraw --config south/agent.toml --yes"]
    assert "takes part again" in outputs["rejoin --config south/agent.toml"]


@pytest.fixture
def running() -> Iterator[ExitStack]:
    """An exit stack that kills the started processes."""
    with ExitStack() as stack:
        yield stack


def manual_setup() -> str:
    return section(PAGE.read_text(), "Manual setup")


def speed_up(text: str, port: int) -> str:
    """Return the section with less training, no quiet period, and a free port."""
    for original, replacement in {
        "base create": "base create --size 42 --epochs 1",
        "--once\n": "--once --set training.epochs=4\n",
        "quietPeriodSeconds: 10": "quietPeriodSeconds: 0",
        "localhost:8443": f"localhost:{port}",
        "datavector aggregator ": f"datavector aggregator --set listen=127.0.0.1:{port} ",
    }.items():
        assert original in text
        text = text.replace(original, replacement)
    return text


def run_shell(line: str, folder: Path) -> Path:
    """Run a shell command, and return the working directory that it ends in."""
    process = subprocess.run(
        ["bash", "-ec", f"{line}\npwd"], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=True
    )
    return Path(process.stdout.splitlines()[-1])


def write_dataset(images: Path, manifest: Path, *, seed: int) -> None:
    """Write images and their manifest, in the demo's layout."""
    draw_images(images, seed=seed)
    manifest.parent.mkdir(parents=True, exist_ok=True)
    with manifest.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("file", "label"))
        writer.writerows((image, image.parent.name) for image in sorted(images.rglob("*.png")))
