"""Visits: hospitals look at the newest release, and leave counts and sums."""

from __future__ import annotations

from collections.abc import Callable

from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import Records
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.head.linear import counts_apart
from datavector.utils.console import format_count
from datavector.wire.evaluation_visits import from_sums_message, get_trial
from datavector.wire.v1.exchange_pb2 import VisitReport


class Visits:
    """The visits of hospitals to releases. Nobody waits for them, and they may come in any order.

    Args:
        wake: called after each visit, unless the hospital refused.
    """

    def __init__(self, store: Store, records: Records, metrics: Metrics, wake: Callable[[], None]) -> None:
        self._store = store
        self._records = records
        self._metrics = metrics
        self._wake = wake
        self._done: set[tuple[str, str]] = set()  # version and hospital of visits that left no counts

    def is_new(self, hospital: str, version: ModelVersion) -> bool:
        """True if the hospital has not visited a version yet."""
        return (version.name, hospital) not in self._done and hospital not in self._store.evaluators(version.name)

    def directions(self, hospital: str, version: ModelVersion) -> FloatArray | None:
        """The directions in which a hospital is asked for sums of its features, or None.

        Only hospitals whose vectors are in the version are asked, and each only once.
        """
        if hospital not in version.hospitals or hospital in self._store.visits(version.spec.body):
            return None
        directions = self._store.directions(version.spec.body)
        return directions if directions is not None and len(directions) else None

    def complete(self, hospital: str, version: ModelVersion, base: BaseModel, report: VisitReport) -> str:
        """Keeps the counts and sums that a hospital found.

        Those that it left before stay as they are: a hospital comes again if the answer got lost.

        Args:
            base: the version's base model.
        Returns:
            The use that is made of them, as a sentence.
        """
        if report.refusal:
            self._metrics.visits.labels("refusal").inc()
            self._done.add((version.name, hospital))
            return "noted"
        said = list[str]()
        trial = get_trial(report, base.classes) if report.HasField("validation") else None
        directions = self.directions(hospital, version) if report.HasField("sums") else None
        if directions is not None:
            announced = counts_apart(self._announced(hospital, base), base.classes)
            sums = from_sums_message(report.sums, len(directions), announced)
            self._store.save_sums(version.spec.body, hospital, sums)
            self._metrics.visits.labels("sums").inc()
            said.append("its sums make the next version's last layer, with another hospital's")
        if trial is not None and hospital not in self._store.evaluators(version.name):
            self._store.save_trial(version.name, hospital, trial)
            self._metrics.visits.labels("counts").inc()
            unit = "image" if trial.counts.scores is None else "patient"
            said.append(f"its counts on {format_count(trial.counts.patients, unit)} are in the evaluation")
        if trial is None:
            self._done.add((version.name, hospital))
        self._wake()
        return "; ".join(said) or "nothing new"

    def _announced(self, hospital: str, base: BaseModel) -> list[int]:
        """For each class, the most training images that the hospital has announced with a vector of this base model."""
        specs = [vector.spec for vector in self._records.vectors()]
        counts = [
            spec.class_counts for spec in specs if (spec.hospital, spec.base_model_ref) == (hospital, base.digest)
        ]
        return [max(each, default=0) for each in zip(*filter(None, counts), strict=True)] or [0] * len(base.classes)
