"""Settings: a TOML file, overridden by environment variables, overridden by flags. Unknown keys are errors.

A setting `a.b` is `[a] b = ...` in the file, `PREFIX_A__B` in the environment, and `--set a.b=...` on the command line.
It is declared once, as a field of a Section with type, default, bounds and description. `make values` copies these to
charts and pages. A setting of older versions is `deprecated`: it is taken, with a notice of what it means now.
"""

from __future__ import annotations

import difflib
import os
import re
import sys
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, TypeVar, get_args

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from datavector.errors import ConfigError
from datavector.utils.fs import read_text
from datavector.utils.log import LogFormatName, LogLevelName

_PATHS = (Path, Path | None)


class Section(BaseModel):
    """A group of settings: unknown keys are errors, values do not change."""

    model_config = ConfigDict(extra="forbid", frozen=True)


_METRICS = "Port of Prometheus metrics, on all addresses, without authentication; 0 serves none."
MetricsPort = Annotated[int, Field(ge=0, le=65535, description=_METRICS)]
_LOG = "Lines of the log: text for people, or json, an object a line, for programs that collect logs."
LogFormat = Annotated[LogFormatName, Field(description=_LOG)]
LogLevel = Annotated[LogLevelName, Field(description="Lowest level that is logged: debug, info, warning or error.")]

Settings = TypeVar("Settings", bound=Section)

# Variables that Kubernetes gives every Pod for a Service, here for one named datavector-aggregator.
_SERVICE_LINK = re.compile(r"SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_\w+)?)?")


def load_settings(
    kind: type[Settings],
    file: Path | None,
    flags: Mapping[str, Any],
    *,
    prefix: str,
    environment: Mapping[str, str] = os.environ,
) -> Settings:
    """Reads settings from all three sources. The error for an unknown key names the nearest valid one.

    Relative paths in a file are relative to the file.

    Args:
        flags: values by dotted name. Text is parsed like an environment variable.
        prefix: beginning of the environment variables' names, for example "DATAVECTOR_AGENT_".
    """
    content: dict[str, Any] = {}
    if file is not None:
        _merge(content, _read(kind, file), source=str(file), kind=kind)
    for name, value in sorted(environment.items()):
        if name.startswith(prefix) and not _SERVICE_LINK.fullmatch(name.removeprefix(prefix)):
            keys = name.removeprefix(prefix).lower().split("__")
            _warn_of_slips(_nest(keys, value), kind, source=f"environment variable {name}")
            _merge(content, _nest(keys, value), source=f"environment variable {name}", kind=kind)
    for name, value in flags.items():
        _warn_of_slips(_nest(name.split("."), value), kind, source=f"--set {name}")
        _merge(content, _nest(name.split("."), value), source=f"--set {name}", kind=kind)
    try:
        return kind.model_validate(content)
    except ValidationError as error:
        variables = prefix if file is None else ""
        problems = "; ".join(
            _problem(kind, each["loc"], each["type"], each["msg"], variables) for each in error.errors()
        )
        where = "in the environment, in a configuration file (--config)" if variables else f"in {file}"
        raise ConfigError(
            f"settings are missing or wrong: {problems}", remedy=f"set them {where} or with --set name=value"
        ) from error


def authority_in(file: Path) -> Path | None:
    """The authority's certificate that another program's settings file names, as `tls.ca`."""
    match _read(Section, file):
        case {"tls": {"ca": str(ca)}}:
            return file.parent / ca
    return None


def _read(kind: type[Section], file: Path) -> dict[str, Any]:
    try:
        content = tomllib.loads(read_text(file))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file} cannot be read: {error}", remedy="give a TOML file that is readable") from error
    _warn_of_slips(content, kind, source=str(file))
    return _anchor(content, kind, file.parent)


def _warn_of_slips(content: Mapping[str, Any], kind: type[Section], *, source: str, group: str = "") -> None:
    """Warn of values that are valid, but hardly meant: an empty path, or text with an invisible character."""
    for key, value in content.items():
        if isinstance(value, Mapping) and (section := _section(kind, key)):
            _warn_of_slips(value, section, source=source, group=f"{group}{key}.")
        if not isinstance(value, str) or key not in kind.model_fields:
            continue
        if not value and kind.model_fields[key].annotation in _PATHS:
            slip = 'is empty, which means the same as "."; give a path, or remove the setting'
        elif value != value.strip(" ") or not (value.isprintable() or value.startswith(("{", "["))):
            slip = f"has an invisible character, which counts as a part of it: {value!r}"
        else:
            continue
        print(f"{source}: warning: {group + key!r} {slip}", file=sys.stderr)


def _anchor(content: dict[str, Any], kind: type[Section], folder: Path) -> dict[str, Any]:
    """Makes the paths in a file relative to that file."""
    anchored = {}
    for key, value in content.items():
        section = _section(kind, key)
        if isinstance(value, dict) and section:
            value = _anchor(value, section, folder)
        elif isinstance(value, str) and key in kind.model_fields and kind.model_fields[key].annotation in _PATHS:
            value = folder / value
        anchored[key] = value
    return anchored


def _section(kind: type[Section], key: str) -> type[Section] | None:
    """The section under a key, also if the section is optional; None for a plain setting."""
    annotation = kind.model_fields[key].annotation if key in kind.model_fields else None
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, Section):
            return candidate
    return None


def _problem(kind: type[Section], path: tuple[int | str, ...], problem: str, message: str, prefix: str) -> str:
    """The fault of one setting, in words. They list the settings of a missing group, and describe the expected form.

    Args:
        prefix: as in `load_settings`, to name environment variables beside the settings; empty to name none.
    """
    names = [str(name) for name in path]
    where, last = _named(names, prefix), names[-1]
    for name in names[:-1]:
        kind = _section(kind, name) or kind
    if problem == "missing" and (group := _section(kind, last)):
        needed = [_named([*names, name], prefix) for name, field in group.model_fields.items() if field.is_required()]
        return f"{', '.join(needed)}: fields required"
    if problem == "string_pattern_mismatch" and (description := kind.model_fields[last].description):
        return f"{where} has a wrong form; expected: {description.partition('. ')[0].removesuffix('.')}"
    return f"{where}: {message[0].lower()}{message[1:]}"


def _named(names: list[str], prefix: str) -> str:
    """A setting's dotted name, and with a prefix its environment variable."""
    return ".".join(names) + (f" ({prefix}{'__'.join(names).upper()})" if prefix else "")


def _nearest(key: str, kind: type[Section]) -> str:
    """The remedy for an unknown setting. The same name in a group comes before a similar name."""
    known = [name for name, field in kind.model_fields.items() if not field.deprecated]
    for group in known:
        if (section := _section(kind, group)) and key in section.model_fields:
            return f"did you mean '{group}.{key}'?"
    if near := difflib.get_close_matches(key, known, n=1):
        return f"did you mean {near[0]!r}?"
    return f"remove it; there are {', '.join(known)}"


def _nest(keys: list[str], value: Any) -> dict[str, Any]:
    for key in reversed(keys):
        value = {key: value}
    return value  # type: ignore[no-any-return]


def _merge(target: dict[str, Any], addition: Mapping[str, Any], *, source: str, kind: type[Section]) -> None:
    for key, value in addition.items():
        if key not in kind.model_fields:
            raise ConfigError(f"{source}: unknown setting {key!r}", remedy=_nearest(key, kind))
        if isinstance(notice := kind.model_fields[key].deprecated, str):
            print(f"{source}: {key!r} {notice}", file=sys.stderr)  # on stderr, since programs may read stdout
        section = _section(kind, key)
        if section is None:
            target[key] = value
        elif isinstance(value, Mapping):
            _merge(target.setdefault(key, {}), value, source=source, kind=section)
        else:
            raise ConfigError(
                f"{source}: {key!r} is a group of settings",
                remedy=f"name one: {', '.join(f'{key}.{name}' for name in section.model_fields)}",
            )
