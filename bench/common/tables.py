"""Print a benchmark's table."""

from collections.abc import Iterable, Mapping, Sequence

from datavector_trials.simulation.report.text_table import align_columns


def print_table(heading: str, titles: Iterable[str], cells_by_row: Mapping[str, Sequence[str]]) -> None:
    print("", format_table(heading, titles, cells_by_row), sep="\n", flush=True)


def format_table(heading: str, titles: Iterable[str], cells_by_row: Mapping[str, Sequence[str]]) -> str:
    header, *lines = align_columns([["Model", *titles], *([row, *cells] for row, cells in cells_by_row.items())])
    return "\n".join([heading, header.replace("Model", "     ", 1), *lines])


def format_columns(heading: str, columns: Mapping[str, Mapping[str, str]]) -> str:
    """Format a table that is given by columns, which all have the same rows."""
    names = next(iter(columns.values()))
    return format_table(heading, columns, {name: [column[name] for column in columns.values()] for name in names})
