"""The demo's output: numbered steps with indented details."""

import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import StrEnum

from datavector.utils.console import live_status
from datavector.utils.log import printable

INDENT = " " * 6


class Step(StrEnum):
    """The steps of the demo, in order. The values are the keys of `seconds` in report.json."""

    IMAGES = "images"
    BASE_MODEL = "base model"
    TRAINING = "training and upload"
    MERGE = "first model"
    WITHDRAWAL = "withdrawal"
    RETRAINING = "retraining"
    EVALUATION = "visits"
    RELEASE = "release"
    COMPARISON = "test"


class Steps:
    """Numbers and times the steps.

    Attributes:
        seconds: the duration of each step; 0 for a step that has not run.
    """

    def __init__(self, *, skipped: Collection[Step] = ()) -> None:
        self.seconds = dict.fromkeys(Step, 0.0)
        self._planned = [step for step in Step if step not in skipped]

    @contextmanager
    def run(self, step: Step, title: str) -> Iterator[None]:
        """Print a step's heading, and time the block."""
        print_text(f"\n[{self._planned.index(step) + 1}/{len(self._planned)}] {title}")
        started_at = time.monotonic()
        yield
        self.seconds[step] = time.monotonic() - started_at


def print_text(text: str, indent: str = "") -> None:
    """Print lines of text. Unlike `print_line`, this adds no timestamps when the output is redirected."""
    for line in text.split("\n"):
        print(printable(indent + line).rstrip(), flush=True)


def print_detail(text: str) -> None:
    """Print lines of text below the heading of a step."""
    print_text(text, INDENT)


def spinner(get_status: Callable[[], str]) -> AbstractContextManager[None]:
    """Show a changing status line while the block runs, but only on a terminal."""
    return live_status(get_status) if sys.stdout.isatty() else nullcontext()
