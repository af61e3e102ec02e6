"""The commands that use a release: `verify`, `predict`, `release export`, `release report` and `results`."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from datavector.commands.groups import (
    ANYWHERE_PANEL,
    CaOption,
    OutputOption,
    PrevalenceOption,
    SignerOption,
    UnsignedOption,
    app,
    release_app,
    resolve_trust,
)
from datavector.errors import DataError, ReleaseError, UsageError
from datavector.release.current_link import find_release
from datavector.utils.paths import is_dir

ReleaseArgument = Annotated[Path, typer.Argument(help="A release folder, or one with the link `current`.")]


@app.command(rich_help_panel=ANYWHERE_PANEL)
def verify(
    release: ReleaseArgument, ca: CaOption = None, signer: SignerOption = None, unsigned: UnsignedOption = False
) -> None:
    """Verify a release: signature, checksums, metadata, and ONNX Runtime's outputs against the stored ones."""
    from datavector.release.verify import verify_release

    release = find_release(release)
    report = verify_release(release, resolve_trust(release, ca, signer, unsigned))
    for check in report.checks:
        typer.echo(f"{'ok  ' if check.ok else 'FAIL'}  {check.name:<12} {check.detail}")
    if not report.ok:
        raise ReleaseError(f"{release} does not verify", remedy="fetch or create the release again")


@app.command(rich_help_panel=ANYWHERE_PANEL)
def predict(
    release: ReleaseArgument,
    images: Annotated[list[Path], typer.Argument(help="Image files; for a case-level model also study folders.")],
    ca: CaOption = None,
    signer: SignerOption = None,
    unsigned: UnsignedOption = False,
    series: Annotated[
        str, typer.Option(help="SeriesDescription to use in each study. Default: the series with the most images.")
    ] = "",
    prevalence: PrevalenceOption = None,
    dicom: Annotated[
        Path | None, typer.Option(help="Also write each prediction to this folder, as a DICOM SR and a result page.")
    ] = None,
    format: Annotated[
        Literal["table", "api"] | None,
        typer.Option(
            help="table is for people. api prints a line of JSON for each input, as /api/v1/predict does. "
            "Default: table on a terminal, and otherwise api."
        ),
    ] = None,
    heatmaps: Annotated[
        Path | None,
        typer.Option(help="Also write each image to this folder, with a heat map."),
    ] = None,
    heatmap_class: Annotated[
        str, typer.Option(help="The class of the heat maps. Default: a positive one, or else the most probable.")
    ] = "",
) -> None:
    """Classify images or studies with a release."""
    from datavector.inference.heatmap import draw_heatmap, require_label
    from datavector.inference.heatmap_file import free_heatmap_path, save_heatmap
    from datavector.inference.predict import open_with_prevalence, predict_with_model
    from datavector.inference.result_text import DISCLAIMER, format_result
    from datavector.inference.results import file_result
    from datavector.utils.log import printable
    from datavector.utils.names import show_file_paths

    if heatmap_class and not heatmaps:
        raise UsageError("--heatmap-class needs a folder for the maps", remedy="add --heatmaps FOLDER")
    if dicom:
        from datavector.apps.pacs.file_export import export_predictions  # fail before inference if the extra is missing
    show_file_paths()  # errors may name files, since the output does too
    format = format or ("table" if sys.stdout.isatty() else "api")
    failures = 0
    predictions = []
    release = find_release(release)
    trusted_ca = resolve_trust(release, ca, signer, unsigned)
    log = partial(typer.echo, err=True)
    model, class_counts = open_with_prevalence(release, trusted_ca, prevalence, on_provider=log)
    require_label(model, heatmap_class)
    for prediction in predict_with_model(model, images, class_counts, series):
        result = file_result(prediction, model)
        failures += result["status"] == "failed"
        if format == "table":
            typer.echo(f"{format_result(result, model)}\n")
        else:
            typer.echo(json.dumps(result, ensure_ascii=False))
        if heatmaps and result["status"] == "classified":
            explanation = draw_heatmap(model, result, heatmap_class)
            path = free_heatmap_path(heatmaps, result["file"], heatmap_class)
            save_heatmap(explanation, path, model.warning)
            log(printable(f"{path}: {explanation.title} in {explanation.source}"))
        if dicom:
            predictions.append(prediction)
    if format == "table":
        typer.echo(DISCLAIMER)
    if dicom:
        written = export_predictions(dicom, predictions, model)
        typer.echo(f"{dicom}: {len(written)} DICOM files", err=True)
    if failures:
        raise DataError(f"{failures} of {len(images)} images could not be read", remedy="see the lines above")


@release_app.command("export")
def release_export(
    release: ReleaseArgument,
    file: Annotated[Path, typer.Argument(help="The ONNX file to write; with --triton, a new folder.")],
    triton: Annotated[bool, typer.Option("--triton", help="Write a model folder for Triton or KServe.")] = False,
    ca: CaOption = None,
    signer: SignerOption = None,
    unsigned: UnsignedOption = False,
) -> None:
    """Verify a release, and write one plain ONNX file with all its outputs, classes and thresholds."""
    from datavector.inference.standalone_onnx import export_for_triton, export_trusted, notice
    from datavector.release.lineage import read_description

    release = find_release(release)
    trust = resolve_trust(release, ca, signer, unsigned)
    if triton:
        export_for_triton(release, file, trust)
        typer.echo(f"{file} is a model for Triton's repository.")
    else:
        typer.echo(f"{file} has the outputs {', '.join(export_trusted(release, file, trust))}.")
    description = read_description(release)
    typer.echo(notice(description))
    if not description.get("hasOodDetector"):
        typer.echo("warning: this model has no out-of-distribution detector, and so no ood_score", err=True)


@release_app.command("report")
def release_report(
    release: ReleaseArgument,
    output: OutputOption,
    ca: CaOption = None,
    signer: SignerOption = None,
    unsigned: UnsignedOption = False,
) -> None:
    """Write a release's results for a paper: CSV tables, SVG figures, the model card and a paragraph of methods."""
    from datavector.release.formatting import model_warning
    from datavector.release.lineage import is_interim
    from datavector.release.pages.export import export_report
    from datavector.release.verify import read_verified_description

    release = find_release(release)
    if output.resolve().is_relative_to(release.resolve()):
        raise UsageError(f"{output} is inside the release, whose files are signed", remedy="name another folder")
    description = read_verified_description(release, resolve_trust(release, ca, signer, unsigned))
    for name in export_report(description, output):
        typer.echo(output / name)
    if warning := model_warning(description.get("untrained", ()), is_interim=is_interim(description)):
        typer.echo(f"warning: {warning}", err=True)


@app.command(rich_help_panel=ANYWHERE_PANEL)
def results(
    source: Annotated[
        Path, typer.Argument(help="Settings file of the DICOM listener, or the output folder of `predict --dicom`.")
    ],
    version: Annotated[str, typer.Option(help="Only results of this version, and of its personalised models.")] = "",
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Mark this version's results as revoked in the PACS.")
    ] = False,
) -> None:
    """List the predictions that were sent to a PACS. Prints one JSON object per line."""
    from datavector.apps.pacs.settings import PACS_ENV_PREFIX, ArchiveSettings
    from datavector.apps.pacs.study_spool import ResultLog
    from datavector.config import load_settings
    from datavector.release.personalised import release_of

    if revoke and (is_dir(source) or not version):
        raise UsageError("--revoke needs the settings file of the DICOM listener, and --version", remedy="give both")
    settings = None if is_dir(source) else load_settings(ArchiveSettings, source, {}, prefix=PACS_ENV_PREFIX)
    if revoke and settings:
        from datavector.apps.pacs.revoke import revoke as revoke_in_pacs

        for message in revoke_in_pacs(settings, version):
            typer.echo(message)
        return
    for record in ResultLog(settings.spool_dir if settings else source).latest_records():
        if version in ("", record.version, release_of(record.version)):
            typer.echo(json.dumps(record._asdict()))
