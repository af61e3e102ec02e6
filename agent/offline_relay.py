"""Takes letters to the aggregation site, for hospitals that have no connection."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography.hazmat.primitives.serialization import Encoding

from agent.runtime import open_agent
from agent.settings import AgentSettings
from agent.transport.client import Client
from agent.transport.removable_media import Contents, copy_from_medium, copy_to_medium, original_stem, scan
from datavector.errors import ArtifactError, DataVectorError, Interrupted, Unreachable, UsageError
from datavector.utils.console import Progress, print_line, progress

PATIENCE_SECONDS = 120


def carry_letters(settings: AgentSettings, folder: Path) -> None:
    """Deliver each hospital's newest letter in a folder, and write the site's answer beside it.

    Beside a hospital's certificate that has no letter yet, the site's first one is written.
    """
    if settings.post:
        raise UsageError(
            "these are the settings of a hospital without a connection",
            remedy="run `datavector carry` where the aggregation site can be reached, with its address in the settings",
        )
    if not folder.is_dir():
        raise UsageError(f"{folder} is no folder", remedy="plug in the stick")
    contents = scan(folder)
    writers = {letter.bearer.hospital for letter in contents.bundles if letter.bearer.hospital}
    hospitals = writers | contents.certificates.keys()
    unreadable = {path: error for path, error in contents.unreadable.items() if original_stem(path).startswith("from-")}
    if not hospitals and not unreadable:
        raise UsageError(
            f"{folder} has no letter",
            remedy="a hospital writes one with `datavector agent --once --set post=FOLDER`; "
            "for the first one its certificate is enough",
        )
    failure = None
    for path, damage in unreadable.items():
        print_line(f"{path.name} is not delivered: {damage}, or remove it")
        failure = damage
    with open_agent(settings, patience_seconds=PATIENCE_SECONDS, reading=True) as agent:
        for hospital in sorted(hospitals):
            try:
                _exchange(agent.client, hospital, contents, folder)
            except (Unreachable, Interrupted):
                raise
            except DataVectorError as error:  # the other hospitals' letters may be in order
                failure = error
        for policy in agent.client.describe().policies:
            print_line(f"the site on {policy.name}: {policy.waiting_for}; run this again for what is new by then")
    if failure:
        raise failure


def _exchange(client: Client, hospital: str, contents: Contents, medium: Path) -> None:
    """Deliver a hospital's letter or certificate, and put the answer on the medium.

    Both pass through a local folder, so that a withdrawal is delivered even from a full or write-protected medium.
    """
    target = medium / f"to-{hospital}.letter"
    with TemporaryDirectory(prefix="datavector-") as spool:
        request, answer = Path(spool, "request"), Path(spool, "answer")
        if copies := _newest_copies(hospital, contents):
            outcome = f"{_deliver_letter(client, copies, request, answer).name} is delivered"
        else:  # only the certificates are sent: their file may hold the private key, too
            request.write_bytes(b"".join(link.public_bytes(Encoding.PEM) for link in contents.certificates[hospital]))
            with _delivering(f"the certificate of {hospital}") as show:
                client.carry(request, answer, show)
            outcome = f"{hospital} has no letter here"
        size = f"{answer.stat().st_size:,} bytes"
        try:
            copy_to_medium(answer, target)
        except DataVectorError as error:
            print_line(f"{outcome}, but its answer of {size} is not written: {error}")
            raise
    print_line(f"{outcome}; carry {target.name} back: {size}")


def _newest_copies(hospital: str, contents: Contents) -> list[Path]:
    """All copies of a hospital's newest letter. An older letter never stands in: it may hold a withdrawn vector."""
    letters = [letter for letter in contents.bundles if letter.bearer.hospital == hospital]
    return [letter.path for letter in letters if letter.number == letters[0].number]


def _deliver_letter(client: Client, copies: list[Path], request: Path, answer: Path) -> Path:
    """Deliver the first intact copy of a letter, and return its path."""
    path, *others = copies
    try:
        with _delivering(path.name) as show:
            copy_from_medium(path, request)
            client.carry(request, answer, show)
    except ArtifactError:
        if not others:
            raise
        return _deliver_letter(client, others, request, answer)
    return path


@contextmanager
def _delivering(name: str) -> Iterator[Progress]:
    """Show the progress of a delivery, and name the file if it fails."""
    try:
        with progress(name) as show:
            yield show
    except DataVectorError as error:
        print_line(f"{name} is not delivered: {error}")
        raise
