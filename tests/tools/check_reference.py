"""Generate the tables of the manual's reference pages from the code. Without --write, only compare.

Each table stands between `<!-- make reference: NAME -->` and `<!-- end -->`; the text around it is edited in the page.
"""

import json
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import typer
from prometheus_client import CollectorRegistry
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from agent.metrics import Metrics as AgentMetrics
from agent.settings import AgentSettings
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.receiver.metrics import Metrics as ReceiverMetrics
from aggregator.settings import AggregatorSettings
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.serving.metrics import METRICS as SERVING_METRICS
from datavector.commands.main import command_line
from datavector.merge.registry import get_method, method_names
from tests.charts.check_values import fields, format_markdown
from tests.tools.check_crds import Json, definitions
from tests.tools.resource_fields import field_rows

Row = Sequence[str]

DOCS = Path(__file__).parents[2] / "docs"
GENERATED_PART = re.compile(r"(<!-- make reference: ([a-z ]+) -->\n).*?(<!-- end -->\n)", re.DOTALL)
# The details and bookkeeping in what programs write. The page refers to `kubectl explain` for them.
UNLISTED_FIELDS = re.compile(
    r"(artifact|evaluation|inputs\[\]|method|training)\..+"
    r"|update\.(baseModelRef|choices.*|enoughAt|missedCollection|pendingVersion)"
    r"|body|inputsHash|keepingImages|observedGeneration|replaced|topUpHospitals"
)


def command_rows(command: Any, name: str = "") -> Iterator[Row]:
    """Yield the usage and summary of a Typer command and its subcommands. `--help` has the further sentences."""
    subcommands = getattr(command, "commands", {})
    if name and (command.params or not subcommands):
        parameters = [parameter for parameter in command.params if not parameter.hidden]
        arguments = [format_argument(argument) for argument in parameters if argument.param_type_name == "argument"]
        summary = re.split(r"(?<=\.)\s", command.help)[0].replace("\n", " ")
        yield f"`{' '.join([name, *arguments])}`", summary
    for subname, subcommand in sorted(subcommands.items()):
        if not subcommand.hidden:
            yield from command_rows(subcommand, f"{name} {subname}".strip())


def format_argument(argument: Any) -> str:
    usage = argument.name.upper() + ("..." if argument.nargs == -1 else "")
    return usage if argument.required else f"[{usage}]"


def setting_rows(schema: type[BaseModel]) -> Iterator[Row]:
    """Yield the name, default and description of every setting, sections last.

    Raises:
        SystemExit: a setting has no description.
    """
    all_fields = dict(fields(schema))
    for name in sorted(all_fields, key=lambda name: "." in name):
        field = all_fields[name]
        if not field.description:
            sys.exit(f"{name} has no description")
        default = format_default(field)
        section = name.rpartition(".")[0]
        if field.is_required() and section and is_optional_section(schema, section):
            default = f"required in `{section}`"
        yield f"`{name}`", default, field.description


def is_optional_section(schema: type[BaseModel], section: str) -> bool:
    """Whether a section may be left out, so that its required settings apply only if it is present."""
    return not dict(fields(schema, whole={section}))[section].is_required()


def format_default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    default = json.dumps(field.get_default(call_default_factory=True), default=str).strip('"')
    return "" if default in ("null", "") else f"`{default}`"


def method_rows() -> Iterator[Row]:
    """Yield the name, parameters, cohort protection and summary of every merge method."""
    for method in map(get_method, method_names()):
        parameters = [
            f"`{name}={default:g}` ({method.ranges[name].low:.10g} to {method.ranges[name].high:.10g})"
            for name, default in method.parameters.items()
        ]
        yield f"`{method.name}`", ", ".join(parameters), "no" if method.exposure else "yes", method.summary


def metric_rows() -> Iterator[Row]:
    """Yield the name with its labels, the type and the help text of every metric, by name."""
    registries = ReceiverMetrics().registry, OperatorMetrics().registry, AgentMetrics().registry, SERVING_METRICS
    rows = {}
    for registry in registries:
        for family in registry.collect():
            name = f"{family.name}_total" if family.type == "counter" else family.name
            labels = ",".join(label_names(registry, family.name))
            rows[name] = f"`{name}{{{labels}}}`" if labels else f"`{name}`", family.type, family.documentation
    for name in sorted(rows):
        yield rows[name]


def label_names(registry: CollectorRegistry, metric: str) -> Sequence[str]:
    """Return a metric's label names, for which prometheus_client has no public accessor while there is no sample."""
    for collector in registry._collector_to_names:
        for family in collector.collect():
            if family.name == metric:
                return getattr(collector, "_labelnames", None) or getattr(family, "_labelnames", ())
    raise KeyError(metric)


def format_table(headings: Row, rows: Iterable[Row]) -> str:
    lines = [f"| {' | '.join(headings)} |", "|---" * len(headings) + "|"]
    lines += [f"| {' | '.join(row)} |" for row in rows]
    return format_markdown("\n".join(lines) + "\n", DOCS / "reference.md")


def format_resource(crd: Json) -> str:
    """Return the tables of a CRD's spec and status. People write a policy's spec, so it has every detail."""
    kind = crd["spec"]["names"]["kind"]
    (version,) = crd["spec"]["versions"]
    parts = version["schema"]["openAPIV3Schema"]["properties"]
    if kind == "MergePolicy":
        spec = format_table(("Field", "Type", "Default", "Description"), field_rows(parts["spec"]))
    else:
        spec = format_summary(parts["spec"])
    return f"### {kind} spec\n\n{spec}\n### {kind} status\n\n{format_summary(parts['status'])}"


def format_summary(schema: Json) -> str:
    """Return a table of the fields that a program writes."""
    listed = [row for row in field_rows(schema) if not UNLISTED_FIELDS.fullmatch(row.name.strip("`"))]
    return format_table(("Field", "Description"), [(row.name, row.description) for row in listed])


def tables_by_page() -> dict[str, dict[str, str]]:
    """Return each page's tables, by the name in their marker."""
    setting_headings = "Setting", "Default", "Description"
    commands = command_rows(typer.main.get_command(command_line()))
    tables = {
        "commands": format_table(("Command", "Description"), commands),
        "agent settings": format_table(setting_headings, setting_rows(AgentSettings)),
        "aggregator settings": format_table(setting_headings, setting_rows(AggregatorSettings)),
        "listener settings": format_table(setting_headings, setting_rows(ArchiveSettings)),
        "merge methods": format_table(("Method", "Parameters", "Cohorts", "Description"), method_rows()),
        "metrics": format_table(("Metric", "Type", "Description"), metric_rows()),
    }
    return {
        "reference.md": tables,
        "custom-resources.md": {plural: format_resource(crd) for plural, crd in definitions().items()},
    }


def expected_text(page: Path, tables: dict[str, str]) -> str:
    """Return a page with current tables.

    Raises:
        SystemExit: the page lacks the markers of a table.
    """
    unused = dict(tables)
    text = GENERATED_PART.sub(lambda match: f"{match[1]}\n{unused.pop(match[2])}\n{match[3]}", page.read_text("utf-8"))
    if unused:
        sys.exit(f"docs/{page.name} has no markers for: {', '.join(unused)}")
    return text


def main() -> None:
    for name, tables in tables_by_page().items():
        page = DOCS / name
        text = expected_text(page, tables)
        if "--write" in sys.argv:
            page.write_text(text, encoding="utf-8")
        elif page.read_text("utf-8") != text:
            sys.exit(f"not current: docs/{name}; run `make reference`")
        else:
            print(f"docs/{name} is current")


if __name__ == "__main__":
    main()
