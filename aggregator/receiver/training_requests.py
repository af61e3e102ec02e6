"""The further training that a hospital is asked for when it comes by.

Usually it trains on from a merged network, for the next generation. Besides, hospitals are asked for a vector so that
another one's need not enter a version alone: as many as are needed, those that come by first.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from aggregator.control.generations import Generations
from aggregator.control.policy_state import Vectors
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector, last_sequence
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import BaseModel

PATIENCE_SECONDS = 3600.0  # after which somebody else is asked, too


class Wish(NamedTuple):
    """A training that the site asks for.

    Attributes:
        network: the merged network from which to train; None for the base model, with another seed.
        generation: that of the new vector.
        last_sequence: of the hospital's vectors.
    """

    network: ModelVersion | None
    generation: int
    last_sequence: int


class Trainings:
    """Knows who was asked to keep another hospital company."""

    def __init__(self) -> None:
        # By policy and hospital: the last sequence of its vectors when it was asked, and since when it has been.
        self._asked: defaultdict[str, dict[str, tuple[int, float]]] = defaultdict(dict)
        # By policy: who came by again without a vector. An agent that trains does not call meanwhile, and older ones do
        # not know the question, so others are asked, too.
        self._idle: defaultdict[str, set[str]] = defaultdict(set)

    def wish(
        self,
        hospital: str,
        policy: MergePolicy,
        base: BaseModel,
        vectors: Iterable[DataVector],
        versions: Iterable[ModelVersion],
        *,
        has_news: bool,
    ) -> Wish | None:
        """The training that a hospital is asked for now.

        Args:
            base: the policy's.
            has_news: true if the hospital has sent something that nobody has looked at yet.
        """
        own = Vectors(each for each in vectors if each.spec.base_model_ref == base.digest)
        vectors = [each for each in own.newest if each.granted and not each.status.erased_at]
        generations = Generations(policy, base, versions, vectors)
        quarantined = hospital in {each.spec.hospital for each in own.quarantined}  # it waits for a person
        needed = not has_news and not quarantined and self._is_needed(hospital, policy, own)
        network, sequence = generations.to_teach(hospital, needed=needed), last_sequence(own, hospital, base.digest)
        if network:
            return Wish(network, generations.after(network), sequence)
        return Wish(None, 0, sequence) if needed and sequence else None

    def _is_needed(self, hospital: str, policy: MergePolicy, vectors: Vectors) -> bool:
        """True if a policy needs another vector of a hospital, whether for itself or for the company of others."""
        alone = policy.status.alone
        if policy.spec.suspend:
            return False
        if hospital in policy.status.parted:
            return True
        if not alone or hospital in alone:
            return False
        sent = {each.spec.hospital: each.spec.sequence for each in vectors.oldest_first}
        asked, now = self._asked[policy.name], time.monotonic()
        training = {
            name
            for name, (sequence, since) in asked.items()
            if sent.get(name) == sequence and now - since < PATIENCE_SECONDS
        }
        idle = self._idle[policy.name]
        if hospital in training:
            idle.add(hospital)
            return True
        sequence, since = asked.get(hospital, (-1, 0.0))
        did_not_answer = sequence == sent.get(hospital, 0)
        had_its_turn = did_not_answer and now - since < 2 * PATIENCE_SECONDS
        if had_its_turn or len(alone) + len(training - idle) >= policy.spec.trigger.fewest_together:
            return False
        asked[hospital] = sent.get(hospital, 0), now
        (idle.add if did_not_answer else idle.discard)(hospital)
        return True
