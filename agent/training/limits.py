"""What an agent tells the aggregator that it will not do, so that no update waits for it."""

from __future__ import annotations

import hashlib

from agent.settings import AgentSettings
from datavector.wire.v1.exchange_pb2 import AgentLimits, VectorInfo


def describe_limits(settings: AgentSettings, base_digest: str, vector: VectorInfo, failure: str = "") -> AgentLimits:
    """Name the settings by which the agent declines retrainings and evaluations.

    Args:
        failure: why it cannot retrain although its settings allow it.
    """
    visits = settings.visits
    evaluation_refusal = "" if visits.a_day else "visits.a_day"
    return AgentLimits(
        retraining_refusal=settings.retraining_refusal or failure,
        max_generation=min(settings.training.max_generation, 1000),
        evaluation_refusal=evaluation_refusal if visits.enabled else "visits.enabled",
        digest=hashlib.sha256(f"{visits.model_dump_json()} {base_digest} {vector.sha256}".encode()).hexdigest()[:16],
    )
