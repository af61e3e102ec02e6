"""A running agent with its connection and state. Nothing here needs torch."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from types import FrameType

from google.protobuf.json_format import Parse, ParseError

from agent.metrics import Metrics
from agent.settings import AgentSettings
from agent.state_folder import State, read_stored
from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.http_proxy import find_proxy
from agent.transport.offline_client import Post
from agent.transport.withdrawal_replay import Reminder
from datavector.errors import TryAgain, UsageError
from datavector.utils.console import print_line
from datavector.utils.fs import locked, remove_leftovers
from datavector.wire.v1.exchange_pb2 import BeginVisitRequest, PolicyInfo


@dataclass
class Agent:
    """A running agent: its settings, its state folder, its connection, and a way to stop it.

    Attributes:
        prepared: true once every check before a training has passed.
        revoked: the fetched releases that nobody may use any more, as last printed.
        said: the last sentence of `say_once` by subject.
        refused: further trainings that have failed for good, in the words of `agent.generations`.
    """

    settings: AgentSettings
    client: Client
    metrics: Metrics
    stop: threading.Event = field(default_factory=threading.Event)
    prepared: bool = False
    revoked: set[str] = field(default_factory=set)
    reminder: Reminder = field(default_factory=Reminder)
    said: dict[str, str] = field(default_factory=dict)
    refused: set[str] = field(default_factory=set)

    @cached_property
    def state(self) -> State:
        return State(self.settings.state)

    def say_once(self, sentence: str, subject: str = "", detail: str = "") -> None:
        """Prints a lasting state of a subject once, when it begins. "" ends the state.

        Args:
            detail: is printed behind the sentence. If it alone has changed, the state is still the same.
        """
        if sentence and sentence != self.said.get(subject):
            print_line(sentence + detail)
        self.said[subject] = sentence


def require_connection(settings: AgentSettings, what: str) -> None:
    """Raises UsageError for what cannot wait for letters."""
    if settings.post:
        raise UsageError(f"letters do not come by themselves, so {what}", remedy="run it once after each letter")


def stop_by_signal(exit_code: int) -> None:
    """Makes SIGTERM and SIGINT end the process, until `open_agent` makes them end the work at the next safe point.

    The first process of a container does not notice a signal for which it has no handler.
    """

    def stop(_number: int, _frame: FrameType | None) -> None:
        os.write(sys.stderr.fileno(), b"stopped before anything was started; start it again to go on\n")
        raise SystemExit(exit_code)  # not an Exception, which libraries would catch while they are imported

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop)


@contextmanager
def open_agent(
    settings: AgentSettings, *, patience_seconds: float | None = None, reading: bool = False
) -> Iterator[Agent]:
    """Connects, and makes SIGTERM and SIGINT end the work at the next safe point, with Interrupted.

    Args:
        patience_seconds, reading: as for `Connection`.
    """
    metrics = Metrics()

    def tell(sentence: str) -> None:
        print_line(f"aggregator {sentence}")  # the setting's name

    def wait(sentence: str) -> None:
        metrics.retries.inc()
        tell(sentence)

    client = connect(settings, patience_seconds=patience_seconds, reading=reading, on_waiting=wait, on_return=tell)
    metrics.certificate_expiry.set_function(client.expiry)
    agent = Agent(settings, client, metrics)

    def stop(_number: int, _frame: FrameType | None) -> None:
        if agent.stop.is_set():
            os._exit(1)  # everything survives a kill
        os.write(sys.stderr.fileno(), b"stopping at the next safe point; a second signal stops at once\n")
        agent.stop.set()
        client.interrupt()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop)
    with client:
        yield agent


@contextmanager
def only_agent(state: State) -> Iterator[None]:
    """Makes this the one agent that works in a state folder, and removes what killed ones left half-written.

    If another agent works there, the error is TryAgain, as that agent may be ending: a new Job's Pod can be there
    before the old one's has gone.
    """
    taken = TryAgain(f"another agent uses the state folder {state.root}", remedy="stop it, or wait until it has ended")
    with locked(state.lock, taken):
        remove_leftovers(state.root)
        yield


def connect(
    settings: AgentSettings,
    *,
    patience_seconds: float | None,
    reading: bool = False,
    on_waiting: Callable[[str], None] = print_line,
    on_return: Callable[[str], None] = print_line,
) -> Client:
    """A client for the aggregator of the settings, through the environment's proxy, or by letter.

    Options are as for `Connection`.
    """
    files, state = CertificateFiles(settings.tls.certificate, settings.tls.key, settings.tls.ca), State(settings.state)
    if settings.post:
        question = BeginVisitRequest(
            policy=policy_name(settings), guest=settings.visits.as_guest, only_looks=not settings.trains_on
        )
        return Post(
            settings.post, state.root, question, files, hospital=settings.hospital, reading=reading, ledger=state.ledger
        )
    return Client(
        settings.aggregator,
        files,
        hospital=settings.hospital,
        reading=reading,
        ledger=state.ledger,
        on_waiting=on_waiting,
        on_return=on_return,
        patience_seconds=patience_seconds,
        proxy=find_proxy(settings.aggregator),
    )


# --- What an earlier start left -------------------------------------------------------------------------------


def last_policy(settings: AgentSettings) -> PolicyInfo | None:
    """The policy at the last start; None if the settings now ask for another one."""
    policy = read_stored(State(settings.state).policy, PolicyInfo())
    if policy is None or not policy.base_digest:
        return None
    fits = settings.policy in (None, policy.name) and settings.base in (None, policy.base_digest)
    return policy if fits else None


def policy_name(settings: AgentSettings) -> str:
    """The name of the policy in the settings, or else of the one at the last start; "" if there was none."""
    if settings.policy:
        return settings.policy
    with suppress(OSError, ValueError, ParseError):  # a reader has no such file, or may not read an agent's
        text = State(settings.state).policy.read_text(encoding="utf-8")
        return Parse(text, PolicyInfo(), ignore_unknown_fields=True).name
    return ""
