"""Copies what is said of a setting or a value from its source to charts and pages; without --write compares.

| declared in | copied to |
|---|---|
| agent/settings.py, aggregator/settings.py | tables in docs/, and charts' values that are settings, with their schema |
| values.yaml | the table in the chart's README.md |
| datavector/errors.py | the list in docs/errors.md |
"""

from __future__ import annotations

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

from agent.settings import AgentSettings, Data, Training, VisitSettings
from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.policy import MergePolicy
from aggregator.settings import AggregatorSettings, Limits, OperatorSettings
from datavector.errors import ClusterError, DataError, DataVectorError, Interrupted, ReleaseError, UsageError
from tests.check_crds import schema as definition

Json = dict[str, Any]

ROOT = Path(__file__).parents[2]
CHARTS = ROOT / "charts"
BEGIN, END = "<!-- made by `make values` -->\n", "<!-- end -->\n"

PAGES: dict[str, type[BaseModel]] = {"agent.md": AgentSettings, "aggregator.md": AggregatorSettings}
# Groups of values that hold settings: those of a class, from the named one on. They come last in their group.
WITH_VALUES: dict[str, dict[str, tuple[type[BaseModel], str]]] = {
    "agent": {"data": (Data, "columns"), "training": (Training, "epochs"), "visits": (VisitSettings, "enabled")},
    "aggregator": {"limits": (Limits, "vectors_per_hospital"), "operator": (OperatorSettings, "poll_seconds")},
}
NO_REASONS = UsageError, DataError, ReleaseError, ClusterError, Interrupted  # no call to the receiver ends with these
SPECS = {"policies": MergePolicy, "baseModels": BaseModelResource}  # values of the aggregator that hold specs, by name
FRACTION = {"type": ["number", "string"], "pattern": r"^[0-9]*\.?[0-9]+([eE][-+]?[0-9]+)?$"}  # text, after helm --set


def fields(
    schema: type[BaseModel], *, whole: Collection[str] = (), prefix: str = ""
) -> Iterator[tuple[str, FieldInfo]]:
    """The settings below a schema, by their dotted names; `whole` are not looked into."""
    for name, field in schema.model_fields.items():
        if field.deprecated:  # of an older version
            continue
        path = f"{prefix}{field.alias or name}"
        inner = [kind for kind in (field.annotation, *get_args(field.annotation)) if isclass(kind)]
        groups = [kind for kind in inner if issubclass(kind, BaseModel)]
        if groups and path not in whole:
            yield from fields(groups[0], whole=whole, prefix=f"{path}.")
        else:
            yield path, field


def sentences(text: str) -> dict[str, str]:
    """What stands right above each key of a values.yaml, by its dotted path."""
    found: dict[str, str] = {}
    path: list[str] = []
    comment: list[str] = []
    for line in text.splitlines():
        if said := re.match(r" *# ?(.*)", line):
            comment.append(said[1])
            continue
        if key := re.match(r"((?:  )*)([\w.-]+):", line):
            path = [*path[: len(key[1]) // 2], key[2]]
            found[".".join(path)] = " ".join(comment)
        comment = []
    return found


def take_settings(text: str, schema: Json, group: str, kind: type[BaseModel], first: str) -> str:
    """Puts the settings of a class, from `first` on, into a group of values.yaml (returned) and of its schema."""
    names, shapes, lines = list(kind.model_fields), kind.model_json_schema()["properties"], ""
    for name in names[names.index(first) :]:
        field, shape = kind.model_fields[name], shapes[name]
        if field.deprecated:
            schema["properties"][group]["properties"][to_camel(name)] = {"deprecated": True}
            continue
        lines += textwrap.fill(shape.pop("description"), 120, initial_indent="  # ", subsequent_indent="  # ")
        lines += f"\n  {to_camel(name)}: {json.dumps(field.get_default(call_default_factory=True))}\n"
        about = {key: value for key, value in shape.items() if key not in ("title", "default")}
        schema["properties"][group]["properties"][to_camel(name)] = about | (
            FRACTION if shape["type"] == "number" else {}
        )
    before = rf"^({group}:\n(?:  .*\n)*?)(?:  #.*\n)*  {to_camel(first)}:.*\n(?:  .*\n)*"
    return re.sub(before, lambda found: found[1] + lines, text, flags=re.MULTILINE)


def fit(schema: Json, values: Json, path: str = "") -> None:
    """Gives a schema the keys of values, beside those of older charts, which it has as `deprecated`.

    It refuses null, which helm takes for an absent key, and other keys.
    A chart above may have more in `global`, and Helm copies `global` into the values of the subchart `crds`.

    Raises:
        SystemExit: the schema does not say what one of the values may be.
    """
    known = schema["properties"]
    if unknown := values.keys() - known.keys():
        sys.exit(f"values.schema.json does not say what {path}{min(unknown)} may be")
    kept = {name: known[name] for name in values}
    older = {name: shape for name, shape in known.items() if shape.get("deprecated")}
    from_helm = {"global": {"type": "object"}} if path == "crds." else {}
    properties = kept | older | from_helm
    schema |= {"additionalProperties": path == "global.", "required": list(values), "properties": properties}
    for name, value in values.items():
        if "properties" in kept[name]:
            fit(kept[name], value, f"{path}{name}.")


def known_fields(spec: Json) -> Json:
    """A schema that refuses unknown fields, of which the API server only warns. What is in them the server judges."""
    if "properties" in spec:
        fields = {name: known_fields(each) for name, each in spec["properties"].items()}
        return {"type": "object", "additionalProperties": False, "properties": fields}
    return {"items": known_fields(spec["items"])} if "properties" in spec.get("items", {}) else {}


def in_lines(schema: Json, indent: str = "\n") -> str:
    """A schema as JSON, with a line for each value."""
    if "properties" not in schema:
        return json.dumps(schema)
    about = json.dumps({key: value for key, value in schema.items() if key != "properties"})
    below = indent + "  "
    lines = [f'{below}"{name}": {in_lines(each, below)}' for name, each in schema["properties"].items()]
    return f'{about[:-1]}, "properties": {{{",".join(lines)}{indent}}}}}'


def of_values(schema: Json, values: Json, said: dict[str, str], path: str = "") -> Iterator[tuple[str, str, str]]:
    """Name, default and sentence of every value."""
    for name, value in values.items():
        inner = schema["properties"][name]
        yield f"{path}{name}", "" if "properties" in inner else f"`{json.dumps(value)}`", said[f"{path}{name}"]
        if "properties" in inner:
            yield from of_values(inner, value, said, f"{path}{name}.")


def with_table(page: Path, heads: tuple[str, str], content: Iterable[tuple[str, str, str]]) -> str:
    """The text of a page with a new table between its marks.

    Args:
        heads: of its first columns; the third is the meaning.

    Raises:
        SystemExit: a value or a setting has no sentence.
    """
    table = f"| {' | '.join(heads)} | meaning |\n|---|---|---|\n"
    for name, default, meaning in content:
        if not meaning:
            sys.exit(f"{name} has no sentence that says what it is")
        table += f"| `{name}` | {default} | {meaning} |\n"
    table = re.sub(r"(`.*?`)|<", lambda found: found[1] or r"\<", table)  # no HTML, but code as it is
    table = re.sub(r"docs/(\w+\.md)", lambda found: f"[{found[1]}]({relpath(ROOT / found[0], page.parent)})", table)
    return between_marks(page, table)


def between_marks(page: Path, content: str) -> str:
    """The text of a page with other content between its marks."""
    before, _, rest = page.read_text().partition(BEGIN)
    return f"{before}{BEGIN}{content}{END}{rest.partition(END)[2]}"


def of_settings(kind: type[BaseModel]) -> Iterator[tuple[str, str, str]]:
    """Name, default and description of every setting, groups last."""
    for name, field in sorted(fields(kind), key=lambda each: "." in each[0]):
        default = json.dumps(field.get_default(call_default_factory=True), default=str).strip('"')
        shown = "required" if field.is_required() else "" if default == "null" else f"`{default}`"
        yield name, shown, field.description or ""


def of_reasons(kind: type[DataVectorError] = DataVectorError) -> Iterator[str]:
    """A line for each error that metrics name as their `reason`, each before those that are of its kind."""
    for each in (each for each in kind.__subclasses__() if each.__module__ == kind.__module__):
        if each not in NO_REASONS:
            yield f"- `{each.__name__}`: {(each.__doc__ or '').partition(chr(10) * 2)[0]}\n"
            yield from of_reasons(each)


def expected() -> dict[Path, str]:
    """The text that each file should have."""
    pages = {ROOT / "docs" / name: kind for name, kind in PAGES.items()}
    made = {page: with_table(page, ("setting", "default"), of_settings(kind)) for page, kind in pages.items()}
    page = ROOT / "docs" / "errors.md"
    made[page] = between_marks(page, "".join(of_reasons()))
    for chart, groups in WITH_VALUES.items():
        text = (CHARTS / chart / "values.yaml").read_text()
        schema = json.loads((CHARTS / chart / "values.schema.json").read_text())
        for group, (kind, first) in groups.items():
            text = take_settings(text, schema, group, kind, first)
        values = yaml.safe_load(text)
        for value, kind in SPECS.items():
            if value in schema["properties"]:
                spec = known_fields(definition(kind)["properties"]["spec"])
                schema["properties"][value]["additionalProperties"] = spec
        fit(schema, values)
        made[CHARTS / chart / "values.yaml"] = text
        made[CHARTS / chart / "values.schema.json"] = in_lines(schema) + "\n"
        readme = CHARTS / chart / "README.md"
        made[readme] = with_table(readme, ("value", "default"), of_values(schema, values, sentences(text)))
    return made


def stale() -> list[str]:
    """Files that do not say what their source says."""
    return [str(path.relative_to(ROOT)) for path, text in expected().items() if path.read_text() != text]


def main() -> None:
    if "--write" in sys.argv:
        for path, text in expected().items():
            path.write_text(text)
    elif names := stale():
        sys.exit(f"not current: {', '.join(names)}; run `make values`")
    else:
        print("settings and values are current in charts and pages")


if __name__ == "__main__":
    main()
