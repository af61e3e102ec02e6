"""Executes the documentation: extracts a page's code blocks, writes its files and runs its commands."""

import re
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from devcluster import ROOT
from devcluster.processes import Process, describe_exit

HEADING = re.compile(r"^(#+) (.+)$", re.MULTILINE)
FILE = re.compile(r"# (\S+\.yaml)\n")


class CommandFailed(AssertionError):
    """The message has the exit status, the command, and what it printed."""


def page(name: str, replacements: Mapping[str, str] | None = None) -> str:
    """Return a page's text with replacements, such as other names and smaller workloads.

    Args:
        name: The path relative to the project, such as docs/operate-the-agent.md.
        replacements: New text by original text. Each original must occur in the page.
    """
    text = (ROOT / name).read_text(encoding="utf-8")
    for original, replacement in (replacements or {}).items():
        assert original in text, f"{name} does not show {original!r}"
        text = text.replace(original, replacement)
    return text


def section(text: str, heading: str) -> str:
    """Return the text under a heading, including its subsections.

    Raises:
        LookupError: there is no such heading.
    """
    masked = re.sub(r"^```.*?^```", lambda block: re.sub("^#", " ", block[0], flags=re.M), text, flags=re.S | re.M)
    headings = list(HEADING.finditer(masked))
    for number, match in enumerate(headings):
        if match[2] == heading:
            ends = (later.start() for later in headings[number + 1 :] if len(later[1]) <= len(match[1]))
            return text[match.end() : next(ends, len(text))]
    raise LookupError(f"no section {heading!r}")


def blocks(text: str) -> list[tuple[str, str]]:
    """Return the language and content of each code block, in order. Sample output has no language."""
    return re.findall(r"^```(\w*)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def not_printed(text: str, printed: str) -> list[str]:
    """Return the lines of sample output in `text` that do not occur in `printed`.

    Times, numbers and digests may differ, and `...` matches anything.
    """
    actual = "\n".join(map(without_numbers, printed.splitlines()))
    documented = [line for language, output in blocks(text) if not language for line in output.splitlines()]
    patterns = {line: re.escape(without_numbers(line)).replace(re.escape("..."), ".*") for line in documented}
    return [line for line, pattern in patterns.items() if not re.search(f"^{pattern}$", actual, re.MULTILINE)]


def without_numbers(line: str) -> str:
    for pattern in (r"\b[0-9a-f]{7,}\b", r"\b(\d+[dhms])+\b", r"\d[\d.,:TZ-]*"):  # digests, ages, and all others
        line = re.sub(pattern, "#", line)
    return " ".join(line.split())


def typed(block: str) -> list[str]:
    """Return the commands that follow the prompts of a console block."""
    return [line[2:] for line in re.sub(r" *\\\n *", " ", block).splitlines() if line.startswith("$ ")]


def steps(text: str) -> Iterator[tuple[str, str]]:
    """Yield the steps in order, as (file name, content) or ("", command).

    A block of YAML is a file where its first line is a comment with the name.
    """
    for language, content in blocks(text):
        if language == "yaml" and (file_comment := FILE.match(content)):
            yield file_comment[1], content
        elif language == "console":
            for line in typed(content):
                yield "", line


@dataclass
class Terminal:
    """A shell in a folder, which records its commands and their output.

    Attributes:
        folder: Where commands run and files are written.
        environment: The commands' environment variables.
        transcript: The log file.
    """

    folder: Path
    environment: Mapping[str, str]
    transcript: Path
    _background: list[Process] = field(default_factory=list)

    def close(self) -> None:
        """Stop the background processes."""
        while self._background:
            self._background.pop().end()

    def follow(self, text: str) -> dict[str, str]:
        """Run the steps in `text`, and return the output of each command.

        Raises:
            CommandFailed: a command failed.
        """
        outputs = {}
        for name, content in steps(text):
            if name:
                self.save(name, content)
            else:
                outputs[content] = self.type(content)
        return outputs

    def save(self, name: str, content: str) -> None:
        (self.folder / name).write_text(content, encoding="utf-8")

    def type(self, line: str) -> str:
        """Run a command, and return its stdout and stderr. A command that ends with `&` runs until `close`."""
        if line.endswith("&"):
            command = ["bash", "-c", f"exec {line.removesuffix('&')}"]
            self._background.append(Process(command, self.transcript, environment=self.environment))
            return ""
        result = subprocess.run(
            ["bash", "-o", "pipefail", "-ec", line],
            cwd=self.folder, env=dict(self.environment), stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
        )  # fmt: skip
        with self.transcript.open("a", encoding="utf-8") as file:
            file.write(f"$ {line}\n{result.stdout}\n")
        if result.returncode:
            raise CommandFailed(
                f"this command failed with {describe_exit(result.returncode)}:\n$ {line}\n{result.stdout}"
            )
        return result.stdout
