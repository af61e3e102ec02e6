"""The work that this agent declines. It tells the aggregator, which then does not wait for that work."""

import hashlib

from agent.settings import AgentSettings
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector_noise import default_min_noise
from datavector.wire.v1.exchange_pb2 import AgentLimits, VectorInfo


def lacks_noise(settings: AgentSettings, base: BaseModelFolder) -> bool:
    """Whether the recipe has less noise than the hospital accepts."""
    return not base.is_retired and base.recipe.noise < _min_noise(settings, base)


def _min_noise(settings: AgentSettings, base: BaseModelFolder) -> float:
    return default_min_noise(base) if settings.privacy.min_noise is None else settings.privacy.min_noise


def describe_base_obstacle(settings: AgentSettings, base: BaseModelFolder) -> str:
    """Say why the agent does not train this base model, and what to do; "" if it does."""
    if base.is_retired:
        repin = ", and then set base to its digest" if settings.base else ""
        return (
            f"the base model {base.name} is retired, so only its releases are evaluated; ask the aggregator's team to "
            f"move to its successor (`datavector base upgrade`){repin}"
        )
    if lacks_noise(settings, base):
        return (
            f"the recipe of {base.name} adds a noise of {base.recipe.noise:g}, and privacy.min_noise is "
            f"{_min_noise(settings, base):g}; ask the aggregator's team for more noise, or lower the setting"
        )
    return ""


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
