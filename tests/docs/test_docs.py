"""The documentation matches the program: links, commands, extras, settings, conditions and metrics."""

import ast
import re
import tomllib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import get_args

import pytest
from pydantic import BaseModel as Schema

from agent.metrics import Metrics as AgentMetrics
from agent.settings import AgentSettings
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.control.planning.withdrawn_results import NEEDS_APPROVAL
from aggregator.receiver.metrics import Metrics
from aggregator.resources.common import ConditionStatus, field_paths
from aggregator.resources.policy import PolicySpec
from aggregator.resources.version import RETRY_REASONS, Phase, PinSource
from aggregator.settings import AggregatorSettings
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.serving.metrics import METRICS as SERVING_METRICS
from datavector.data.index.manifest import COLUMN_ALIASES
from devcluster.pages import section
from tests.charts.check_values import CHARTS, WITH_VALUES, fields, sentences
from tests.docs.documented_commands import CODE_BLOCK, EXTRAS, find_commands, missing_extras, parse_command
from tests.tools.check_crds import SHORT_NAMES
from tests.tools.resource_fields import field_rows

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference.md"
RESOURCES = DOCS / "custom-resources.md"
FORMATS = ROOT / "tests/released/README.md"
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(DOCS.glob("*.md")), *sorted(ROOT.glob("*/README.md"))]
PAGES += [*sorted((ROOT / "charts").glob("*/README.md")), FORMATS]
CURRENT_PAGES = [page for page in PAGES if page.name != "CHANGELOG.md"]  # the changelog also names removed things
WORD_LIMITS = {"README.md": 1100}
MAX_MANUAL_PAGES = 33
MAX_MANUAL_WORDS = 42_000

SETTINGS: tuple[type[Schema], ...] = AgentSettings, AggregatorSettings, ArchiveSettings, PolicySpec
# Dotted names that are not settings.
FILE_NAME = re.compile(
    r".*\.(crt|csr|csv|html|jpe?g|jsonl?|key|md|np[yz]|onnx|pbtxt|png|py|safetensors|sig|sqlite|svg|toml|txt|yaml)"
)
NON_SETTING_PREFIX = re.compile(r"datavector\.|model\.|\w+\.example\.org|resources\.|spec\.|torch\.")
PAGE_MENTION = re.compile(r"(?<!\w/)(docs/[\w-]+\.md|bench/README\.md)(?:#([\w-]+))?")  # not in a URL
SOURCE_FOLDERS = (
    "agent",
    "aggregator",
    "bench",
    "charts",
    "datavector",
    "datavector_trials",
    "devcluster",
    "images",
    "proto",
)
SOURCE_SUFFIXES = ".html", ".js", ".json", ".md", ".proto", ".py", ".sh", ".tpl", ".txt", ".yaml"


def page_id(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_documented_commands_parse(page: Path):
    for command in find_commands(page.read_text()):
        parse_command(command.arguments, complete=command.in_code_block)


@pytest.mark.parametrize(
    ("markdown", "error"),
    [
        ("```console\n$ datavector base create --images IMAGES -o base\n```", "No such option.*-o"),
        ("```console\n$ .venv/bin/datavector base create \\\n  --images IMAGES -o base\n```", "No such option.*-o"),
        ("```sh\nkubectl -n datavector exec pod -- datavector withdrew\n```", "unexpected argument"),
        ("```sh\ndocker run registry.example.org/datavector-agent:1 agent --onse\n```", "No such option"),
        ("```sh\ndatavector certs init && datavector certs init stray\n```", "unexpected argument"),
        ("```ini\nExecStart=/opt/venv/bin/datavector aggregator --config\n```", "requires an argument"),
        ("```yaml\nimage: datavector-agent:1\nargs: [release, fetch,\n  --wach]\n```", "No such option"),
        ("```sh\ndatavector verify --ca ca.crt\n```", "lacks"),
        ("Run `datavector status\n--stor DIR`.", "No such option"),
    ],
)
def test_invalid_documented_command_is_rejected(markdown: str, error: str):
    command = find_commands(markdown)[-1]
    with pytest.raises(ValueError, match=error):
        parse_command(command.arguments, complete=command.in_code_block)


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_page_installs_extras_that_its_commands_need(page: Path):
    assert missing_extras(page.read_text()) == {}


def test_extra_is_missing_unless_every_alternative_installs_it():
    markdown = "```sh\npip install '.[simulate]'\npip install 'x.whl[simulate,serve]'\n```\n`datavector serve model`"
    assert missing_extras(markdown) == {"serve model": {"serve"}}
    assert missing_extras(markdown.replace(".[simulate]", ".[pacs]")) == {}


@pytest.mark.parametrize("page", CURRENT_PAGES, ids=page_id)
def test_page_does_not_install_datavector_from_package_index(page: Path):
    """The name on the index is not this project's. `datavector[...] @ URL` does not use the index."""
    assert re.findall(r"datavector\[[\w,.]+\](?! @)|pip install '?datavector(?![\w\[-])", page.read_text()) == []


def test_installation_page_lists_every_extra():
    first_cells = re.findall(r"^\| (`.+?`) \|", (DOCS / "installation.md").read_text(), re.MULTILINE)
    assert set(re.findall(r"`([\w-]+)`", " ".join(first_cells))) == EXTRAS.keys()


def test_readme_commands_need_no_activated_environment():
    """`make demo` neither activates `.venv` nor installs pip into it."""
    programs = re.findall(r"^\$ (\S+)", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert set(programs) == {"git", "make", "kubectl", ".venv/bin/datavector"}


@pytest.mark.parametrize(("name", "limit"), WORD_LIMITS.items())
def test_page_is_short_enough_to_skim(name: str, limit: int):
    """Headings, tables and link texts count. Code blocks and punctuation do not."""
    prose = CODE_BLOCK.sub("", (ROOT / name).read_text())
    assert len([word for word in prose.split() if re.search(r"\w", word)]) <= limit


def test_manual_stays_within_its_size():
    """Words count as in `wc -w`. To make room, cut a topic, and do not compress sentences."""
    words = {page.name: len(page.read_text().split()) for page in DOCS.glob("*.md")}
    assert len(words) <= MAX_MANUAL_PAGES
    assert sum(words.values()) <= MAX_MANUAL_WORDS, words


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_page_has_no_hidden_anchor(page: Path):
    assert re.findall(r"<\w+\s[^>]*\b(?:id|name)=[^>]*>", CODE_BLOCK.sub("", page.read_text())) == []


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_linked_files_exist(page: Path):
    links = re.findall(r"\]\(([^)#]+?)(?:#[^)]*)?\)", page.read_text())
    targets = [link for link in links if "://" not in link]
    assert [link for link in targets if not (page.parent / link).exists()] == []


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_linked_anchors_exist(page: Path):
    links = re.findall(r"\]\(([^)#:]*)#([^)]+)\)", page.read_text())
    assert [link for link in links if link[1] not in anchors((page.parent / link[0]) if link[0] else page)] == []


def test_doc_links_in_source_and_charts_resolve():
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


@pytest.mark.parametrize("page", [DOCS / "development.md", FORMATS], ids=page_id)
def test_paths_in_contributors_page_exist(page: Path):
    text = page.read_text()
    paths = re.findall(rf"`((?:{'|'.join(SOURCE_FOLDERS)}|docs|examples|tests)/[a-z_][\w./]*)`", text)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_image_tags_and_chart_versions_match_project_version():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    build_files = *ROOT.glob("Dockerfile.*"), *ROOT.glob("charts/*/Chart.yaml"), ROOT / "devcluster/images.py"
    text = "".join(page.read_text() for page in (*PAGES, *build_files))
    versions = re.findall(r"(?:datavector-[\w${},]+:|VERSION=|\n(?:appV|v)ersion: |\{self.name\}:)(\d[\d.]*\d)", text)
    assert set(versions) == {version}


@pytest.mark.parametrize(
    ("heading", "schema"),
    [
        ("Agent settings", AgentSettings),
        ("Aggregator settings", AggregatorSettings),
        ("DICOM listener settings", ArchiveSettings),
        ("MergePolicy spec", PolicySpec),
    ],
)
def test_reference_lists_every_field_with_its_default(heading: str, schema: type[Schema]):
    listed = listed_policy_defaults(heading) if schema is PolicySpec else listed_defaults(heading)
    declared = dict(fields(schema, whole={"job.resources", "job.tolerations"}))
    assert listed.keys() == declared.keys()
    for name in listed:
        field = declared[name]
        default = field.get_default(call_default_factory=True)
        if field.is_required():
            assert listed[name].startswith("required"), name
        elif type(default) in (int, float):
            assert float(listed[name]) == default, name
        elif isinstance(default, bool | str):
            assert listed[name].lower() == str(default).lower(), name


def listed_defaults(heading: str) -> dict[str, str]:
    return dict(re.findall(r"(?m)^\| `(.+?)` \| `?(.*?)`? \|", reference_section(heading)))


def listed_policy_defaults(heading: str) -> dict[str, str]:
    """Return the documented default of each policy field that has no subfields."""
    text = section(RESOURCES.read_text(), heading).replace("[].", ".")
    defaults = dict(re.findall(r"(?m)^\| `(.+?)` \| .+? \| `?(.*?)`? \|", text))
    parents = {name.rpartition(".")[0] for name in defaults}
    return {name: default for name, default in defaults.items() if name not in parents}


def test_resources_page_introduces_every_kind_with_its_short_name():
    listed = re.findall(r"(?m)^\| \[(\w+)\].+\| `(\w+)` \|$", RESOURCES.read_text())
    assert dict(listed) == {kind.kind_name: name for kind, name in SHORT_NAMES.items()}


def test_resource_field_without_description_is_rejected():
    item = {"type": "object", "properties": {"digest": {"type": "string"}}}
    schema = {"properties": {"inputs": {"description": "The vectors.", "items": item}}}
    with pytest.raises(SystemExit, match=r"inputs\[\]\.digest has no description"):
        list(field_rows(schema))


@pytest.mark.parametrize("page", [page for page in CURRENT_PAGES if page != FORMATS], ids=page_id)  # it has former ones
def test_documented_settings_exist(page: Path):
    """A code span of the form `group.name` is a setting, a policy field or a chart value."""
    text = CODE_BLOCK.sub("", page.read_text())
    spans = re.findall(r"`(?:--set )?([a-z]+(?:\.[a-zA-Z_]+)+)(?:=[^`]*)?`", text)
    documented = {span for span in spans if not FILE_NAME.fullmatch(span) and not NON_SETTING_PREFIX.match(span)}
    known = {name for schema in SETTINGS for name, _ in fields(schema)}
    known |= set(field_paths(PolicySpec))  # with its groups, such as gate.demands
    known |= {name for chart in WITH_VALUES for name in sentences((CHARTS / chart / "values.yaml").read_text())}
    known |= {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in ROOT.glob("bench/**/*")}
    known.add("data.consent.COLUMN")
    known |= {f"data.columns.{name}" for names in COLUMN_ALIASES.values() for name in names}
    if page == RESOURCES:
        known |= {path.partition(".")[2] for kind in SHORT_NAMES for path in field_paths(kind)}
    assert documented - known == set()


def test_reference_lists_every_metric():
    listed = re.findall(r"^\| `(datavector_\w+)[`{]", reference_section("Metrics"), re.MULTILINE)
    registries = Metrics().registry, OperatorMetrics().registry, AgentMetrics().registry, SERVING_METRICS
    families = [family for registry in registries for family in registry.collect()]
    assert set(listed) == {family.name + "_total" * (family.type == "counter") for family in families}


def test_reference_lists_every_condition_and_reason():
    """The table is written by hand, because the reconciler has no list of its reasons."""
    in_code = {NEEDS_APPROVAL, *RETRY_REASONS, *(member.value for member in (*Phase, *PinSource))}
    for module in (
        "aggregator.control.planning.input_status",
        "aggregator.control.planning.pins",
        "aggregator.control.planning.withdrawn_results",
        "aggregator.control.status.policy_status",
        "aggregator.resources.common",
        "aggregator.resources.version",
    ):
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
                expressions += [reason.body, reason.orelse] if isinstance(reason, ast.IfExp) else [reason]
            case ast.Call(func=ast.Name("ready_conditions" | "not_ready_conditions"), args=[reason, *_]):
                expressions.append(reason)
            case ast.Call(func=ast.Name("_unless"), args=[_, *reasons]):
                for reason in reasons:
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
    """Return a page's anchors: its headings in lower case, with hyphens and no punctuation."""
    text = CODE_BLOCK.sub("", page.read_text())
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_no_documented_curl_sends_an_image_to_a_proxy():
    text = "".join(page.read_text() for page in [*PAGES, *ROOT.glob("charts/*/templates/NOTES.txt")])
    commands = re.findall(r"curl .*--data-binary", text.replace("\\\n", ""))
    assert len(commands) >= 6
    assert [command for command in commands if "--noproxy '*'" not in command] == []
