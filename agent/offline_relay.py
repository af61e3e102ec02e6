"""`datavector relay`: delivers the offline bundles of air-gapped hospitals to the aggregator.

This command runs on a connected machine. The medium is the folder with the bundles, such as a USB drive:
`from-NAME.letter` is a hospital's bundle, and `to-NAME.letter` the reply.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography.hazmat.primitives.serialization import Encoding

from agent.runtime import open_agent
from agent.settings import AgentSettings
from agent.transport.client import Client
from agent.transport.removable_media import MediumContents, copy_from_medium, copy_to_medium, original_stem, scan
from datavector.errors import ArtifactError, DataVectorError, Interrupted, Unreachable, UsageError
from datavector.utils.console import ProgressCallback, print_line, progress
from datavector.utils.paths import is_dir

logger = logging.getLogger(__name__)

PATIENCE_SECONDS = 120  # how long to retry an unreachable aggregator


def relay_bundles(settings: AgentSettings, folder: Path) -> None:
    """Deliver each hospital's newest bundle in `folder`, and write the aggregator's reply beside it.

    A hospital that has only put its certificate there gets the aggregator's first bundle.

    If one hospital's delivery fails, the others are still delivered, and the last error is raised at the end.
    Only an unreachable aggregator or a stop signal ends the command at once.
    """
    if settings.offline_dir:
        raise UsageError(
            "these are the settings of a hospital without a connection",
            remedy="run `datavector relay` where the aggregator can be reached, with its address in the settings",
        )
    if not is_dir(folder):
        raise UsageError(f"{folder} is no folder", remedy="plug in the removable medium")
    contents = scan(folder)
    senders = {bundle.sender.hospital for bundle in contents.bundles if bundle.sender.hospital}
    hospitals = senders | contents.certificates.keys()
    unreadable = {path: error for path, error in contents.unreadable.items() if original_stem(path).startswith("from-")}
    if not hospitals and not unreadable:
        raise UsageError(
            f"{folder} has no bundle",
            remedy="a hospital writes one with `datavector agent --once --set offline_dir=FOLDER`; "
            "for the first one its certificate is enough",
        )
    failure = None
    for path, damage in unreadable.items():
        logger.warning("%s is not delivered: %s, or remove it", path.name, damage)
        failure = damage
    with open_agent(settings, patience_seconds=PATIENCE_SECONDS, reading=True) as agent:
        for hospital in sorted(hospitals):
            try:
                _exchange(agent.client, hospital, contents, folder)
            except Unreachable, Interrupted:
                raise
            except DataVectorError as error:  # the other hospitals' bundles may be fine
                failure = error
        for policy in agent.client.describe().policies:
            print_line(f"policy {policy.name}: {policy.waiting_for}; run this again later to collect newer results")
    if failure:
        raise failure


def _exchange(client: Client, hospital: str, contents: MediumContents, medium: Path) -> None:
    """Deliver a hospital's bundle or certificate, and put the reply on the medium.

    Both pass through a local folder, so that a withdrawal is delivered even from a full or write-protected medium.
    """
    target = medium / f"to-{hospital}.letter"
    with TemporaryDirectory(prefix="datavector-") as spool:
        request = Path(spool, "request")
        reply = Path(spool, "reply")
        if copies := _newest_copies(hospital, contents):
            outcome = f"{_deliver_bundle(client, copies, request, reply).name} is delivered"
        else:  # only the certificates are sent: their file may hold the private key, too
            request.write_bytes(b"".join(link.public_bytes(Encoding.PEM) for link in contents.certificates[hospital]))
            with _delivering(f"the certificate of {hospital}") as on_progress:
                client.relay(request, reply, on_progress)
            outcome = f"{hospital} has no bundle here"
        size = f"{reply.stat().st_size:,} bytes"
        try:
            copy_to_medium(reply, target)
        except DataVectorError as error:
            logger.warning("%s, but its answer of %s is not written: %s", outcome, size, error)
            raise
    print_line(f"{outcome}; carry {target.name} back: {size}")


def _newest_copies(hospital: str, contents: MediumContents) -> list[Path]:
    """List all copies of a hospital's newest bundle.

    An older bundle is no substitute: it may hold weights that the hospital has withdrawn since.
    """
    bundles = [bundle for bundle in contents.bundles if bundle.sender.hospital == hospital]
    # The bundles are sorted newest first.
    return [bundle.path for bundle in bundles if bundle.sequence == bundles[0].sequence]


def _deliver_bundle(client: Client, copies: list[Path], request: Path, reply: Path) -> Path:
    """Deliver the first intact copy of a bundle, and return its path."""
    path, *remaining = copies
    try:
        with _delivering(path.name) as on_progress:
            copy_from_medium(path, request)
            client.relay(request, reply, on_progress)
    except ArtifactError:
        if not remaining:
            raise
        return _deliver_bundle(client, remaining, request, reply)
    return path


@contextmanager
def _delivering(name: str) -> Iterator[ProgressCallback]:
    """Show the progress of a delivery, and name the file if it fails."""
    try:
        with progress(name) as on_progress:
            yield on_progress
    except DataVectorError as error:
        logger.warning("%s is not delivered: %s", name, error)
        raise
