"""The receiver's process: next to the operator (`datavector receiver`), or inside the embedded aggregator."""

import asyncio
import logging
import signal
from collections.abc import Coroutine
from typing import Any

from aggregator.receiver.service import Receiver
from aggregator.settings import ClusterReceiverSettings
from aggregator.store.files import Store, lock_store
from aggregator.store.migrations import migrate
from datavector.utils.console import print_line
from datavector.utils.fs import remove_temporary_files
from datavector.utils.log import configure_logging
from datavector.utils.open_files import raise_open_file_limit
from datavector.utils.prometheus import serve_metrics

logger = logging.getLogger(__name__)

SHUTDOWN_GRACE_SECONDS = 5.0
REFRESH_INTERVAL_SECONDS = 1.0
STARTUP_POLL_SECONDS = 0.2


def run(settings: ClusterReceiverSettings) -> None:
    """Serve until SIGTERM or SIGINT."""
    configure_logging(settings.log_format, settings.log_level)
    store = Store(settings.store)
    with lock_store(store.root, wait=True):  # waits until the Pod that this one replaces has exited
        for folder in ("uploads", "inbox"):  # the operator and its Jobs may be writing in the other folders
            remove_temporary_files(store.root / folder)
        migrate(store)
        asyncio.run(serve(Receiver(store, settings, wake=lambda: None), settings.metrics_port))


async def serve(receiver: Receiver, metrics_port: int, *background: Coroutine[Any, Any, None]) -> None:
    """Serve until SIGTERM or SIGINT. If the receiver or a `background` coroutine fails, stop and raise its error."""
    if metrics_port:
        serve_metrics(receiver.metrics.registry, metrics_port)
    raise_open_file_limit()  # every connection takes a file descriptor
    stop = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, stop.set)
    tasks = [asyncio.create_task(coroutine) for coroutine in (stop.wait(), _listen(receiver), *background)]
    finished, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    logger.debug("shutting down; running calls have %g s to finish", SHUTDOWN_GRACE_SECONDS)
    await receiver.stop(SHUTDOWN_GRACE_SECONDS)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
    for task in finished:
        task.result()
    logger.info("stopped; the next start resumes from here")


async def _listen(receiver: Receiver) -> None:
    """Start the receiver once its required files exist, then refresh its metrics until cancelled."""
    if missing := receiver.missing_files():
        logger.info("waiting for %s (in a cluster the operator writes it)", ", ".join(map(str, missing)))
    while receiver.missing_files():
        receiver.refresh()  # reports problems with the deny list in the meantime
        await asyncio.sleep(STARTUP_POLL_SECONDS)
    address = await receiver.start()
    # Printed, not logged: scripts wait for this line, whatever the log level.
    print_line(f"listening on {address} (mutual TLS 1.3, trust domain {receiver.settings.tls.trust_domain})")
    while True:
        receiver.refresh()
        await asyncio.sleep(REFRESH_INTERVAL_SECONDS)
