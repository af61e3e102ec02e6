"""The column of types in `--help`."""

from __future__ import annotations

import re
from typing import Any


def simplify_types(command: Any, context: Any) -> None:
    """Show no type for a switch, which would seem to take a value, and `<path>` instead of `<list[Path]>`."""
    for parameter in command.get_params(context):
        if not hasattr(parameter, "display_type_rich"):  # older versions of Typer show neither
            continue
        shown = "" if getattr(parameter, "is_flag", False) else parameter.display_type_rich(context) or ""
        shown = re.sub(r"list\[(\w+)\]", lambda match: match[1].lower(), shown)
        parameter.display_type_rich = lambda ctx, shown=shown: shown  # noqa: ARG005  Typer passes it by name
