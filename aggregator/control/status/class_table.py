"""The table of hospitals by class in `datavector status`. It belongs in no release, web page or policy status."""

from collections.abc import Collection, Iterable, Iterator

from rich.table import Column, Table
from rich.text import Text

from aggregator.resources.vector import DataVector
from datavector.artifacts.base_model import BaseModelFolder

HOSPITALS_PER_TABLE = 6  # more would not fit a terminal


def class_tables(vectors: Collection[DataVector], bases: Iterable[BaseModelFolder]) -> Iterator[Table | Text]:
    """Yield, for each base model, a heading and the class counts of each hospital's newest vector with consent."""
    for base in bases:
        counts = {
            vector.spec.hospital: vector.spec.class_counts
            for vector in sorted(vectors, key=lambda vector: vector.spec.sequence)
            if vector.has_consent and vector.spec.base_model_ref == base.digest
        }
        if not any(counts.values()):
            continue
        yield Text(f"Training {base.classes.unit}s by class, for the base model {base.name} (-: none, or suppressed)")
        hospitals = sorted(counts)
        for start in range(0, len(hospitals), HOSPITALS_PER_TABLE):
            names = hospitals[start : start + HOSPITALS_PER_TABLE]
            columns = (Column(name, justify="right", overflow="fold") for name in names)
            table = Table(Column("class", overflow="fold"), *columns)
            for index, label in enumerate(base.classes):
                table.add_row(Text(label), *(_format_cell(counts[name], index) for name in names))
            yield table


def _format_cell(counts: tuple[int, ...], index: int) -> str:
    if index >= len(counts):  # older agents sent no class counts
        return "unknown"
    return f"{counts[index]:,}" if counts[index] else "-"
