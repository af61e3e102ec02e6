"""The documentation keeps up with the program: links, commands, flags, settings, conditions and metrics."""

from __future__ import annotations

import ast
import re
import shlex
import tomllib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import get_args

import click
import pytest
import typer
from pydantic import BaseModel as Schema

from agent.metrics import Metrics as AgentMetrics
from agent.settings import AgentSettings
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.receiver.metrics import Metrics
from aggregator.resources.common import ConditionStatus, field_paths
from aggregator.resources.policy import IGNORED_DESCRIPTION, PolicySpec
from aggregator.resources.version import RETRY_REASONS, Phase
from aggregator.settings import AggregatorSettings
from datavector.commands.main import command_line
from datavector.pacs.settings import ArchiveSettings
from datavector.serving.metrics import METRICS as SERVING
from tests.charts.check_values import CHARTS, WITH_VALUES, fields, sentences

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference.md"
NEWS = "CHANGELOG.md"  # which also names what is gone
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(DOCS.glob("*.md")), *sorted(ROOT.glob("*/README.md"))]
PAGES += sorted((ROOT / "charts").glob("*/README.md"))
PAGE_NAMES = [str(page.relative_to(ROOT)) for page in PAGES]

SETTINGS: tuple[type[Schema], ...] = AgentSettings, AggregatorSettings, ArchiveSettings, PolicySpec
# What looks like a setting, and is none.
FILE = re.compile(
    r".*\.(crt|csr|csv|html|jpe?g|jsonl?|key|np[yz]|onnx|pbtxt|png|py|safetensors|sig|sqlite|toml|txt|yaml)"
)
OTHER = re.compile(r"datavector\.|merge\.example\.org|resources\.|spec\.|torch\.")
PAGE_MENTION = re.compile(r"(?<!\w/)(docs/[\w-]+\.md|bench/README\.md)(?:#([\w-]+))?")  # not in a URL
SOURCE_FOLDERS = "agent", "aggregator", "bench", "charts", "datavector", "demo", "images", "proto"
SOURCE_SUFFIXES = ".html", ".js", ".json", ".md", ".proto", ".py", ".sh", ".tpl", ".txt", ".yaml"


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


def test_every_page_and_anchor_that_code_charts_or_alerts_name_exists():
    files = [path for folder in SOURCE_FOLDERS for path in (ROOT / folder).rglob("*") if path.suffix in SOURCE_SUFFIXES]
    mentions = [
        (str(path.relative_to(ROOT)), page, anchor)
        for path in (*files, *ROOT.glob("Dockerfile.*"), ROOT / "Makefile")
        for page, anchor in PAGE_MENTION.findall(path.read_text())
    ]
    assert any(source == "charts/aggregator/rules.yaml" and anchor for source, _, anchor in mentions)
    broken = [
        f"{source}: {page}#{anchor}"
        for source, page, anchor in mentions
        if not (ROOT / page).exists() or (anchor and anchor not in anchors(ROOT / page))
    ]
    assert broken == []


def test_every_path_that_the_development_page_names_exists():
    text = (DOCS / "development.md").read_text()
    paths = re.findall(rf"`((?:{'|'.join(SOURCE_FOLDERS)}|docs|tests)/[a-z_][\w./]*)`", text)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_pages_and_charts_name_the_images_of_this_version():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    others = *ROOT.glob("Dockerfile.*"), *ROOT.glob("charts/*/Chart.yaml"), ROOT / "tests/cluster/images.py"
    text = "".join(page.read_text() for page in (*PAGES, *others))
    named = re.findall(r"(?:datavector-[\w${},]+:|VERSION=|\n(?:appV|v)ersion: |\{self.name\}:)(\d[\d.]*\d)", text)
    assert set(named) == {version}


@pytest.mark.parametrize(
    ("heading", "schema"),
    [
        ("Agent settings", AgentSettings),
        ("Aggregator settings", AggregatorSettings),
        ("DICOM listener settings", ArchiveSettings),
        ("Policy fields", PolicySpec),
    ],
)
def test_the_reference_lists_every_field_with_its_default(heading: str, schema: type[Schema]):
    text = reference_section(heading)
    listed = {name: default.strip("`") for name, default in re.findall(r"^\| `(.+?)` \| (.*?) \|", text, re.MULTILINE)}
    declared = dict(fields(schema, whole={"job.resources", "job.tolerations"}))
    ignored = {name for name, field in declared.items() if field.description == IGNORED_DESCRIPTION}
    assert [name for name in ignored if f"`{name}`" not in text] == []
    assert listed.keys() == declared.keys() - ignored
    for name, field in declared.items():
        default = field.get_default(call_default_factory=True)
        if field.is_required():
            assert listed[name].startswith("required"), name
        elif type(default) in (int, float):
            assert float(listed[name]) == default, name
        elif isinstance(default, bool | str):
            assert listed[name].lower() == str(default).lower(), name


@pytest.mark.parametrize("page", PAGES, ids=PAGE_NAMES)
def test_every_setting_that_a_page_names_exists(page: Path):
    """As `group.name`, in a code span: of a process, a policy, or a chart."""
    if page.name == NEWS:
        return
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    spans = re.findall(r"`(?:--set )?([a-z]+(?:\.[a-zA-Z_]+)+)(?:=[^`]*)?`", text)
    named = {span for span in spans if not FILE.fullmatch(span) and not OTHER.match(span)}
    known = {name for schema in SETTINGS for name, _ in fields(schema)}
    known |= set(field_paths(PolicySpec))  # with its groups, such as gate.demands
    known |= {name for chart in WITH_VALUES for name in sentences((CHARTS / chart / "values.yaml").read_text())}
    known |= {f"bench.{module.stem}" for module in (ROOT / "bench").glob("*.py")}
    assert named - known == set()


def test_the_reference_lists_every_metric():
    listed = re.findall(r"^\| `(datavector_\w+)` \|", reference_section("Metrics"), re.MULTILINE)
    registries = Metrics().registry, OperatorMetrics().registry, AgentMetrics().registry, SERVING
    families = [family for registry in registries for family in registry.collect()]
    assert set(listed) == {family.name + "_total" * (family.type == "counter") for family in families}


def test_the_reference_lists_every_condition_and_reason():
    """The table is written by hand, because the reconciler has no list of its reasons."""
    in_code = {*RETRY_REASONS, *(phase.value for phase in Phase)}
    for module in ("aggregator.control.status", "aggregator.resources.common", "aggregator.resources.version"):
        in_code.update(condition_names(module))
    job_source = (ROOT / "aggregator/cluster/jobs.py").read_text()
    in_code.update(re.findall(r'return "(\w+)", f"', job_source))  # the (reason, message) of a stuck Job
    assert set(re.findall(r"`([A-Z]\w+)`", reference_section("Conditions"))) == in_code


def condition_names(module_name: str) -> Iterator[str]:
    """Yield the condition types and reasons that a module sets, as literals or as constants."""
    module = import_module(module_name)
    expressions: list[ast.expr | None] = []
    for node in ast.walk(ast.parse(Path(module.__file__).read_text())):
        match node:
            case ast.Tuple(elts=[ast.Constant("True" | "False"), reason, _]):
                expressions.append(reason)
            case ast.Call(func=ast.Name("ready_conditions" | "not_ready_conditions"), args=[reason, *_]):
                expressions.append(reason)
            case ast.Assign(targets=[ast.Name("unavailable_reason")], value=reason):
                expressions += [reason.body, reason.orelse] if isinstance(reason, ast.IfExp) else [reason]
            case ast.Dict(keys=condition_types):
                expressions += condition_types
    for expression in expressions:
        match expression:
            case ast.Constant(str(name)) if name[:1].isupper() and name not in get_args(ConditionStatus):
                yield name
            case ast.Name(constant) if constant.isupper():
                yield getattr(module, constant)


def reference_section(heading: str) -> str:
    """Return the text under a heading of the reference."""
    return REFERENCE.read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]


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
