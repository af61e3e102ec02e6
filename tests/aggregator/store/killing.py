"""`python -m tests.aggregator.store.killing STORE FOLDER` migrates copies of a store, and kills each at another write.

FOLDER/N is killed just before its write number N. The last copy is the first that was migrated to the end.
"""

import itertools
import os
import shutil
import signal
import sqlite3
import sys
from pathlib import Path
from typing import Any

from aggregator.store.files import Store
from aggregator.store.migrations import migrate

WRITING_EVENTS = ("os.chmod", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "tempfile.mkstemp")


def migrate_until_killed(root: Path, fatal_write: int) -> None:
    writes = itertools.count()
    connect = sqlite3.connect

    def count_write(_: object = None) -> None:
        if next(writes) == fatal_write:
            os.kill(os.getpid(), signal.SIGKILL)

    def traced_connect(*arguments: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*arguments)
        connection.set_trace_callback(count_write)
        return connection

    store = Store(root)
    sqlite3.connect = traced_connect  # type: ignore[assignment]
    sys.addaudithook(lambda event, _: count_write() if event in WRITING_EVENTS else None)
    migrate(store)


def main(source: Path, folder: Path) -> None:
    for fatal_write in itertools.count():
        root = shutil.copytree(source, folder / str(fatal_write), symlinks=True)
        if not (child := os.fork()):
            migrate_until_killed(root, fatal_write)
            os._exit(0)
        exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if exit_code != -signal.SIGKILL:
            sys.exit(exit_code)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
