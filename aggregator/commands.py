"""The aggregator's commands. Each imports its dependencies when it runs, so that `--help` starts quickly.

Tests: tests/aggregator/embedded/test_start_kit.py, tests/integration/test_guides.py.
"""

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import (
    AGGREGATOR_PANEL,
    START_PANEL,
    ConfigOption,
    OutputOption,
    SetOption,
    app,
    base_app,
    parse_assignments,
)
from datavector.errors import UsageError
from datavector.utils.console import print_line


@app.command(rich_help_panel=START_PANEL)
def init(
    base: Annotated[Path, typer.Option(help="Base model folder, from `datavector base create`.")],
    address: Annotated[str, typer.Option(metavar="HOST:PORT", help="Where hospitals reach the aggregator.")],
    hospitals: Annotated[
        list[str],
        typer.Option(
            "--hospital",
            metavar="NAME[=IMAGES]",
            help="A hospital, and its manifest or image folder; repeat it for each. IMAGES is a path at that hospital, "
            "by default images.csv beside its agent.toml. With --trial, it is a path on this machine.",
        ),
    ],
    output: OutputOption = Path("study"),
    name: Annotated[str, typer.Option(help="Name of the merge policy, and so of the model.")] = "study",
    purpose: Annotated[str, typer.Option(help="What the model is for; its reports state this.")] = "",
    critical: Annotated[str, typer.Option(help="The class that must not be overlooked; reports begin with it.")] = "",
    trial: Annotated[
        bool, typer.Option("--trial", help="Also create the hospitals' private keys, to run everything here.")
    ] = False,
) -> None:
    """Write a study's start kit: a CA, and a folder with settings for the aggregator and for each hospital."""
    from aggregator.embedded.start_kit import write_start_kit

    names = write_start_kit(
        output, base, address, hospitals, name=name, purpose=purpose, critical=critical, is_trial=trial
    )
    typer.echo(f"{output / 'certs'}: the CA; keep it off the aggregator's server")
    typer.echo(f"{output / 'aggregator'}: the aggregator's settings, policy, base model and keys")
    _print_hospitals(output, names, is_trial=trial)


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def add_hospital(
    hospital: Annotated[str, typer.Argument(metavar="NAME[=IMAGES]", help="The hospital, as for `init --hospital`.")],
    kit: Annotated[Path, typer.Option(help="The start kit's folder.")] = Path("study"),
    external: Annotated[
        bool, typer.Option("--external", help="For external validation: it evaluates models, and never trains.")
    ] = False,
) -> None:
    """Add a later hospital's folder to a start kit."""
    from aggregator.embedded.start_kit import add_to_kit

    name, record = add_to_kit(kit, hospital, is_external=external)
    _print_hospitals(kit, [name], is_trial=record.is_trial)
    if not external:
        typer.echo(f"so that updates wait for {name}, add it to expectedMembers in the aggregator's policy.yaml")


def _print_hospitals(kit: Path, names: list[str], *, is_trial: bool) -> None:
    from datavector.utils.fs import sha256_file

    keys = "with a private key for this trial"
    if not is_trial:
        keys = "without a key; it runs `datavector certs request` there"
    for hospital in names:
        typer.echo(f"{kit / hospital}: the hospital's settings, {keys}")
    if not is_trial:
        typer.echo(f"the fingerprint of ca.crt, to verify by telephone: {sha256_file(kit / 'certs' / 'ca.crt')}")


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def aggregator(config: ConfigOption = None, overrides: SetOption = None) -> None:
    """Run the aggregator without Kubernetes: receive data vectors, merge them by policy, and release the models."""
    from aggregator.embedded.main import run
    from aggregator.settings import load_aggregator_settings

    run(load_aggregator_settings(config, parse_assignments(overrides)))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def status(
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
    as_json: Annotated[bool, typer.Option("--json", help="Print the policies, vectors and versions as JSON.")] = False,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait", help="Exit with 0 once an update's last model is served, or with 1 if it ends otherwise."
        ),
    ] = False,
    after: Annotated[int, typer.Option(min=0, help="With --wait: ignore the updates up to this number.")] = 0,
    policy: Annotated[str | None, typer.Option(help="With --wait: the policy, if there are several.")] = None,
) -> None:
    """Show the vectors, the versions, the hospitals by class, and what each policy is doing."""
    from aggregator.embedded.status import print_json, print_status, wait_for_update

    if wait:
        wait_for_update(store, policy, after, lambda sentence: typer.echo(sentence, err=as_json))
    elif after or policy:
        raise UsageError("--after and --policy only say what to wait for", remedy="add --wait, or leave them out")
    if as_json:
        print_json(store)
    elif not wait:
        print_status(store)


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def accept(
    vector: Annotated[str, typer.Argument(help="Name of the vector, as `datavector status` shows it.")],
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
) -> None:
    """Accept a quarantined vector, so that it is merged. In a cluster, patch the DataVector instead."""
    from aggregator.embedded.registry import accept as accept_vector

    typer.echo(accept_vector(store, vector))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def approve(
    version: Annotated[str, typer.Argument(help="Name of the version, as `datavector status` shows it.")],
    by: Annotated[str, typer.Option(help="Name of the approver, which is recorded with the version.")],
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
) -> None:
    """Approve a version that the policy's gate holds back. In a cluster, patch the MergePolicy instead."""
    from aggregator.embedded.registry import approve as approve_version

    typer.echo(approve_version(store, version, by))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def pin(
    version: Annotated[str, typer.Argument(help="Name of the version, as `datavector status` shows it.")],
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
    clear: Annotated[bool, typer.Option("--clear", help="End the version's pin.")] = False,
) -> None:
    """Have clients get one finished version, whatever updates follow. In a cluster, patch the MergePolicy instead."""
    from aggregator.embedded.registry import pin as pin_version

    typer.echo(pin_version(store, version, is_clearing=clear))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def retry(
    version: Annotated[str, typer.Argument(help="Name of the version, as `datavector status` shows it.")],
    store: Annotated[Path, typer.Option(help="The aggregator's store.")],
) -> None:
    """Merge again after a version has failed. In a cluster, delete the ModelVersion instead."""
    from aggregator.embedded.registry import retry as retry_version

    typer.echo(retry_version(store, version))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def unblock(
    name: Annotated[str, typer.Argument(help="Hospital, reader or `serial=...`, as listed in the file `denied`.")],
    store: Annotated[Path, typer.Option(help="The store of an aggregator in a cluster.")],
) -> None:
    """Restore access after removal from a cluster's deny list. Removed entries stay blocked until you run this."""
    from aggregator.store.deny_list import lift_denial

    typer.echo(lift_denial(store, name))


BackupTarget = Annotated[str, typer.Option(metavar="TARGET", help="A folder, or a URL such as s3://bucket/folder.")]


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def backup(
    store: Annotated[Path, typer.Option(help="The aggregator's store; the aggregator may be running.")],
    to: BackupTarget,
    keep_days: Annotated[float, typer.Option(min=0, max=36_500, help="Days after which a backup is removed.")] = 30,
    verify: Annotated[
        bool, typer.Option("--verify", help="Read all backups back, and upload damaged files again.")
    ] = False,
    new_target: Annotated[
        bool, typer.Option("--new-target", help="Use the folder although its disk seems not to be mounted.")
    ] = False,
) -> None:
    """Back up an aggregator's store. Backups are incremental, so run this every few minutes."""
    from aggregator.store.backup import save

    print_line(save(to, store, keep_days=keep_days, verify=verify, new_target=new_target))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def restore(
    store: Annotated[Path, typer.Option(help="The folder to restore into.")],
    source: Annotated[str, typer.Option("--from", metavar="TARGET", help="The target of `datavector backup`.")],
    at: Annotated[
        datetime | None, typer.Option(help="Point in time to restore, in UTC; by default the latest.")
    ] = None,
    if_empty: Annotated[
        bool,
        typer.Option("--if-empty", help="Succeed without restoring if the store is in use, or TARGET has no backup."),
    ] = False,
) -> None:
    """Restore an aggregator's store from a backup. Withdrawn vectors stay withdrawn, whatever the point in time."""
    from aggregator.store.backup import restore as restore_store

    if at is not None and at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    print_line(restore_store(source, store, at=at, if_empty=if_empty))


@app.command(rich_help_panel=AGGREGATOR_PANEL)
def receiver(config: ConfigOption = None, overrides: SetOption = None) -> None:
    """Run the receiver in Kubernetes: the gRPC endpoint for hospitals, which stores uploads for the operator."""
    from aggregator.receiver.main import run
    from aggregator.settings import RECEIVER_PREFIX, ClusterReceiverSettings
    from datavector.config import load_settings

    run(load_settings(ClusterReceiverSettings, config, parse_assignments(overrides), prefix=RECEIVER_PREFIX))


@base_app.command("import")
def base_import(
    source: Annotated[
        Path, typer.Argument(help="Folder that `datavector base create` wrote, or - for a tar of it on standard input.")
    ],
    store: Annotated[Path, typer.Option(envvar="DATAVECTOR_RECEIVER_STORE", help="The aggregator's store.")],
) -> None:
    """Import a base model into an aggregator's store, and print the BaseModel resource to apply in a cluster."""
    from aggregator.store.base_model_import import import_archive, import_base

    manifest = import_archive(sys.stdin.buffer, store) if str(source) == "-" else import_base(source, store)
    typer.echo(manifest, nl=False)
