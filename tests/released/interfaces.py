"""Write what programs can rely on in the release on the import path: `python -m interfaces FILE`.

Each kind of interface is a list of strings, so that compatibility is a subset. This runs on the code of every release.
"""

import inspect
import json
import re
import runpy
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import get_args

import yaml
from typer.core import TyperGroup

import datavector
from datavector.wire.v1.exchange_pb2 import DESCRIPTOR

ROOT = Path(datavector.__file__).parents[1]
SETTINGS = {
    "agent.settings": ("AgentSettings",),
    "aggregator.settings": ("AggregatorSettings", "OperatorSettings"),
    "datavector.apps.pacs.settings": ("ArchiveSettings",),
    "datavector.archive.settings": ("ArchiveSettings",),
    "datavector.pacs.settings": ("ArchiveSettings",),
}


def commands(command, path=()):
    """Yield a command line for each command and flag, with 1 for each value."""
    yield " ".join(path)
    for parameter in command.params:
        for flag in (flag for flag in parameter.opts if flag.startswith("-")):
            yield " ".join([*path, flag, *("" if parameter.is_flag else "1" * parameter.nargs)])
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands(subcommand, (*path, name))


def settings():
    for module, names in SETTINGS.items():
        for name in names:
            with suppress(ModuleNotFoundError, AttributeError):  # this release lacks that program
                yield from setting_names(getattr(import_module(module), name), name)


def setting_names(section, prefix):
    yield from (f"{prefix}.{old}" for old in getattr(section, "OLD_NAMES", {}).values())
    for name, field in section.model_fields.items():
        inner = [kind for kind in (field.annotation, *get_args(field.annotation)) if hasattr(kind, "model_fields")]
        yield from setting_names(inner[0], f"{prefix}.{name}") if inner else [f"{prefix}.{name}"]


def schema_paths(schema, path):
    yield path
    yield from (f"{path}={choice}" for choice in schema.get("enum", ()))
    for name, child in schema.get("items", schema).get("properties", {}).items():
        yield from schema_paths(child, f"{path}.{name}")


def resource_fields():
    for file in ROOT.glob("charts/crds/templates/*.yaml"):
        for version in next(yaml.safe_load_all(file.read_text())).get("spec", {}).get("versions", ()):
            yield from schema_paths(version["schema"]["openAPIV3Schema"], f"{file.stem}/{version['name']}")


def chart_values():
    for file in ROOT.glob("charts/*/values.schema.json"):
        yield from schema_paths(json.loads(file.read_text()), file.parent.name)


def protocol():
    for service in DESCRIPTOR.services_by_name.values():
        for method in service.methods:
            yield f"{method.full_name}({method.input_type.name}) {method.output_type.name}"
    for message in DESCRIPTOR.message_types_by_name.values():
        yield from (f"{message.name}.{field.name} = {field.number}, type {field.type}" for field in message.fields)


def metrics():
    """Yield the metrics in the manual's tables, which a test of each release compares with its code."""
    for page in ROOT.glob("docs/*.md"):
        yield from re.findall(r"(?m)^\| `(datavector_\w+)", page.read_text())


def python_api():
    for name in getattr(datavector, "__all__", ()):
        yield name
        if inspect.isfunction(function := getattr(datavector, name)):
            for parameter in inspect.signature(function).parameters.values():
                yield f"{name}({parameter.replace(annotation=parameter.empty)})"


def write_interfaces(group, *_, **__):
    kinds = {kind.__name__: kind() for kind in (settings, resource_fields, chart_values, protocol, metrics, python_api)}
    kinds["commands"] = commands(group)
    Path(sys.argv[1]).write_text(json.dumps({kind: sorted({*names}) for kind, names in kinds.items()}, indent=1))
    sys.exit(0)


if __name__ == "__main__":
    TyperGroup.main = write_interfaces
    runpy.run_module("datavector", run_name="__main__")
