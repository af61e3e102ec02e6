"""Commands for models: base models, plain checkpoints, releases."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from datavector.commands.groups import (
    ANYWHERE,
    AuthorityOption,
    Blank,
    FrequenciesOption,
    LabelsOption,
    Output,
    Percentiles,
    PicturesOption,
    Uncertain,
    Unsigned,
    Values,
    Window,
    app,
    assigned,
    authority,
    base_app,
)
from datavector.errors import DataError, ReleaseError, UsageError

ReleaseArgument = Annotated[Path, typer.Argument(help="A release folder.")]


@base_app.command("create")
def base_create(
    output: Output,
    architecture: Annotated[
        str,
        typer.Option(
            help="dinov2_small, dinov2_base, dinov2_large, efficientnet_lite0, or a torchvision classifier.",
        ),
    ] = "dinov2_small",
    images: Annotated[
        Path | None, typer.Option(help="Labelled images that teach the network: a folder or a table.")
    ] = None,
    classes: Annotated[
        Path | None, typer.Option(help="Text file with one class a line; by default the images' classes.")
    ] = None,
    weights: Annotated[
        str | None,
        typer.Option(
            help="Pretrained weights: a file (.safetensors, .pth, .pt), a folder, or a page on huggingface.co as "
            "owner/name@revision. Default: the architecture's own; for torchvision's, random ones."
        ),
    ] = None,
    licence: Annotated[str, typer.Option(help="Licence of the weights; by default what their page says.")] = "",
    name: Annotated[str | None, typer.Option(help="Name for policies; by default the architecture's.")] = None,
    size: Annotated[int | None, typer.Option(help="Side of the network's square input, in pixels.")] = None,
    values: Annotated[
        Values,
        typer.Option(
            help="What a pixel is: 8 bits a colour, 8 bits of grey, or a measured value such as Hounsfield units."
        ),
    ] = "colour",
    window: Window = None,
    percentiles: Percentiles = None,
    fit: Annotated[
        Literal["pad", "crop", "stretch"],
        typer.Option(help="How an image becomes a square: black margins, its middle, or squashed."),
    ] = "pad",
    mirror: Annotated[
        Literal["none", "left-right", "both"],
        typer.Option(
            help="How augmentation may mirror images without changing their labels; with both, DINOv2 is also "
            "trained on images rotated by any angle."
        ),
    ] = "none",
    blocks: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Train only this many of DINOv2's last blocks, without augmentation: faster, less accurate, and "
            "readable by agents before 0.14.0. Default: full fine-tuning; 2 with --labels several or --pictures.",
        ),
    ] = None,
    labels: LabelsOption = "one",
    pictures: PicturesOption = 1,
    uncertain: Uncertain = "",
    blank: Blank = "",
    column: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=YOURS", help="Your name for a column of the table, such as label=diagnosis."),
    ] = None,
    seed: Annotated[int, typer.Option(help="Seed of the new last layer and of training.")] = 0,
    epochs: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Passes over --images. Default: 16; for a fully fine-tuned DINOv2 none, and only its head is fitted.",
        ),
    ] = None,
    opset: Annotated[int, typer.Option(min=18, max=21, help="ONNX operator set of the releases.")] = 20,
) -> None:
    """Make the base model that an aggregator hands to every hospital."""
    from datavector.artifacts.base_model import GRAPH
    from datavector.data import Table
    from datavector.labels import Classes
    from datavector.training.create_base import create

    if (output / GRAPH).is_file():
        raise UsageError(f"{output} holds a base model already", remedy="give another folder, or remove this one")
    base = create(
        output,
        architecture=architecture,
        classes=classes,
        images=images,
        weights=weights,
        licence=licence,
        name=name,
        size=size,
        blocks=blocks,
        table=Table(
            classes=Classes(is_multilabel=labels == "several", pictures=pictures),
            uncertain=uncertain,
            blank=blank,
            columns=assigned(column, "--column"),
        ),
        seed=seed,
        epochs=epochs,
        opset=opset,
        values=values,
        window=window,
        percentiles=percentiles,
        fit=fit,
        mirror=mirror,
    )
    mebibytes, vector = base.layout.size / 2**20, base.vector_layout.size / 2**20
    kind = f"{len(base.classes.output_names)} {'findings' if base.classes.is_multilabel else 'classes'}"
    typer.echo(
        f"{output}: {base.name}, {kind}, {base.layout.elements:,} values, {mebibytes:.1f} MiB; "
        f"a hospital's vector has {vector:.1f} MiB"
    )
    typer.echo(f"it sees {base.input}")
    if base.origin.source:
        typer.echo(f"pretrained weights: {base.origin}")
    if base.origin.caution:
        typer.echo(f"warning: {base.origin.caution}", err=True)
    typer.echo(base.digest)


@base_app.command("graph")
def base_graph(folder: Annotated[Path, typer.Argument(help="Folder of a base model.")]) -> None:
    """Write the graph.onnx that merges need into the folder of an older base model."""
    from datavector.artifacts.base_model import BaseModel
    from datavector.backbones.factory import build
    from datavector.release.export import write_graph

    base = BaseModel.load(folder)
    typer.echo(write_graph(base, build(base)))


@app.command("merge", rich_help_panel=ANYWHERE)
def merge_models(
    models: Annotated[list[Path] | None, typer.Argument(help="Fine-tuned checkpoints, or data vectors.")] = None,
    base: Annotated[
        Path | None, typer.Option(help="What the models were fine-tuned from: a checkpoint or a base model.")
    ] = None,
    method: Annotated[
        str, typer.Option(help="How to merge; --methods lists them. Default: a base model's own, or scaled-sum.")
    ] = "",
    param: Annotated[
        list[str] | None, typer.Option(metavar="NAME=NUMBER", help="Parameter of the method; may be repeated.")
    ] = None,
    samples: Annotated[list[int] | None, typer.Option(min=1, help="Training images of each model, in order.")] = None,
    output: Annotated[Path | None, typer.Option("--output", "-o", help="File to write.")] = None,
    compare: Annotated[bool, typer.Option("--compare", help="Only show how similar the data vectors are.")] = False,
    picture: Annotated[Path | None, typer.Option(help="With --compare: image file to draw.")] = None,
    list_methods: Annotated[bool, typer.Option("--methods", help="List the methods and their parameters.")] = False,
) -> None:
    """Merge models that were fine-tuned from one base, without any hospital."""
    from datavector.commands.merge import merge_command, show_methods, usual_method

    if list_methods:
        show_methods()
        return
    if base is None or not models:
        raise UsageError("--base and at least one model are needed", remedy="see: datavector merge --help")
    if compare:
        from datavector.commands.merge import show_similarity
        from datavector.merge.checkpoints import compare_files

        show_similarity([path.name for path in models], compare_files(base, models), picture)
        return
    if output is None:
        raise UsageError("there is no file to write", remedy="give -o FILE, or --compare")
    merge_command(base, models, method or usual_method(base), param or [], output, samples or [])


@app.command(rich_help_panel=ANYWHERE)
def verify(release: ReleaseArgument, ca: AuthorityOption = None, unsigned: Unsigned = False) -> None:
    """Check a release: signature, checksums, metadata, and ONNX Runtime's answers against those stored."""
    from datavector.release.verify import verify_release

    report = verify_release(release, authority(ca, unsigned))
    for check in report.checks:
        typer.echo(f"{'ok  ' if check.ok else 'FAIL'}  {check.name:<12} {check.detail}")
    if not report.ok:
        raise ReleaseError(f"{release} does not verify", remedy="fetch or make the release again")


@app.command(rich_help_panel=ANYWHERE)
def predict(
    release: ReleaseArgument,
    images: Annotated[list[Path], typer.Argument(help="Image files; of a model of cases also folders of studies.")],
    ca: AuthorityOption = None,
    unsigned: Unsigned = False,
    series: Annotated[
        str, typer.Option(help="SeriesDescription to take of each study; by default the series with most pictures.")
    ] = "",
    frequencies: FrequenciesOption = None,
    dicom: Annotated[
        Path | None, typer.Option(help="Folder to write each answer to as DICOM, too: a report and a page.")
    ] = None,
) -> None:
    """Classify images, or studies, with a release: one JSON object a line."""
    from datavector.release.predict import predict as classify
    from datavector.utils.names import tell_names

    if dicom:
        from datavector.pacs.file_export import write_files  # first, as it may not be installed
    tell_names()  # the output names each file anyway
    failed, answers = 0, []
    trusted, log = authority(ca, unsigned), partial(typer.echo, err=True)
    for result in classify(release, images, trusted, series=series, frequencies=frequencies, on_provider=log):
        failed += "error" in result
        typer.echo(json.dumps(result, ensure_ascii=False))
        if dicom:
            answers.append(result)
    if dicom:
        from datavector.artifacts.base_model import Input
        from datavector.release.lineage import read_description

        written = write_files(dicom, answers, Input.parse(read_description(release)["input"]))
        typer.echo(f"{dicom}: {len(written)} DICOM files", err=True)
    if failed:
        raise DataError(f"{failed} of {len(images)} images could not be read", remedy="see the lines above")


@app.command(rich_help_panel=ANYWHERE)
def results(
    place: Annotated[Path, typer.Argument(help="Settings of `serve --archive`, or the folder of `predict --dicom`.")],
    version: Annotated[str, typer.Option(help="Only those of this version of a model.")] = "",
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Mark them in the archive: their model no longer counts.")
    ] = False,
) -> None:
    """List the answers that were written into an archive: one JSON object a line."""
    from datavector.config import load_settings
    from datavector.pacs.settings import PREFIX, ArchiveSettings
    from datavector.pacs.study_spool import Results

    if revoke and (place.is_dir() or not version):
        raise UsageError("--revoke needs the settings of `serve --archive`, and --version", remedy="name both")
    settings = None if place.is_dir() else load_settings(ArchiveSettings, place, {}, prefix=PREFIX)
    if revoke and settings:
        from datavector.pacs.revoke import revoke as mark

        for said in mark(settings, version):
            typer.echo(said)
        return
    for line in Results(settings.folder if settings else place).answers():
        if version in ("", line.version):
            typer.echo(json.dumps(line._asdict()))
