"""Real agents and the real aggregator on a virtual clock, which jumps to whatever is due next.

Only one of them runs at a time, so a run is deterministic. `timeline` uses this for `simulate --schedule`.

Tests: tests/histories.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from agent.settings import AgentSettings, Tls
from datavector.pki.authority import init_authority, issue_hospital
from datavector.utils.clock import use_clock
from datavector_trials.simulation.virtual_agent import VirtualAgent
from datavector_trials.simulation.virtual_aggregator import NEVER, VirtualAggregator

BEGINNING = datetime(2000, 1, 1, tzinfo=UTC)


class VirtualConsortium:
    """An aggregator, and the agents that its user adds within `running`."""

    def __init__(self, folder: Path, aggregator: VirtualAggregator) -> None:
        self.folder = folder
        self.aggregator = aggregator
        self.agents: dict[str, VirtualAgent] = {}
        self.now = BEGINNING

    @contextmanager
    def running(self) -> Iterator[None]:
        """Use the virtual clock within the block, and stop the agents after it."""
        init_authority(self.folder / "ca")
        with use_clock(lambda: self.now):
            self.aggregator.start()
            try:
                yield
            finally:
                for agent in self.agents.values():
                    agent.stop()

    def enrol(self, hospital: str, settings: AgentSettings) -> AgentSettings:
        """Issue a hospital's certificate, and return the settings with it and with a state folder."""
        certificate = issue_hospital(self.folder / "ca", hospital)
        tls = Tls(certificate=certificate, key=certificate.with_suffix(".key"), ca=certificate.with_name("ca.crt"))
        return settings.model_copy(
            update={"hospital": hospital, "tls": tls, "state": self.folder / "states" / hospital}
        )

    def run_until(self, end: datetime = NEVER) -> None:
        """Do all that is due before `end`; by default until nothing happens any more."""
        while True:
            parties: list[VirtualAggregator | VirtualAgent] = [self.aggregator, *self.agents.values()]
            party = min(parties, key=lambda party: party.due_at)
            if party.due_at >= end:
                return
            self.now = max(self.now, party.due_at)
            party.step()
