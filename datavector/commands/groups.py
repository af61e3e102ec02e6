"""The Typer command groups, on which the other modules register commands, and options that commands share.

Tests: tests/integration/test_commands.py, tests/agent/test_settings.py.
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from datavector.commands.help_types import GroupWithPlainTypes
from datavector.errors import UsageError
from datavector.utils.choices import TaskChoice
from datavector.utils.paths import is_file

if TYPE_CHECKING:
    from datavector.release.signature import Trust

app = typer.Typer(
    name="datavector",
    cls=GroupWithPlainTypes,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    add_completion=False,
)
base_app = typer.Typer(no_args_is_help=True)
certs_app = typer.Typer(no_args_is_help=True)
release_app = typer.Typer(no_args_is_help=True)

# Headings in --help.
START_PANEL = "Start here"
HOSPITAL_PANEL = "At a hospital"
AGGREGATOR_PANEL = "At the aggregator"
ANYWHERE_PANEL = "Anywhere"

app.add_typer(
    base_app,
    name="base",
    help="The pretrained model that every hospital starts from.",
    rich_help_panel=AGGREGATOR_PANEL,
)
app.add_typer(
    certs_app,
    name="certs",
    help="Certificates: a hospital's signing request, and a CA for small collaborations.",
    rich_help_panel=ANYWHERE_PANEL,
)
app.add_typer(release_app, name="release", help="Released merged models, ready to use.", rich_help_panel=HOSPITAL_PANEL)

ConfigOption = Annotated[
    Path | None, typer.Option("--config", help="TOML file; the environment and flags override it.")
]
SetOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="NAME=VALUE", help="Any setting by its name, as in the TOML file; may be repeated."),
]
PredictionsOption = Annotated[
    bool, typer.Option(help="Write the CSV file of predictions, which holds patient IDs; or remove an earlier one.")
]
DeviceOption = Annotated[
    Literal["auto", "cpu", "cuda", "mps"] | None,
    typer.Option(
        envvar="DATAVECTOR_AGENT_TRAINING__DEVICE",
        help="Where to compute. Default: the setting training.device, or a GPU if one works.",
    ),
]
UnsignedOption = Annotated[bool, typer.Option("--unsigned", help="Accept a release without verifying its signature.")]
CaOption = Annotated[
    Path | None,
    typer.Option(
        "--ca", envvar="DATAVECTOR_CA", help="CA certificate against which to verify the release's signature."
    ),
]
SignerOption = Annotated[
    Path | None,
    typer.Option(
        "--signer",
        envvar="DATAVECTOR_SIGNER",
        help="For a personalised model: personalised/signer.crt of the agent's state folder.",
    ),
]
PrevalenceOption = Annotated[
    Path | None,
    typer.Option(
        help="JSON file with your number of patients per class, for prevalence-adjusted probabilities. Each "
        "prediction then reveals these numbers."
    ),
]
OutputOption = Annotated[Path, typer.Option("--output", help="Folder to write.")]
Bounds = tuple[float, float] | None
WindowOption = Annotated[Bounds, typer.Option(metavar="LOW HIGH", help="Raw intensities that map to black and white.")]
PercentilesOption = Annotated[
    Bounds, typer.Option(metavar="LOW HIGH", help="Instead of a window: percentiles of each image's intensities.")
]
TaskOption = Annotated[
    TaskChoice,
    typer.Option(help="multiclass: each image has one class. multilabel: each class is a finding, present or absent."),
]
ImagesPerCaseOption = Annotated[
    int,
    typer.Option(
        min=1, help="Maximum images per case, such as the slices of a study with one label; 1 for image-level labels."
    ),
]
ModelArgOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=VALUE",
        help="Argument of a timm model that the weights' config.json lacks, such as reg_tokens=4; may be repeated.",
    ),
]
UncertainOption = Annotated[
    Literal["", "unknown", "yes", "no"], typer.Option(help="Multi-label only: what -1 means in the manifest.")
]
BlankOption = Annotated[
    Literal["", "unknown", "no"], typer.Option(help="Multi-label only: what an empty cell means in the manifest.")
]


def resolve_trust(source: Path, ca: Path | None, signer: Path | None, unsigned: bool) -> Trust | None:
    """Resolve --ca, --signer and --unsigned to those who must have signed the models in `source`."""
    from datavector.release.personalised import SIGNER_FILE
    from datavector.release.signature import Signers, is_signed_by_agent, trust_in

    if unsigned:
        typer.echo("unsigned: the signature of this release is not verified", err=True)
    elif is_signed_by_agent(source) or is_file(source / SIGNER_FILE):
        return Signers(ca, signer)  # if that names nobody, the load asks for --signer, not for --ca
    return trust_in(ca, signer, unsigned=unsigned)


def parse_assignments(assignments: list[str] | None, flag: str = "--set") -> dict[str, str]:
    """Parse the NAME=VALUE arguments of a repeatable option. `flag` names the option in errors."""
    values = {}
    for assignment in assignments or ():
        name, separator, value = assignment.partition("=")
        if not separator:
            raise UsageError(f"{flag} {assignment} gives no value", remedy=f"write {flag} NAME=VALUE")
        values[name] = value
    return values


def parse_settings(assignments: list[str] | None) -> dict[str, Any]:
    """Parse an agent's `--set` arguments, and keep all values of a repeated name, which may be a filter."""
    from datavector.config import Repeated

    settings: dict[str, Repeated] = {}
    for assignment in assignments or ():
        for name, value in parse_assignments([assignment]).items():
            settings.setdefault(name, Repeated()).append(value)
    return {name: values if len(values) > 1 else values[0] for name, values in settings.items()}


def parse_model_args(assignments: list[str] | None) -> dict[str, Any]:
    return {name: _parse_literal(text) for name, text in parse_assignments(assignments, "--model-arg").items()}


def _parse_literal(text: str) -> object:
    """Parse a number or a boolean. Anything else is a string."""
    try:
        return json.loads(text.lower())
    except ValueError:
        return text
