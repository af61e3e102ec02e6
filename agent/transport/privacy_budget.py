"""The budget of a guest: what it may still tell, so that its guarantee holds for all that it ever sent.

The ledger has both the guarantee, as a person's decision, and the noise in everything that left.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from agent.transport.disclosure_ledger import Entry, Ledger, What, noise_of
from datavector.differential_privacy import STEPS, distance_of


@dataclass(frozen=True)
class Budget:
    """A guarantee, and the looks that it must suffice for.

    Attributes:
        auroc: nobody shall be able to tell with more than that whether a patient was here.
    """

    auroc: float
    most_looks: int

    @classmethod
    def find(cls, entries: Sequence[Entry]) -> Budget | None:
        """The budget that the ledger's lines have last; None if the hospital is no guest by them.

        A person ends it with a rejoin.
        """
        said = next((entry.said for entry in reversed(entries) if entry.what in (What.GUARANTEE, What.REJOIN)), None)
        return cls(said["auroc"], said["looks"]) if said else None

    def note(self, ledger: Ledger) -> None:
        """Writes the budget down, unless it stands there already."""
        if Budget.find(ledger.entries()) != self:
            ledger.decide(What.GUARANTEE, said={"auroc": self.auroc, "looks": self.most_looks})

    @property
    def look(self) -> float:
        """The distance that one look costs, as `datavector.differential_privacy` has it."""
        return distance_of(self.auroc) / math.sqrt(self.most_looks)

    def left(self, entries: Sequence[Entry]) -> int:
        """The number of looks that are left after what the ledger's lines say."""
        return max(math.floor((distance_of(self.auroc) ** 2 - spent(entries) ** 2) / self.look**2 + 1e-6), 0)


def spent(entries: Sequence[Entry]) -> float:
    """The distance of all that a guest has sent. What is sent again is the same, and costs nothing."""
    return math.sqrt(sum((STEPS / noise) ** 2 for noise in noise_of(entries).values()))
