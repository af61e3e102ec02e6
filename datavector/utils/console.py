"""Shows text and progress to people: as a bar on a terminal, and as a line now and then in a log."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Event, Thread
from typing import TYPE_CHECKING

from datavector.utils.log import FORMATTER, printable

if TYPE_CHECKING:
    from rich.console import Console

FIRST_SECONDS, LINE_SECONDS = 5.0, 10.0  # until the first line of `progress` in a log, and between two
LIVE_SECONDS = 30.0  # between two lines of `live` in a log
LOG_WIDTH = 2000  # more than any table has

Progress = Callable[[int, int], None]
"""Called with the amount done and the total, in any unit."""


def print_line(text: str) -> None:
    """Prints a line. Without a terminal, the line has the form of the log."""
    line = printable(text) if sys.stdout.isatty() else FORMATTER.format_text(printable(text))
    print(f"{line}\n", end="", flush=True)  # in one write, so that threads do not mix their lines


def wide_console() -> Console:
    """A console for tables. A pipe or a log has no width of its own, so nothing is cut there."""
    from rich.console import Console

    console = Console()
    return console if console.is_terminal else Console(width=LOG_WIDTH)


def format_list(names: Sequence[str], limit: int = 5) -> str:
    """The first names, and how many more there are: "north, south and 3 more"."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def format_count(number: int, singular: str, plural: str = "") -> str:
    """A number with its noun: "1 image", "2,870 images"."""
    return f"{number:,} {singular if number == 1 else plural or singular + 's'}"


def format_duration(seconds: float) -> str:
    """A rounded time, such as "about 5 min"."""
    if seconds < 90:
        return f"about {max(seconds, 1):.0f} s"
    return f"about {seconds / 60:.0f} min" if seconds < 5400 else f"about {seconds / 3600:.1f} h"


@contextmanager
def progress(label: str) -> Iterator[Progress]:
    """Shows the progress of long work while the block runs: `with progress("decoding") as show: show(3, 10)`."""
    if not sys.stdout.isatty():
        yield _Lines(label)
        return
    from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeRemainingColumn
    from rich.progress import Progress as Bar

    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Bar(*columns, transient=True) as bar:
        task = bar.add_task(label)
        yield lambda done, total: bar.update(task, completed=done, total=total)


@contextmanager
def live(line: Callable[[], str]) -> Iterator[None]:
    """Shows what happens while the block runs: a changing line on a terminal, a line every 30 seconds in a log.

    Args:
        line: gives the text. It is called repeatedly, in another thread.
    """
    if sys.stdout.isatty():
        from rich.live import Live
        from rich.spinner import Spinner

        spinner = Spinner("dots")

        def draw() -> Spinner:
            spinner.update(text=line())
            return spinner

        with Live(get_renderable=draw, refresh_per_second=4, transient=True):
            yield
        return
    ended = Event()

    def repeat() -> None:
        while not ended.wait(LIVE_SECONDS):
            print_line(line())

    thread = Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


class _Lines:
    """Progress in a log: lines with the share that is done and the time left."""

    def __init__(self, label: str) -> None:
        self.label = label
        self._next = time.monotonic() + FIRST_SECONDS
        self._first: tuple[int, float] | None = None  # amount done at the first call, and its time

    def __call__(self, done: int, total: int) -> None:
        now = time.monotonic()
        before, started = self._first = self._first or (done, now)
        if now < self._next:
            return
        self._next = now + LINE_SECONDS
        left = (
            f", {format_duration((now - started) * (total - done) / (done - before))} left"
            if before < done < total
            else ""
        )
        print_line(f"{self.label}: {done / max(total, 1):.0%}{left}")
