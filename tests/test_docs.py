"""The documentation keeps up with the program: commands, flags, settings and metrics, and every error is explained."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path

import click
import pytest
import typer
from pydantic import BaseModel as Schema

from agent.metrics import Metrics as AgentMetrics
from agent.settings import AgentSettings
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.receiver.metrics import Metrics
from aggregator.resources.policy import PolicySpec
from aggregator.settings import AggregatorSettings
from datavector.commands.main import command_line
from datavector.pacs.settings import ArchiveSettings
from datavector.serving.metrics import METRICS as SERVING
from tests.charts.check_values import CHARTS, WITH_VALUES, fields, sentences

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
NEWS = "CHANGELOG.md"  # which also names what is gone
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(DOCS.glob("*.md")), *sorted(ROOT.glob("*/README.md"))]
PAGES += sorted((ROOT / "charts").glob("*/README.md"))
PAGE_NAMES = [str(page.relative_to(ROOT)) for page in PAGES]

SETTINGS: tuple[type[Schema], ...] = AgentSettings, AggregatorSettings, ArchiveSettings, PolicySpec
# What looks like a setting, and is none.
FILE = re.compile(r".*\.(crt|csr|csv|html|jpe?g|jsonl?|key|np[yz]|onnx|pbtxt|py|safetensors|sig|sqlite|toml|txt|yaml)")
OTHER = re.compile(r"datavector\.|merge\.example\.org|resources\.|spec\.")


@pytest.mark.parametrize("page", PAGES, ids=PAGE_NAMES)
def test_every_command_that_a_page_shows_exists_with_its_flags(page: Path):
    for line in commands(page.read_text()) if page.name != NEWS else ():
        demand(line)


@pytest.mark.parametrize("page", PAGES, ids=PAGE_NAMES)
def test_every_page_that_a_page_links_to_exists(page: Path):
    links = re.findall(r"\]\(([^)#]+?)(?:#[^)]*)?\)", page.read_text())
    targets = [link for link in links if "://" not in link]
    assert [link for link in targets if not (page.parent / link).exists()] == []


@pytest.mark.parametrize("page", PAGES, ids=PAGE_NAMES)
def test_every_heading_that_a_page_links_to_exists(page: Path):
    links = re.findall(r"\]\(([^)#:]*)#([^)]+)\)", page.read_text())
    assert [link for link in links if link[1] not in anchors((page.parent / link[0]) if link[0] else page)] == []


def test_pages_and_charts_name_the_images_of_this_version():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    others = *ROOT.glob("Dockerfile.*"), *ROOT.glob("charts/*/Chart.yaml"), ROOT / "tests/cluster/images.py"
    text = "".join(page.read_text() for page in (*PAGES, *others))
    named = re.findall(r"(?:datavector-[\w${},]+:|VERSION=|\n(?:appV|v)ersion: |\{self.name\}:)(\d[\d.]*\d)", text)
    assert set(named) == {version}


def test_the_page_of_policies_lists_every_field_with_its_default():
    rows = re.findall(r"^\| (`.+?`) \| (.*?) \|", (DOCS / "policy.md").read_text().partition("\n## ")[0], re.MULTILINE)
    listed = {setting: default.strip("`") for names, default in rows for setting in re.findall(r"`(.+?)`", names)}
    found = dict(fields(PolicySpec, whole={"job"}))
    assert listed.keys() == found.keys()
    for setting, field in found.items():
        default = field.get_default(call_default_factory=True)
        if field.is_required():
            assert listed[setting].startswith("required"), setting
        elif isinstance(default, bool | int | float | str) and default != "":
            expected = f"{default:g}" if type(default) is float else str(default)
            assert listed[setting].lower() == expected.lower(), setting


@pytest.mark.parametrize("page", PAGES, ids=PAGE_NAMES)
def test_every_setting_that_a_page_names_exists(page: Path):
    """As `group.name`, in a code span: of a process, a policy, or a chart."""
    if page.name == NEWS:
        return
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    spans = re.findall(r"`(?:--set )?([a-z]+(?:\.[a-zA-Z_]+)+)(?:=[^`]*)?`", text)
    named = {span for span in spans if not FILE.fullmatch(span) and not OTHER.match(span)}
    known = {name for schema in SETTINGS for name, _ in fields(schema)}
    known |= {name for chart in WITH_VALUES for name in sentences((CHARTS / chart / "values.yaml").read_text())}
    assert named - known == set()


def test_the_page_of_metrics_lists_every_metric():
    listed = re.findall(r"^\| `(datavector_\w+)` \|", (DOCS / "metrics.md").read_text(), re.MULTILINE)
    registries = Metrics().registry, OperatorMetrics().registry, AgentMetrics().registry, SERVING
    families = [family for registry in registries for family in registry.collect()]
    assert set(listed) == {family.name + "_total" * (family.type == "counter") for family in families}


def anchors(page: Path) -> set[str]:
    """What a link may name of a page: its headings, in lower case, with hyphens and without punctuation."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def commands(text: str) -> list[str]:
    """What follows `datavector ` in code spans, and in lines of code blocks (after a prompt, or a path to it)."""
    blocks = [block for _, block in re.findall(r"^```(\w*)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)]
    lines = "\n".join(blocks).replace("\\\n", " ").splitlines()
    in_blocks = [line for line in lines if re.match(r"(?:\$ )?(?:\S*/)?datavector (?!\w+\()", line)]
    spans = re.findall(r"`((?:\S*/)?datavector [^`\n]+)`", re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.M))
    return [re.split(r"(?:^|/|\s)datavector ", line, maxsplit=1)[1] for line in [*in_blocks, *spans]]


def demand(line: str) -> None:
    """Follows a command line down the tree of commands, then looks for its flags."""
    command: click.Command = typer.main.get_command(command_line())
    words = shlex.split(line, comments=True)
    while words and words[0] in getattr(command, "commands", {}):
        command = command.commands[words.pop(0)]  # type: ignore[attr-defined]
    below = getattr(command, "commands", {})
    assert not below or not words or words[0].startswith("-"), f"there is no command `datavector {line}`"
    flags = {flag for parameter in command.params for flag in parameter.opts} | {"--help"}
    shown = {word.partition("=")[0] for word in words if word.startswith("--")}
    assert shown <= flags, f"`datavector {line}` has no {', '.join(sorted(shown - flags))}"
