"""A guest's privacy budget, accounted in Gaussian differential privacy (mu-GDP), where squared mu values add up.

The ledger holds both the budget and the noise scale of every query that was answered. A stored budget has the kind
GUARANTEE, and its key "looks" is `max_queries`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from agent.transport.disclosure_ledger import Entry, EntryKind, Ledger, noise_scales
from datavector.head.differential_privacy import FIXED_POINT_SCALE, mu_from_auroc
from datavector.utils.console import format_count


@dataclass(frozen=True)
class PrivacyBudget:
    """A bound on membership inference, split evenly over a number of DP queries.

    Attributes:
        auroc: the highest AUROC that any membership inference attack may reach, over all queries together.
        max_queries: the number of queries that share the budget.
    """

    auroc: float
    max_queries: int

    @classmethod
    def from_ledger(cls, entries: Sequence[Entry]) -> PrivacyBudget | None:
        """Return the budget in force, or None if the hospital is not a guest."""
        decision = last_guest_decision(entries)
        if decision is None or not decision.payload:
            return None
        return cls(decision.payload["auroc"], decision.payload["looks"])

    def record(self, ledger: Ledger) -> None:
        """Write the budget to the ledger, unless it is already in force."""
        if PrivacyBudget.from_ledger(ledger.entries()) != self:
            ledger.decide(EntryKind.GUARANTEE, payload={"auroc": self.auroc, "looks": self.max_queries})

    @property
    def mu_per_query(self) -> float:
        """The privacy cost of one query."""
        return mu_from_auroc(self.auroc) / math.sqrt(self.max_queries)

    def remaining_queries(self, entries: Sequence[Entry]) -> int:
        """Count the queries that the budget still allows after those in `entries`."""
        remaining_mu_squared = mu_from_auroc(self.auroc) ** 2 - spent_mu(entries) ** 2
        # The 1e-6 keeps rounding error from losing a whole query.
        return max(math.floor(remaining_mu_squared / self.mu_per_query**2 + 1e-6), 0)

    def format_remaining(self, entries: Sequence[Entry]) -> str:
        """Format the remaining budget, such as "3 of 4 DP queries left"."""
        return f"{self.remaining_queries(entries)} of {format_count(self.max_queries, 'DP query', 'DP queries')} left"


def last_guest_decision(entries: Sequence[Entry]) -> Entry | None:
    """Return the entry that last began or ended the hospital's guest status, if any.

    The budget protects the same patients under every base model, so only a rejoin for all of them ends it, or any
    rejoin after which the hospital has sent a vector.
    """
    has_sent_vector = False
    for entry in reversed(entries):
        if entry.what == EntryKind.VECTOR:
            has_sent_vector = True
        ends_status = entry.what == EntryKind.REJOIN and (not entry.base or has_sent_vector)
        if ends_status or entry.what == EntryKind.GUARANTEE:
            return entry
    return None


def spent_mu(entries: Sequence[Entry]) -> float:
    """Return the composed mu of all DP queries in `entries`. Resending an identical report costs nothing."""
    # The mu of one query is sensitivity / noise. In fixed point, one patient contributes at most FIXED_POINT_SCALE.
    return math.sqrt(sum((FIXED_POINT_SCALE / noise) ** 2 for noise in noise_scales(entries).values()))
