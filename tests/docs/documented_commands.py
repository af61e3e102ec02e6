"""Find the `datavector` commands in Markdown, parse them with the real CLI, and compare them with the page's extras."""

import re
import shlex
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

import typer

from datavector.commands.main import command_line
from datavector.commands.missing_extras import _required_extras

CLI = typer.main.get_command(command_line())
PYPROJECT = (Path(__file__).parents[2] / "pyproject.toml").read_text()
EXTRAS = tomllib.loads(PYPROJECT)["project"]["optional-dependencies"]

CODE_BLOCK = re.compile(r"^ *```\w*\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
CODE_SPAN = re.compile(r"`([^`]+)`")
# `datavector` is also a namespace, a resource kind and a folder, so its position or the next word must mark a command.
PROGRAM = re.compile(
    r"(?:^(?:\$ )?| -- |&& |\| )(?:\S*/)?datavector +"
    rf"|(?<![\w.-])(?<!-n )(?<!--namespace )datavector +(?=(?:{'|'.join(CLI.commands)})(?:[ `]|$))"
    r"|/datavector-(?:agent|aggregator)[\w-]*:\S+ +(?=[a-z])"  # the images' entry point
)
CONTAINER_ARGS = re.compile(r"image: \S*datavector-\S+\s+args: \[(.*?)\]", re.DOTALL)
PROJECT_INSTALL = re.compile(r"pip install (?:--?\S+ )*(?:\.(?![\w/\[])|['\"]\S*(?:\.|\.whl|datavector)\[([\w,-]+)\])")


@dataclass(frozen=True)
class DocumentedCommand:
    """A command line on a page.

    Attributes:
        arguments: the text after the program's name.
        in_code_block: False for a code span, which may show only a part of a command.
        in_container: it runs in a container image, and so needs no installation.
    """

    arguments: str
    in_code_block: bool
    in_container: bool


def find_commands(markdown: str) -> list[DocumentedCommand]:
    """Return the commands in code blocks and code spans, including those that kubectl, Docker or systemd run."""
    code = "".join(CODE_BLOCK.findall(markdown)).replace("\\\n", " ")
    lines = [(line, True) for line in code.splitlines()]
    lines += [(" ".join(span.split()), False) for span in CODE_SPAN.findall(CODE_BLOCK.sub("", markdown))]
    commands = [DocumentedCommand(args.replace(",", " "), True, True) for args in CONTAINER_ARGS.findall(code)]
    for line, in_code_block in lines:
        for match in PROGRAM.finditer(line):
            prefix = line[: match.end()]
            in_prose = "# " in prefix or "`" in prefix
            in_container = bool(re.search(r"kubectl .* -- |docker ", prefix))
            arguments = line[match.end() :].partition("`")[0]
            commands.append(DocumentedCommand(arguments, in_code_block and not in_prose, in_container))
    return commands


def split_arguments(arguments: str) -> list[str]:
    """Split arguments as a shell does, up to the first comment, pipe, redirection or other operator."""
    lexer = shlex.shlex(arguments, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    return list(takewhile(lambda word: word[:1] not in set("|&;<>)"), lexer))


def parse_command(arguments: str, *, complete: bool = True) -> None:
    """Parse arguments with the CLI's own parser. Values are not converted, because the files do not exist.

    Args:
        complete: False allows a command without its required parameters, or without its last option's value.

    Raises:
        ValueError: the CLI would exit with a usage error.
    """
    words = split_arguments(arguments)
    command = CLI
    while True:
        parser = command.make_parser(command.context_class(command, **command.context_settings))
        try:
            values, words, _ = parser.parse_args(words)
        except Exception as error:  # Typer's usage errors have no public class
            if not complete and "requires an argument" in str(error):
                return
            raise ValueError(f"datavector {arguments}: {error}") from error
        if not words:
            break
        if words[0] not in getattr(command, "commands", {}):
            raise ValueError(f"datavector {arguments}: unexpected argument {words[0]}")
        command = command.commands[words.pop(0)]

    required = [parameter.name for parameter in command.params if parameter.required and not parameter.envvar]
    given = {name for name, value in values.items() if value and isinstance(value, str | list | tuple)}  # no sentinel
    missing = [name for name in required if name not in given]
    if complete and missing and "help" not in values:
        raise ValueError(f"datavector {arguments}: lacks {', '.join(missing)}")


def missing_extras(markdown: str) -> dict[str, set[str]]:
    """Return, by command, the extras that it needs and the page does not install.

    A page without `pip install` relies on another page's installation, and is not checked. Neither is a code span
    that only names a command.
    """
    if not PROJECT_INSTALL.search(markdown):
        return {}
    installed = installed_extras(markdown)
    missing = {}
    for command in find_commands(markdown):
        words = split_arguments(command.arguments)
        if command.in_container or (not command.in_code_block and is_command_name(words)):
            continue
        positionals = [word for word in words if not word.startswith("-")]
        required = set(_required_extras(positionals, {word.partition("=")[0] for word in words}))
        if any(word.startswith("timm/") for word in words):
            required.add("timm")
        if positionals[:1] == ["serve"] and "--config" in words:  # it runs `release fetch`
            required.update(_required_extras(["release", "fetch"], set()))
        if required - installed:
            missing[command.arguments] = required - installed
    return missing


def is_command_name(words: list[str]) -> bool:
    """Whether the words are only a command and its subcommands."""
    command = CLI
    for word in words:
        command = getattr(command, "commands", {}).get(word)
    return command is not None


def installed_extras(markdown: str) -> set[str]:
    """Return the extras that a page installs. The `pip install` lines of one code block are alternatives."""
    installed = expand_extras(",".join(PROJECT_INSTALL.findall(CODE_BLOCK.sub("", markdown))).split(","))
    for block in CODE_BLOCK.findall(markdown):
        alternatives = [expand_extras(names.split(",")) for names in PROJECT_INSTALL.findall(block)]
        if alternatives:
            installed |= set.intersection(*alternatives)
    return installed


def expand_extras(names: Iterable[str]) -> set[str]:
    """Return the named extras and all that they include. An unknown name raises KeyError."""
    extras = set()
    for name in filter(None, names):
        included = ",".join(re.findall(r"datavector\[(.+?)\]", " ".join(EXTRAS[name])))
        extras |= {name} | expand_extras(included.split(","))
    return extras
