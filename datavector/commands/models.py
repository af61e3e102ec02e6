"""The commands `base create`, `base upgrade`, `base graph` and `merge`.

Tests: tests/datavector/base_creation/test_task_option.py, tests/datavector/merge/test_checkpoints.py.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from datavector.commands.groups import (
    ANYWHERE_PANEL,
    BlankOption,
    DeviceOption,
    ImagesPerCaseOption,
    ModelArgOption,
    OutputOption,
    PercentilesOption,
    TaskOption,
    UncertainOption,
    WindowOption,
    app,
    base_app,
    parse_assignments,
    parse_model_args,
)
from datavector.commands.recipe_options import (
    AugmentOption,
    EpochsOption,
    LearningRateOption,
    MinStepsOption,
    NoiseOption,
    recipe_options,
)
from datavector.commands.table_options import EncodingOption, IgnoreColumnOption, IgnoreSheetOption, table_options
from datavector.errors import UsageError
from datavector.utils.choices import STORED_FLIPS, STORED_PIXEL_TYPES, FlipChoice, PixelTypeChoice, ResizeChoice
from datavector.utils.console import format_count
from datavector.utils.paths import is_file

if TYPE_CHECKING:
    from datavector.artifacts.base_model import BaseModelFolder

OpsetOption = Annotated[int, typer.Option(min=18, max=21, help="ONNX operator set of the releases.")]


@base_app.command("create")
def base_create(
    output: OutputOption,
    architecture: Annotated[
        str,
        typer.Option(
            help="dinov2_small, dinov2_base, dinov2_large, efficientnet_lite0, a torchvision classifier, or timm/NAME "
            "for a model of timm, such as timm/resnet50.a1_in1k.",
        ),
    ] = "dinov2_small",
    images: Annotated[
        Path | None,
        typer.Option(help="Labelled images to fit the head on (the reference set): a folder or a manifest."),
    ] = None,
    classes: Annotated[
        Path | None, typer.Option(help="Text file with one class per line. Default: the classes of --images.")
    ] = None,
    weights: Annotated[
        str | None,
        typer.Option(
            help="Pretrained weights: a safetensors or PyTorch checkpoint (FILE#KEY selects a state dict in it), a "
            "save_pretrained folder, a repository on huggingface.co as owner/name@revision, or random. Default: the "
            "architecture's published weights; torchvision's have no default."
        ),
    ] = None,
    model_arg: ModelArgOption = None,
    licence: Annotated[str, typer.Option(help="Licence of the weights. Default: from their model card.")] = "",
    name: Annotated[str | None, typer.Option(help="Name that policies refer to. Default: the architecture.")] = None,
    size: Annotated[
        int | None,
        typer.Option(help="Side of the network's square input, in pixels. DINOv2: 224, or give 126 for CPUs."),
    ] = None,
    pixel_type: Annotated[
        PixelTypeChoice,
        typer.Option(help="8-bit rgb, 8-bit gray, or raw intensities, such as Hounsfield units."),
    ] = "rgb",
    window: WindowOption = None,
    percentiles: PercentilesOption = None,
    resize_mode: Annotated[
        ResizeChoice,
        typer.Option(help="How to make images square: pad with black, crop the centre, or stretch."),
    ] = "pad",
    flip: Annotated[
        FlipChoice,
        typer.Option(
            help="Flips that preserve the labels, for augmentation. With both, images are also rotated by any angle."
        ),
    ] = "none",
    epochs: EpochsOption = None,
    learning_rate: LearningRateOption = None,
    min_steps: MinStepsOption = None,
    augment: AugmentOption = "",
    noise: NoiseOption = None,
    task: TaskOption = "multiclass",
    images_per_case: ImagesPerCaseOption = 1,
    uncertain: UncertainOption = "",
    blank: BlankOption = "",
    column: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=YOURS", help="Your name for a manifest column, such as label=diagnosis."),
    ] = None,
    encoding: EncodingOption = None,
    ignore_column: IgnoreColumnOption = None,
    ignore_sheet: IgnoreSheetOption = None,
    consent: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN=YES",
            help="A manifest column for consent, and the values that mean yes, such as consent='yes|1'. Any other "
            "answer excludes the patient.",
        ),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the head's random rows, and of random weights.")] = 0,
    opset: OpsetOption = 20,
    device: DeviceOption = None,
) -> None:
    """Create the base model that the aggregator distributes to every hospital."""
    from datavector.base_creation.create_and_warm_start import create_and_warm_start
    from datavector.data import ManifestOptions
    from datavector.labels import Classes

    _require_no_base_model(output)
    base = create_and_warm_start(
        output,
        architecture=architecture,
        classes=classes,
        images=images,
        weights=weights,
        licence=licence,
        name=name,
        size=size,
        model_args=parse_model_args(model_arg),
        manifest_options=ManifestOptions(
            classes=Classes(is_multilabel=task == "multilabel", max_images=images_per_case),
            uncertain=uncertain,
            blank=blank,
            columns=parse_assignments(column, "--column"),
            consent=parse_assignments(consent, "--consent"),
            **table_options(encoding, ignore_column, ignore_sheet),
        ),
        seed=seed,
        opset=opset,
        device=device or "auto",
        values=STORED_PIXEL_TYPES[pixel_type],
        window=window,
        percentiles=percentiles,
        fit=resize_mode,
        mirror=STORED_FLIPS[flip],
        **recipe_options(epochs, learning_rate, min_steps, augment, noise),
    )
    _print_summary(output, base)


@base_app.command("upgrade")
def base_upgrade(
    folder: Annotated[Path, typer.Argument(help="Folder of the retired base model, with its reference set.")],
    output: OutputOption,
    name: Annotated[
        str | None, typer.Option(help="Name that policies refer to. Default: the old one, with -v2.")
    ] = None,
    weights: Annotated[
        str | None, typer.Option(help="DINOv2's pretrained weights, as for base create, if the command asks for them.")
    ] = None,
    epochs: EpochsOption = None,
    learning_rate: LearningRateOption = None,
    min_steps: MinStepsOption = None,
    augment: AugmentOption = "",
    noise: NoiseOption = None,
    opset: OpsetOption = 20,
    device: DeviceOption = None,
) -> None:
    """Create the successor of a base model from before 0.23.0, which is no longer trained."""
    from datavector.artifacts.base_model import BaseModelFolder
    from datavector.base_creation.upgrade import upgrade_base

    _require_no_base_model(output)
    options = recipe_options(epochs, learning_rate, min_steps, augment, noise)
    retired = BaseModelFolder.load(folder)
    base = upgrade_base(retired, output, name=name, weights=weights, opset=opset, device=device or "auto", **options)
    _print_summary(output, base)


def _require_no_base_model(output: Path) -> None:
    from datavector.artifacts.base_model import BASE_GRAPH_FILE

    if is_file(output / BASE_GRAPH_FILE):
        raise UsageError(f"{output} holds a base model already", remedy="give another folder, or remove this one")


def _print_summary(output: Path, base: BaseModelFolder) -> None:
    """Describe a new base model. The last line is its digest."""
    from datavector.artifacts.vector_noise import default_min_noise
    from datavector.release.missing_decisions import forecast_missing_decisions

    if warning := forecast_missing_decisions(base, "--images"):
        typer.echo(f"warning: {warning}", err=True)
    model_mib = base.layout.size / 2**20
    vector_mib = base.vector_layout.size / 2**20
    outputs = f"{len(base.classes.output_names)} {'findings' if base.classes.is_multilabel else 'classes'}"
    typer.echo(
        f"{output}: {base.name}, {outputs}, {base.layout.elements:,} parameters, {model_mib:.1f} MiB; "
        f"a hospital's vector has {vector_mib:.1f} MiB"
    )
    typer.echo(f"input: {base.input}")
    typer.echo(f"normalisation: mean {list(base.input.mean)}, std {list(base.input.std)}")
    if base.origin.source:
        typer.echo(f"pretrained weights: {base.origin}")
    if base.origin.licence_warning:
        typer.echo(f"warning: {base.origin.licence_warning}", err=True)
    recipe = base.recipe
    min_steps = f", at least {recipe.min_steps} steps" if recipe.min_steps else ""
    typer.echo(f"training: {format_count(recipe.epochs, 'epoch')}{min_steps}, learning rate {recipe.learning_rate:g}")
    typer.echo(f"noise on vectors: {100 * recipe.noise:g}%; the network tolerates up to {100 * base.measured_noise:g}%")
    if recipe.noise < (minimum := default_min_noise(base)):
        typer.echo(
            f"warning: agents will decline to train with less noise than {100 * minimum:g}%; give --noise {minimum:g}, "
            f"or ask every hospital to set privacy.min_noise = {recipe.noise:g}",
            err=True,
        )
    elif recipe.noise > max(base.measured_noise, minimum):
        typer.echo("warning: that much noise can ruin the model; try it first with `datavector simulate`", err=True)
    typer.echo(base.digest)


@base_app.command("graph")
def base_graph(folder: Annotated[Path, typer.Argument(help="Folder of a base model.")]) -> None:
    """Write a base model's graph.onnx again, if it was lost. Merging requires it."""
    from datavector.artifacts.base_model import BaseModelFolder
    from datavector.backbones.factory import build_model
    from datavector.base_creation.trace_base_model import write_graph

    base = BaseModelFolder.load(folder)
    typer.echo(write_graph(base, build_model(base)))


@app.command("merge", rich_help_panel=ANYWHERE_PANEL)
def merge_models(
    models: Annotated[
        list[Path] | None,
        typer.Argument(help="Fine-tuned checkpoints (files or save_pretrained folders), or data vectors."),
    ] = None,
    base: Annotated[
        Path | None, typer.Option(help="The checkpoint or base model that the models were fine-tuned from.")
    ] = None,
    method: Annotated[
        str,
        typer.Option(
            help="Merge method; --methods lists them. Default: a base model's own; mean if BatchNorm statistics "
            "changed; else scaled-sum."
        ),
    ] = "",
    param: Annotated[
        list[str] | None, typer.Option(metavar="NAME=NUMBER", help="Parameter of the method; may be repeated.")
    ] = None,
    samples: Annotated[
        list[int] | None, typer.Option(min=1, help="Number of training images of each model, in order.")
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="File to write: .safetensors, or .pth for a PyTorch state dict."),
    ] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Only print the vectors' cosine similarities.")] = False,
    plot: Annotated[Path | None, typer.Option(help="With --compare: image file for a heatmap.")] = None,
    list_methods: Annotated[bool, typer.Option("--methods", help="List the methods and their parameters.")] = False,
) -> None:
    """Merge checkpoints that were fine-tuned from one base. FILE#KEY selects a state dict in a checkpoint."""
    from datavector.commands.merge import print_methods, print_similarities, run_merge

    if list_methods:
        print_methods()
        return
    if base is None or not models:
        raise UsageError("--base and at least one model are needed", remedy="see: datavector merge --help")
    if compare:
        print_similarities(base, models, plot)
        return
    if output is None:
        raise UsageError("no output file is given", remedy="give -o FILE, or --compare")
    run_merge(base, models, method, param or [], output, samples or [])
