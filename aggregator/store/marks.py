"""The erasure marks that hospitals have sent with their first vectors. `planning.erasures` says what they mean.

    marks/<hospital>.json   written by the receiver

If a file is lost or damaged, its vectors count as ordinary new data, and the hospital still withdraws at its deadline.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Literal

from aggregator.resources.common import FrozenModel
from aggregator.resources.vector import DataVector
from aggregator.store.files import Store
from aggregator.store.updates import read_record, write_record


class _Marks(FrozenModel):
    format: Literal["datavector-marks/1"] = "datavector-marks/1"
    vectors: dict[str, int]


def read_marks(store: Store) -> dict[str, int]:
    """Return, by the name of a marked vector, the last sequence that its hospital will withdraw."""
    return _read_files(store.root.glob("marks/*.json"))


def save_mark(store: Store, vector: DataVector, mark: int, known_names: Collection[str]) -> None:
    """Record the mark of a vector that is being uploaded, and drop its hospital's marks of unknown vectors."""
    path = store.root / "marks" / f"{vector.spec.hospital}.json"
    kept = {name: sequence for name, sequence in _read_files([path]).items() if name in known_names}
    write_record(store, path, _Marks(vectors={**kept, vector.name: mark}))


def _read_files(paths: Iterable[Path]) -> dict[str, int]:
    records = (read_record(path, _Marks) for path in paths)
    return {name: sequence for record in records if record for name, sequence in record.vectors.items()}
