"""The old names of commands, flags and their values. They are translated before parsing, and so appear in no help."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import typer
from typer.core import TyperGroup

from datavector.commands.help_types import simplify_types

OLD_COMMANDS = {"admit": "unblock", "carry": "relay", "release-quarantine": "accept", "uses": "lineage"}
# By current name, because an old one may stand for different flags in different commands.
OLD_FLAGS = {
    "--ca-dir": "--authority",
    "--dirichlet-alpha": "--skew",
    "--flip": "--mirror",
    "--hospital-column": "--split-column",
    "--images-per-case": "--pictures",
    "--max-request-mib": "--largest",
    "--max-stale-days": "--at-most",
    "--pacs": "--archive",
    "--pixel-type": "--values",
    "--plot": "--picture",
    "--prevalence": "--frequencies",
    "--read-only": "--reader",
    "--reference-images": "--aggregator-images",
    "--reference-value": "--site",
    "--report": "--page",
    "--resize-mode": "--fit",
    "--server": "--site",
    "--show-filenames": "--names",
    "--task": "--labels",
    "--trainable-blocks": "--blocks",
    "--write-manifest": "--list",
}
OLD_VALUES = {
    "--flip": {"left-right": "horizontal"},
    "--pixel-type": {"colour": "rgb", "grey": "gray", "measured": "raw"},
    "--task": {"one": "multiclass", "several": "multilabel"},
}


class GroupWithOldNames(TyperGroup):
    """The top-level command."""

    def parse_args(self, context: Any, arguments: list[str]) -> list[str]:
        words = [OLD_COMMANDS.get(word, word) for word in arguments[:1]] + arguments[1:]
        command: Any = self
        path = []
        while words and words[0] in getattr(command, "commands", {}):
            command = command.commands[words[0]]
            path.append(words.pop(0))
        simplify_types(command, context)
        return super().parse_args(context, [*path, *_translate_flags(command, words)])


def _translate_flags(command: Any, words: Sequence[str]) -> Iterator[str]:
    """Yield a command's arguments under their current names. Two names of one flag must have the same value."""
    options = {flag: option for option in command.params for flag in option.opts if flag.startswith("-")}
    current_names = {old: new for new, old in OLD_FLAGS.items() if new in options}
    given = {}
    remaining = iter(words)
    for word in remaining:
        typed, separator, inline_value = word.partition("=")
        flag = current_names.get(typed, typed)
        if word == "--":
            yield from (word, *remaining)
        elif flag not in options or options[flag].is_flag:
            yield flag + separator + inline_value
        else:
            values = [inline_value] if separator else [*islice(remaining, options[flag].nargs)]
            given[typed] = [OLD_VALUES.get(flag, {}).get(value, value) for value in values]
            yield from (flag, *given[typed])
    for old, new in current_names.items():
        if old in given and new in given and given[old] != given[new]:
            raise typer.BadParameter(f"{new} differs from its old name {old}; leave {old} out")
