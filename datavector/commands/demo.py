"""`datavector demo`: the command line of `datavector.apps.demo`."""

import signal
from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import START_PANEL, DeviceOption, OutputOption, app
from datavector.commands.table_options import EncodingOption, IgnoreColumnOption, IgnoreSheetOption, table_options
from datavector.errors import DataVectorError
from datavector.utils.choices import STORED_PIXEL_TYPES, PixelTypeChoice
from datavector.utils.paths import glob


@app.command(rich_help_panel=START_PANEL)
def demo(
    output: OutputOption = Path("demo-out"),
    data: Annotated[
        Path | None, typer.Option(help="Folder with a manifest.csv of your own images. Default: synthetic images.")
    ] = None,
    split_column: Annotated[
        str, typer.Option("--hospital-column", help="Column that names the hospital of an image.")
    ] = "hospital",
    reference_value: Annotated[
        str, typer.Option(help="Value of that column for the aggregator's images. Default: rows without a value.")
    ] = "",
    encoding: EncodingOption = None,
    ignore_column: IgnoreColumnOption = None,
    ignore_sheet: IgnoreSheetOption = None,
    pixel_type: Annotated[
        PixelTypeChoice, typer.Option(help="Kind of pixel values. Raw ones are windowed to percentiles 1 and 99.")
    ] = "rgb",
    hospitals: Annotated[int, typer.Option(min=2, max=26, help="Maximum number of hospitals.")] = 4,
    images: Annotated[int, typer.Option(min=8, help="Maximum number of training images per hospital.")] = 100,
    epochs: Annotated[int, typer.Option(min=1, help="Epochs of each hospital's trainings.")] = 3,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the images and of training.")] = 0,
    architecture: Annotated[
        str, typer.Option(help="Pretrained network, as in `datavector base create`. Default: dinov2_small.")
    ] = "",
    weights: Annotated[str, typer.Option(help="Its weights, as in `datavector base create`.")] = "",
    method: Annotated[str, typer.Option(help="Merge method; auto is the base model's. With sum, no noise.")] = "auto",
    withdrawal: Annotated[
        bool, typer.Option("--withdrawal", help="Also show a hospital withdrawing its data vector.")
    ] = False,
    device: DeviceOption = None,
) -> None:
    """Run an aggregator and several hospitals on this machine, from synthetic images to a released model."""
    from datavector.apps.demo.options import DemoOptions, validate
    from datavector.apps.demo.processes import start_fork_server

    options = DemoOptions(
        output=output,
        data=data,
        split_column=split_column,
        reference_value=reference_value,
        values=STORED_PIXEL_TYPES[pixel_type],
        hospitals=hospitals,
        images=images,
        epochs=epochs,
        seed=seed,
        architecture=architecture,
        weights=weights or None,
        method=method,
        withdrawal=withdrawal,
        device=device or "auto",
        table=table_options(encoding, ignore_column, ignore_sheet),
    )
    user_images = validate(options)
    start_fork_server()
    from datavector.apps.demo.story import run_demo  # torch takes seconds to import

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, it then stops all child processes
    try:
        run_demo(options, user_images)
    except DataVectorError, OSError:
        if any(glob(output, "*")):
            typer.echo(f"The demo does not resume: remove {output} before you run it again.", err=True)
        raise
