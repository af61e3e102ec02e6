"""An air-gapped hospital, which exchanges offline bundles with a real receiver."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.disclosure_ledger import Ledger
from agent.transport.offline_client import OfflineClient
from agent.transport.upload import upload
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import (
    NotReady,
)
from datavector.wire.names import PollRequest
from datavector.wire.withdrawals import new_withdrawal_name
from tests.peers.serving import Serving, announce


class OfflineHospital:
    """The air-gapped hospital south, its removable medium, and the client that relays its bundles."""

    def __init__(self, folder: Path, certificates: Path, relay_client: Client) -> None:
        self.state, self.medium = folder / "state", folder / "stick"
        self.certificates, self.relay_client = certificates, relay_client
        self.medium.mkdir()
        self.bundle, self.reply = (self.medium / f"{direction}-south.letter" for direction in ("from", "to"))
        self.ledger = Ledger(self.state / "ledger.jsonl")

    @contextmanager
    def open_client(self, **request_fields: object) -> Iterator[OfflineClient]:
        """Open the client as a command does: read the reply on entry, and write the bundle on exit."""
        files = (self.certificates / name for name in ("south.crt", "south.key", "ca.crt"))
        request = PollRequest(policy="small", **request_fields)  # type: ignore[arg-type]
        with OfflineClient(
            self.medium, self.state, request, CertificateFiles(*files), ledger=self.ledger, may_write_work=lambda: True
        ) as client:
            yield client

    def sync(self) -> None:
        with self.open_client():
            pass

    def relay(self, bundle: Path | None = None) -> None:
        self.relay_client.relay(bundle or self.bundle, self.reply, lambda *_: None)

    def round_trip(self) -> None:
        self.relay()
        self.sync()

    def queue_upload(self, path: Path, base: BaseModelFolder, **changes: int) -> None:
        with self.open_client() as client:
            assert upload(client, path, announce(path, base, **changes)).vector == ""

    def ledger_states(self, kind: str) -> list[str]:
        return [entry.state for entry in self.ledger.entries() if entry.what == kind]


def queue_withdrawal(south: OfflineHospital) -> None:
    """Record a withdrawal, and write it into the bundle."""
    south.ledger.decide("withdrawal", payload={"name": new_withdrawal_name()})
    with south.open_client() as client, pytest.raises(NotReady):
        client.withdraw()


def queue_rejoin(south: OfflineHospital) -> None:
    south.ledger.decide("rejoin")
    with south.open_client() as client, pytest.raises(NotReady):
        client.replay_withdrawals()


def consents(receiver: Serving) -> list[bool]:
    return sorted(vector.has_consent for vector in receiver.records.vectors())
