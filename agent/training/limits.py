"""Tells the aggregator which work this agent will decline, so that the aggregator does not wait for that work."""

from __future__ import annotations

import hashlib

from agent.settings import AgentSettings
from datavector.wire.v1.exchange_pb2 import AgentLimits, VectorInfo


def describe_limits(settings: AgentSettings, base_digest: str, vector: VectorInfo, obstacle: str = "") -> AgentLimits:
    """Build the message that tells the aggregator which retrainings and evaluations this agent declines, and why.

    Args:
        obstacle: a reason to decline retraining other than the settings, such as unacceptable starting weights; "" if
            there is none.
    """
    evaluation = settings.evaluation
    daily_limit = "" if evaluation.max_per_day else "evaluation.max_per_day"
    limits = settings.model_dump_json(include={"evaluation", "privacy"})
    return AgentLimits(
        retraining_refusal=settings.setting_against_retraining or obstacle,
        max_generation=min(settings.training.max_generation, 1000),
        evaluation_refusal=daily_limit if evaluation.enabled else "evaluation.enabled",
        digest=hashlib.sha256(f"{limits} {base_digest} {vector.sha256}".encode()).hexdigest()[:16],
    )
