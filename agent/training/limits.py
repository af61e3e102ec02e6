"""What an agent tells the aggregator that it will not do, so that no update waits for it."""

from __future__ import annotations

import hashlib

from agent.settings import AgentSettings
from datavector.wire.v1.exchange_pb2 import AgentLimits, VectorInfo


def describe_limits(settings: AgentSettings, base_digest: str, vector: VectorInfo, refusal: str = "") -> AgentLimits:
    """Name the settings by which the agent declines retrainings and evaluations.

    Args:
        refusal: why it cannot retrain although its settings allow it.
    """
    evaluation = settings.evaluation
    evaluation_refusal = "" if evaluation.max_per_day else "evaluation.max_per_day"
    limits = settings.model_dump_json(include={"evaluation", "privacy"})
    return AgentLimits(
        retraining_refusal=settings.retraining_refusal or refusal,
        max_generation=min(settings.training.max_generation, 1000),
        evaluation_refusal=evaluation_refusal if evaluation.enabled else "evaluation.enabled",
        digest=hashlib.sha256(f"{limits} {base_digest} {vector.sha256}".encode()).hexdigest()[:16],
    )
