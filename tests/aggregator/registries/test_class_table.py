"""`datavector status` shows hospitals by class, whichever registry holds the vectors."""

import re
from contextlib import closing
from dataclasses import replace

import pytest
from rich.console import Console

from aggregator.control.status.class_table import class_tables
from aggregator.embedded.main import open_registry
from aggregator.embedded.status import print_status
from aggregator.store.files import RESTORED_MARKER, Store
from aggregator.store.inbox import VIEW_FILE, View
from datavector.errors import UsageError
from datavector.labels import Classes
from tests.aggregator.registries.backends import KUBERNETES, SqliteBackend
from tests.aggregator.samples import BASE, vector

NAMED_BASE = replace(BASE, classes=Classes(("benign", "[/grade 2]")))


def class_rows(printed: str) -> list[list[str]]:
    lines = printed.partition(" by class")[2].splitlines()
    return [[cell.strip() for cell in re.split("[│┃]", line)[1:-1]] for line in lines if line.startswith(("│", "┃"))]


def rows_for(*vectors) -> list[list[str]]:
    console = Console(width=80, force_terminal=False)
    with console.capture() as capture:
        console.print(*class_tables(vectors, [NAMED_BASE]))
    return class_rows(capture.get())


@pytest.mark.parametrize("backend", ["sqlite", KUBERNETES], indirect=True)
def test_status_shows_counts_until_the_hospital_withdraws(backend, start_aggregator, capsys):
    aggregator = start_aggregator(backend)
    aggregator.upload("north", class_counts=(10, 0))
    aggregator.upload("south", class_counts=(4, 6))
    aggregator.settle()
    if isinstance(backend, SqliteBackend):  # the backend keeps its own file outside the store
        with closing(open_registry(aggregator.root)) as registry:
            registry.set_policies([aggregator.policy])
    first, second = aggregator.base.classes
    print_status(aggregator.root)
    assert class_rows(capsys.readouterr().out) == [["class", "north", "south"], [first, "10", "4"], [second, "-", "6"]]

    aggregator.withdraw("north")  # the reconciler has not seen it yet
    print_status(aggregator.root)
    assert class_rows(capsys.readouterr().out) == [["class", "south"], [first, "4"], [second, "6"]]


def test_table_has_the_newest_vector_of_the_base_model():
    other_base = vector("north", 3, base="sha256:" + "c" * 64)
    rows = rows_for(vector("north", 2, images=41), vector("north", 1), other_base)
    assert rows == [["class", "north"], ["benign", "20"], ["[/grade 2]", "21"]]


def test_counts_of_an_old_agent_are_unknown():
    old = vector("south")
    old = old.model_copy(update={"spec": old.spec.model_copy(update={"class_counts": ()})})
    assert rows_for(vector("north"), old)[1] == ["benign", "50", "unknown"]


def test_many_hospitals_are_spread_over_several_tables():
    names = [f"site-{number:02}" for number in range(20)]
    headers = [row[1:] for row in rows_for(*map(vector, names)) if row[0] == "class"]
    assert [name for header in headers for name in header] == names


def test_status_refuses_a_damaged_or_just_restored_view(tmp_path):
    root = Store(tmp_path / "store").root
    (root / VIEW_FILE).write_text("{")
    with pytest.raises(UsageError, match="cannot be read"):
        print_status(root)
    View().write(root)
    (root / RESTORED_MARKER).touch()
    with pytest.raises(UsageError, match="holds no registry"):
        print_status(root)
