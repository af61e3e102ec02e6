"""Output of `datavector merge`: the merge itself, the list of methods, and the cosine similarities of vectors."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from rich.markup import escape
from rich.table import Table

from datavector.errors import ConfigError
from datavector.merge import get_method, method_names
from datavector.merge.checkpoints import checkpoint_gram_matrix, merge_checkpoints
from datavector.merge.vector_set import DoubleArray, cosine_matrix
from datavector.utils.console import print_line, progress, wide_console
from datavector.utils.extras import requires_extra

MAX_ANNOTATED_VECTORS = 20  # a larger heatmap has no room for numbers


def run_merge(
    base: Path, models: Sequence[Path], method: str, assignments: Sequence[str], output: Path, samples: Sequence[int]
) -> None:
    """Merge with a progress bar, and print the result. `assignments` are the values of `--param`."""
    parameters = parse_parameters(assignments)
    with progress(f"merging {len(models)} models") as on_progress:
        result = merge_checkpoints(
            base, models, output, method=method, parameters=parameters, samples=samples, progress=on_progress
        )
    print_line(f"{output}: {result.method} of {len(models)} models, {output.stat().st_size:,} bytes")
    for note in result.notes:
        print_line(note)


def parse_parameters(assignments: Sequence[str]) -> dict[str, float]:
    """Parse assignments such as `density=0.2`."""
    parameters = {}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        try:
            parameters[name.strip()] = float(value)
        except ValueError:
            raise ConfigError(
                f"--param {assignment} is not name=number", remedy="for example: --param density=0.2"
            ) from None
    return parameters


def print_methods() -> None:
    """Print every merge method with its default parameters and its summary."""
    table = Table("method", "parameters", "description")
    for name in method_names():
        method = get_method(name)
        defaults = ", ".join(f"{parameter}={value:g}" for parameter, value in method.parameters.items())
        table.add_row(name, defaults, method.summary)
    wide_console().print(table)


def print_similarities(base: Path, models: Sequence[Path], heatmap: Path | None = None) -> None:
    """Print the norms and cosine similarities of the models' vectors, and plot them to the file `heatmap` if given."""
    gram = checkpoint_gram_matrix(base, models)
    norms = np.sqrt(np.diag(gram))
    similarities = cosine_matrix(gram)
    names = _display_names(models)
    numbers = [str(index + 1) for index in range(len(names))]
    table = Table("vector", "norm", *numbers, title="Cosine similarity")
    for number, name, norm, row in zip(numbers, names, norms, similarities, strict=True):
        table.add_row(f"{number} {escape(name)}", f"{norm:.4g}", *(f"{cosine:.3f}" for cosine in row))
    wide_console().print(table)
    if heatmap is not None:
        _plot_heatmap(names, norms, similarities, heatmap)
        print_line(f"picture: {heatmap}")


def _display_names(paths: Sequence[Path]) -> list[str]:
    """Return the file names if they are unique, and otherwise the paths."""
    names = [path.name for path in paths]
    return names if len(set(names)) == len(names) else [str(path) for path in paths]


def _plot_heatmap(names: Sequence[str], norms: DoubleArray, similarities: DoubleArray, path: Path) -> None:
    with requires_extra("demo", "--plot needs matplotlib"):
        import matplotlib as mpl
    mpl.use("agg")
    from matplotlib import pyplot as plt

    side_inches = 1.8 + 0.45 * len(names)
    figure, axes = plt.subplots(figsize=(side_inches + 1, side_inches), layout="constrained")
    image = axes.imshow(similarities, vmin=-1, vmax=1, cmap="RdBu")
    labels = [f"{name} ({norm:.3g})" for name, norm in zip(names, norms, strict=True)]
    axes.set(title="Cosine similarity (norms in brackets)")
    axes.set_yticks(range(len(names)), labels)
    axes.set_xticks(range(len(names)), [str(index + 1) for index in range(len(names))])
    if len(names) <= MAX_ANNOTATED_VECTORS:
        for (row, column), cosine in np.ndenumerate(similarities):
            colour = "white" if abs(cosine) > 0.6 else "black"
            axes.text(column, row, f"{cosine:.2f}", ha="center", va="center", fontsize=8, color=colour)
    figure.colorbar(image)
    figure.savefig(path, dpi=110)
    plt.close(figure)
