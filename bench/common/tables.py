"""Print a benchmark's table."""

from collections.abc import Iterable, Mapping, Sequence

from datavector.apps.simulation.report.tables import align_columns


def print_table(heading: str, titles: Iterable[str], cells_by_row: Mapping[str, Sequence[str]]) -> None:
    header, *lines = align_columns([["Model", *titles], *([row, *cells] for row, cells in cells_by_row.items())])
    print("", heading, header.replace("Model", "     ", 1), *lines, sep="\n", flush=True)
