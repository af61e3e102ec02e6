"""The in-memory consortium, with vectors and merge jobs that have no content.

What a version consists of is worked out here as the merge job does it, from parent models and added vectors alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta

from agent.settings import AgentSettings
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, Phase, newest_served
from datavector.apps.simulation.consortium import VirtualAgent, VirtualConsortium
from tests.aggregator.control.simulation import Aggregator
from tests.aggregator.samples import BASE


def agent_settings(**sections: object) -> AgentSettings:
    tls = dict.fromkeys(("certificate", "key", "ca"), "unused")
    return AgentSettings.model_validate({"aggregator": "localhost:1", "tls": tls, **sections})


class Consortium(VirtualConsortium):
    """Hospitals that can join, go offline, get new data and withdraw.

    Args:
        minutes: How long a training takes at each hospital.
        spec: Fields of the policy.

    Attributes:
        data: By vector, its hospital and the edition of that hospital's data on which it was trained.
    """

    aggregator: Aggregator

    def __init__(self, minutes: Mapping[str, float], **spec: object) -> None:
        self.policy = MergePolicy.parse({"metadata": {"name": "trial"}, "spec": {"baseModelRef": BASE.digest, **spec}})
        agents = (VirtualAgent(name, agent_settings(), timedelta(minutes=time)) for name, time in minutes.items())
        super().__init__(Aggregator(policies=[self.policy]), agents)
        self.members: set[str] = set()
        self.data: dict[str, tuple[str, int]] = {}

    def send_new_data(self, *hospitals: str) -> None:
        """Start, or restart, agents on images that they have not trained on."""
        for hospital in hospitals:
            self.members.add(hospital)
            self.offline.discard(hospital)
            self.agents[hospital].edition += 1
            self.agents[hospital].starts_at = self.aggregator.now

    def withdraw(self, hospital: str) -> None:
        self.members.discard(hospital)
        self.agents[hospital] = replace(self.agents[hospital], starts_at=None, is_running=False, training=None)
        self.aggregator.handle(("withdraw", hospital))

    def edit_policy(self, **fields: object) -> None:
        content = self.policy.dump()
        self.policy = MergePolicy.parse({**content, "spec": content["spec"] | fields})
        self.aggregator.policies = [self.policy]

    def move(self) -> None:
        """Give the policy a new base model."""
        base = self.aggregator.base
        self.aggregator.other_bases += (base,)
        self.aggregator.base = replace(base, digest=f"sha256:{int(base.digest[7:], 16) + 1:064x}")

    @property
    def editions(self) -> dict[str, int]:
        return {name: agent.edition for name, agent in self.agents.items()}

    @property
    def trainings(self) -> Counter[str]:
        return +Counter({name: agent.trainings for name, agent in self.agents.items()})

    @property
    def releases(self) -> dict[str, ModelVersion]:
        versions = self.aggregator.versions
        return {
            name: version
            for name, version in versions.items()
            if version.spec.backbone_id in self.aggregator.files.released
        }

    @property
    def served(self) -> ModelVersion | None:
        return newest_served(self.aggregator.state.versions)

    def coefficients(self, version: ModelVersion) -> dict[str, float]:
        """Return the coefficient of each vector in a version, with the method `mean`."""
        start = version.spec.start
        coefficients = Counter(self.coefficients(self.aggregator.versions[start]) if start else {})
        added = version.added_vectors
        participation = len(set(added.values())) / len(version.hospitals)
        coefficients.update(dict.fromkeys(added, participation / len(added)))
        return dict(coefficients)

    def editions_in(self, version: ModelVersion, generation: int = 0) -> dict[str, int]:
        """Return, by hospital, the edition of its data in one generation of a version."""
        vectors = self.aggregator.vectors
        return dict(
            self.data[name] for name in self.coefficients(version) if vectors[name].spec.generation == generation
        )

    def upload(self, agent, training) -> None:
        base, edition = agent.trained
        start = training.request.start_version if training.request else None
        is_revoked = start and self.aggregator.versions[start.name].status.phase is Phase.REVOKED
        if base == self.aggregator.base.digest and not is_revoked:
            self.data[self.aggregator.upload(agent.name, training.request).name] = (agent.name, edition)

    def evaluate(self, agent, version, *, with_statistics) -> None:
        self.aggregator.receive_report(agent.name, version, with_statistics=with_statistics)

    def accepts(self, _agent, _version) -> bool:
        return True
