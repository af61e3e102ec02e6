"""The receiver as a process: alone beside an operator (`datavector receiver`), or with the embedded reconciliation."""

from __future__ import annotations

import asyncio
import resource
import signal
from collections.abc import Coroutine
from typing import Any

from aggregator.receiver.service import Receiver
from aggregator.settings import ClusterReceiverSettings
from aggregator.store.files import Store, alone
from datavector.utils.console import print_line
from datavector.utils.fs import remove_leftovers
from datavector.utils.log import configure_logging
from datavector.utils.prometheus import serve_metrics

STOP_SECONDS = 5.0
COUNT_SECONDS = 1.0  # between two counts of the objects, for metrics
VIEW_SECONDS = 0.2  # between looks for the first view


def run(settings: ClusterReceiverSettings) -> None:
    """Serves until SIGTERM or SIGINT."""
    configure_logging(settings.log_format, settings.log_level)
    store = Store(settings.store)
    with alone(store.root, patient=True):  # waits for the Pod that this one replaces
        for folder in ("uploads", "inbox"):  # elsewhere the operator and its Jobs may be writing
            remove_leftovers(store.root / folder)
        asyncio.run(serve(Receiver(store, settings, wake=lambda: None), settings.metrics_port))


async def serve(receiver: Receiver, metrics_port: int, *beside: Coroutine[Any, Any, None]) -> None:
    """Serves until SIGTERM or SIGINT, or until the receiver or a coroutine of `beside` fails. Its error is raised."""
    if metrics_port:
        serve_metrics(receiver.metrics.registry, metrics_port)
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a connection is a file
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    tasks = [asyncio.create_task(each) for each in (stop.wait(), _listen(receiver), *beside)]
    ended, running = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    await receiver.stop(STOP_SECONDS)
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)
    for task in ended:
        task.result()
    print_line("stopped; starting again goes on from here")


async def _listen(receiver: Receiver) -> None:
    """Listens once the files that the receiver needs are there, and keeps the metrics of objects current."""
    if missing := receiver.missing():
        print_line(f"waiting for {missing} (in a cluster the operator writes it)")
    while receiver.missing():
        receiver.count()  # tells meanwhile what is wrong with the deny list
        await asyncio.sleep(VIEW_SECONDS)
    address = await receiver.start()
    print_line(f"listening on {address} (mutual TLS 1.3, trust domain {receiver.settings.tls.trust_domain})")
    while True:
        receiver.count()
        await asyncio.sleep(COUNT_SECONDS)
