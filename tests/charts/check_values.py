"""Generate the charts' values, schemas and READMEs from the settings. Without --write, only compare.

| declared in | copied to |
|---|---|
| agent/settings.py, aggregator/settings.py | charts' values that are settings, with their schema |
| values.yaml | the table in the chart's README.md |
| datavector/errors.py | the list in docs/troubleshooting.md |
"""

import json
import re
import sys
import textwrap
from collections.abc import Collection, Iterable, Iterator
from inspect import isclass
from os.path import relpath
from pathlib import Path
from typing import Any, get_args

import yaml
from pydantic import BaseModel
from pydantic.alias_generators import to_camel
from pydantic.fields import FieldInfo

from agent.settings import Data, EvaluationSettings, PrivacySettings, Training
from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.policy import MergePolicy
from aggregator.settings import Limits, OperatorSettings
from datavector.errors import ClusterError, DataError, DataVectorError, Interrupted, ReleaseError, UsageError
from tests.tools.check_crds import schema as definition

Json = dict[str, Any]

ROOT = Path(__file__).parents[2]
CHARTS = ROOT / "charts"
BEGIN = "<!-- made by `make values` -->\n"
END = "<!-- end -->\n"

# By chart, the value groups generated from a settings class, starting at the named field. They end their group.
WITH_VALUES: dict[str, dict[str, tuple[type[BaseModel], str]]] = {
    "agent": {
        "data": (Data, "columns"),
        "training": (Training, "epochs"),
        "evaluation": (EvaluationSettings, "enabled"),
        "privacy": (PrivacySettings, "max_update_norm_ratio"),
    },
    "aggregator": {"limits": (Limits, "vectors_per_hospital"), "operator": (OperatorSettings, "poll_seconds")},
}
NOT_RECEIVER_ERRORS = (
    UsageError,
    DataError,
    ReleaseError,
    ClusterError,
    Interrupted,
)  # no call to the receiver ends with these
SPECS = {"policies": MergePolicy, "baseModels": BaseModelResource}  # values of the aggregator that hold specs, by name
FRACTION = {"type": ["number", "string"], "pattern": r"^[0-9]*\.?[0-9]+([eE][-+]?[0-9]+)?$"}  # text, after helm --set


def fields(
    schema: type[BaseModel], *, whole: Collection[str] = (), prefix: str = ""
) -> Iterator[tuple[str, FieldInfo]]:
    """Yield the dotted name and field of every setting. The sections named in `whole` are not expanded."""
    for name, field in schema.model_fields.items():
        path = f"{prefix}{field.alias or name}"
        inner = [kind for kind in (field.annotation, *get_args(field.annotation)) if isclass(kind)]
        groups = [kind for kind in inner if issubclass(kind, BaseModel)]
        if groups and path not in whole:
            yield from fields(groups[0], whole=whole, prefix=f"{path}.")
        else:
            yield path, field


def sentences(text: str) -> dict[str, str]:
    """Return the comment directly above each key of a values.yaml, by dotted path."""
    descriptions: dict[str, str] = {}
    path: list[str] = []
    comment: list[str] = []
    for line in text.splitlines():
        if comment_match := re.match(r" *# ?(.*)", line):
            comment.append(comment_match[1])
            continue
        if key := re.match(r"((?:  )*)([\w.-]+):", line):
            path = [*path[: len(key[1]) // 2], key[2]]
            descriptions[".".join(path)] = " ".join(comment)
        comment = []
    return descriptions


def insert_settings(text: str, schema: Json, group: str, kind: type[BaseModel], first: str) -> str:
    """Write the settings of a class, starting at `first`, into a group of `schema` and of the returned values.yaml."""
    names = list(kind.model_fields)
    field_schemas = kind.model_json_schema()["properties"]
    lines = ""
    for name in names[names.index(first) :]:
        field = kind.model_fields[name]
        field_schema = field_schemas[name]
        description = field_schema.pop("description")
        default = json.dumps(field.get_default(call_default_factory=True))
        (field_schema, *null) = field_schema.get("anyOf", [field_schema])
        constraints = {key: value for key, value in field_schema.items() if key not in ("title", "default")}
        constraints |= FRACTION if field_schema["type"] == "number" else {}
        if null:  # Helm drops a value of null, so "" stands for it
            default = '""'
            constraints["pattern"] = f"^$|{constraints['pattern']}"
        lines += textwrap.fill(
            description, 120, initial_indent="  # ", subsequent_indent="  # ", break_on_hyphens=False
        )
        lines += f"\n  {to_camel(name)}: {default}\n"
        schema["properties"][group]["properties"][to_camel(name)] = constraints
    pattern = rf"^({group}:\n(?:  .*\n)*?)(?:  #.*\n)*  {to_camel(first)}:.*\n(?:  .*\n)*"
    return re.sub(pattern, lambda match: match[1] + lines, text, flags=re.MULTILINE)


def align_schema(schema: Json, values: Json, path: str = "") -> None:
    """Make a schema require exactly the keys of `values`.

    The schema then rejects unknown keys, and null, which helm treats as an absent key.
    A parent chart may add keys to `global`, and Helm copies `global` into the values of the subchart `crds`.

    Raises:
        SystemExit: a value is missing from the schema.
    """
    declared = schema["properties"]
    if unknown := values.keys() - declared.keys():
        sys.exit(f"values.schema.json does not say what {path}{min(unknown)} may be")
    current = {name: declared[name] for name in values}
    from_helm = {"global": {"type": "object"}} if path == "crds." else {}
    schema |= {"additionalProperties": path == "global.", "required": list(values), "properties": current | from_helm}
    for name, value in values.items():
        if "properties" in current[name]:
            align_schema(current[name], value, f"{path}{name}.")


def strict_field_schema(spec: Json) -> Json:
    """Build a schema that rejects unknown fields, which the API server only warns about. It checks no values."""
    if "properties" in spec:
        fields = {name: strict_field_schema(child) for name, child in spec["properties"].items()}
        return {"type": "object", "additionalProperties": False, "properties": fields}
    return {"items": strict_field_schema(spec["items"])} if "properties" in spec.get("items", {}) else {}


def format_schema(schema: Json, indent: str = "\n") -> str:
    """Format a schema as JSON, with one line per value."""
    if "properties" not in schema:
        return json.dumps(schema)
    keywords = json.dumps({key: value for key, value in schema.items() if key != "properties"})
    child_indent = indent + "  "
    lines = [
        f'{child_indent}"{name}": {format_schema(child, child_indent)}' for name, child in schema["properties"].items()
    ]
    return f'{keywords[:-1]}, "properties": {{{",".join(lines)}{indent}}}}}'


def value_rows(
    schema: Json, values: Json, descriptions: dict[str, str], path: str = ""
) -> Iterator[tuple[str, str, str]]:
    """Yield the name, default and description of every value."""
    for name, value in values.items():
        inner = schema["properties"][name]
        yield f"{path}{name}", "" if "properties" in inner else f"`{json.dumps(value)}`", descriptions[f"{path}{name}"]
        if "properties" in inner:
            yield from value_rows(inner, value, descriptions, f"{path}{name}.")


def page_with_table(page: Path, rows: Iterable[tuple[str, str, str]]) -> str:
    """Return the text of a chart's README with its table of values replaced.

    Raises:
        SystemExit: a value has no description.
    """
    table = "| Value | Default | Description |\n|---|---|---|\n"
    for name, default, description in rows:
        if not description:
            sys.exit(f"{name} has no description")
        table += f"| `{name}` | {default} | {description} |\n"
    return replace_generated_part(page, format_markdown(table, page))


def format_markdown(text: str, page: Path) -> str:
    """Prepare descriptions for `page`: escape `<` outside code spans, and link the pages that they name."""

    def link(match: re.Match[str]) -> str:
        target = relpath(ROOT / "docs" / match[1], page.parent)
        return f"[{match[1]}]({target}{match[2] or ''})"

    text = re.sub(r"(`.*?`)|<", lambda match: match[1] or "&lt;", text)
    return re.sub(r"docs/([\w-]+\.md)(#[\w-]+)?", link, text)


def replace_generated_part(page: Path, content: str) -> str:
    """Return the text of a page with `content` between the BEGIN and END markers."""
    before, _, rest = page.read_text().partition(BEGIN)
    return f"{before}{BEGIN}\n{content}\n{END}{rest.partition(END)[2]}"


def reason_lines(kind: type[DataVectorError] = DataVectorError) -> Iterator[str]:
    """Yield a list item for each error class that metrics report as `reason`, followed by its subclasses."""
    for subclass in (subclass for subclass in kind.__subclasses__() if subclass.__module__ == kind.__module__):
        if subclass not in NOT_RECEIVER_ERRORS:
            yield f"- `{subclass.__name__}`: {(subclass.__doc__ or '').partition(chr(10) * 2)[0]}\n"
            yield from reason_lines(subclass)


def expected_contents() -> dict[Path, str]:
    """Return the expected text of each generated file."""
    page = ROOT / "docs" / "troubleshooting.md"
    contents = {page: replace_generated_part(page, "".join(reason_lines()))}
    for chart, groups in WITH_VALUES.items():
        text = (CHARTS / chart / "values.yaml").read_text()
        schema = json.loads((CHARTS / chart / "values.schema.json").read_text())
        for group, (kind, first) in groups.items():
            text = insert_settings(text, schema, group, kind, first)
        values = yaml.safe_load(text)
        for value, kind in SPECS.items():
            if value in schema["properties"]:
                spec = strict_field_schema(definition(kind)["properties"]["spec"])
                schema["properties"][value]["additionalProperties"] = spec
        align_schema(schema, values)
        contents[CHARTS / chart / "values.yaml"] = text
        contents[CHARTS / chart / "values.schema.json"] = format_schema(schema) + "\n"
        readme = CHARTS / chart / "README.md"
        contents[readme] = page_with_table(readme, value_rows(schema, values, sentences(text)))
    return contents


def stale_files() -> list[str]:
    """Return the generated files that are out of date."""
    return [str(path.relative_to(ROOT)) for path, text in expected_contents().items() if path.read_text() != text]


def main() -> None:
    if "--write" in sys.argv:
        for path, text in expected_contents().items():
            path.write_text(text)
    elif names := stale_files():
        sys.exit(f"not current: {', '.join(names)}; run `make values`")
    else:
        print("the charts' values and the list of error classes are current")


if __name__ == "__main__":
    main()
