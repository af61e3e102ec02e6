"""What a poll tells a hospital about its own work that is not used. A notice names no other hospital."""

from collections.abc import Iterator

from aggregator.control.planning.vector_index import VectorIndex
from aggregator.receiver.polls import PolicyView
from aggregator.resources.version import versions_to_evaluate
from aggregator.store.files import Store
from datavector.evaluation.contradictions import describe_contradiction
from datavector.wire.v1.exchange_pb2 import Notice


def notices_for(hospital: str, view: PolicyView, store: Store) -> Iterator[Notice]:
    """Yield the hospital's quarantined vectors, and its results that are left out of a version under evaluation."""
    for vector in VectorIndex(view.vectors).quarantined:
        if vector.spec.hospital == hospital:
            yield Notice(work=Notice.VECTOR, subject=vector.name, reason=vector.quarantine_reason)
    for version in versions_to_evaluate(view.versions):
        classes = store.contradictions(version.name).get(hospital)
        if classes and view.base and view.base.digest == version.spec.base_model_ref:
            reason = describe_contradiction(classes, view.base.classes.output_names)
            yield Notice(work=Notice.RESULTS, subject=version.name, reason=reason)
