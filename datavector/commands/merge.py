"""`datavector merge`: merges models, lists the methods, and shows how similar vectors are."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from rich.table import Table

from datavector.artifacts.base_model import DESCRIPTION, BaseModel, Recipe
from datavector.errors import ConfigError, needs_extra
from datavector.merge import find, method_names
from datavector.merge.checkpoints import merge_files
from datavector.merge.vector_set import DoubleArray, cosines
from datavector.utils.console import print_line, progress, wide_console


def merge_command(
    base: Path, models: Sequence[Path], method: str, parameters: Sequence[str], output: Path, samples: Sequence[int]
) -> None:
    """Merges with a progress bar, then says what was written."""
    with progress(f"merging {len(models)} models") as show:
        statistics = merge_files(
            base, models, method, parse_parameters(parameters), output, samples=samples, progress=show
        )
    print_line(f"{output}: {method} of {len(models)} models, {output.stat().st_size:,} bytes")
    if statistics:
        print_line("its BatchNorm statistics are the base's: measure them again on your data before use")


def usual_method(base: Path) -> str:
    """The merge method that a base model names. Checkpoints name none, and get the default of base models."""
    return (BaseModel.describe(base).recipe if (base / DESCRIPTION).is_file() else Recipe()).method


def parse_parameters(texts: Sequence[str]) -> dict[str, float]:
    """The numbers of texts such as `density=0.2`, by name."""
    parameters = {}
    for text in texts:
        name, _, value = text.partition("=")
        try:
            parameters[name.strip()] = float(value)
        except ValueError:
            raise ConfigError(f"--param {text} is not name=number", remedy="such as --param density=0.2") from None
    return parameters


def show_methods() -> None:
    """Prints every method with its parameters' defaults and its paper."""
    table = Table("method", "parameters", "what it does")
    for name in method_names():
        found = find(name)
        table.add_row(name, ", ".join(f"{key}={value:g}" for key, value in found.parameters.items()), found.summary)
    wide_console().print(table)


def show_similarity(names: Sequence[str], gram: DoubleArray, picture: Path | None = None) -> None:
    """Prints the table, and draws the picture to the file `picture`, if one is given.

    Args:
        gram: the inner products of the vectors, shape (vectors, vectors).
    """
    norms, shares = np.sqrt(np.diag(gram)), cosines(gram)
    table = Table("vector", "norm", *(str(number + 1) for number in range(len(names))), title="Cosines of the vectors")
    for number, name in enumerate(names):
        row = [f"{cosine:.3f}" for cosine in shares[number]]
        table.add_row(f"{number + 1} {name}", f"{norms[number]:.4g}", *row)
    console = wide_console()
    console.print(table)
    if picture is not None:
        _draw(names, norms, shares, picture)
        console.print(f"picture: {picture}")


def _draw(names: Sequence[str], norms: DoubleArray, shares: DoubleArray, path: Path) -> None:
    with needs_extra("demo", "the picture needs matplotlib"):
        import matplotlib as mpl
    mpl.use("agg")
    from matplotlib import pyplot as plt

    side = 1.8 + 0.45 * len(names)
    figure, axes = plt.subplots(figsize=(side + 1, side), layout="constrained")
    image = axes.imshow(shares, vmin=-1, vmax=1, cmap="RdBu")
    labels = [f"{name} ({norm:.3g})" for name, norm in zip(names, norms, strict=True)]
    axes.set(title="Cosines (norms in brackets)")
    axes.set_yticks(range(len(names)), labels)
    axes.set_xticks(range(len(names)), [str(number + 1) for number in range(len(names))])
    if len(names) <= 20:
        for (row, column), cosine in np.ndenumerate(shares):
            colour = "white" if abs(cosine) > 0.6 else "black"
            axes.text(column, row, f"{cosine:.2f}", ha="center", va="center", fontsize=8, color=colour)
    figure.colorbar(image)
    figure.savefig(path, dpi=110)
    plt.close(figure)
