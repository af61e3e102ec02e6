"""Types the platform guide, so that the demo and the guide have the same steps."""

from __future__ import annotations

import time
from contextlib import closing

from datavector.demo.steps import print_text, spinner
from devcluster.cluster_demo import workspace
from devcluster.pages import Terminal, page, section
from devcluster.ports import free_port

PAGE = "docs/run-on-kubernetes.md"
SECTIONS = (
    "Install the aggregator",
    "Import a base model",
    "Apply a MergePolicy",
    "Install the first hospital",
    "Install the second hospital",
    "Watch the merge",
    "Request a prediction",
)
FORWARDED_PORT = "8080"


class PrintingTerminal(Terminal):
    """Prints each file, and each command before it runs."""

    def save(self, name: str, content: str) -> None:
        print_text(f"$ cat > {name} <<'EOF'\n{content}EOF")
        super().save(name, content)

    def type(self, line: str) -> str:
        print_text(f"$ {line}")
        started_at = time.monotonic()
        with spinner(lambda: f"{time.monotonic() - started_at:.0f} s"):
            output = super().type(line)
        if output:
            print_text(output.expandtabs())
        return output


def follow() -> None:
    text = page(PAGE, {FORWARDED_PORT: str(free_port())})
    terminal = PrintingTerminal(workspace.FOLDER, workspace.environment(), workspace.FOLDER / "transcript.txt")
    with closing(terminal):
        for number, heading in enumerate(SECTIONS, start=1):
            print_heading(f"[{number}/{len(SECTIONS)}] {heading}")
            terminal.follow(section(text, heading))


def print_heading(text: str) -> None:
    print_text(f"\n{text}\n{'-' * len(text)}")
