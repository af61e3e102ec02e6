"""`datavector demo`: the command line of `datavector.demo`."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import ANYWHERE_PANEL, OutputOption, PixelValues, app


def _warn_about_controls(requested: bool) -> None:
    if requested:
        typer.echo("--with-controls is ignored: `datavector simulate` computes the controls", err=True)


@app.command(rich_help_panel=ANYWHERE_PANEL)
def demo(
    output: OutputOption = Path("demo-out"),
    data: Annotated[Path | None, typer.Option(help="Folder with a manifest.csv. Default: images are drawn.")] = None,
    split_column: Annotated[str, typer.Option(help="Column that names the hospital of an image.")] = "hospital",
    site: Annotated[
        str,
        typer.Option(help="Value of that column for the aggregation site's images. Default: those without a value."),
    ] = "",
    values: Annotated[
        PixelValues, typer.Option(help="What a pixel is. Measured values are seen through percentiles 1 and 99.")
    ] = "colour",
    hospitals: Annotated[int, typer.Option(min=2, max=26, help="At most so many hospitals take part.")] = 4,
    images: Annotated[int, typer.Option(min=8, help="At most so many images of each hospital are used.")] = 100,
    epochs: Annotated[int, typer.Option(min=1, help="Epochs of each training.")] = 5,
    seed: Annotated[int, typer.Option(min=0, help="Seed of everything.")] = 0,
    architecture: Annotated[
        str, typer.Option(help="Network to start from, as in `datavector base create`. Default: dinov2_small.")
    ] = "",
    method: Annotated[str, typer.Option(help="Merge method of the policy.")] = "auto",
    _: Annotated[  # accepted for scripts that were written for older versions
        bool, typer.Option("--with-controls", hidden=True, is_eager=True, callback=_warn_about_controls)
    ] = False,
) -> None:
    """Runs an aggregation site and several hospitals on this machine, from images to merged ONNX models."""
    from datavector.demo.options import DemoOptions, check

    options = DemoOptions(
        output=output,
        data=data,
        split_column=split_column,
        site=site,
        values=values,
        hospitals=hospitals,
        images=images,
        epochs=epochs,
        seed=seed,
        architecture=architecture,
        method=method,
    )
    given = check(options)
    from datavector.demo.story import run_demo  # torch takes seconds to import

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, it then ends all processes of the demo
    run_demo(options, given)
