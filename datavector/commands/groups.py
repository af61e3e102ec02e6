"""The command line's groups, to which each module adds its commands, and options that several commands share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from datavector.errors import UsageError

app = typer.Typer(
    name="datavector",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    add_completion=False,
)
base_app = typer.Typer(no_args_is_help=True)
certs_app = typer.Typer(no_args_is_help=True)
release_app = typer.Typer(no_args_is_help=True)

HOSPITAL, SITE, ANYWHERE = "At a hospital", "At the aggregation site", "Anywhere"  # headings of --help
app.add_typer(base_app, name="base", help="The pretrained model that every hospital starts from.", rich_help_panel=SITE)
app.add_typer(
    certs_app,
    name="certs",
    help="Certificates: a hospital's request, and an authority for small collaborations.",
    rich_help_panel=ANYWHERE,
)
app.add_typer(release_app, name="release", help="Merged models, ready to use.", rich_help_panel=HOSPITAL)

Config = Annotated[Path | None, typer.Option("--config", help="TOML file; the environment and flags override it.")]
Set = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="NAME=VALUE", help="Any setting by its name, such as tls.ca=ca.crt; may be repeated."
    ),
]
Unsigned = Annotated[bool, typer.Option("--unsigned", help="Accept a release that nobody vouches for.")]
AuthorityOption = Annotated[
    Path | None,
    typer.Option(
        "--ca", envvar="DATAVECTOR_CA", help="Certificate of the authority that must have signed the release."
    ),
]
FrequenciesOption = Annotated[
    Path | None,
    typer.Option(
        help="JSON file with the number of your patients by class, to hear what is probable among them. By default a "
        "hospital's own, which `release fetch` puts beside the release."
    ),
]
Output = Annotated[Path, typer.Option("--output", help="Folder to write.")]
Bounds = tuple[float, float] | None
Window = Annotated[Bounds, typer.Option(metavar="LOW HIGH", help="Measured values that become black and white.")]
Percentiles = Annotated[
    Bounds, typer.Option(metavar="LOW HIGH", help="Instead of a window: percentiles of each image's own values.")
]
Values = Literal["colour", "grey", "measured"]  # kinds of pixels
LabelsOption = Annotated[
    Literal["one", "several"],
    typer.Option(help="How many labels an image has. With several, each class is a finding that is there or not."),
]
PicturesOption = Annotated[
    int,
    typer.Option(
        min=1, help="Most pictures that have one label together, as the slices of a study do; 1 if each has its own."
    ),
]
Uncertain = Annotated[
    Literal["", "unknown", "yes", "no"], typer.Option(help="With several labels: what -1 means in the table of images.")
]
Blank = Annotated[
    Literal["", "unknown", "no"], typer.Option(help="With several labels: what an empty cell means there.")
]


def authority(ca: Path | None, unsigned: bool) -> Path | None:
    """The authority whose signature is demanded. None, with a warning, accepts a release without one."""
    if unsigned:
        typer.echo("unsigned: nobody vouches for this release, and its signature is not looked at", err=True)
        return None
    if ca is None:  # older versions knew no signatures, nor --ca
        typer.echo(
            "warning: nobody's signature was demanded, so this release may be forged; give --ca ca.crt, the "
            "certificate of the collaboration's authority, or set DATAVECTOR_CA to its path",
            err=True,
        )
    return ca


def assigned(settings: list[str] | None, flag: str = "--set") -> dict[str, str]:
    """The values that flags such as `--set name=value` give, by name."""
    for each in settings or ():
        if "=" not in each:
            raise UsageError(f"{flag} {each} gives no value", remedy=f"write {flag} NAME=VALUE")
    return dict(each.split("=", 1) for each in settings or ())


TLS_FLAGS = {"--certificate": "tls.certificate", "--key": "tls.key", "--ca": "tls.ca"}


def with_flags(kind: type[Any], flags: Mapping[str, str]) -> type[Any]:
    """A kind of command that also takes settings as flags, as older versions did: `--ca FILE` is `--set tls.ca=FILE`.

    Args:
        kind: typer's TyperCommand or TyperGroup.
        flags: the setting that each flag sets.
    """

    def parse_args(self: Any, context: Any, words: list[str]) -> Any:
        own = not words or words[0].startswith("-")  # else the flags are a subcommand's
        return kind.parse_args(self, context, list(_as_set(words, flags)) if own else words)

    return type(kind.__name__, (kind,), {"parse_args": parse_args})


def _as_set(words: Sequence[str], flags: Mapping[str, str]) -> Iterator[str]:
    rest = iter(words)
    for word in rest:
        flag, joined, value = word.partition("=")
        if flag not in flags:
            yield word
        elif (given := value if joined else next(rest, None)) is None:
            yield "--set"  # which says that a value is missing
        else:
            yield f"--set={flags[flag]}={given}"
