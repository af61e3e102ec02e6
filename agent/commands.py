"""A hospital's commands. Each imports its modules only when it runs, so that `--help` is quick."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from datavector.commands.groups import (
    HOSPITAL,
    TLS_FLAGS,
    AuthorityOption,
    Blank,
    Config,
    LabelsOption,
    Output,
    Percentiles,
    PicturesOption,
    Set,
    Uncertain,
    Unsigned,
    Values,
    Window,
    app,
    assigned,
    authority,
    release_app,
    with_flags,
)
from datavector.errors import DataError, UsageError

FLAGS = {"--hospital": "hospital", "--aggregator": "aggregator", "--state": "state", **TLS_FLAGS}
RELEASE_FLAGS = FLAGS | {"--policy": "policy"}
AGENT_FLAGS = RELEASE_FLAGS | {
    "--data": "data.path",
    "--base": "base",
    "--epochs": "training.epochs",
    "--seed": "training.seed",
    "--metrics-port": "metrics_port",
}

# What commands need that call no aggregator.
NOBODY = {"aggregator": "localhost:1", "tls.certificate": ".", "tls.key": ".", "tls.ca": "."}

agent_app = typer.Typer(cls=with_flags(TyperGroup, AGENT_FLAGS))
app.add_typer(agent_app, name="agent", rich_help_panel=HOSPITAL)

StateOption = Annotated[Path | None, typer.Option("--state", help="The agent's folder, which survives restarts.")]
Base = Annotated[str, typer.Option(help="Digest of a base model, to leave other base models alone.")]


@app.command("check", rich_help_panel=HOSPITAL)
def check_images(
    data: Annotated[
        Path | None, typer.Argument(help="Image folder or table; by default data.path of --config.")
    ] = None,
    classes: Annotated[Path | None, typer.Option(help="Text file with one class a line.")] = None,
    labels: LabelsOption = "one",
    pictures: PicturesOption = 1,
    uncertain: Uncertain = "",
    blank: Blank = "",
    values: Annotated[
        Values | None,
        typer.Option(help="What a pixel is, as in the site's `base create`; colour by default."),
    ] = None,
    window: Window = None,
    percentiles: Percentiles = None,
    base: Annotated[
        Path | None, typer.Option(help="Base model, which says the classes and how images are seen.")
    ] = None,
    config: Annotated[Path | None, typer.Option(help="The agent's TOML file; only its table `data` counts.")] = None,
    page: Annotated[Path | None, typer.Option(help="HTML file to write, with patients' images in it.")] = None,
    table: Annotated[
        Path | None, typer.Option("--list", help="CSV to write, with every image's name and faults.")
    ] = None,
    names: Annotated[bool, typer.Option("--names", help="Print files' names, which may hold patients' names.")] = False,
) -> None:
    """Open every image, and say whether they are fit for training. Needs no certificate and no network."""
    several, seen = labels == "several", any((classes, values, window, percentiles))
    if base is not None and (several or seen or pictures > 1):
        others = "--labels" if several else "--pictures"
        raise UsageError(
            f"--base excludes {'--classes, --values, --window and --percentiles' if seen else others}",
            remedy="leave them out: the base model says all that",
        )
    chosen = {"data.path": data, "data.uncertain": uncertain, "data.blank": blank}
    settings = _settings(config, NOBODY | {name: value for name, value in chosen.items() if value})
    images = settings.require_data()
    from datavector.data import refuse_large

    refuse_large(images.path)  # before torch is imported, which takes seconds
    from agent.evaluation.dataset_check import run_check
    from datavector.artifacts.base_model import Seeing
    from datavector.utils.names import tell_names

    if names:
        tell_names()
    seeing = Seeing(values=values or "colour", window=window, percentiles=percentiles)
    checked = run_check(
        images,
        settings.training,
        classes=classes,
        base=base,
        several=several,
        pictures=pictures,
        page=page,
        table=table,
        **seeing,
    )
    if checked.verdict == "not fit":
        raise DataError(
            "these images are not fit for training",
            remedy="mend the faults above, then check again"
            + "; --list FILE names the images of each fault" * bool(checked.records),
        )


@app.command("evaluate", rich_help_panel=HOSPITAL)
def evaluate_release(
    release: Annotated[Path, typer.Argument(help="A release folder.")],
    data: Annotated[
        Path | None, typer.Argument(help="Labelled images: a folder or table; by default data.path of --config.")
    ] = None,
    by: Annotated[str, typer.Option(help="Columns of the table, such as sex,device: figures for each value.")] = "",
    every: Annotated[bool, typer.Option("--all", help="Take all images, since none has taught a model.")] = False,
    page: Annotated[Path, typer.Option(help="HTML file to write, with patients' images.")] = Path("evaluation.html"),
    names: Annotated[bool, typer.Option("--names", help="Name the files, which may hold patients' names.")] = False,
    config: Annotated[Path | None, typer.Option(help="The agent's TOML file; its data and state count.")] = None,
    ca: AuthorityOption = None,
    unsigned: Unsigned = False,
) -> None:
    """Try a release on this hospital's images, beside its own model. Nothing leaves."""
    settings = _settings(config, NOBODY | ({"data.path": data} if data else {}))
    from agent.evaluation.evaluate import evaluate
    from datavector.utils.names import tell_names

    if names:
        tell_names()

    columns = [each.strip() for each in by.split(",") if each.strip()]
    evaluate(release, settings, by=columns, every=every, page=page, ca=authority(ca, unsigned))


@agent_app.callback(invoke_without_command=True)
def agent(
    context: typer.Context,
    config: Config = None,
    given: Set = None,
    once: Annotated[bool, typer.Option("--once", help="Leave after a look at the newest release.")] = False,
    tasks_only: Annotated[
        bool, typer.Option("--tasks-only", hidden=True, help="Only look at the newest release.")
    ] = False,
    preflight_only: Annotated[bool, typer.Option("--preflight", help="Check everything, start nothing.")] = False,
) -> None:
    """Fine-tune on this hospital's images, send the data vector, then look at each new release until stopped."""
    if context.invoked_subcommand is not None:
        if any(context.params.values()):
            command = context.invoked_subcommand
            raise UsageError(f"options before `{command}` are not for it", remedy=f"give them after `{command}`")
        return
    once = once or tasks_only
    if once and preflight_only:
        raise UsageError("--once and --preflight exclude each other", remedy="give one of them")
    from agent.main import check, run

    settings = _settings(config, assigned(given))
    if preflight_only:
        check(settings)
    else:
        run(settings, once=once, trains=not tasks_only)


@agent_app.command("ledger")
def agent_ledger(
    config: Config = None,
    state: StateOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object a line, as stored.")] = False,
    show: Annotated[int, typer.Option(metavar="N", help="Only line N, with what was sent in words and numbers.")] = 0,
) -> None:
    """Print each announcement, vector, visit and withdrawal that left this building."""
    from agent.ledger_report import print_entry, print_ledger
    from agent.state_folder import State

    folder = State(state or _settings(config, NOBODY).state)
    if show:
        print_entry(folder, show)
    else:
        print_ledger(folder, as_json=as_json)


@app.command(rich_help_panel=HOSPITAL, cls=with_flags(TyperCommand, FLAGS))
def uses(config: Config = None, given: Set = None) -> None:
    """Say what this hospital's images were used for: which models contain what they taught."""
    from agent.withdrawal import tell_uses

    tell_uses(_settings(config, assigned(given)))


@app.command("withdraw", rich_help_panel=HOSPITAL, cls=with_flags(TyperCommand, FLAGS))
def withdraw_vectors(
    config: Config = None,
    given: Set = None,
    base: Base = "",
    reason: Annotated[str, typer.Option(help="A sentence for the aggregation site.")] = "",
    preview: Annotated[bool, typer.Option("--preview", help="Only say what that would take back and revoke.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask. Without a terminal nobody is asked.")] = False,
) -> None:
    """Take this hospital's vectors back, for ever. Models that contain them are revoked at once."""
    from agent.withdrawal import withdraw

    def confirm(consequences: str) -> bool:
        typer.echo(consequences)
        if preview:
            return False
        return yes or not sys.stdin.isatty() or typer.confirm("Withdraw?")  # a script needs no --yes

    withdraw(_settings(config, assigned(given)), base_digest=base, reason=reason, confirm=confirm)


@app.command(rich_help_panel=HOSPITAL, cls=with_flags(TyperCommand, FLAGS))
def carry(
    folder: Annotated[Path, typer.Argument(help="Where letters lie, such as a stick.")],
    config: Config = None,
    given: Set = None,
) -> None:
    """Take letters of hospitals without a connection to the aggregation site, and bring its answers."""
    from agent.offline_relay import carry_letters

    carry_letters(_settings(config, assigned(given)), folder)


@app.command("rejoin", rich_help_panel=HOSPITAL)
def rejoin_site(config: Config = None, state: StateOption = None, base: Base = "") -> None:
    """Take part again after a withdrawal. Nothing is sent; what was withdrawn stays withdrawn."""
    from agent.state_folder import State
    from agent.withdrawal import rejoin

    rejoin(State(state or _settings(config, NOBODY).state), base_digest=base)


@release_app.command("fetch", cls=with_flags(TyperCommand, RELEASE_FLAGS))
def release_fetch(
    output: Output,
    config: Config = None,
    given: Set = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Keep OUTPUT/current at the model that is served, until stopped.")
    ] = False,
    newest: Annotated[
        bool, typer.Option("--newest", help="Take the newest Ready model, even if the policy's gate holds it back.")
    ] = False,
    triton: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="With --watch: also have this Triton serve the model, from OUTPUT/models."
        ),
    ] = None,
    triton_header: Annotated[
        str,
        typer.Option(
            metavar="KEY=VALUE",
            envvar="DATAVECTOR_TRITON_HEADER",
            help="What Triton asks for, if its --http-restricted-api names model-repository.",
        ),
    ] = "",
    unsigned: Unsigned = False,
) -> None:
    """Download the model that is served, and verify it. The certificate may be a hospital's or a reader's."""
    if triton is not None and not watch:
        raise UsageError("--triton needs --watch", remedy="add --watch: Triton must also hear when a model is revoked")
    from agent.downloads.releases import fetch_release, watch_releases
    from datavector.commands.models import verify

    settings = _settings(config, assigned(given))

    def check(release: Path) -> None:
        verify(release, settings.tls.ca, unsigned)

    if watch:
        watch_releases(settings, output, check, newest=newest, triton=triton, triton_header=triton_header)
    else:
        fetch_release(settings, output, check, newest=newest)


def _settings(config: Path | None, flags: dict[str, Any]) -> Any:
    from agent.settings import PREFIX, AgentSettings
    from datavector.config import load_settings

    return load_settings(AgentSettings, config, flags, prefix=PREFIX)
