"""The runtime context of an agent: connection, state folder and signal handling. Does not import torch."""

import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from google.protobuf.json_format import Parse, ParseError

from agent.consent.guard import may_write_spooled_work
from agent.metrics import Metrics
from agent.settings import AgentSettings
from agent.state_folder import StateFolder, read_stored
from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from agent.transport.http_proxy import find_proxy
from agent.transport.offline_client import OfflineClient
from agent.transport.withdrawal_replay import WithdrawalReplay
from datavector.errors import TryAgain, UsageError
from datavector.utils.fs import locked, remove_temporary_files
from datavector.wire.names import PollRequest
from datavector.wire.v1.exchange_pb2 import PolicyInfo

if TYPE_CHECKING:
    from datavector.training.train import TrainResult

logger = logging.getLogger(__name__)


class StatusLog:
    """Logs lasting conditions once, when they begin, so that a polling loop does not flood the log."""

    def __init__(self) -> None:
        self._last_messages: dict[str, str] = {}

    def update(self, subject: str, message: str, level: int = logging.INFO, *, detail: str = "") -> None:
        """Log `message` unless it repeats the previous one on this subject. An empty message ends the condition.

        Args:
            detail: appended to the message, but ignored when comparing with the previous one.
        """
        if message and message != self._last_messages.get(subject):
            logger.log(level, "%s%s", message, detail)
        self._last_messages[subject] = message

    def clear(self, subject: str) -> None:
        """End the condition, so that it is logged again if it returns."""
        self._last_messages.pop(subject, None)


@dataclass
class Agent:
    """The context that all steps of a running agent share.

    Attributes:
        stop: set by SIGTERM or SIGINT.
        revoked: the downloaded releases that were revoked because a hospital withdrew its data, as last logged.
        withdrawal_replay: schedules the resending of this hospital's own withdrawals.
        checked_images: a hash of the images that last passed the check of the data.
    """

    settings: AgentSettings
    client: Client
    metrics: Metrics
    stop: threading.Event = field(default_factory=threading.Event)
    revoked: set[str] = field(default_factory=set)
    withdrawal_replay: WithdrawalReplay = field(default_factory=WithdrawalReplay)
    status: StatusLog = field(default_factory=StatusLog)
    checked_images: int = 0

    @cached_property
    def state(self) -> StateFolder:
        return StateFolder(self.settings.state)

    def train(self, *arguments: Any, **options: Any) -> TrainResult:
        """Call `datavector.training.train.train`. A simulation overrides this, to let the training's time pass."""
        from datavector.training.train import train

        return train(*arguments, **options)


def require_connection(settings: AgentSettings, consequence: str) -> None:
    """Raise UsageError in offline mode, with `consequence` as the end of the message."""
    if settings.offline_dir:
        raise UsageError(
            f"offline bundles are exchanged by hand, so {consequence}", remedy="run it once after each bundle"
        )


def exit_on_signal(exit_code: int) -> None:
    """Exit immediately on SIGTERM and SIGINT, until `open_agent` installs its graceful handlers.

    A handler is needed because PID 1 of a container ignores signals for which it has none.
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
    """Connect, and make SIGTERM and SIGINT raise Interrupted at the next safe point.

    A second signal exits at once. The signal handlers stay installed after the block.

    Args:
        patience_seconds: how long to retry an unreachable aggregator; None is forever, 0 a single attempt.
        reading: also accept the certificate of a read-only client.
    """
    metrics = Metrics()

    def on_retry(message: str) -> None:
        metrics.retries.inc()
        _log_retry(message)

    client = connect(settings, patience_seconds=patience_seconds, reading=reading, on_retry=on_retry)
    metrics.certificate_expiry.set_function(client.expiry)
    agent = Agent(settings, client, metrics)

    def stop(_number: int, _frame: FrameType | None) -> None:
        if agent.stop.is_set():
            os._exit(1)  # the state folder is crash-safe
        os.write(sys.stderr.fileno(), b"stopping at the next safe point; a second signal stops at once\n")
        agent.stop.set()
        client.interrupt()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop)
    with client:
        yield agent


@contextmanager
def lock_state_folder(state: StateFolder) -> Iterator[None]:
    """Lock the state folder, and remove temporary files that a killed agent left behind.

    Raises:
        TryAgain: another agent holds the lock. It may be terminating: a new Job's Pod can overlap with the old one's.
    """
    busy = TryAgain(f"another agent uses the state folder {state.root}", remedy="stop it, or wait until it has ended")
    with locked(state.lock, busy):
        remove_temporary_files(state.root)
        yield


def _log_retry(message: str) -> None:
    logger.warning("aggregator %s", message)


def connect(
    settings: AgentSettings,
    *,
    patience_seconds: float | None,
    reading: bool = False,
    on_retry: Callable[[str], None] = _log_retry,
) -> Client:
    """Create the client that the settings call for: gRPC, through the environment's proxy if any, or offline bundles.

    Args:
        patience_seconds: how long to retry an unreachable aggregator; None is forever, 0 a single attempt.
        reading: also accept the certificate of a read-only client.
        on_retry: called with a message before each retry.
    """
    files = CertificateFiles(settings.tls.certificate, settings.tls.key, settings.tls.ca)
    state = StateFolder(settings.state)
    if settings.offline_dir:
        poll_request = PollRequest(policy=policy_name(settings), only_looks=not settings.accepts_retraining)
        return OfflineClient(
            settings.offline_dir,
            state.root,
            poll_request,
            files,
            hospital=settings.hospital,
            reading=reading,
            ledger=state.ledger,
            may_write_work=partial(may_write_spooled_work, settings),
        )
    return Client(
        settings.aggregator,
        files,
        hospital=settings.hospital,
        reading=reading,
        ledger=state.ledger,
        on_retry=on_retry,
        on_reconnect=partial(logger.info, "aggregator %s"),
        patience_seconds=patience_seconds,
        proxy=find_proxy(settings.aggregator),
    )


# --- The policy of the last start -----------------------------------------------------------------------------


def last_policy(settings: AgentSettings) -> PolicyInfo | None:
    """Return the policy of the last start, or None if there is none or the settings now select another one."""
    policy = read_stored(StateFolder(settings.state).policy, PolicyInfo())
    if policy is None or not policy.base_digest:
        return None
    matches_settings = settings.policy in (None, policy.name) and settings.base in (None, policy.base_digest)
    return policy if matches_settings else None


def policy_name(settings: AgentSettings) -> str:
    """Return the policy name from the settings, otherwise that of the last start, otherwise ""."""
    if settings.policy:
        return settings.policy
    with suppress(OSError, ValueError, ParseError):  # a read-only client lacks the file, or the permission
        text = StateFolder(settings.state).policy.read_text(encoding="utf-8")
        return Parse(text, PolicyInfo(), ignore_unknown_fields=True).name
    return ""
