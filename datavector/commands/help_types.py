"""The column of types in `--help`."""

import re
from typing import Any

from typer.core import TyperGroup


class GroupWithPlainTypes(TyperGroup):
    """The top-level command, which simplifies the types of the subcommand that is called."""

    def parse_args(self, context: Any, arguments: list[str]) -> list[str]:
        command: Any = self
        for word in arguments:
            command = getattr(command, "commands", {}).get(word, command)
        simplify_types(command, context)
        return super().parse_args(context, arguments)


def simplify_types(command: Any, context: Any) -> None:
    """Show no type for a switch, which would seem to take a value, and `<path>` instead of `<list[Path]>`."""
    for parameter in command.get_params(context):
        if not hasattr(parameter, "display_type_rich"):  # older versions of Typer show neither
            continue
        shown = "" if getattr(parameter, "is_flag", False) else parameter.display_type_rich(context) or ""
        shown = re.sub(r"list\[(\w+)\]", lambda match: match[1].lower(), shown)
        parameter.display_type_rich = lambda ctx, shown=shown: shown  # noqa: ARG005  Typer passes it by name
