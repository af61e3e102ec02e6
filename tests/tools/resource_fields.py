"""The rows of docs/custom-resources.md, from the schemas of the CRDs."""

import json
import sys
from collections.abc import Iterator
from typing import NamedTuple

from tests.tools.check_crds import Json

KUBERNETES_TYPES = ("conditions", "job.resources", "job.tolerations")  # listed without their subfields


class FieldRow(NamedTuple):
    """The cells of one field, in Markdown."""

    name: str
    type: str
    default: str
    description: str


def field_rows(schema: Json, prefix: str = "") -> Iterator[FieldRow]:
    """Yield a row for each field of an object, followed by those of its subfields. Deprecated fields are left out.

    Raises:
        SystemExit: a field has no description.
    """
    for name, field in schema.get("properties", {}).items():
        path = f"{prefix}{name}"
        description = describe(path, field)
        if description.startswith("Deprecated"):
            continue
        default = "required" if name in schema.get("required", ()) else format_default(field)
        yield FieldRow(f"`{path}`", format_type(field), default, description)
        if path not in KUBERNETES_TYPES:
            yield from field_rows(field, f"{path}.")
            yield from field_rows(field.get("items", {}), f"{path}[].")
            yield from field_rows(field.get("additionalProperties", {}), f"{path}.*.")


def describe(path: str, field: Json) -> str:
    """Return a field's description, with its allowed values. Merge methods and conditions have their own tables."""
    description: str = field.get("description") or sys.exit(f"{path} has no description")
    if path == "method.name":
        return f"{description} See docs/reference.md#merge-methods."
    if path == "conditions":
        return "See docs/reference.md#conditions."
    values = ", ".join(f"`{value}`" for value in field.get("enum", ()))
    return f"{description} One of {values}." if values else description


def format_type(field: Json) -> str:
    if "items" in field:
        return f"list of {format_type(field['items'])}"
    if "additionalProperties" in field:
        return f"map of {format_type(field['additionalProperties'])}"
    return "time" if field.get("format") == "date-time" else str(field["type"])


def format_default(field: Json) -> str:
    """Format a field's default. That of an object is shown by its subfields."""
    if "properties" in field:
        return ""
    default = json.dumps(field.get("default", "")).strip('"')
    return f"`{default}`" if default else ""
