"""Fetches releases to where they are used: once, or again and again into a folder that a server watches."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from threading import Event

from agent.downloads.triton import Triton
from agent.runtime import Agent, connect, open_agent, policy_name, require_connection
from agent.settings import AgentSettings
from agent.state_folder import State
from agent.transport.client import Client, inside
from datavector.errors import (
    ArtifactError,
    CertificateError,
    DataVectorError,
    Denied,
    Interrupted,
    NotFound,
    NotReady,
    ProtocolError,
    ReleaseError,
    TryAgain,
    UsageError,
)
from datavector.release import CONFIRMATION, CURRENT, DESCRIPTION
from datavector.release.checksums import compare_sums
from datavector.release.lineage import read_description
from datavector.release.prevalence import Frequencies
from datavector.utils.console import print_line, progress
from datavector.utils.fs import claim_folder, fsync, turn_link, write_json
from datavector.utils.prometheus import serve_metrics
from datavector.wire.v1.exchange_pb2 import DescribeReleaseReply

FETCH_SECONDS = 120  # what arrived is kept, so that giving up costs nothing
POLL_SECONDS = 3.0  # between looks for a newer release, and at whether the present one still counts
NOTE_SECONDS = 60
TRIES = 5
SIGNING_SECONDS = 1.0  # longer than the time between a release's new pages and their signature
MODELS = "models"  # Triton's model repository in a watched folder
NO_LONGER = "no longer counts: a hospital has taken its data out, or the site keeps no record of it any more"

Verify = Callable[[Path], None]  # raises what is wrong with a release folder


def fetch_release(settings: AgentSettings, output: Path, verify: Verify, *, newest: bool = False) -> None:
    """Downloads the release that is served into the folder `output`, in place of an older one.

    The folder may hold nothing else. The download fails if nobody has answered for FETCH_SECONDS.

    Args:
        newest: takes the newest Ready release, even if the policy's gate holds it back.
    """
    output = output.resolve()
    _require_replaceable(output)
    with open_agent(settings, patience_seconds=FETCH_SECONDS, reading=True) as agent:
        if held := _versions([output]):
            with suppress(NotFound):  # an old site, which has other visits
                tell_revoked(agent.client.begin_visit(settings.policy or "", held, trains=False).revoked, held)
        version = _download_served(agent, held, output, verify, newest=newest)
    print_line(f"{output}: {version}")
    state = State(settings.state)
    if state.ledger.path.is_file():  # the state folder of an agent, which hears when a release is revoked
        write_json(state.releases, sorted({*_folders(state), str(output)}), mode=0o600)
    else:
        print_line(f"no agent works in {settings.state}, so nobody tells when this is revoked: fetch again regularly")
    _export_frequencies(settings, output)


def held_releases(state: State) -> dict[str, Path]:
    """The folders into which releases were fetched, and in which they still are, by version."""
    return _versions(map(Path, _folders(state)))


def _versions(folders: Iterable[Path]) -> dict[str, Path]:
    """The folders that hold a release, by its version."""
    found = {}
    for folder in folders:
        with suppress(OSError, ValueError, KeyError):
            found[json.loads((folder / DESCRIPTION).read_bytes())["version"]] = folder
    return found


def _describe(agent: Agent, held: Iterable[str], *, newest: bool = False) -> DescribeReleaseReply:
    """The release that is served of the policy that the settings name, or the newest one.

    If they name none and the site has several policies, the policy is that of the held release, or else the agent's.

    Args:
        held: versions, each of which is named after its policy.
    """
    try:
        return agent.client.describe_release(agent.settings.policy or "", newest=newest)
    except NotFound:
        policy = next((version.rpartition("-")[0] for version in held), "") or policy_name(agent.settings)
        if agent.settings.policy or not policy:
            raise
        return agent.client.describe_release(policy, newest=newest)


def tell_revoked(revoked: Iterable[str], held: Mapping[str, Path]) -> None:
    """Prints which fetched releases nobody may use any more."""
    for version in revoked:
        print_line(f"STOP USING {held[version]}: {version} {NO_LONGER}; fetch a newer release")


def watch_releases(
    settings: AgentSettings,
    output: Path,
    verify: Verify,
    *,
    newest: bool = False,
    triton: str | None = None,
    triton_header: str = "",
) -> None:
    """Keeps `output/current` at the release that is served, or at the newest one, until stopped by a signal.

    `current` is a link. It is turned to a new release once that is whole and verified. Older releases are removed. A
    revoked release is removed at the next look, even if there is no newer one.

    If the aggregator refuses the certificate, this ends with an error. After other errors it looks again.

    Args:
        triton, triton_header: a Triton to keep up to date, too, from `output/models`; as for `Triton`.
    """
    require_connection(settings, "with `post` there is no --watch")
    output = output.resolve()
    output.mkdir(parents=True, exist_ok=True)
    if triton is None and (output / MODELS).is_dir():
        raise UsageError(f"{output / MODELS} is for a Triton", remedy="name it with --triton, or remove that folder")
    claim_folder(output, "watch", allowed=MODELS)
    with open_agent(settings, patience_seconds=0, reading=True) as agent:
        driven = None
        if triton is not None:
            tell = partial(agent.say_once, subject="Triton")
            driven = Triton(triton, triton_header, output / MODELS, tell, agent.metrics.revoked_answering)
        if settings.metrics_port:
            try:
                serve_metrics(agent.metrics.registry, settings.metrics_port)
            except UsageError as error:  # an agent with the same settings has the port
                print_line(str(error))
        failing_since = None
        while not agent.stop.is_set():
            pause = POLL_SECONDS
            try:
                if _look(agent, output, verify, driven, newest=newest):
                    pause = 0
                agent.say_once("")
                failing_since = None
            except Interrupted:
                break
            except (CertificateError, Denied):
                raise
            except DataVectorError as error:  # the next look may do better
                failing_since = failing_since or datetime.now(UTC)
                agent.say_once(
                    f"looking again every {POLL_SECONDS:g} seconds since {failing_since:%Y-%m-%d %H:%M:%S}Z: {error}"
                )
            agent.stop.wait(pause)
    print_line(f"stopped; {output / CURRENT} stays as it is, also if its release is revoked")


def _look(agent: Agent, output: Path, verify: Verify, triton: Triton | None, *, newest: bool) -> bool:
    """Removes `current` if its release no longer counts, and turns it to a newer release if there is one.

    Returns:
        True if there is a newer release, after which another look is due at once.
    """
    current = output / CURRENT
    _end_revoked(agent, agent.client, current, triton)
    _export_frequencies(agent.settings, current)
    held = _held(current)
    release = None
    with suppress(NotReady):  # there is none yet, or the site is being restored: the held release still counts
        release = _describe(agent, [held] if held else [], newest=newest)
    _note_look(agent, output)
    _clear(output, held, release.version if release else "")
    if release is None or release.version == held:
        return False
    try:
        with _looking_on(agent, current, triton):
            _download(agent, release, inside(output, release.version), verify)
    except Interrupted:
        raise
    except DataVectorError as error:  # may be chance: a release's pages are rewritten when a hospital has come by
        raise TryAgain(f"{release.version} is not taken: {error.message}", remedy=error.remedy) from error
    turn_link(current, release.version)
    _clear(output, release.version)
    print_line(f"{current}: {release.version}")
    return True


def _export_frequencies(settings: AgentSettings, release: Path) -> None:
    """Put this hospital's class counts beside a release of the same base model, for `datavector predict` and `serve`.

    Every prediction reveals the counts, so small ones are suppressed. A file that a person has written is left alone.
    """
    target = Frequencies.beside(release)
    with suppress(OSError, KeyError, DataVectorError):  # such as no agent here: releases are fetched all the same
        previous = Frequencies.read(target) if target.is_file() else None
        if previous and not previous.base:
            return
        counts = Frequencies.read(State(settings.state).frequencies) if settings.export_frequencies else None
        if counts is None or counts.base != read_description(release)["base"]["digest"]:
            target.unlink(missing_ok=True)
        elif (exported := counts.suppressed(settings.visits.smallest_class)) != previous:
            exported.write(target, mode=0o644)
            print_line(
                f"{target}: this hospital's class counts, which predictions reveal; export_frequencies=false omits them"
            )


def _note_look(agent: Agent, output: Path) -> None:
    """Notes that the site has just said which releases count; for `datavector serve` once in NOTE_SECONDS."""
    agent.metrics.looked.set_to_current_time()
    noted = output / CONFIRMATION
    known = noted.stat()
    if not known.st_size or abs(time.time() - known.st_mtime) > NOTE_SECONDS:
        now = datetime.now(UTC).isoformat(timespec="seconds")
        write_json(noted, {"format": "datavector-watch/1", "confirmed": now})


@contextmanager
def _looking_on(agent: Agent, current: Path, triton: Triton | None) -> Iterator[None]:
    """Goes on to end revoked releases while the block downloads another one.

    This needs a connection of its own: on that of the download, answers would wait behind the model. The site itself
    ends the download of a release that is revoked.
    """
    ended = Event()

    def look_on() -> None:
        try:
            while not ended.wait(POLL_SECONDS / 3):  # a busy link answers late
                with suppress(DataVectorError):  # the download ends with the same, and tells
                    _end_revoked(agent, client, current, triton)
                    _note_look(agent, current.parent)
        except BaseException:  # unforeseen: the download must not go on without these looks
            agent.client.interrupt()
            raise

    with connect(agent.settings, patience_seconds=0, reading=True) as client, ThreadPoolExecutor(1) as pool:
        looks = pool.submit(look_on)
        try:
            yield
        finally:
            ended.set()
            client.interrupt()
            looks.result()


def _end_revoked(agent: Agent, client: Client, current: Path, triton: Triton | None) -> None:
    """Removes `current` with its release if that is revoked, and has Triton serve what counts."""
    try:
        held = _held(current)
        versions = {held, *(triton.releases if triton else ())} - {""}
        revoked = client.begin_visit(agent.settings.policy or "", versions, trains=False).revoked if versions else ()
        if triton:
            triton.revoked = revoked
        if held in revoked:
            current.unlink()
            shutil.rmtree(current.with_name(held), ignore_errors=True)  # `_clear` finds what is left
            print_line(f"{current} is removed: {held} {NO_LONGER}")
    finally:  # also while the site is away
        if triton:
            triton.settle(current.resolve() if current.is_symlink() else None)


def _held(current: Path) -> str:
    """The version to which `current` leads; "" if there is none."""
    return current.readlink().name if current.is_symlink() else ""


def _clear(output: Path, *versions: str) -> None:
    """Removes all releases but these, whole and partial ones."""
    kept = {MODELS, "lost+found", *versions, *(_partial(output / version).name for version in versions if version)}
    for path in output.iterdir():
        if path.is_dir() and not path.is_symlink() and path.name not in kept:
            shutil.rmtree(path)


def _partial(output: Path) -> Path:
    """The folder of a release that has not arrived as a whole."""
    return output.with_name(f".{output.name}.partial")


def _download_served(agent: Agent, held: Iterable[str], output: Path, verify: Verify, *, newest: bool) -> str:
    """Downloads the release that is served, or the newest one. Returns its version.

    A release's pages are rewritten when a hospital has come by, and signed a moment later. So a release that is not as
    announced, or does not verify, is fetched again if it has changed since.
    """
    release = _describe(agent, held, newest=newest)
    for left in reversed(range(TRIES)):
        try:
            _download(agent, release, output, verify)
            break
        except (ArtifactError, ProtocolError):
            agent.stop.wait(SIGNING_SECONDS)
            before, release = release, _describe(agent, held, newest=newest)
            if release == before or not left:
                raise
            print_line("the site has just renewed this release; fetching it again")
    return release.version


def _download(agent: Agent, release: DescribeReleaseReply, output: Path, verify: Verify) -> None:
    """Downloads a release beside `output`, and moves it there once it is whole and verified. Goes on after a cut."""
    arriving, old = _partial(output), output.with_name(f".{output.name}.old")
    targets = {inside(arriving, file.name): file for file in release.files}
    with progress(f"release {release.version}") as show:
        # The pages come first: they may be rewritten soon, when a hospital has come by, and the model takes long.
        for target, file in sorted(targets.items(), key=lambda each: each[1].size):
            agent.client.fetch(file, target, release=release.version, on_progress=show)
    for path in arriving.rglob("*"):
        if path.is_file() and path not in targets:  # left by a download of another version, which was cut off
            path.unlink()
    verify(arriving)
    shutil.rmtree(old, ignore_errors=True)
    if output.exists():
        output.rename(old)
    arriving.rename(output)
    fsync(output.parent)
    shutil.rmtree(old, ignore_errors=True)


def _require_replaceable(output: Path) -> None:
    """Raises UsageError unless `output` can be replaced: it is absent, empty, or a release with nothing else in it."""
    if output.is_mount():
        raise UsageError(f"{output} is a volume, and cannot be replaced", remedy=f"give a folder in it: {output}/model")
    if output.is_file():
        strange: Sequence[str] = [output.name]
    else:
        strange = sorted(path.relative_to(output).as_posix() for path in output.rglob("*") if not path.is_dir())
        if (output / DESCRIPTION).is_file():
            with suppress(ReleaseError):
                strange = compare_sums(output).extra
    if strange:
        raise UsageError(f"{output} holds other files ({strange[0]})", remedy="give an empty folder")


def _folders(state: State) -> list[str]:
    """The folders into which releases were fetched. A damaged list is removed."""
    try:
        return list(map(str, json.loads(state.releases.read_bytes())))
    except OSError:
        return []
    except ValueError:
        state.releases.unlink()
        print_line(f"{state.releases} was damaged: fetch your releases again, or nobody tells you when one is revoked")
        return []
