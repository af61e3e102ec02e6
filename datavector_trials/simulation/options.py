"""The settings of a simulation, and the rows that its table can have. Importing this module needs no torch."""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from agent.settings import PLACEHOLDER_CONNECTION, PREFIX, AgentSettings
from aggregator.resources.policy import MergePolicy
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import MAX_LEARNING_RATE
from datavector.config import load_settings
from datavector.errors import UsageError
from datavector.merge.registry import require_noise_tolerance
from datavector.utils.console import format_count

PURPOSE = "The result of a simulation on one machine, not for use with patients."
DEFAULT_ROUNDS = 10  # of FedAvg


class RowKind(StrEnum):
    """What a row of the table shows. The values are those of `--rows`, in the table's order."""

    BASE = "base"
    ALONE = "alone"
    SUM = "sum"
    MERGED = "merged"
    FED3R = "fed3r"
    FEDAVG = "fedavg"
    POOLED = "pooled"


@dataclass(frozen=True)
class FedAvgOptions:
    """The hyperparameters that only FedAvg has. One output folder can hold runs with different ones.

    Attributes:
        learning_rate: the clients' peak rate; None is that of the other rows.
    """

    rounds: int = DEFAULT_ROUNDS
    learning_rate: float | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.rounds, int) or self.rounds < 1:
            raise UsageError(f"--rounds is {self.rounds!r}", remedy="give a whole number, 1 or more")
        rate = self.learning_rate
        if rate is not None and not (isinstance(rate, int | float) and 0 < rate <= MAX_LEARNING_RATE):
            raise UsageError(
                f"--fedavg-learning-rate is {rate!r}",
                remedy="give a number above 0 and within the base model's limit, such as 2.5e-5",
            )

    @property
    def title(self) -> str:
        """The name of the row."""
        title = f"FedAvg, {format_count(self.rounds, 'round')}"
        return f"{title}, rate {self.learning_rate}" if self.learning_rate else title


def parse_rows(rows: str | Iterable[str] | None) -> frozenset[RowKind]:
    """Parse names of rows, also several in one string with commas. None means all but FedAvg."""
    if rows is None:
        return frozenset(RowKind) - {RowKind.FEDAVG}
    joined = rows if isinstance(rows, str) else ",".join(rows)
    names = {name.strip() for name in joined.split(",") if name.strip()}
    unknown = sorted(names - set(RowKind))
    if unknown or not names:
        problem = f"the table has no row {unknown[0]!r}" if unknown else "no row is chosen"
        raise UsageError(problem, remedy=f"choose --rows from: {','.join(RowKind)}")
    return frozenset(map(RowKind, names))


def load_agent_settings(config: Path | None, overrides: Mapping[str, Any]) -> AgentSettings:
    """Load the settings that all simulated agents share. Of an agent's variables, only those for consent apply."""
    variables = {name: value for name, value in os.environ.items() if name.startswith(f"{PREFIX}DATA__CONSENT")}
    flags = {**PLACEHOLDER_CONNECTION, **overrides, "data.path": "."}
    settings = load_settings(AgentSettings, config, flags, prefix=PREFIX if variables else "", environment=variables)
    if not settings.training.enabled:
        raise UsageError(
            "with these settings no hospital would train",
            remedy="remove training.enabled: it applies to all simulated hospitals",
        )
    return settings


@dataclass(frozen=True)
class PolicyOptions:
    """The parts of the aggregator's MergePolicy that a simulation can change.

    Attributes:
        name: of the policy. Versions are named after it, and their names seed the hospitals' retraining.
        method: the merge method; "auto" is the base model's.
        generations: how often hospitals retrain from a merged model; None is the policy's default.
    """

    name: str = "simulation"
    method: str = "auto"
    generations: int | None = None

    def __post_init__(self) -> None:
        self._parse("unknown").spec.check()

    def for_base(self, base: BaseModelFolder) -> MergePolicy:
        policy = self._parse(base.digest)
        require_noise_tolerance(policy.spec.method.resolve(base.recipe.method).name, base.recipe.noise)
        return policy

    def _parse(self, base_model_ref: str) -> MergePolicy:
        spec = {
            "baseModelRef": base_model_ref,
            "method": {"name": self.method},
            "generations": {} if self.generations is None else {"most": self.generations},
            "about": {"purpose": PURPOSE},
        }
        try:
            return MergePolicy.parse({"metadata": {"name": self.name}, "spec": spec})
        except ValidationError as error:
            raise UsageError(
                f"the name {self.name!r} or the number of generations ({self.generations}) is not valid",
                remedy="give a name of lower-case letters, digits and hyphens, and 0 to 100 generations",
            ) from error
