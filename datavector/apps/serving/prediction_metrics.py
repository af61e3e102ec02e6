"""Metrics of predictions, published in steps so that no scrape shows one patient's result.

Each version and route has its own steps. Otherwise their labels would single out the only request to a quiet model,
or the only study from the PACS.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate, chain, product
from threading import Lock
from typing import Literal, get_args

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from datavector.errors import DataError, UsageError
from datavector.inference.outcome import DECISIONS, FAILED, ResultOutcome, Status

REQUESTS_PER_STEP = 20
OOD_SCORE_BOUNDS = (0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0, 1.25, 1.5, 2.0, 4.0)

Route = Literal["http", "web", "v2_http", "v2_grpc", "pacs"]


@dataclass
class _Step:
    """The unpublished requests of a route. Failures hide nobody, because other metrics show which requests failed."""

    answered: list[Sequence[ResultOutcome]] = field(default_factory=list)
    failures: int = 0


class _VersionCounts:
    """The published counts of a version, and its unfinished steps."""

    def __init__(self, name: str, labels: Sequence[str]) -> None:
        self.name = name
        # Every series starts at 0, because `increase` misses a counter's first sample.
        self.results = Counter(dict.fromkeys(product(get_args(Route), get_args(Status)), 0))
        self.decisions = Counter(dict.fromkeys(product(labels, DECISIONS), 0))
        self.buckets = [0] * (len(OOD_SCORE_BOUNDS) + 1)
        self._steps = {route: _Step() for route in get_args(Route)}

    def add(self, route: Route, outcomes: Sequence[ResultOutcome]) -> None:
        step = self._steps[route]
        if FAILED in outcomes:
            step.failures += 1
        else:
            step.answered.append(outcomes)
        if REQUESTS_PER_STEP in (step.failures, len(step.answered)):
            self.results[route, FAILED.status] += step.failures
            step.failures = 0
        if len(step.answered) == REQUESTS_PER_STEP:
            for outcome in chain.from_iterable(step.answered):
                self.results[route, outcome.status] += 1
                self.decisions.update(outcome.decisions.items())
                if outcome.ood_score is not None:
                    self.buckets[bisect_left(OOD_SCORE_BOUNDS, outcome.ood_score)] += 1
            step.answered.clear()


class PredictionMetrics(Collector):
    """Counts the results, decisions and OOD scores of the served versions."""

    def __init__(self) -> None:
        self._versions = dict[str, _VersionCounts]()
        self._lock = Lock()  # a scrape sees all of a step, or nothing

    def track(self, name: str, version: str, labels: Sequence[str]) -> None:
        """Count for this version of a model, in place of the previous one. A reloaded version keeps its counts."""
        with self._lock:
            current = self._versions.get(version) or _VersionCounts(name, labels)
            others = {other: counts for other, counts in self._versions.items() if counts.name != name}
            self._versions = others | {version: current}

    def count(self, version: str, route: Route, outcomes: Sequence[ResultOutcome]) -> None:
        """Count one request or study, unless its version was replaced meanwhile."""
        with self._lock:
            if counts := self._versions.get(version):
                counts.add(route, outcomes)

    @contextmanager
    def counting_failure(self, version: str, route: Route) -> Iterator[None]:
        """Count a request as failed if the block rejects its input."""
        try:
            yield
        except DataError, UsageError:
            self.count(version, route, [FAILED])
            raise

    def collect(self) -> Iterable[Metric]:
        results = CounterMetricFamily(
            "datavector_serving_results",
            f"Results for images or studies, in steps of {REQUESTS_PER_STEP} requests.",
            labels=["model", "version", "route", "status"],
        )
        decisions = CounterMetricFamily(
            "datavector_serving_decisions",
            f"Decisions on each class, in steps of {REQUESTS_PER_STEP} requests.",
            labels=["model", "version", "class", "decision"],
        )
        scores = HistogramMetricFamily(
            "datavector_serving_ood_score",
            f"Out-of-distribution scores, in steps of {REQUESTS_PER_STEP} requests. From 1, an image is refused.",
            labels=["model", "version"],
        )
        bounds = [*map(str, OOD_SCORE_BOUNDS), "+Inf"]
        with self._lock:
            for version, counts in self._versions.items():
                for family, counter in ((results, counts.results), (decisions, counts.decisions)):
                    for labels, count in counter.items():
                        family.add_metric([counts.name, version, *labels], count)
                buckets = [*zip(bounds, accumulate(counts.buckets), strict=True)]
                scores.add_metric([counts.name, version], buckets, sum_value=None)  # a sum would show exact scores
        return results, decisions, scores
