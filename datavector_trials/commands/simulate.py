"""`datavector simulate`: the command line of `datavector.simulate`."""

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer

from datavector.commands.groups import (
    START_PANEL,
    BlankOption,
    DeviceOption,
    ImagesPerCaseOption,
    ModelArgOption,
    PercentilesOption,
    PredictionsOption,
    SetOption,
    TaskOption,
    UncertainOption,
    WindowOption,
    app,
    parse_model_args,
    parse_settings,
)
from datavector.commands.recipe_options import (
    AugmentOption,
    EpochsOption,
    LearningRateOption,
    MinStepsOption,
    NoiseOption,
    recipe_options,
)
from datavector.commands.table_options import EncodingOption, IgnoreColumnOption, IgnoreSheetOption, table_settings
from datavector.utils.choices import FlipChoice, PixelTypeChoice, ResizeChoice

IMAGES = "Images"
FEDERATION = "Training and merging"
BASE_MODEL = "Base model, as in `base create`"


def _option(panel: str, text: str, **options: Any) -> Any:
    return typer.Option(help=text, rich_help_panel=panel, show_default=False, **options)


@app.command("simulate", rich_help_panel=START_PANEL)
def simulate(
    data: Annotated[
        list[Path], typer.Argument(help="A folder or manifest for each hospital, or a single one for all of them.")
    ],
    test: Annotated[
        Path | None, _option(IMAGES, "Common test set. Default: images marked test, or else 20% of the patients.")
    ] = None,
    hospital_column: Annotated[
        str | None, _option(IMAGES, "Column of a single manifest that names the hospital. Default: hospital.")
    ] = None,
    hospitals: Annotated[
        int | None, _option(IMAGES, "Partition a single data set among this many hospitals.", min=2)
    ] = None,
    dirichlet_alpha: Annotated[
        float | None, _option(IMAGES, "Concentration of that partition; smaller is more unequal. Default: 0.5.")
    ] = None,
    reference_images: Annotated[
        Path | None, _option(IMAGES, "The aggregator's labelled images. Default: a manifest's rows without a hospital.")
    ] = None,
    output: Annotated[Path, typer.Option(help="Folder for the results. The same command resumes in it.")] = Path(
        "simulation"
    ),
    predictions: PredictionsOption = True,
    rows: Annotated[
        str,
        typer.Option(help="Rows of the table; also fedavg. The quickest is alone,merged with --generations 0."),
    ] = "base,alone,sum,merged,fed3r,pooled",
    method: Annotated[str, _option(FEDERATION, "Merge method. Default: the base model's.")] = "auto",
    generations: Annotated[
        int | None, _option(FEDERATION, "How often hospitals retrain from the merged model. Default: 1.", min=0)
    ] = None,
    schedule: Annotated[
        str | None,
        _option(FEDERATION, "Also list every release, with these training and joining times: north=10m,south=2h@7d."),
    ] = None,
    expect_members: Annotated[
        bool,
        typer.Option(
            "--expect-members",
            help="In that schedule, the policy lists all hospitals as expectedMembers.",
            rich_help_panel=FEDERATION,
        ),
    ] = False,
    rounds: Annotated[
        int | None, _option(FEDERATION, "Add the row fedavg, with this many rounds. With --rows fedavg: 10.", min=1)
    ] = None,
    fedavg_learning_rate: Annotated[
        float | None, _option(FEDERATION, "Add the row fedavg, with this learning rate. Default: the other rows'.")
    ] = None,
    policy: Annotated[str, _option(FEDERATION, "Name of the policy and its versions. Default: simulation.")] = (
        "simulation"
    ),
    seed: Annotated[
        int | None, _option(FEDERATION, "Seed of the partition, the training and the noise. Default: 0.", min=0)
    ] = None,
    seeds: Annotated[
        int, _option(FEDERATION, "Repeat the trainings with this many seeds, on one split. Default: 1.", min=1)
    ] = 1,
    config: Annotated[
        Path | None, _option(FEDERATION, "An agent's TOML file; its data, training, evaluation and privacy apply.")
    ] = None,
    settings: SetOption = None,
    device: DeviceOption = None,
    base: Annotated[Path | None, _option(BASE_MODEL, "An existing base model, instead of the options below.")] = None,
    architecture: Annotated[str | None, _option(BASE_MODEL, "Network. Default: dinov2_small.")] = None,
    weights: Annotated[
        str | None, _option(BASE_MODEL, "Pretrained weights: a file, folder or repository on huggingface.co.")
    ] = None,
    model_arg: ModelArgOption = None,
    size: Annotated[
        int | None, _option(BASE_MODEL, "Side of the square input, in pixels. DINOv2: 224, or give 126 for CPUs.")
    ] = None,
    epochs: EpochsOption = None,
    learning_rate: LearningRateOption = None,
    min_steps: MinStepsOption = None,
    augment: AugmentOption = "",
    noise: NoiseOption = None,
    flip: Annotated[FlipChoice | None, _option(BASE_MODEL, "Flips that keep the label. Default: none.")] = None,
    resize_mode: Annotated[
        ResizeChoice | None, _option(BASE_MODEL, "How an image becomes square. Default: pad.")
    ] = None,
    pixel_type: Annotated[PixelTypeChoice | None, _option(BASE_MODEL, "Kind of pixel values. Default: rgb.")] = None,
    window: WindowOption = None,
    percentiles: PercentilesOption = None,
    task: TaskOption = "multiclass",
    images_per_case: ImagesPerCaseOption = 1,
    uncertain: UncertainOption = "",
    blank: BlankOption = "",
    encoding: EncodingOption = None,
    ignore_column: IgnoreColumnOption = None,
    ignore_sheet: IgnoreSheetOption = None,
) -> None:
    """Try federated learning on your images, in one process: print the merged model beside its baselines."""
    from datavector.inference.standalone_onnx import EXPORT_FILE
    from datavector_trials.simulation.api import simulate as run_simulation

    shortcuts = {"training.device": device, "data.uncertain": uncertain, "data.blank": blank}
    shortcuts |= table_settings(encoding, ignore_column, ignore_sheet)
    result = run_simulation(
        data,
        test=test,
        output=output,
        predictions=predictions,
        hospital_column=hospital_column,
        hospitals=hospitals,
        dirichlet_alpha=dirichlet_alpha,
        reference_images=reference_images,
        rows=rows,
        method=method,
        generations=generations,
        schedule=schedule,
        expect_members=expect_members,
        rounds=rounds,
        fedavg_learning_rate=fedavg_learning_rate,
        policy=policy,
        seed=seed,
        seeds=seeds,
        config=config,
        settings={name: value for name, value in shortcuts.items() if value} | parse_settings(settings),
        base=base,
        task=task,
        images_per_case=images_per_case,
        flip=flip,
        resize_mode=resize_mode,
        pixel_type=pixel_type,
        architecture=architecture,
        weights=weights,
        size=size,
        window=window,
        percentiles=percentiles,
        model_args=parse_model_args(model_arg) or None,
        **recipe_options(epochs, learning_rate, min_steps, augment, noise),
    )
    curves = "; the curves in training.csv and training.png" if result.curves else ""
    typer.echo(f"\nSaved in {output}: results.txt (all tables), results.json and results.png{curves}")
    if result.release is not None:
        release = shlex.quote(str(result.release))
        typer.echo(f"Use the merged model: datavector predict --format table --unsigned {release} IMAGE")
        typer.echo(f"The same model for your own program, as one ONNX file: {output / EXPORT_FILE}")
    typer.echo(f"\n{result.summary()}")
