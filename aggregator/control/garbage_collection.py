"""Files in the store that no object names: marked when first seen, erased after a grace period.

Such files are left when somebody deletes an object by hand, or when a process is killed after it wrote a file and
before it made the object. The mark is a file, so a restart does not begin the period anew. If the object comes back,
the mark is removed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from datetime import datetime, timedelta
from functools import partial

from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store


def collect_garbage(
    store: Store, vectors: Iterable[DataVector], versions: Collection[ModelVersion], grace: timedelta, now: datetime
) -> list[str]:
    """Marks files without an object, and erases those that have been marked for longer than `grace`.

    Returns:
        The marks of what was erased.
    """
    known = {version.name for version in versions}
    # Two kinds of vectors do not keep their files. An erased file may have come back. And if a vector's start is gone,
    # nobody knows any more what the vector holds of other hospitals.
    kept = {each.file for each in vectors if not each.status.erased_at and each.spec.start in (None, *known)}
    named = kept | store.coming()
    bodies = {version.spec.body for version in versions}
    erase: dict[str, Callable[[], None]] = {
        **{f"blob.{'.'.join(file)}": partial(store.erase_blob, *file) for file in store.blobs() - named},
        **{f"version.{name}": partial(store.erase_version, name) for name in store.versions() - known},
        **{f"visits.{body}": partial(store.erase_visits, body) for body in store.visited() - bodies},
    }
    overdue = store.mark_orphans(erase, now - grace)
    for mark in overdue:
        erase[mark]()
        store.unmark_orphan(mark)
    return overdue
