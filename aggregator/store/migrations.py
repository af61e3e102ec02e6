"""Upgrades the store and the resources of an older DataVector. Upgrades go one way: the older one then refuses them.

`migrate` is run by the store's owner, which holds its lock: the standalone aggregator, or in a cluster the receiver.
The operator waits meanwhile, and so starts no Job. A restored store is migrated like any other, at the owner's start.
Every step can be repeated, and the marker is raised last, so the next start completes a migration that was killed.

Kubernetes objects are not rewritten. The operator parses each with `decode`, as `migrate` does with the files.

Tests: tests/aggregator/store/test_migrations.py, tests/aggregator/resources/test_legacy_resources.py.
"""

import json
import logging
import shutil
from contextlib import closing, suppress
from pathlib import Path

from aggregator.resources.common import Resource, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.stored import decode
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.backup_layout import REGISTRY_FILE
from aggregator.store.earlier_withdrawals import name_earlier_withdrawals
from aggregator.store.files import OBSOLETE_FOLDERS, Store
from aggregator.store.inbox import VIEW_FILE, Inbox, View, Withdrawal
from datavector.errors import TryAgain, UsageError
from datavector.utils.disk_reserve import release_reserve_if_full
from datavector.utils.fs import fsync, write_json
from datavector.utils.paths import glob, is_file
from datavector.wire.causes import Cause

logger = logging.getLogger(__name__)


KINDS: dict[str, type[Resource]] = {kind.kind_name: kind for kind in (MergePolicy, DataVector, ModelVersion)}


def migrate(store: Store) -> None:
    """Bring a store to the current format, if it has an older one. The caller holds the store's lock."""
    if store.is_migrated():
        return
    release_reserve_if_full(store.root)
    _migrate_registry(store.root / REGISTRY_FILE)
    _migrate_view(store.root)
    _migrate_queued_vectors(store.root)
    _migrate_guests(store.root)
    name_earlier_withdrawals(store)
    _delete_obsolete_files(store.root)
    store.mark_migrated()
    logger.info("%s is migrated to the current format; an older DataVector now rejects it", store.root)


def _migrate_guests(root: Path) -> None:
    """Record that former guests decline all work, so that no step waits for one that has not connected since."""
    refusals = dict.fromkeys(("trainingRefusal", "evaluationRefusal"), Cause.NOT_REJOINED.value)
    for path in glob(root, "agents/*.json"):
        with suppress(ValueError, KeyError, TypeError, AttributeError):  # a damaged file fills again as agents poll
            content = json.loads(path.read_bytes())
            for agent in content["hospitals"].values():
                if agent.pop("isGuest", False):
                    agent.update(refusals)
            write_json(path, content, mode=0o600)


def _delete_obsolete_files(root: Path) -> None:
    """Delete feature statistics and guests' sums. Versions still list their senders, so withdrawals revoke those."""
    for folder in [path for pattern in OBSOLETE_FOLDERS for path in glob(root, pattern)]:
        shutil.rmtree(folder)
        fsync(folder.parent)
    for marker in glob(root, "released/*.screening"):
        marker.unlink()


def _migrate_registry(path: Path) -> None:
    """Rewrite the resources of a standalone aggregator, in one transaction."""
    if not is_file(path):
        return
    import sqlite3  # a cluster's receiver does without it

    try:
        with closing(sqlite3.connect(path)) as connection, connection:
            if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'objects'").fetchone():
                return
            for row, kind, body in connection.execute("SELECT rowid, kind, body FROM objects").fetchall():
                resource = _parse_json(KINDS[kind], body, path)
                connection.execute("UPDATE objects SET body = ? WHERE rowid = ?", (json.dumps(resource.dump()), row))
    except sqlite3.OperationalError as error:
        raise TryAgain(f"{path} cannot be migrated ({error})", remedy="check its disk and its permissions") from error
    except sqlite3.DatabaseError:  # it is damaged, and the aggregator recovers it from the view
        return


def _migrate_view(root: Path) -> None:
    try:
        stored = json.loads((root / VIEW_FILE).read_bytes())
        view = View(
            policies=tuple(decode(MergePolicy, content) for content in stored["policies"]),
            vectors=tuple(decode(DataVector, content) for content in stored["vectors"]),
            versions=tuple(decode(ModelVersion, content) for content in stored["versions"]),
        )
    except FileNotFoundError, KeyError, TypeError, ValueError:  # the reconciler writes it from the registry
        return
    view.write(root)


def _migrate_queued_vectors(root: Path) -> None:
    """Rewrite the inbox, and import `outbox/`, where the first release queued vectors and withdrawals."""
    inbox = Inbox(root)
    for path in glob(root, "inbox/*.json"):
        with suppress(UsageError):  # the receiver reports a damaged one
            inbox.add(_parse_json(DataVector, path.read_bytes(), path))
    for path in sorted(glob(root, "outbox/*.json")):
        vector = _parse_json(DataVector, path.read_bytes(), path)  # a damaged one may be a withdrawal
        if vector.has_consent:
            inbox.add(vector)
        else:
            inbox.withdraw(Withdrawal.from_vector(vector, utc_now()))
        path.unlink()


def _parse_json[ResourceT: Resource](kind: type[ResourceT], text: str | bytes, source: Path) -> ResourceT:
    try:
        return decode(kind, json.loads(text))
    except ValueError as error:
        raise UsageError(
            f"a {kind.kind_name} in {source} cannot be migrated ({error})", remedy="restore that file from a backup"
        ) from error
