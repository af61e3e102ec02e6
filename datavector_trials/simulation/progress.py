"""One progress bar for all steps of a simulation."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from datavector.utils.console import ProgressCallback


@dataclass
class TotalProgress:
    """Adds up the progress of consecutive steps, weighted by their costs."""

    show: ProgressCallback
    total_cost: float
    _finished_cost: float = 0

    @contextmanager
    def step(self, cost: float) -> Iterator[ProgressCallback]:
        """Yield the callback of the next step.

        The work before its first report leaves the total. Otherwise a resumed step would seem to have done that work in
        no time, and the time left would be far too short.
        """
        skipped_cost: float | None = None

        def on_progress(done: int, total: int) -> None:
            nonlocal skipped_cost
            done_cost = cost * done / total
            if skipped_cost is None:
                skipped_cost = done_cost
                self.total_cost -= skipped_cost
            self._report(done_cost - skipped_cost)

        self._report(0)
        yield on_progress
        self._finished_cost += cost - (skipped_cost or 0)

    def _report(self, step_cost: float) -> None:
        self.show(round(self._finished_cost + step_cost), round(self.total_cost))
