"""Always-on agents whose trainings take time, around the in-memory aggregator with the default policy.

What a version consists of is worked out here as the merge job does it, from start models and added vectors alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from datetime import datetime, timedelta

from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, Phase, newest_ready, newest_served
from tests.aggregator.control.simulation import Aggregator
from tests.aggregator.samples import BASE

MAX_STEPS = 5000
POLL_TIMES = (timedelta(minutes=4), timedelta(minutes=61), timedelta(days=1))  # of idle agents: just past each timeout


class Consortium:
    """Hospitals that can join, go offline, get new data and withdraw.

    Args:
        minutes: How long a training takes at each hospital.
        spec: Fields of the policy.

    Attributes:
        data: By vector, its hospital and the edition of that hospital's data on which it was trained.
        downloads: By hospital, the versions that it has evaluated or retrained from.
        peak_files: The most files of a model's size that the store had: one per vector, and two per version.
    """

    def __init__(self, minutes: Mapping[str, float], **spec: object) -> None:
        self.minutes = minutes
        self.policy = MergePolicy.parse({"metadata": {"name": "trial"}, "spec": {"baseModelRef": BASE.digest, **spec}})
        self.aggregator = Aggregator(policies=[self.policy])
        self.members: set[str] = set()
        self.offline: set[str] = set()
        self.editions = Counter[str]()
        self.trainings = Counter[str]()
        self.data: dict[str, tuple[str, int]] = {}
        self.releases: dict[str, ModelVersion] = {}
        self.downloads: dict[str, set[str]] = {name: set() for name in minutes}
        self.peak_files = 0
        self.peak_vectors_per_hospital = 0
        self._running: dict[str, tuple] = {}  # by hospital: when its training ends, and the request

    def send_new_data(self, *hospitals: str) -> None:
        """Start, or restart, agents on images that they have not trained on."""
        for hospital in hospitals:
            self.members.add(hospital)
            self.offline.discard(hospital)
            self.editions[hospital] += 1
            self._train(hospital, None)

    def withdraw(self, hospital: str) -> None:
        self.members.discard(hospital)
        self._running.pop(hospital, None)
        self.aggregator.handle(("withdraw", hospital))

    def run(self, duration: timedelta | None = None) -> None:
        """Let time pass; by default until nothing happens any more."""
        aggregator = self.aggregator
        end = None if duration is None else aggregator.now + duration
        active_at = aggregator.now
        for _ in range(MAX_STEPS):
            times = self._step()
            active_at = min(times, default=active_at)
            times = times or [active_at + idle for idle in POLL_TIMES if active_at + idle > aggregator.now]
            if not times or (end and min(times) > end):
                aggregator.now = end or aggregator.now
                return
            aggregator.now = min(times)
        raise AssertionError("the consortium never comes to rest")

    @property
    def served(self) -> ModelVersion | None:
        return newest_served(self.aggregator.versions.values())

    def coefficients(self, version: ModelVersion) -> dict[str, float]:
        """Return the coefficient of each vector in a version, with the method `mean`."""
        start = version.spec.start
        coefficients = Counter(self.coefficients(self.aggregator.versions[start]) if start else {})
        added = version.added_vectors
        participation = len(set(added.values())) / len(version.hospitals)
        coefficients.update(dict.fromkeys(added, participation / len(added)))
        return dict(coefficients)

    def _step(self) -> list[datetime]:
        """Do what is due now, and return the times at which more is due."""
        aggregator = self.aggregator
        online = sorted(self.members - self.offline)
        self._settle()
        self._poll(online)  # stands for all polls since the last step
        for hospital in online:
            if hospital in self._running and self._running[hospital][0] <= aggregator.now:
                self._upload(hospital, self._running.pop(hospital)[1])
        self._settle()
        self._poll(online)
        wait = self._settle()
        times = [self._running[hospital][0] for hospital in online if hospital in self._running]
        return times if wait is None else [*times, aggregator.now + wait]

    def _poll(self, hospitals: list[str]) -> None:
        aggregator = self.aggregator
        idle = [hospital for hospital in hospitals if hospital not in self._running]
        for hospital in idle:
            if request := aggregator.poll(hospital, self.policy):
                self._train(hospital, request)
        newest = newest_ready(aggregator.versions.values())
        for hospital in idle if newest else ():
            if hospital not in aggregator.evaluators.get(newest.name, ()):
                self.downloads[hospital].add(newest.name)
                aggregator.handle(("visit", hospital))

    def _train(self, hospital: str, request) -> None:
        self.trainings[hospital] += 1
        if request and request.start_version:
            self.downloads[hospital].add(request.start_version.name)
        self._running[hospital] = (self.aggregator.now + timedelta(minutes=self.minutes[hospital]), request)

    def _upload(self, hospital: str, request) -> None:
        start = request.start_version if request else None
        if start is None or self.aggregator.versions[start.name].status.phase is not Phase.REVOKED:
            self.data[self.aggregator.upload(hospital, request).name] = (hospital, self.editions[hospital])

    def _settle(self) -> timedelta | None:
        """Run the planner and its jobs, which take a second, and return the time until more is due."""
        aggregator = self.aggregator
        while True:
            wait = aggregator.settle()
            self.peak_files = max(self.peak_files, len(aggregator.blobs) + 2 * len(aggregator.on_disk))
            stored = Counter(self.data[name][0] for name in aggregator.blobs)
            self.peak_vectors_per_hospital = max([self.peak_vectors_per_hospital, *stored.values()])
            self.releases |= {name: version for name, version in aggregator.versions.items() if version.status.ready_at}
            if not aggregator.running:
                return wait
            aggregator.handle(("advance", 1))
            aggregator.handle(("finish", 0))
