"""`datavector serve`: the command line of the inference server and its DICOM listener."""

from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import (
    ANYWHERE_PANEL,
    CaOption,
    PrevalenceOption,
    SignerOption,
    UnsignedOption,
    app,
    resolve_trust,
)
from datavector.utils.child_python import python_module
from datavector.utils.log import LogFormatName, LogLevelName


@app.command(rich_help_panel=ANYWHERE_PANEL)
def serve(
    source: Annotated[
        Path,
        typer.Argument(help="A release, the folder of `release fetch --watch`, an agent's `personalised`, or a store."),
    ],
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="HTTP listen address.")] = "127.0.0.1:8000",
    grpc: Annotated[str, typer.Option(metavar="HOST:PORT", help="gRPC listen address; by default gRPC is off.")] = "",
    ca: CaOption = None,
    signer: SignerOption = None,
    unsigned: UnsignedOption = False,
    token: Annotated[
        Path | None,
        typer.Option(help="File with bearer tokens, one per line. Required on another address than loopback."),
    ] = None,
    is_open: Annotated[
        bool, typer.Option("--open", help="Without --token, answer everybody who reaches the server.")
    ] = False,
    certificate: Annotated[Path | None, typer.Option(help="PEM file with the server's certificate, for TLS.")] = None,
    key: Annotated[Path | None, typer.Option(help="PEM file with the certificate's key.")] = None,
    max_request_mib: Annotated[int, typer.Option(min=1, max=2000, help="Maximum request size in MiB.")] = 64,
    metrics_port: Annotated[int, typer.Option(help="Port for Prometheus metrics; 0 disables it.")] = 0,
    config: Annotated[
        Path | None,
        typer.Option(
            help="Settings file with which to run `release fetch --watch`, which keeps the folder at the aggregator's "
            "current release, or in an agent's folder only removes revoked models. It names the defaults for --ca "
            "and --signer."
        ),
    ] = None,
    prevalence: PrevalenceOption = None,
    pacs: Annotated[
        Path | None,
        typer.Option(
            "--pacs",
            help="TOML settings for a DICOM listener that receives studies from a PACS and sends predictions back.",
        ),
    ] = None,
    web: Annotated[bool, typer.Option("--web", help="Also serve a web UI at /.")] = False,
    max_stale_days: Annotated[
        float | None,
        typer.Option(
            "--max-stale-days",
            min=0,
            max=36500,
            metavar="DAYS",
            help="Stop answering after this many days without contact with the aggregator; 0 for no limit. "
            "The default is 7 with --config, and for a folder that `release fetch --watch` or a connected agent keeps.",
        ),
    ] = None,
    log_level: Annotated[LogLevelName, typer.Option(help="Lowest level of the messages to log.")] = "info",
    log_format: Annotated[LogFormatName, typer.Option(help="Log as text, or as one JSON object per line.")] = "text",
) -> None:
    """Serve predictions over HTTP and gRPC. New versions are loaded and revoked ones unloaded automatically."""
    from datavector.apps.serving.server import BackgroundTask, ServerOptions, run
    from datavector.apps.serving.web_ui import WebHandlers
    from datavector.config import load_settings, read_state_path, read_tls_path
    from datavector.release.current_link import find_followed_folder
    from datavector.release.personalised import PERSONALISED_FOLDER, SIGNER_FILE

    source = find_followed_folder(source)
    if ca is None and config is not None:
        ca = read_tls_path(config, "ca")
    agent_folder = read_state_path(config) / PERSONALISED_FOLDER if config else None
    if not signer and agent_folder and source.resolve() == agent_folder.resolve():
        signer = source / SIGNER_FILE
    options = ServerOptions(
        resolve_trust(source, ca, signer, unsigned),
        listen,
        grpc,
        max_request_mib,
        token,
        certificate,
        key,
        metrics_port,
        max_stale_days,
        prevalence,
        log_level=log_level,
        log_format=log_format,
        client_certificate=read_tls_path(config, "certificate") if config else None,
        is_open=is_open,
        agent_folder=agent_folder,
    )
    background_tasks: list[BackgroundTask] = []
    if pacs:
        from datavector.apps.pacs.listener import run_listener
        from datavector.apps.pacs.settings import PACS_ENV_PREFIX, ArchiveSettings

        settings = load_settings(ArchiveSettings, pacs, {}, prefix=PACS_ENV_PREFIX)
        background_tasks.append(lambda models: run_listener(settings, models))
    fetch_arguments = ("release", "fetch", "--watch", f"--config={config}", f"--output={source}")
    run(
        source,
        options,
        pages=lambda models: WebHandlers(models, source, max_request_mib).routes() if web else (),
        fetch_command=(*python_module("datavector"), *fetch_arguments) if config else (),
        background_tasks=background_tasks,
    )
