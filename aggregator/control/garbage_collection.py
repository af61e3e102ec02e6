"""Mark-and-sweep collection of orphaned files: files in the store that no resource refers to.

Orphans remain when a resource is deleted by hand, or when a process is killed between writing a file and creating its
resource. An orphan is marked when it is first seen, and deleted after a grace period. The mark is itself a file, so a
restart does not reset the period. If the resource reappears, the mark is removed.

Tests: tests/aggregator/embedded/test_reconciler.py.
"""

from collections.abc import Callable, Collection, Iterable
from datetime import datetime, timedelta
from functools import partial

from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from aggregator.store.fixed_thresholds import threshold_files


def collect_garbage(
    store: Store, vectors: Iterable[DataVector], versions: Collection[ModelVersion], grace: timedelta, now: datetime
) -> list[str]:
    """Mark orphaned files, and delete those that have been marked for longer than `grace`.

    Returns:
        The marks of what was deleted: "blob.<hospital>.<sha256>" for a vector's file, and "version.<name>" or
        "thresholds.<name>" for a version's files.
    """
    version_names = {version.name for version in versions}
    # Two kinds of vectors do not protect their files: a deleted vector, whose file may have reappeared, and a vector
    # that was retrained from a deleted version, because it is unknown which other hospitals' data it depends on.
    vector_files = {
        vector.blob_key
        for vector in vectors
        if not vector.status.erased_at and vector.spec.start in (None, *version_names)
    }
    referenced_blobs = vector_files | store.pending_vectors()

    deleters: dict[str, Callable[[], None]] = {}  # by mark
    for hospital, sha256 in store.blobs() - referenced_blobs:
        deleters[f"blob.{hospital}.{sha256}"] = partial(store.delete_blob, hospital, sha256)
    for name in store.versions() - version_names:
        deleters[f"version.{name}"] = partial(store.delete_version, name)
    for name, path in threshold_files(store.root).items():
        if name not in version_names:
            deleters[f"thresholds.{name}"] = path.unlink

    overdue = store.mark_orphans(deleters, now - grace)
    for mark in overdue:
        deleters[mark]()
        store.unmark_orphan(mark)
    return overdue
