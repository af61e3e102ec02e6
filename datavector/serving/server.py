"""The process behind `datavector serve`."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import math
import resource
import signal
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import uvicorn
from starlette.routing import BaseRoute
from starlette.types import ASGIApp

from datavector.errors import CertificateError, ReleaseError, UsageError
from datavector.release import MODEL
from datavector.release.prevalence import Frequencies
from datavector.serving.auth import Certificate, Tokens
from datavector.serving.http import make_app
from datavector.serving.memory_budget import give_back_at_once
from datavector.serving.metrics import METRICS
from datavector.serving.middleware import ClientConnection
from datavector.serving.model_pool import Models
from datavector.serving.release_watcher import FOLLOW_SECONDS, Folder
from datavector.serving.status_overview import LONGEST_SILENCE
from datavector.utils.console import print_line
from datavector.utils.prometheus import serve_metrics

GRACE_SECONDS = 20  # for requests that are being answered
ALL_NETWORKS = ("0.0.0.0", "::")  # noqa: S104
IDLE_SECONDS = 75  # before a connection is closed: load balancers keep theirs for 60 and must not be surprised
SAY_AGAIN_SECONDS = 600


@dataclass(frozen=True)
class Options:
    """Options of the server.

    Attributes:
        ca: as for `Model.open`.
        listen, grpc: HOST:PORT; without `grpc` there is no gRPC.
        largest: MiB that a request may have.
        tokens: file with tokens, one of which each request must bring.
        certificate, key: PEM files for TLS.
        metrics_port: for Prometheus; 0 for none.
        at_most: days without word from the aggregation site after which no model answers; 0 for no limit.
        frequencies: as for `Frequencies.find`.
    """

    ca: Path | None = None
    listen: str = "127.0.0.1:8000"
    grpc: str = ""
    largest: int = 64
    tokens: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    metrics_port: int = 0
    at_most: float = 0
    frequencies: Path | None = None


Pages = Callable[[Models], Sequence[BaseRoute]]
"""Makes the addresses for people."""
Also = Callable[[Models], Coroutine[Any, Any, None]]
"""Work of which serving consists, too, such as a node for an archive."""


def run(
    source: Path,
    options: Options,
    *,
    pages: Pages = lambda _: (),
    beside: Sequence[str] = (),
    also: Sequence[Also] = (),
) -> None:
    """Serves the releases of a folder until SIGTERM or SIGINT.

    Args:
        source: as for `Folder`.
        beside: a command that keeps the folder up to date. If it ends, nobody learns any more what is revoked, so that
            serving ends, too.
    """
    if beside:
        source.mkdir(parents=True, exist_ok=True)
    give_back_at_once()
    asyncio.run(_serve(source, options, pages, beside, also))
    print_line("stopped")


async def _serve(source: Path, options: Options, pages: Pages, beside: Sequence[str], also: Sequence[Also]) -> None:
    _allow_connections()
    _require_hosts(options)
    warn_of_others(options)
    tokens = Tokens(options.tokens) if options.tokens else None
    certificate = _certificate(options)
    if options.frequencies:
        Frequencies.read(options.frequencies)
    folder = Folder(source, options.ca, options.frequencies)
    models = Models(timedelta(days=options.at_most) if options.at_most else None)
    app = make_app(models, largest=options.largest, tokens=tokens, pages=pages(models))
    server = uvicorn.Server(_configuration(app, certificate))
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, server.handle_exit)  # uvicorn does so only when it listens
    listening = _listen(options.listen)
    if options.metrics_port:
        serve_metrics(METRICS, options.metrics_port)
    await folder.look(models)
    if server.should_exit:
        return
    if not beside:
        _require_word(source, models.confirmed, options.at_most)
    rpc = None
    if options.grpc:
        from datavector.serving.grpc_service import start_grpc  # its messages take a second to import

        rpc = await start_grpc(models, options.grpc, largest=options.largest, tokens=tokens, certificate=certificate)

    async def follow() -> None:
        wrong = ""
        while True:
            await folder.look(models)
            if certificate:
                try:
                    certificate.renew()
                    wrong = ""
                except CertificateError as error:
                    if str(error) != wrong:
                        print_line(f"the certificate before stays in use: {error}")
                    wrong = str(error)
            await asyncio.sleep(FOLLOW_SECONDS)

    serving = asyncio.create_task(server.serve([listening]))
    others = [
        asyncio.create_task(each)
        for each in (follow(), *([_keep(beside)] if beside else []), *(work(models) for work in also))
    ]
    print_line(
        f"listening on {'https' if certificate else 'http'}://{options.listen.rpartition(':')[0]}:{listening.getsockname()[1]}"
    )
    await asyncio.wait([serving, *others], return_when=asyncio.FIRST_COMPLETED)
    server.should_exit = True
    await serving
    if stopped := list(server.server_state.tasks):  # they tell their clients so
        await asyncio.wait(stopped, timeout=1)
    if rpc:
        await rpc.stop(GRACE_SECONDS)
    for task in others:
        task.cancel()
    for ended in await asyncio.gather(*others, return_exceptions=True):
        if isinstance(ended, Exception):
            raise ended


async def _keep(command: Sequence[str]) -> None:
    """Runs a command until this is cancelled. If it ends by itself, that is an error."""
    process = await asyncio.create_subprocess_exec(*command, preexec_fn=_end_with_parent)
    try:
        await process.wait()
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
    raise ReleaseError(
        "nobody looks for revoked releases any more, so that no model answers",
        remedy="see the lines above, and start again",
    )


def _end_with_parent() -> None:
    """Makes the kernel end this process when its parent is killed; on Linux alone."""
    with suppress(AttributeError):
        ctypes.CDLL(None).prctl(1, signal.SIGTERM)  # PR_SET_PDEATHSIG


def _configuration(app: ASGIApp, certificate: Certificate | None) -> uvicorn.Config:
    found = uvicorn.Config(
        app,
        log_config=None,
        access_log=False,
        lifespan="off",
        server_header=False,
        http=ClientConnection,
        timeout_keep_alive=IDLE_SECONDS,
        timeout_graceful_shutdown=GRACE_SECONDS,
    )
    found.load()
    found.ssl = certificate.context if certificate else None
    return found


def _require_word(source: Path, confirmed: datetime | None, at_most: float) -> None:
    """Warns if nobody seems to keep a folder up to date. With a limit, refuses a release of which nobody ever hears."""
    if confirmed is None and at_most and (source / MODEL).is_file():
        raise UsageError(
            f"nothing in {source} says when the aggregation site last confirmed it, as --at-most needs to know",
            remedy="serve the folder that `datavector release fetch --watch` keeps",
        )
    if confirmed is None or datetime.now(UTC) - confirmed > LONGEST_SILENCE:
        last = (
            f"the aggregation site last confirmed {source} on {confirmed:%Y-%m-%d %H:%M}Z"
            if confirmed
            else (f"nothing says whether {source} still counts")
        )
        print_line(
            f"warning: {last}; a revoked release goes on answering unless `release fetch --watch` keeps the folder"
        )


def _certificate(options: Options) -> Certificate | None:
    if options.certificate and options.key:
        return Certificate(options.certificate, options.key)
    if options.certificate or options.key:
        raise UsageError("TLS needs both a certificate and its key", remedy="give --certificate and --key")
    return None


def _require_hosts(options: Options) -> None:
    """Refuses an address without a host, which would mean all networks."""
    for address in (options.listen, options.grpc):
        if address and not address.rpartition(":")[0]:
            raise UsageError(
                f"{address} names no host",
                remedy="give HOST:PORT; 127.0.0.1 is for this machine alone, and 0.0.0.0 for all networks",
            )


def is_own(address: str) -> bool:
    """True if only this machine reaches an address."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def warn_of_others(options: Options) -> None:
    """Warns if others than the users of this machine reach the models without TLS or without a token."""
    for address in (options.listen, options.grpc):
        if not address or is_own(address):
            continue
        if not options.certificate:
            print_line(
                f"warning: images and tokens can be read on their way to {address}; give --certificate and --key"
            )
        if not options.tokens:
            print_line(f"warning: everybody who reaches {address} may ask the models; give --token FILE")


def _allow_connections() -> None:
    """Allows as many connections, each an open file, as the system does. If they are used up, the log says so once."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # macOS allows fewer than it says
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    said = -math.inf

    def explain(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        nonlocal said
        if getattr(context.get("exception"), "errno", None) != errno.EMFILE:
            loop.default_exception_handler(context)
        elif loop.time() > said + SAY_AGAIN_SECONDS:
            said = loop.time()
            print_line(f"too many connections are open, and new ones wait; allow more than {most} open files")

    asyncio.get_running_loop().set_exception_handler(explain)


def _listen(address: str) -> socket.socket:
    """Listens at HOST:PORT. 0.0.0.0 and [::] both mean all networks, over IPv4 and IPv6."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    both = host in ALL_NETWORKS and socket.has_dualstack_ipv6()
    try:
        family = socket.AF_INET6 if both or ":" in host else socket.AF_INET
        place = ("::" if both else host, int(port))
        listening = socket.create_server(place, family=family, backlog=2048, dualstack_ipv6=both)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # else each answer waits 40 ms
        return listening
    except (OSError, ValueError, OverflowError) as error:
        raise UsageError(f"{address} cannot be listened on ({error})", remedy="give a free HOST:PORT") from error
