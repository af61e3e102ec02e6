"""Reads and writes `catalogue.sqlite`, and brings it up to date with an export.

A transaction holds the lock, and replaces the whole file at once. So a reader needs no lock, and a plain copy of the
file is a consistent backup, also while the agent runs.

Tests: tests/agent/catalogue/test_file.py.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from agent import migrations
from agent.catalogue.database import DAMAGE, deserialize, serialize
from agent.catalogue.export import Export, Person
from agent.catalogue.objections import Bar, bar_people, update_objections, without_barred
from agent.catalogue.roles import may_be_recompressed
from agent.catalogue.roster import Roster
from agent.catalogue.tables import Catalogue, Cell, Gap, History
from agent.state_folder import StateFolder
from agent.transport.erasure_request import ErasureRequest, read_erasures
from datavector.data import ImageDataset
from datavector.data.image_identity import KnownFiles
from datavector.errors import DataVectorError
from datavector.utils.disk_reserve import RESERVE_BYTES, ensure_reserve, with_reserve
from datavector.utils.fs import atomic_write, locked, write_json
from datavector.utils.paths import exists


class PatientsUnknown(DataVectorError):
    """The state folder does not know who is excluded, so the agent uses no image."""


class CatalogueLost(PatientsUnknown):
    """The catalogue is unreadable, or missing although the ledger has uploads."""


class ErasureForgotten(PatientsUnknown):
    """The catalogue lacks the patients of an erasure."""


class Inventory(NamedTuple):
    """An export, after the catalogue was brought up to date with it.

    Attributes:
        usable: the index's images, without those of the people in `bars`.
    """

    export: Export
    usable: ImageDataset
    bars: dict[Person, Bar]


def update_catalogue(
    state: StateFolder, catalogue: Catalogue, listed: ImageDataset, files: KnownFiles, folder: Path
) -> Inventory:
    """Follow the patients of `listed`, whose records are identified, and apply all objections and exclusions."""
    export = Export(catalogue, listed, files)
    migrations.import_images(state, export, listed.records, folder)
    update_objections(export)
    bars = bar_people(export)
    return Inventory(export, without_barred(listed, bars), bars)


def remember_objections(state: StateFolder, refused: ImageDataset, files: KnownFiles, folder: Path) -> None:
    """Update the catalogue with an export that the index has refused, but only if it states a new objection."""

    def objecting_cells(catalogue: Catalogue) -> set[tuple[int, Cell]]:
        objections = catalogue.objections
        return {(patient, cell) for item in objections for patient in item.patients for cell, _ in item.cells}

    with locked_catalogue(state):
        catalogue = read_catalogue(state)
        earlier = objecting_cells(catalogue)
        update_catalogue(state, catalogue, refused, files, folder)
        if objecting_cells(catalogue) - earlier:
            write_catalogue(state, catalogue)


def is_history_whole(export: Export) -> bool:
    """Whether the roles of all of an export's patients are known."""
    return export.catalogue.history.whole and not may_be_recompressed(export)


def read_catalogue(state: StateFolder) -> Catalogue:
    """Return a copy of the catalogue. That of a folder which is not migrated yet is built in memory.

    Raises:
        CatalogueLost
    """
    catalogue = migrations.import_records(state) if migrations.has_old_records(state) else _read(state)
    if _has_lost_entries(state, catalogue):
        catalogue.add_gap(Gap.LOST_UPLOADS)
    if catalogue.redact(data := _read_data_settings(state)) == catalogue.roster.data:
        catalogue.roster = catalogue.roster._replace(data=data)
    # A catalogue that was restored alone may be older than the rest of the folder.
    if catalogue.roster.vector and state.read_announcement().sha256 not in ("", catalogue.roster.vector):
        catalogue.roster = Roster(data=catalogue.roster.data)
    return catalogue


def _has_lost_entries(state: StateFolder, catalogue: Catalogue) -> bool:
    return len(state.ledger.entries()) < catalogue.history.ledger_entries


def _read_data_settings(state: StateFolder) -> dict[str, Any]:
    try:
        return {**json.loads(state.data_settings.read_bytes())}
    except OSError, ValueError, TypeError:  # the next consent check writes them again
        return {}


def _has_unsaved_settings(state: StateFolder, catalogue: Catalogue) -> bool:
    return "path" in catalogue.roster.data and catalogue.roster.data != _read_data_settings(state)


def read_history(state: StateFolder) -> History:
    """Return the catalogue's history. A lost one knows nothing, which must not hold up a withdrawal."""
    try:
        return read_catalogue(state).history
    except CatalogueLost:
        return Catalogue().history._replace(whole=False)


def _read(state: StateFolder) -> Catalogue:
    try:
        return _parse(state.catalogue.read_bytes()).copy()
    except FileNotFoundError:
        if not (state.ledger.vectors() or state.ledger.evaluated_versions()):
            return Catalogue()
        problem = "is missing, although the ledger has uploads"
    except (OSError, *DAMAGE) as error:
        problem = f"cannot be read ({error.strerror if isinstance(error, OSError) else 'it is damaged'})"
    if not exists(state.new_catalogue_marker):
        raise CatalogueLost(
            f"no image is used, as {state.catalogue} {problem}",
            remedy=f"restore it from the backup; or start a new one with `touch {state.new_catalogue_marker}`: the "
            "patients of earlier uploads are then unknown, each erasure must be repeated, and objections that the "
            "data no longer state are forgotten",
        )
    catalogue = Catalogue()
    catalogue.note(whole=not state.ledger.vectors())
    return catalogue


@lru_cache(maxsize=1)
def _parse(content: bytes) -> Catalogue:
    return deserialize(content)


@contextmanager
def locked_catalogue(state: StateFolder) -> Iterator[None]:
    """Keep other processes from changing the catalogue, since none may undo an exclusion."""
    if migrations.has_old_records(state):  # or an earlier version could go on with its own records
        with_reserve(state.root, lambda: migrations.migrate(state))
    with locked(state.catalogue_lock):
        yield


def write_catalogue(state: StateFolder, catalogue: Catalogue) -> None:
    """Replace the file. The caller has held the lock since it read the catalogue."""
    catalogue.note(ledger_entries=len(state.ledger.entries()))
    content = serialize(catalogue)
    if _has_unsaved_settings(state, catalogue):
        write_json(state.data_settings, catalogue.roster.data, mode=0o600)
    with atomic_write(state.catalogue, mode=0o600) as file:
        file.write(content)
        if os.geteuid() == 0:  # a command that root has run must not lock the agent out
            with suppress(OSError):
                os.fchown(file.fileno(), state.root.stat().st_uid, -1)
    state.new_catalogue_marker.unlink(missing_ok=True)


def reserve_space(state: StateFolder) -> None:
    """Let an erasure write the catalogue even on a full disk."""
    ensure_reserve(state.root, RESERVE_BYTES * (2 + state.catalogue.stat().st_size // RESERVE_BYTES))


@contextmanager
def editing_catalogue(state: StateFolder) -> Iterator[Catalogue]:
    """Yield the catalogue for one transaction, and write it if the block changes it."""
    state.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked_catalogue(state):
        catalogue = read_catalogue(state)
        before = catalogue.copy()
        yield catalogue
        # The loss of entries must be stored before the ledger has grown again.
        if catalogue != before or _has_lost_entries(state, catalogue) or _has_unsaved_settings(state, catalogue):
            write_catalogue(state, catalogue)
            reserve_space(state)


def forgotten_erasures(state: StateFolder, catalogue: Catalogue) -> list[ErasureRequest]:
    return [request for request in read_erasures(state.ledger) if request.name not in catalogue.history.erasures]


def require_exclusions(state: StateFolder, catalogue: Catalogue) -> None:
    """Raise ErasureForgotten unless the catalogue has the patients of every erasure."""
    for request in forgotten_erasures(state, catalogue):
        raise ErasureForgotten(
            f"no image is used, as the agent does not know the patients of {request} of {request.requested[:10]}",
            remedy=f"restore a newer {state.catalogue.name}; or look them up in your files, and give all their IDs "
            f"to `datavector patient erase --repeat {request.name}`",
        )


def record_lost_uploads(state: StateFolder) -> None:
    with suppress(CatalogueLost), editing_catalogue(state) as catalogue:
        catalogue.add_gap(Gap.LOST_UPLOADS)
