"""Collects differentially private (DP) feature statistics from guests.

A guest runs a version on its images, and uploads noisy per-class counts and feature sums. That is one *DP query*, which
the protocol calls a `Look`. The next version's classification head is fitted on these statistics. They are valid for
all versions with the same backbone, whose digest is `spec.backbone_id`.

Tests: tests/agent/evaluation/test_guest_evaluator.py, tests/integration/test_guest.py.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

from aggregator.receiver.metrics import Metrics
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from aggregator.store.private_statistics import DpQuery, GuestStore
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import AlreadyWithdrawn, NotReady
from datavector.head.linear import one_vs_rest_classes
from datavector.wire import guest_statistics as wire
from datavector.wire.names import EvaluationReport, PollResponse
from datavector.wire.v1 import exchange_pb2

# A merged backbone of this age is treated as final, since hospitals may never retrain from it.
FINAL_BACKBONE_AGE = timedelta(days=1)


class GuestQueries:
    """Guests' DP queries. Each spends privacy budget, so the aggregator requests only one per merged backbone.

    Args:
        wake: Wakes the reconciler. Called after each query.
    """

    def __init__(self, store: Store, resources: ResourceView, metrics: Metrics, wake: Callable[[], None]) -> None:
        self._store = store
        self._resources = resources
        self._guest_store = GuestStore(store.root)
        self._metrics = metrics
        self._wake = wake

    def is_query_due(self, hospital: str, version: ModelVersion, last_generation: int) -> bool:
        """Return True if the version's backbone is ready for DP queries and has no contribution from the hospital.

        Generations are rounds of federated training. A backbone from before `last_generation` is usually superseded
        soon, and guests would have to spend budget again. It is therefore offered only after a day.
        """
        backbone = version.spec.backbone_id
        contributors = (*version.hospitals, *self._guest_store.guests(backbone))
        if hospital in contributors or self._guest_store.load_clipping(backbone) is None:
            return False
        ready_times = [
            sibling.status.ready_at
            for sibling in self._resources.versions()
            if sibling.spec.backbone_id == backbone and sibling.status.ready_at
        ]
        first_ready_at = min(ready_times, default=utc_now())
        return version.spec.generation >= last_generation or utc_now() - first_ready_at > FINAL_BACKBONE_AGE

    def add_query_parameters(self, version: ModelVersion, reply: PollResponse) -> None:
        """Add to `reply` how a guest projects its features (`directions`) and clips them (`frame`: centre, radius)."""
        clipping = self._guest_store.load_clipping(version.spec.backbone_id)
        projection = self._store.load_projection(version.spec.backbone_id)
        if clipping and projection is not None:
            reply.frame.CopyFrom(wire.to_frame_message(clipping))
            reply.directions = projection[: len(clipping.centre)].astype("<f4").tobytes()

    def past_queries(self, hospital: str) -> list[exchange_pb2.Look]:
        """Return all DP queries that a guest has ever answered for this aggregator."""
        return [exchange_pb2.Look(**query._asdict()) for query in self._guest_store.queries(hospital)]

    def complete(
        self, hospital: str, version: ModelVersion, base: BaseModelFolder, report: EvaluationReport, sha256: str
    ) -> str:
        """Store a guest's noisy feature statistics. Sending the same report again changes nothing.

        Args:
            sha256: Of the report's bytes as they arrived. The guest's ledger and its withdrawals name it so.

        Returns:
            A receipt for the agent's log, which says how the data is used.
        """
        clipping = self._guest_store.load_clipping(version.spec.backbone_id)
        if clipping is None:
            raise NotReady(f"guest statistics for {version.name!r} are no longer needed", remedy="try again later")
        statistics = wire.from_guest_message(report.guest, len(one_vs_rest_classes(base.classes)), len(clipping.centre))
        if self._resources.blocking_withdrawal(hospital, sha256):
            raise AlreadyWithdrawn(
                "these feature statistics were withdrawn", remedy="to take part again, run `datavector rejoin`"
            )
        self._guest_store.add(
            version.spec.backbone_id, hospital, DpQuery(base.digest, sha256, statistics.noise), statistics
        )
        self._metrics.evaluations.labels("guest").inc()
        self._wake()
        return "its feature statistics go into the next version's head, once two hospitals send theirs without noise"
