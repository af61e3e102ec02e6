"""A policy for tests in which no agent answers."""

from typing import Any

from aggregator.resources.policy import GenerationSettings, MergePolicy
from tests.aggregator.samples import policy


def hasty_policy(**options: Any) -> MergePolicy:
    """Return a policy whose updates have one merge, and wait for nobody."""
    patient = policy(quiet=0, **options)
    spec = patient.spec.model_copy(update={"generations": GenerationSettings(most=0, wait_seconds=0)})
    return patient.model_copy(update={"spec": spec})
