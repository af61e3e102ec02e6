"""`datavector demo`: the command line of `datavector_trials.demo`."""

import signal
from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import START_PANEL, DeviceOption, OutputOption, app
from datavector.errors import DataVectorError
from datavector.utils.paths import glob

MIN_IMAGES = 15  # a hospital has three classes, and trains only on those with five patients


@app.command("demo", rich_help_panel=START_PANEL)
def demo(
    output: OutputOption = Path("demo-out"),
    hospitals: Annotated[int, typer.Option(min=2, max=26, help="Number of hospitals.")] = 4,
    images: Annotated[int, typer.Option(min=MIN_IMAGES, help="Number of training images per hospital.")] = 100,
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
    from datavector_trials.demo.options import DemoOptions, validate
    from datavector_trials.demo.processes import start_fork_server

    options = DemoOptions(
        output=output,
        hospitals=hospitals,
        images=images,
        epochs=epochs,
        seed=seed,
        architecture=architecture,
        weights=weights or None,
        method=method,
        withdrawal=withdrawal,
        device=device or "auto",
    )
    validate(options)
    start_fork_server()
    from datavector_trials.demo.story import run_demo  # torch takes seconds to import

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, it then stops all child processes
    try:
        run_demo(options)
    except DataVectorError, OSError:
        if any(glob(output, "*")):
            typer.echo(f"The demo does not resume: remove {output} before you run it again.", err=True)
        raise
