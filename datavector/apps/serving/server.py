"""The process behind `datavector serve`.

The aggregator can revoke releases, and regularly *confirms* that the served ones are still valid.

Tests: tests/datavector/apps/serving/test_serving.py.
"""

import asyncio
import ctypes
import errno
import logging
import math
import signal
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import uvicorn
from starlette.routing import BaseRoute
from starlette.types import ASGIApp

from datavector.apps.serving.auth import Certificate, Tokens
from datavector.apps.serving.http import make_app
from datavector.apps.serving.memory_budget import release_freed_memory_early
from datavector.apps.serving.metrics import CERTIFICATE_EXPIRY, METRICS, READY
from datavector.apps.serving.middleware import ClientConnection
from datavector.apps.serving.model_pool import RESTORE_CONTACT, ModelPool
from datavector.apps.serving.release_watcher import POLL_SECONDS, ReleaseWatcher
from datavector.errors import CertificateError, ReleaseError, UsageError
from datavector.inference.prevalence import Prevalence
from datavector.pki.certificate import expiry_timestamp
from datavector.release import DEFAULT_MAX_STALE_DAYS, MODEL_FILE
from datavector.release.signature import Trust
from datavector.status.overview import MAX_HEARTBEAT_AGE
from datavector.utils.hosts import is_loopback
from datavector.utils.log import LogFormatName, LogLevelName, configure_logging
from datavector.utils.open_files import raise_open_file_limit
from datavector.utils.paths import is_file
from datavector.utils.prometheus import serve_metrics

logger = logging.getLogger(__name__)

GRACE_SECONDS = 20  # at shutdown, for requests in progress
MAX_WAIT_FOR_CONTACT = timedelta(seconds=30)  # at startup
ALL_INTERFACES = ("0.0.0.0", "::")  # noqa: S104
KEEP_ALIVE_SECONDS = 75  # longer than the 60 s after which load balancers close idle connections
# A Kubernetes Service balances connections, not requests, so a client reaches a new replica only by connecting again.
MAX_CONNECTION_AGE_SECONDS = 30
REPEAT_LOG_SECONDS = 600  # between two log messages about too many open files


@dataclass(frozen=True)
class ServerOptions:
    """Options of the server.

    Attributes:
        ca: who must have signed the releases; None skips verification.
        listen, grpc: HOST:PORT for HTTP and for gRPC. An empty `grpc` disables gRPC.
        max_request_mib: the size limit of a request.
        tokens: a file with the valid bearer tokens; None disables authentication.
        certificate, key: PEM files for TLS.
        metrics_port: for Prometheus; 0 for none.
        max_stale_days: reject requests if the aggregator's last confirmation is older; 0 for no limit, and None
            for `ModelPool`'s default.
        prevalence: a file with the local class prevalence.
        client_certificate: the one with which releases are fetched. Its expiry is a metric.
        is_open: other machines may use the server without a token. `tokens` overrules it.
        agent_folder: the folder `personalised` of the agent beside the server, which has the hospital's rejections.
    """

    ca: Trust | None = None
    listen: str = "127.0.0.1:8000"
    grpc: str = ""
    max_request_mib: int = 64
    tokens: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    metrics_port: int = 0
    max_stale_days: float | None = None
    prevalence: Path | None = None
    log_level: LogLevelName = "info"
    log_format: LogFormatName = "text"
    client_certificate: Path | None = None
    is_open: bool = False
    agent_folder: Path | None = None


RouteFactory = Callable[[ModelPool], Sequence[BaseRoute]]
"""Creates the routes of the web UI."""
BackgroundTask = Callable[[ModelPool], Coroutine[Any, Any, None]]
"""A task that runs beside the server and uses its models, such as the DICOM listener."""


def run(
    source: Path,
    options: ServerOptions,
    *,
    pages: RouteFactory = lambda _: (),
    fetch_command: Sequence[str] = (),
    background_tasks: Sequence[BackgroundTask] = (),
) -> None:
    """Serve the releases in a folder until SIGTERM or SIGINT.

    Args:
        source: a release, a folder that `datavector release fetch --watch` maintains, or an aggregator's store.
        pages: creates the routes of the web UI.
        fetch_command: the command line of a subprocess that keeps the folder current. If it exits, revocations would go
            unnoticed, so the server stops too.
        background_tasks: run for as long as the server does. If one ends, the server stops.
    """
    configure_logging(options.log_format, options.log_level)
    check_addresses(options)
    if fetch_command:
        source.mkdir(parents=True, exist_ok=True)
    release_freed_memory_early()
    asyncio.run(_serve(source, options, pages, fetch_command, background_tasks))
    logger.info("stopped")


async def _serve(
    source: Path,
    options: ServerOptions,
    pages: RouteFactory,
    fetch_command: Sequence[str],
    background_tasks: Sequence[BackgroundTask],
) -> None:
    _allow_many_connections()
    tokens = Tokens(options.tokens) if options.tokens else None
    certificate = _load_certificate(options)
    if options.prevalence:
        Prevalence.read(options.prevalence)  # only to reject an invalid file at startup
    watcher = ReleaseWatcher(source, options.ca, options.prevalence, options.agent_folder)
    max_stale_days = options.max_stale_days
    if max_stale_days is None and fetch_command:  # also before the fetcher has marked the folder
        max_stale_days = DEFAULT_MAX_STALE_DAYS
    models = ModelPool(None if max_stale_days is None else timedelta(days=max_stale_days))
    app = make_app(models, max_request_mib=options.max_request_mib, tokens=tokens, pages=pages(models))
    server = uvicorn.Server(_uvicorn_config(app, certificate))
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, server.handle_exit)  # uvicorn installs its handlers only once it listens
    server_socket = _listen(options.listen)
    if options.metrics_port:
        if client_certificate := options.client_certificate:
            CERTIFICATE_EXPIRY.set_function(lambda: expiry_timestamp(client_certificate))
        serve_metrics(METRICS, options.metrics_port)
    tasks = []
    if fetch_command:
        # Before gRPC starts: its threads can abort a forked child.
        fetcher = await asyncio.create_subprocess_exec(*fetch_command, preexec_fn=_end_with_parent)
        tasks.append(asyncio.create_task(_supervise_fetcher(fetcher)))
        await _wait_for_first_contact(watcher, tasks[0], server)
    await watcher.poll(models)
    if server.should_exit:
        return
    if not fetch_command:
        _check_confirmation(source, models.confirmed, options.max_stale_days)
    grpc_server = None
    if options.grpc:
        from datavector.apps.serving.grpc_service import GrpcServer  # its protobuf messages take a second to import

        grpc_server = GrpcServer(
            models,
            options.grpc,
            max_request_mib=options.max_request_mib,
            max_connection_age_seconds=MAX_CONNECTION_AGE_SECONDS,
            tokens=tokens,
            certificate=certificate,
        )
        await grpc_server.start()

    async def poll_forever() -> None:
        last_error = staleness = ""
        while True:
            await watcher.poll(models)
            was_stale, staleness = bool(staleness), models.staleness
            if staleness and not was_stale:
                logger.error("requests are rejected: %s; %s", staleness, RESTORE_CONTACT)
            elif was_stale and models.ready:
                logger.info("the aggregator has confirmed the model, and requests are answered again")
            READY.set(models.ready)
            if certificate:
                try:
                    certificate.renew()
                    last_error = ""
                except CertificateError as error:
                    if str(error) != last_error:
                        logger.warning("the previous certificate stays in use: %s", error)
                    last_error = str(error)
            await asyncio.sleep(POLL_SECONDS)

    http_task = asyncio.create_task(server.serve([server_socket]))
    coroutines = [poll_forever(), *(create_task(models) for create_task in background_tasks)]
    tasks += [asyncio.create_task(coroutine) for coroutine in coroutines]
    scheme = "https" if certificate else "http"
    logger.info("listening on %s://%s:%d", scheme, options.listen.rpartition(":")[0], server_socket.getsockname()[1])
    await asyncio.wait([http_task, *tasks], return_when=asyncio.FIRST_COMPLETED)
    server.should_exit = True
    await http_task
    if cancelled_requests := list(server.server_state.tasks):  # let them send their 503
        await asyncio.wait(cancelled_requests, timeout=1)
    if grpc_server:
        await grpc_server.stop(GRACE_SECONDS)
    for task in tasks:
        task.cancel()
    for outcome in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(outcome, Exception):
            raise outcome


async def _wait_for_first_contact(watcher: ReleaseWatcher, fetcher: asyncio.Task[None], server: uvicorn.Server) -> None:
    """Let the fetcher delete what was revoked while the server was off. An unreachable aggregator stops no hospital."""
    started = datetime.now(UTC).replace(microsecond=0)
    while watcher.has_unconfirmed_releases(since=started) and not server.should_exit:
        if fetcher.done():
            fetcher.result()  # raises
        if datetime.now(UTC) - started > MAX_WAIT_FOR_CONTACT:
            logger.warning("the aggregator has not answered yet, so the model may be revoked")
            return
        await asyncio.sleep(0.1)


async def _supervise_fetcher(process: asyncio.subprocess.Process) -> None:
    """Stop the release fetcher when cancelled. Raise ReleaseError if it exits by itself."""
    try:
        await process.wait()
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
    raise ReleaseError(
        "the release fetcher has exited, so revocations would go unnoticed and serving stops",
        remedy="see the lines above, and start again",
    )


def _end_with_parent() -> None:
    """Have the kernel terminate this process when its parent dies (Linux only)."""
    with suppress(AttributeError):
        ctypes.CDLL(None).prctl(1, signal.SIGTERM)  # PR_SET_PDEATHSIG


def _uvicorn_config(app: ASGIApp, certificate: Certificate | None) -> uvicorn.Config:
    config = uvicorn.Config(
        app,
        log_config=None,
        access_log=False,
        lifespan="off",
        server_header=False,
        http=ClientConnection,
        timeout_keep_alive=KEEP_ALIVE_SECONDS,
        limit_connection_max_age=MAX_CONNECTION_AGE_SECONDS,
        timeout_graceful_shutdown=GRACE_SECONDS,
    )
    config.load()
    # Use our own TLS context instead of uvicorn's, so that the certificate can be renewed without a restart.
    config.ssl = certificate.context if certificate else None
    return config


def _check_confirmation(source: Path, confirmed: datetime | None, max_stale_days: float | None) -> None:
    """Warn if nothing has recently confirmed the releases.

    With `max_stale_days`, reject a bare release folder: nothing confirms it, so every request would fail.
    """
    if confirmed is None and max_stale_days and is_file(source / MODEL_FILE):
        raise UsageError(
            f"nothing in {source} records when the aggregator last confirmed it, which --max-stale-days needs",
            remedy="serve the folder that `datavector release fetch --watch` keeps",
        )
    if confirmed is None or datetime.now(UTC) - confirmed > MAX_HEARTBEAT_AGE:
        if confirmed:
            status = f"the aggregator last confirmed {source} on {confirmed:%Y-%m-%d %H:%M}Z"
        else:
            status = f"nothing confirms that {source} is still valid"
        logger.warning(
            "%s; a revoked release stays in service unless `release fetch --watch` maintains the folder", status
        )


def _load_certificate(options: ServerOptions) -> Certificate | None:
    if options.certificate and options.key:
        return Certificate(options.certificate, options.key)
    if options.certificate or options.key:
        raise UsageError("TLS needs both a certificate and its key", remedy="give --certificate and --key")
    return None


def check_addresses(options: ServerOptions) -> None:
    """Require a token, or `--open`, at each address that other machines can reach, and warn if it has no TLS."""
    for address in filter(None, (options.listen, options.grpc)):
        host = address.rpartition(":")[0].strip("[]")
        if not host:  # would silently listen on all interfaces
            raise UsageError(
                f"{address} names no host",
                remedy="give HOST:PORT; 127.0.0.1 is for this machine alone, and 0.0.0.0 for all networks",
            )
        if is_loopback(host):
            continue
        if not (options.tokens or options.is_open):
            raise UsageError(
                f"everybody who reaches {address} could use the models",
                remedy="run `openssl rand -hex 32 > token` and give --token token, or give --open if that is intended",
            )
        if not options.certificate:
            logger.warning("images and tokens can be read on their way to %s; give --certificate and --key", address)


def _allow_many_connections() -> None:
    """Raise the limit of open files, and so of connections, to the hard limit. Rate-limit the log if it is hit."""
    limit = raise_open_file_limit()
    last_logged = -math.inf

    def handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        nonlocal last_logged
        if getattr(context.get("exception"), "errno", None) != errno.EMFILE:
            loop.default_exception_handler(context)
        elif loop.time() > last_logged + REPEAT_LOG_SECONDS:
            last_logged = loop.time()
            logger.error("too many connections are open, and new ones wait; allow more than %d open files", limit)

    asyncio.get_running_loop().set_exception_handler(handle_exception)


def _listen(address: str) -> socket.socket:
    """Listen at HOST:PORT. Both 0.0.0.0 and [::] mean all interfaces, over IPv4 and IPv6."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    is_dual_stack = host in ALL_INTERFACES and socket.has_dualstack_ipv6()
    try:
        family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
        socket_address = ("::" if is_dual_stack else host, int(port))
        server_socket = socket.create_server(socket_address, family=family, backlog=2048, dualstack_ipv6=is_dual_stack)
        server_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # else delayed ACKs add 40 ms
        return server_socket
    except (OSError, ValueError, OverflowError) as error:
        raise UsageError(f"{address} cannot be listened on ({error})", remedy="give a free HOST:PORT") from error
