"""Merge jobs that take virtual time. They merge as the real job does, but screen nothing and export no graph."""

import shutil
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path

from aggregator.control.job_runner import JobFailure
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.pipeline.builder import VersionBuilder
from aggregator.resources.version import ModelVersion, VersionInput
from aggregator.store.files import Store
from datavector.release.graph.ood import OodDetector
from datavector.release.graph.threshold_constant import THRESHOLD
from datavector.utils.clock import utc_now
from tests.aggregator.store.cheap_merge import release_steps


class TimedJobs(SubprocessJobRunner):
    """A `JobRunner`. The file of a release's model has the bytes of its weights.

    Attributes:
        is_outlier, fails: Whether a job reports this new vector, or fails on this version.
        detector: That of each release. Its threshold follows the weights in the model's file.
    """

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.duration = timedelta()
        self.is_outlier: Callable[[VersionInput], bool] = lambda _: False
        self.fails: Callable[[ModelVersion], bool] = lambda _: False
        self.detector: OodDetector | None = None
        self._ends: dict[str, datetime] = {}

    def running(self) -> frozenset[str]:
        return frozenset(self._ends)

    def next_check_time(self) -> datetime | None:
        return min(self._ends.values(), default=None)

    def start(self, version: ModelVersion) -> None:
        self._failures.pop(version.name, None)
        self._ends[version.name] = utc_now() + self.duration

    def stop(self, version: str) -> None:
        del self._ends[version]

    def kill(self) -> None:
        """Forget all jobs, as a killed aggregator does."""
        self._ends.clear()
        self._failures.clear()

    def finish_due(self) -> None:
        for name in [name for name, end in self._ends.items() if end <= utc_now()]:
            self.stop(name)
            try:
                self._build(Store(self._store), name)
            except FileNotFoundError as error:
                self._failures[name] = JobFailure(str(error), is_transient=True, at=utc_now())

    def _build(self, store: Store, name: str) -> None:
        if store.report(name) is not None:
            return
        builder = VersionBuilder.load(store, name)
        if self.fails(builder.version):
            self._failures[name] = JobFailure("no luck", is_transient=False, at=utc_now())
            return
        new = [entry for entry in builder.added_inputs() if entry.data_vector in builder.new_vectors]
        outliers = {entry.data_vector: "it is too long" for entry in new if self.is_outlier(entry)}
        builder.merge(store.start_weights(name))
        shutil.copyfile(store.start_weights(name), store.weights(name))
        store.save_ood_detector(name, self.detector)
        limits = self.detector.limits if self.detector else None
        model = store.weights(name).read_bytes() + (THRESHOLD.SerializeToString() if limits else b"")
        list(release_steps(store, name, model, outliers, limits))
