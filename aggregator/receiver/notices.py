"""What a poll tells a hospital about its own work that is not used. A notice names no other hospital."""

from __future__ import annotations

from collections.abc import Iterator

from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.version import newest_ready, newest_served
from aggregator.store.files import Store
from datavector.evaluation.contradictions import describe_contradiction
from datavector.wire.v1.exchange_pb2 import Notice


def notices_for(hospital: str, state: PolicyState, store: Store) -> Iterator[Notice]:
    """Yield the hospital's quarantined vectors, and what the newest and the served version leave out."""
    for vector in state.admission.vectors.quarantined:
        if vector.spec.hospital == hospital:
            yield Notice(work=Notice.VECTOR, subject=vector.name, reason=vector.quarantine_reason)
    versions = state.admission.versions.values()
    for name in sorted({version.name for version in (newest_ready(versions), newest_served(versions)) if version}):
        if state.base and (classes := store.contradictions(name).get(hospital)):
            reason = describe_contradiction(classes, state.base.classes.output_names)
            yield Notice(work=Notice.RESULTS, subject=name, reason=reason)
