"""The aggregation site's commands. Each imports its modules when it runs, so that `--help` stays light."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer
from typer.core import TyperCommand

from datavector.commands.groups import (
    ANYWHERE,
    SITE,
    TLS_FLAGS,
    AuthorityOption,
    Config,
    FrequenciesOption,
    Set,
    Unsigned,
    app,
    assigned,
    authority,
    base_app,
    with_flags,
)
from datavector.utils.child_python import python_module
from datavector.utils.console import print_line

FLAGS = {
    "--store": "store",
    "--listen": "listen",
    "--trust-domain": "tls.trust_domain",
    "--metrics-port": "metrics_port",
    **TLS_FLAGS,
}
AGGREGATOR_FLAGS = FLAGS | {"--policy": "policy", "--base": "base"}
RECEIVER_FLAGS = FLAGS | {"--namespace": "namespace"}


@app.command(rich_help_panel=SITE, cls=with_flags(TyperCommand, AGGREGATOR_FLAGS))
def aggregator(config: Config = None, given: Set = None) -> None:
    """Take vectors in, merge them as the policy says, and release the result. Needs no cluster."""
    from aggregator.embedded.main import run
    from aggregator.settings import load_aggregator_settings

    run(load_aggregator_settings(config, assigned(given)))


@app.command(rich_help_panel=SITE)
def status(store: Annotated[Path, typer.Option(help="The aggregator's store.")]) -> None:
    """Show what an aggregator without a cluster has, and what each policy waits for."""
    from aggregator.embedded.main import print_status

    print_status(store)


@app.command("release-quarantine", hidden=True)  # the older name
@app.command(rich_help_panel=SITE)
def accept(
    vector: Annotated[str, typer.Argument(help="Name of the vector, as `datavector status` shows it.")],
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
) -> None:
    """Let a quarantined vector be merged. In a cluster, patch the DataVector instead."""
    from aggregator.embedded.registry import accept as accept_vector

    typer.echo(accept_vector(store, vector))


@app.command(rich_help_panel=SITE)
def approve(
    version: Annotated[str, typer.Argument(help="Name of the version, as `datavector status` shows it.")],
    by: Annotated[str, typer.Option(help="Who approves it; the version's record keeps the name.")],
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
) -> None:
    """Serve a version that the policy's gate holds back. In a cluster, patch the MergePolicy instead."""
    from aggregator.embedded.registry import approve as approve_version

    typer.echo(approve_version(store, version, by))


@app.command(rich_help_panel=SITE)
def admit(
    name: Annotated[str, typer.Argument(help="Hospital, reader or `serial=...`, as the file `denied` has it.")],
    store: Annotated[Path, typer.Option(help="The store of a site in a cluster.")],
) -> None:
    """Let somebody in again who was taken off a cluster's deny list. Until then nobody comes in who was on it."""
    from aggregator.store.deny_list import lift

    typer.echo(lift(store, name))


PlaceOption = Annotated[str, typer.Option(metavar="PLACE", help="A folder, or an address such as s3://bucket/folder.")]


@app.command(rich_help_panel=SITE)
def backup(
    store: Annotated[Path, typer.Option(help="The aggregator's store, which may be at work.")],
    to: PlaceOption,
    keep_days: Annotated[float, typer.Option(min=0, max=36_500, help="Days after which a copy is removed.")] = 30,
    verify: Annotated[
        bool, typer.Option("--verify", help="Read all copies back, and upload damaged files again.")
    ] = False,
    new_target: Annotated[
        bool, typer.Option("--new-target", help="Use the folder although its disk seems not to be mounted.")
    ] = False,
) -> None:
    """Save an aggregator's store. Only what is new travels, so do it every few minutes."""
    from aggregator.store.backup import save

    print_line(save(to, store, keep_days=keep_days, verify=verify, new_target=new_target))


@app.command(rich_help_panel=SITE)
def restore(
    store: Annotated[Path, typer.Option(help="The folder to fill.")],
    source: Annotated[str, typer.Option("--from", metavar="PLACE", help="Where `datavector backup` saved it.")],
    at: Annotated[datetime | None, typer.Option(help="The time in UTC to go back to; by default the last.")] = None,
    if_empty: Annotated[
        bool, typer.Option("--if-empty", help="Succeed without restoring if the store is in use, or PLACE has no copy.")
    ] = False,
) -> None:
    """Bring an aggregator's store back. What was withdrawn stays withdrawn, whichever time you name."""
    from aggregator.store.backup import restore as bring_back

    print_line(bring_back(source, store, at=at and (at if at.tzinfo else at.replace(tzinfo=UTC)), if_empty=if_empty))


@app.command(rich_help_panel=SITE, cls=with_flags(TyperCommand, RECEIVER_FLAGS))
def receiver(config: Config = None, given: Set = None) -> None:
    """Talk to hospitals in a Kubernetes cluster, and keep what they send for the operator."""
    from aggregator.receiver.main import run
    from aggregator.settings import RECEIVER_PREFIX, ClusterReceiverSettings
    from datavector.config import load_settings

    run(load_settings(ClusterReceiverSettings, config, assigned(given), prefix=RECEIVER_PREFIX))


@base_app.command("import")
def base_import(
    source: Annotated[
        Path, typer.Argument(help="Folder that `datavector base create` wrote, or - for a tar of it on standard input.")
    ],
    store: Annotated[Path, typer.Option(envvar="DATAVECTOR_RECEIVER_STORE", help="The aggregator's store.")],
) -> None:
    """Copy a base model into an aggregator's store; prints the BaseModel object to apply in a cluster."""
    from aggregator.store.base_model_import import import_archive, import_base

    manifest = import_archive(sys.stdin.buffer, store) if str(source) == "-" else import_base(source, store)
    typer.echo(manifest, nl=False)


@app.command(rich_help_panel=ANYWHERE)
def serve(
    source: Annotated[
        Path,
        typer.Argument(help="A release, the folder of `release fetch --watch`, or the store of an aggregator."),
    ],
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="Where HTTP answers.")] = "127.0.0.1:8000",
    grpc: Annotated[str, typer.Option(metavar="HOST:PORT", help="Where gRPC answers; by default nowhere.")] = "",
    ca: AuthorityOption = None,
    unsigned: Unsigned = False,
    token: Annotated[
        Path | None, typer.Option(help="File with tokens, one a line; each request must bring one.")
    ] = None,
    certificate: Annotated[Path | None, typer.Option(help="PEM file with the server's certificate, for TLS.")] = None,
    key: Annotated[Path | None, typer.Option(help="PEM file with the certificate's key.")] = None,
    largest: Annotated[int, typer.Option(min=1, max=2000, help="MiB that a request may have.")] = 64,
    metrics_port: Annotated[int, typer.Option(help="Port for Prometheus; 0 for none.")] = 0,
    config: Annotated[
        Path | None,
        typer.Option(
            help="Settings of `release fetch --watch`, which then keeps the folder at the site's release. Their tls.ca "
            "stands for --ca."
        ),
    ] = None,
    frequencies: FrequenciesOption = None,
    archive: Annotated[
        Path | None,
        typer.Option(help="TOML file: take studies from an archive of DICOM, and write the answers into them."),
    ] = None,
    web: Annotated[bool, typer.Option("--web", help="Also show a page for people, at /.")] = False,
    at_most: Annotated[
        float,
        typer.Option(
            min=0,
            metavar="DAYS",
            help="Days without word from the aggregation site after which no model answers; 0 for no limit.",
        ),
    ] = 0,
) -> None:
    """Answer with the releases in a folder, over HTTP and gRPC; new versions take over, revoked ones end."""
    from datavector.config import authority_in, load_settings
    from datavector.serving.server import Also, Options, run
    from datavector.serving.web_ui import make_pages

    ca = ca or (authority_in(config) if config else None)
    options = Options(
        authority(ca, unsigned), listen, grpc, largest, token, certificate, key, metrics_port, at_most, frequencies
    )
    also: list[Also] = []
    if archive:
        from datavector.pacs.listener import answer_studies
        from datavector.pacs.settings import PREFIX, ArchiveSettings

        settings = load_settings(ArchiveSettings, archive, {}, prefix=PREFIX)
        also.append(lambda models: answer_studies(settings, models))
    fetch = ("release", "fetch", "--watch", f"--config={config}", f"--output={source}")
    run(
        source,
        options,
        pages=make_pages(source, options) if web else lambda _: (),
        beside=(*python_module("datavector"), *fetch) if config else (),
        also=also,
    )
