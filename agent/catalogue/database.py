"""The catalogue as an SQLite database: one table for each type of row, with the fields as columns.

Rows pass through SQLite's JSON functions, so that pydantic can validate a whole table at once.
"""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from functools import cache
from typing import Any, get_type_hints

from pydantic import TypeAdapter

from agent.catalogue.roster import Roster, Sample
from agent.catalogue.tables import (
    Alias,
    Catalogue,
    Clue,
    Exclusion,
    History,
    Image,
    Objection,
    Role,
    Selection,
    Use,
    Work,
)

SCALARS = (str, str | None, int, bool, Role, Use)  # other columns hold JSON
DAMAGE = (sqlite3.Error, ValueError, MemoryError)  # `deserialize` raises the last for an empty file


def serialize(catalogue: Catalogue) -> bytes:
    tables: dict[type, Iterable[object]] = {
        History: [catalogue.history],
        Roster: [catalogue.roster._replace(samples=(), data=catalogue.redact(catalogue.roster.data))],
        Sample: catalogue.roster.samples,
        Image: catalogue.images,
        Alias: catalogue.aliases.values(),
        Exclusion: catalogue.exclusions,
        Objection: catalogue.objections,
        Selection: catalogue.selections,
        Work: catalogue.works,
        Clue: catalogue.clues.values(),
    }
    with closing(sqlite3.connect(":memory:", autocommit=True)) as database:
        for row_type, rows in tables.items():
            table = row_type.__name__.lower()
            names = [f'"{name}"' for name in get_type_hints(row_type)]
            values = ", ".join(f"json_extract(value, '$[{position}]')" for position in range(len(names)))
            database.execute(f"CREATE TABLE {table} (number INTEGER PRIMARY KEY, {', '.join(names)})")
            content = _adapter(row_type).dump_json([*rows]).decode()
            database.execute(f"INSERT INTO {table} SELECT key, {values} FROM json_each(?)", [content])  # noqa: S608
        return database.serialize()


def deserialize(content: bytes) -> Catalogue:
    """Raise one of DAMAGE unless `content` is a whole catalogue."""
    with closing(sqlite3.connect(":memory:")) as database:
        database.deserialize(content)
        (history,) = _read_table(database, History)
        (roster,) = _read_table(database, Roster)
        return Catalogue(
            history,
            roster._replace(samples=tuple(_read_table(database, Sample))),
            _read_table(database, Image),
            {alias.id: alias for alias in _read_table(database, Alias)},
            _read_table(database, Exclusion),
            _read_table(database, Objection),
            _read_table(database, Selection),
            _read_table(database, Work),
            {clue.digest: clue for clue in _read_table(database, Clue)},
        )


def _read_table[Row](database: sqlite3.Connection, row_type: type[Row]) -> list[Row]:
    types = get_type_hints(row_type)
    columns = ", ".join(f"[{name}]" if types[name] in SCALARS else f"json([{name}])" for name in types)
    rows = f"SELECT json_array({columns}) FROM {row_type.__name__} ORDER BY number"  # noqa: S608
    content = ",".join(row for (row,) in database.execute(rows))
    return _adapter(row_type).validate_json(f"[{content}]")  # type: ignore[arg-type]


@cache
def _adapter(row_type: type) -> TypeAdapter[list[Any]]:
    return TypeAdapter(list[row_type])  # type: ignore[valid-type]
