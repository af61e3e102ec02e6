"""The hospital's commands. Heavy modules are imported inside each command, so that `--help` is fast.

Tests: tests/integration/test_commands.py, tests/integration/test_lifecycle.py.
"""

import os
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from datavector.commands.groups import (
    HOSPITAL_PANEL,
    START_PANEL,
    BlankOption,
    CaOption,
    ConfigOption,
    DeviceOption,
    ImagesPerCaseOption,
    OutputOption,
    PercentilesOption,
    PredictionsOption,
    SetOption,
    SignerOption,
    TaskOption,
    UncertainOption,
    UnsignedOption,
    WindowOption,
    app,
    parse_settings,
    release_app,
    resolve_trust,
)
from datavector.commands.table_options import EncodingOption, IgnoreColumnOption, IgnoreSheetOption, table_settings
from datavector.errors import DataError, UsageError
from datavector.release import DEFAULT_MAX_STALE_DAYS
from datavector.utils.choices import (
    STORED_PIXEL_TYPES,
    PixelTypeChoice,
)
from datavector.utils.paths import is_file

agent_app = typer.Typer()
app.add_typer(agent_app, name="agent", rich_help_panel=HOSPITAL_PANEL)
patient_app = typer.Typer(help="Answer a patient's request for access or erasure.", no_args_is_help=True)
app.add_typer(patient_app, name="patient", rich_help_panel=HOSPITAL_PANEL)

StateOption = Annotated[Path | None, typer.Option("--state", help="The agent's persistent state folder.")]
YesOption = Annotated[bool, typer.Option("--yes", help="Skip the confirmation; needed without a terminal.")]
BaseOption = Annotated[str, typer.Option("--base", help="Digest of a base model; apply only to that base model.")]


@app.command("check", rich_help_panel=START_PANEL)
def check_images(
    data: Annotated[
        Path | None, typer.Argument(help="Image folder or manifest; by default data.path of --config.")
    ] = None,
    classes: Annotated[Path | None, typer.Option(help="Text file with one class per line.")] = None,
    task: TaskOption = "multiclass",
    images_per_case: ImagesPerCaseOption = 1,
    uncertain: UncertainOption = "",
    blank: BlankOption = "",
    pixel_type: Annotated[
        PixelTypeChoice | None,
        typer.Option(help="Type of pixel values, as in the aggregator's `base create`; rgb by default."),
    ] = None,
    window: WindowOption = None,
    percentiles: PercentilesOption = None,
    base: Annotated[
        Path | None, typer.Option(help="Base model folder, which defines the classes and the preprocessing.")
    ] = None,
    config: Annotated[Path | None, typer.Option(help="The agent's TOML file, for its `data` section.")] = None,
    report: Annotated[Path | None, typer.Option(help="HTML report to write; it contains patient images.")] = None,
    summary: Annotated[
        Path | None,
        typer.Option(help="Text file to write for the coordinator: patients by class, size, colour and modality."),
    ] = None,
    table: Annotated[
        Path | None, typer.Option("--write-manifest", help="CSV file to write, with every image's name and problems.")
    ] = None,
    names: Annotated[
        bool, typer.Option("--show-filenames", help="Print file names, which may contain patient names.")
    ] = False,
    device: DeviceOption = None,
    encoding: EncodingOption = None,
    ignore_column: IgnoreColumnOption = None,
    ignore_sheet: IgnoreSheetOption = None,
    assignments: SetOption = None,
) -> None:
    """Open every image and report whether the dataset is fit for training. Needs no certificate and no network."""
    is_multilabel = task == "multilabel"
    has_input_options = any((classes, pixel_type, window, percentiles))
    if base is not None and (is_multilabel or has_input_options or images_per_case > 1):
        if has_input_options:
            conflicting = "--classes, --pixel-type, --window and --percentiles"
        else:
            conflicting = "--task" if is_multilabel else "--images-per-case"
        raise UsageError(f"--base excludes {conflicting}", remedy="leave them out: the base model defines them")
    overrides = {"data.path": data, "data.uncertain": uncertain, "data.blank": blank, "training.device": device}
    from agent.settings import PLACEHOLDER_CONNECTION

    given = {name: value for name, value in overrides.items() if value}
    given |= table_settings(encoding, ignore_column, ignore_sheet)
    settings = _settings(config, PLACEHOLDER_CONNECTION | given | parse_settings(assignments))
    data_settings = settings.require_data()
    from agent.data.dataset_check import run_check
    from agent.state_folder import StateFolder
    from datavector.artifacts.base_model import InputOptions
    from datavector.utils.names import show_file_paths

    if names:
        show_file_paths()
    preprocessing = InputOptions(values=STORED_PIXEL_TYPES[pixel_type or "rgb"], window=window, percentiles=percentiles)
    state = StateFolder(settings.state) if os.access(settings.state, os.R_OK | os.X_OK) else None
    result = run_check(
        data_settings,
        settings.training,
        classes=classes,
        base=base,
        is_multilabel=is_multilabel,
        max_images=images_per_case,
        page=report,
        table=table,
        summary_file=summary,
        state=state,
        min_patients=settings.privacy.min_class_size,
        trains=settings.training.enabled or bool(state and is_file(state.vector)),
        is_for_agent=bool(config or not data),  # in a Pod, the environment has the agent's settings
        **preprocessing,
    )
    if result.verdict == "failed":
        remedy = "fix the faults above, then check again"
        if result.records:
            remedy += "; --write-manifest FILE names the images of each fault"
        raise DataError("these images are not fit for training", remedy=remedy)


@app.command("evaluate", rich_help_panel=HOSPITAL_PANEL)
def evaluate_release(
    release: Annotated[Path, typer.Argument(help="A release folder.")],
    data: Annotated[
        Path | None, typer.Argument(help="Labelled images: a folder or manifest; by default data.path of --config.")
    ] = None,
    by: Annotated[str, typer.Option(help="Manifest columns that define subgroups, such as sex,device.")] = "",
    use_all: Annotated[bool, typer.Option("--all", help="Use all images; only if none was used in training.")] = False,
    report: Annotated[Path, typer.Option(help="HTML report to write, with patient images.")] = Path("evaluation.html"),
    predictions: PredictionsOption = True,
    names: Annotated[
        bool, typer.Option("--show-filenames", help="Show file names, which may contain patient names.")
    ] = False,
    config: Annotated[Path | None, typer.Option(help="The agent's TOML file: `data`, `state`, `tls.ca`.")] = None,
    ca: CaOption = None,
    signer: SignerOption = None,
    unsigned: UnsignedOption = False,
    device: DeviceOption = None,
    encoding: EncodingOption = None,
    ignore_column: IgnoreColumnOption = None,
    ignore_sheet: IgnoreSheetOption = None,
    assignments: SetOption = None,
) -> None:
    """Evaluate a release on this hospital's images and compare it with your own model. Nothing is sent."""
    from agent.settings import PLACEHOLDER_CONNECTION

    overrides = {"data.path": data, "training.device": device}
    given = {name: value for name, value in overrides.items() if value}
    given |= table_settings(encoding, ignore_column, ignore_sheet)
    settings = _settings(config, PLACEHOLDER_CONNECTION | given | parse_settings(assignments))
    from agent.evaluation.evaluate import evaluate
    from agent.state_folder import StateFolder
    from datavector.config import read_tls_path
    from datavector.release.current_link import find_release
    from datavector.release.signature import is_signed_by_agent
    from datavector.utils.names import show_file_paths

    if names:
        show_file_paths()

    release = find_release(release)
    columns = [name.strip() for name in by.split(",") if name.strip()]
    if config and not signer and is_signed_by_agent(release):
        signer = StateFolder(settings.state).signer_certificate
    if config and not ca:
        ca = read_tls_path(config, "ca")
    trust = resolve_trust(release, ca, signer, unsigned)
    evaluate(release, settings, by=columns, use_all=use_all, page=report, ca=trust, predictions=predictions)


@agent_app.callback(invoke_without_command=True)
def agent(
    context: typer.Context,
    config: ConfigOption = None,
    assignments: SetOption = None,
    once: Annotated[bool, typer.Option("--once", help="Exit after evaluating the newest release.")] = False,
    preflight_only: Annotated[bool, typer.Option("--preflight", help="Check everything, start nothing.")] = False,
) -> None:
    """Fine-tune on this hospital's images, upload the data vector, then evaluate each new release until stopped."""
    if context.invoked_subcommand is not None:
        if any(context.params.values()):
            command = context.invoked_subcommand
            raise UsageError(f"options before `{command}` are not for it", remedy=f"give them after `{command}`")
        return
    if once and preflight_only:
        raise UsageError("--once and --preflight exclude each other", remedy="give one of them")
    from agent.main import run, run_preflight

    settings = _settings(config, parse_settings(assignments))
    if preflight_only:
        run_preflight(settings)
    else:
        run(settings, once=once)


@agent_app.command("ledger")
def agent_ledger(
    config: ConfigOption = None,
    state: StateOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object per line, as stored.")] = False,
    show: Annotated[int, typer.Option(metavar="N", help="Show line N in detail, with all the data that was sent.")] = 0,
) -> None:
    """Print the disclosure ledger: each announcement, vector, evaluation and withdrawal that was sent."""
    from agent.ledger_report import print_entry, print_ledger
    from agent.settings import PLACEHOLDER_CONNECTION
    from agent.state_folder import StateFolder

    folder = StateFolder(state or _settings_without_data(config, PLACEHOLDER_CONNECTION).state)
    if show:
        print_entry(folder, show)
    else:
        print_ledger(folder, as_json=as_json)


@patient_app.command("show")
def patient_show(
    patient: Annotated[
        str, typer.Argument(metavar="ID", help="The ID as in your data; - reads one a line from standard input.")
    ],
    config: ConfigOption = None,
    assignments: SetOption = None,
    state: StateOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object per patient and line.")] = False,
) -> None:
    """Show whether a patient's images were used, and in which uploads. Changes nothing, and contacts nobody."""
    from agent.patient.show import read_ids, show_patients
    from agent.settings import PLACEHOLDER_CONNECTION

    flags = parse_settings(assignments) | ({"state": state} if state else {})
    settings = _settings(config, PLACEHOLDER_CONNECTION | flags)
    show_patients(settings, read_ids(patient), as_json=as_json)


@patient_app.command("erase")
def patient_erase(
    patients: Annotated[
        list[str], typer.Argument(metavar="ID...", help="The IDs as in your data; - reads them from standard input.")
    ],
    within: Annotated[
        int | None,
        typer.Option(
            metavar="DAYS",
            min=0,
            max=366,
            help="Withdraw by then, even without a new model; 0 for now. A new erasure has 28 by default.",
        ),
    ] = None,
    config: ConfigOption = None,
    assignments: SetOption = None,
    other_person: Annotated[
        bool, typer.Option("--another-person", help="A similar spelling of the ID is another person's.")
    ] = False,
    unknown_id: Annotated[
        bool, typer.Option("--accept-unknown-id", help="Go on if the agent cannot tell whether it has seen an ID.")
    ] = False,
    images: Annotated[
        list[Path] | None, typer.Option("--image", help="An image of the patient, if the ID does not find it.")
    ] = None,
    repeat: Annotated[
        str, typer.Option(metavar="NAME", help="These are all patients of this erasure, which a restore has lost.")
    ] = "",
    yes: YesOption = False,
) -> None:
    """Exclude patients for good, and have the uploads that may hold them replaced and withdrawn."""
    from agent.patient.erase import erase_patients
    from agent.patient.plan import Order
    from agent.patient.show import read_ids
    from agent.transport.erasure_request import OTHER_PERSON, UNKNOWN_ID

    options = [OTHER_PERSON] * other_person + [UNKNOWN_ID] * unknown_id
    ids = [patient for argument in patients for patient in read_ids(argument)]
    order = Order([*dict.fromkeys(ids)], None if within is None else timedelta(within), options, images or (), repeat)
    erase_patients(_settings(config, parse_settings(assignments)), order, partial(_confirm, "Erase?", yes))


@patient_app.command("readmit")
def patient_readmit(
    patient: Annotated[str, typer.Argument(metavar="ID", help="The ID as in your data; - reads standard input.")],
    config: ConfigOption = None,
    assignments: SetOption = None,
    yes: YesOption = False,
) -> None:
    """Lift an erasure's exclusion, or a remembered objection. Restores no upload, and cancels no withdrawal."""
    from agent.patient.readmit import readmit_patient
    from agent.patient.show import read_ids

    settings = _settings(config, parse_settings(assignments))
    for name in read_ids(patient):
        readmit_patient(settings, name, partial(_confirm, "Readmit?", yes))


def _confirm(question: str, yes: bool, consequences: str) -> bool:
    typer.echo(consequences)
    return yes or _ask(question)


@app.command(rich_help_panel=HOSPITAL_PANEL)
def lineage(config: ConfigOption = None, assignments: SetOption = None) -> None:
    """List the data vectors and merged models to which this hospital has contributed, and what is withdrawn."""
    from agent.withdrawal import print_uses

    print_uses(_settings_without_data(config, parse_settings(assignments)))


@app.command("withdraw", rich_help_panel=HOSPITAL_PANEL)
def withdraw_vectors(
    config: ConfigOption = None,
    assignments: SetOption = None,
    base: BaseOption = "",
    reason: Annotated[str, typer.Option(help="Reason, which is passed on to the aggregator.")] = "",
    preview: Annotated[bool, typer.Option("--preview", help="Only show what would be withdrawn and revoked.")] = False,
    yes: YesOption = False,
) -> None:
    """Permanently withdraw this hospital's vectors. Models that contain them are revoked immediately."""
    from agent.withdrawal import withdraw

    def confirm(consequences: str) -> bool:
        typer.echo(consequences)
        return not preview and (yes or _ask("Withdraw?"))

    withdraw(
        _settings_without_data(config, parse_settings(assignments)), base_digest=base, reason=reason, confirm=confirm
    )


@app.command(rich_help_panel=HOSPITAL_PANEL)
def relay(
    folder: Annotated[Path, typer.Argument(help="Folder with offline bundles, such as a USB drive.")],
    config: ConfigOption = None,
    assignments: SetOption = None,
) -> None:
    """Deliver air-gapped hospitals' offline bundles to the aggregator, and store its replies beside them."""
    from agent.offline_relay import relay_bundles

    relay_bundles(_settings_without_data(config, parse_settings(assignments)), folder)


@app.command("rejoin", rich_help_panel=HOSPITAL_PANEL)
def rejoin_collaboration(
    config: ConfigOption = None, assignments: SetOption = None, state: StateOption = None, base: BaseOption = ""
) -> None:
    """Take part again after a withdrawal. What was withdrawn stays withdrawn."""
    from agent.withdrawal import rejoin

    flags = parse_settings(assignments) | ({"state": state} if state else {})
    rejoin(_settings_without_data(config, flags), base_digest=base)


@release_app.command("fetch")
def release_fetch(
    output: OutputOption,
    config: ConfigOption = None,
    assignments: SetOption = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Keep OUTPUT/current at the model that is served, until stopped.")
    ] = False,
    newest: Annotated[
        bool, typer.Option("--newest", help="Take the newest Ready model, even if the policy's gate holds it back.")
    ] = False,
    version: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Take this finished version, which has passed the gate, into its own folder."
        ),
    ] = None,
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
            help="The header that Triton requires if its --http-restricted-api includes model-repository.",
        ),
    ] = "",
    max_stale_days: Annotated[
        float,
        typer.Option(
            min=0,
            max=36500,
            metavar="DAYS",
            help="With --triton: unload the model after this long without contact with the aggregator; 0 for no limit.",
        ),
    ] = DEFAULT_MAX_STALE_DAYS,
    unsigned: UnsignedOption = False,
) -> None:
    """Download and verify the served model. Needs a hospital's or a read-only client's certificate."""
    if triton is not None and not watch:
        raise UsageError("--triton needs --watch", remedy="add --watch: Triton must also unload revoked models")
    if version is not None and (watch or newest):
        remedy = "leave one out; to keep servers at a version, pin it at the aggregator"
        raise UsageError(f"--version cannot be combined with {'--watch' if watch else '--newest'}", remedy=remedy)
    from agent.releases.download import verify_download
    from agent.releases.fetch import fetch_release
    from agent.releases.watch import watch_releases

    settings = _settings_without_data(config, parse_settings(assignments))
    verify = partial(verify_download, ca=None if unsigned else settings.tls.ca)
    if watch:
        watch_releases(
            settings,
            output,
            verify,
            newest=newest,
            triton=triton,
            triton_header=triton_header,
            max_stale_days=max_stale_days,
        )
    else:
        fetch_release(settings, output, partial(verify, report=typer.echo), newest=newest, version=version)


def _ask(question: str) -> bool:
    if not sys.stdin.isatty():
        raise UsageError("nothing was recorded, as there is no terminal to confirm on", remedy="give --yes")
    return typer.confirm(question)


def _settings(config: Path | None, flags: dict[str, Any]) -> Any:
    """Load the agent's settings and apply their log level. Only long-running programs also apply `log_format`."""
    from agent.settings import AgentSettings
    from datavector.utils.log import configure_logging

    settings = AgentSettings.load(config, flags)
    configure_logging(log_level=settings.log_level)
    return settings


def _settings_without_data(config: Path | None, flags: dict[str, Any]) -> Any:
    """Load the settings for a command that reads no image, and so goes on despite an unknown setting."""
    settings = _settings(config, flags)
    if unknown := settings.unknown_setting:
        typer.echo(f"warning: {unknown}", err=True)
    return settings
