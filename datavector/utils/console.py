"""Command output and progress: live displays on a terminal, periodic lines when redirected to a log."""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Event, Thread
from typing import TYPE_CHECKING

from datavector.utils.log import FORMATTER, printable

if TYPE_CHECKING:
    from rich.console import Console

# The timing of progress and status lines when the output is not a terminal.
FIRST_PROGRESS_DELAY_SECONDS = 5.0
PROGRESS_INTERVAL_SECONDS = 10.0
STATUS_INTERVAL_SECONDS = 30.0
LOG_WIDTH = 2000  # columns; wider than any table

ProgressCallback = Callable[[int, int], None]
"""Called with the amount done and the total, in any unit."""


def print_line(text: str) -> None:
    """Print one line of a command's output. Without a terminal, it is formatted like a log line."""
    line = printable(text) if sys.stdout.isatty() else FORMATTER.format_text(printable(text))
    print(f"{line}\n", end="", flush=True)  # in one write, so that threads do not mix their lines


def wide_console() -> Console:
    """Return a rich console for tables, which does not wrap or truncate when the output is a pipe or a log."""
    from rich.console import Console

    console = Console()
    return console if console.is_terminal else Console(width=LOG_WIDTH)


def format_list(names: Sequence[str], limit: int = 5) -> str:
    """Join at most `limit` names and count the rest: "north, south and 3 more" for a limit of 2."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def format_count(number: int, singular: str, plural: str = "") -> str:
    """Format a number with its noun: "1 image", "2,870 images"."""
    return f"{number:,} {singular if number == 1 else plural or singular + 's'}"


def format_duration(seconds: float) -> str:
    """Format a rounded duration, such as "about 5 min": in seconds below 90 s, and in minutes below 90 min."""
    if seconds < 90:
        return f"about {max(seconds, 1):.0f} s"
    return f"about {seconds / 60:.0f} min" if seconds < 5400 else f"about {seconds / 3600:.1f} h"


@contextmanager
def progress(label: str) -> Iterator[ProgressCallback]:
    """Show a progress bar while the block runs: `with progress("decoding") as update: update(3, 10)`."""
    if not sys.stdout.isatty():
        yield _ProgressLines(label)
        return
    from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeRemainingColumn
    from rich.progress import Progress as Bar

    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
    with Bar(*columns, transient=True) as bar:
        task = bar.add_task(label)
        yield lambda done, total: bar.update(task, completed=done, total=total)


@contextmanager
def live_status(get_status: Callable[[], str]) -> Iterator[None]:
    """Show a status line while the block runs: with a spinner on a terminal, every 30 seconds in a log.

    Args:
        get_status: returns the current text. It is called repeatedly from another thread.
    """
    if sys.stdout.isatty():
        from rich.live import Live
        from rich.spinner import Spinner

        spinner = Spinner("dots")

        def draw() -> Spinner:
            spinner.update(text=get_status())
            return spinner

        with Live(get_renderable=draw, refresh_per_second=4, transient=True):
            yield
        return
    finished = Event()

    def repeat() -> None:
        while not finished.wait(STATUS_INTERVAL_SECONDS):
            print_line(get_status())

    thread = Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()


class _ProgressLines:
    """A progress callback that periodically prints the percentage done and the estimated time left."""

    def __init__(self, label: str) -> None:
        self.label = label
        self._next_print_at = time.monotonic() + FIRST_PROGRESS_DELAY_SECONDS
        self._baseline: tuple[int, float] | None = None  # amount done at the first call, and its time

    def __call__(self, done: int, total: int) -> None:
        now = time.monotonic()
        if self._baseline is None:
            self._baseline = (done, now)
        if now < self._next_print_at:
            return
        self._next_print_at = now + PROGRESS_INTERVAL_SECONDS

        line = f"{self.label}: {done / max(total, 1):.0%}"
        initially_done, started_at = self._baseline
        if initially_done < done < total:
            remaining_seconds = (now - started_at) * (total - done) / (done - initially_done)
            line += f", {format_duration(remaining_seconds)} left"
        print_line(line)
