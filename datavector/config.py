"""Layered settings: a TOML file, overridden by environment variables, overridden by flags. Unknown keys are errors.

A setting `a.b` is `[a] b = ...` in the file, `PREFIX_A__B` in the environment, and `--set a.b=...` on the command line.
It is declared once, as a field of a `Section` with type, default, bounds and description; `make values` copies these to
the charts and the manual.

An unknown setting may be a misspelt or former consent filter, or a privacy limit. So no message advises removing it.
"""

import difflib
import json
import os
import re
import sys
import tomllib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar, get_args

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from datavector.errors import ConfigError, UnknownSetting
from datavector.utils.fs import read_text
from datavector.utils.log import LogFormatName, LogLevelName
from datavector.utils.names import normalize_label, normalize_name

_PATH_TYPES = (Path, Path | None)


class Section(BaseModel):
    """An immutable group of settings that rejects unknown keys.

    Attributes:
        FILTERS: its tables that select data. No source overrides another's entries, as one may stand for consent.
    """

    FILTERS: ClassVar[Collection[str]] = ()

    model_config = ConfigDict(extra="forbid", frozen=True)


class Repeated(list[str]):
    """All values that `--set` gives one setting, in order. Each is a source of its own."""


MetricsPort = Annotated[
    int,
    Field(
        ge=0, le=65535, description="Port for Prometheus metrics, on all interfaces, unauthenticated; 0 disables it."
    ),
]
LogFormat = Annotated[LogFormatName, Field(description="Log format: text, or json with one object per line.")]
LogLevel = Annotated[LogLevelName, Field(description="Lowest level that is logged: debug, info, warning or error.")]


UPGRADE_HINT = "an earlier version's name has its replacement in the upgrade table of CHANGELOG.md"
# The prefixes of all programs' settings, and the other variables that some program reads.
_KNOWN_VARIABLE = re.compile(
    r"DATAVECTOR_((AGENT|AGGREGATOR|OPERATOR|PACS|RECEIVER)_.*|CA|IN_CONTAINER|REQUIRE_GPU|SIGNER|TRITON_HEADER)"
)
# NAME=VALUE of what Kubernetes injects for each Service, whose name may begin with datavector.
_SERVICE_LINK = re.compile(r"\w+_(SERVICE_(HOST|PORT(_\w+)?)=|PORT_\d+_(TCP|UDP|SCTP)\w*=|PORT=(tcp|udp|sctp)://)")


def load_settings[Settings: Section](
    kind: type[Settings],
    file: Path | None,
    flags: Mapping[str, Any],
    *,
    prefix: str,
    environment: Mapping[str, str] = os.environ,
) -> Settings:
    """Load and validate settings from a file, the environment and flags.

    Relative paths in the file are resolved against the file's folder. Warnings about suspicious values are printed to
    stderr.

    Args:
        kind: the settings class.
        flags: values by dotted name. Strings are parsed like environment variables.
        prefix: prefix of the environment variables, such as "DATAVECTOR_AGENT_".

    Raises:
        ConfigError: a setting is unknown, missing or invalid. For an unknown one, the error suggests the closest name.
    """
    settings, unknown = load_known_settings(kind, file, flags, prefix=prefix, environment=environment)
    if unknown:
        raise unknown
    return settings


def load_known_settings[Settings: Section](
    kind: type[Settings],
    file: Path | None,
    flags: Mapping[str, Any],
    *,
    prefix: str,
    environment: Mapping[str, str] = os.environ,
) -> tuple[Settings, UnknownSetting | None]:
    """Like `load_settings`, but return the error for unknown settings, if the known ones are valid."""
    variables = {name: value for name, value in environment.items() if not _SERVICE_LINK.match(f"{name}={value}")}
    unknown = [
        UnknownSetting(
            f"no program reads the environment variable {name}", remedy=f"check its spelling; {UPGRADE_HINT}"
        )
        for name in sorted(variables)
        if name.startswith("DATAVECTOR_") and not _KNOWN_VARIABLE.fullmatch(name)
    ]
    content: dict[str, Any] = {}
    for source, values, folder in _sources(file, flags, variables, prefix):
        _warn_about_suspicious_values(values, kind, source=source)
        unknown += _merge(content, _resolve_paths(values, kind, folder) if folder else values, source, kind)
    if len(unknown) > 1:
        unknown = [UnknownSetting("; ".join(error.message for error in unknown), remedy=UPGRADE_HINT)]
    try:
        return _validate(kind, content, file, prefix), next(iter(unknown), None)
    except ConfigError:
        if unknown:  # the likely cause of a missing setting
            raise unknown[0] from None
        raise


def _sources(
    file: Path | None, flags: Mapping[str, Any], variables: Mapping[str, str], prefix: str
) -> Iterator[tuple[str, dict[str, Any], Path | None]]:
    """Yield each source's name, its values, and any folder that its paths are relative to. Later ones override."""
    if file is not None:
        yield str(file), _read_file(file), file.parent
    for name, value in sorted(variables.items()):
        if name.startswith(prefix):
            yield f"environment variable {name}", _nest(name.removeprefix(prefix).lower().split("__"), value), None
    for name, given in flags.items():
        for value in given if isinstance(given, Repeated) else [given]:
            yield f"--set {name}", _nest(name.split("."), value), None


def _validate[Settings: Section](
    kind: type[Settings], content: Mapping[str, Any], file: Path | None, prefix: str
) -> Settings:
    try:
        return kind.model_validate(content)
    except ValidationError as error:
        env_prefix = prefix if file is None else ""
        problems = "; ".join(
            _describe_problem(kind, detail["loc"], detail["type"], detail["msg"], env_prefix)
            for detail in error.errors()
        )
        where = "in the environment, in a configuration file (--config)" if env_prefix else f"in {file}"
        if file is None and not env_prefix:
            where = "in a configuration file (--config)"
        raise ConfigError(
            f"settings are missing or wrong: {problems}", remedy=f"set them {where} or with --set name=value"
        ) from error


def read_tls_path(file: Path, name: str) -> Path | None:
    """Return a path in the section `tls` of another program's settings file, such as `ca`, if it has one."""
    match _read_file(file):
        case {"tls": dict(tls)} if isinstance(tls.get(name), str):
            return Path(file.parent, tls[name])
    return None


def read_state_path(file: Path) -> Path:
    """Return the state folder of the agent that has this settings file and this process's environment."""
    if state := os.environ.get("DATAVECTOR_AGENT_STATE"):
        return Path(state)
    match _read_file(file):
        case {"state": str(state)}:
            return file.parent / state
    return Path("datavector-state")


def write_toml(path: Path, content: Mapping[str, Any]) -> None:
    """Write settings with at most one level of tables. Paths become relative to the file."""

    def format_setting(name: str, value: Any) -> str:
        if isinstance(value, Path):
            value = os.path.relpath(value, path.parent)
        return f"{name} = {json.dumps(value, ensure_ascii=False)}"  # JSON's strings, numbers and lists are valid TOML

    lines = [format_setting(name, value) for name, value in content.items() if not isinstance(value, Mapping)]
    for table_name, table in content.items():
        if isinstance(table, Mapping):
            lines += ["", f"[{table_name}]"]
            lines += [format_setting(name, value) for name, value in table.items()]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def _read_file(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(read_text(file))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file} cannot be read: {error}", remedy="use a readable TOML file") from error


def _warn_about_suspicious_values(
    content: Mapping[str, Any], schema: type[Section], *, source: str, group: str = ""
) -> None:
    """Warn about valid but probably unintended values: an empty path, or text with an invisible character."""
    for key, value in content.items():
        if isinstance(value, Mapping) and (section := _section_type(schema, key)):
            _warn_about_suspicious_values(value, section, source=source, group=f"{group}{key}.")
        if not isinstance(value, str) or key not in schema.model_fields:
            continue
        if not value and schema.model_fields[key].annotation in _PATH_TYPES:
            problem = 'is empty, which means the same as "."; give a path, or remove the setting'
        # JSON values, which begin with a bracket, may contain line breaks.
        elif value != value.strip(" ") or not (value.isprintable() or value.startswith(("{", "["))):
            problem = f"has an invisible character, which is part of the value: {value!r}"
        else:
            continue
        print(f"{source}: warning: {group + key!r} {problem}", file=sys.stderr)


def _resolve_paths(content: dict[str, Any], schema: type[Section], folder: Path) -> dict[str, Any]:
    """Resolve the path settings in `content` against `folder`."""
    resolved = {}
    for key, value in content.items():
        section = _section_type(schema, key)
        if isinstance(value, dict) and section:
            value = _resolve_paths(value, section, folder)
        elif (
            isinstance(value, str) and key in schema.model_fields and schema.model_fields[key].annotation in _PATH_TYPES
        ):
            value = folder / value
        resolved[key] = value
    return resolved


def _section_type(schema: type[Section], key: str) -> type[Section] | None:
    """Return the `Section` class of a field, optional or not; None for a plain setting."""
    annotation = schema.model_fields[key].annotation if key in schema.model_fields else None
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, Section):
            return candidate
    return None


def _describe_problem(
    schema: type[Section], path: tuple[int | str, ...], error_type: str, message: str, env_prefix: str
) -> str:
    """Describe a pydantic error, adding a missing section's required settings or a pattern's expected form.

    Args:
        path, error_type, message: the error's `loc`, `type` and `msg`.
        env_prefix: prefix with which to name the environment variables as well; empty to omit them.
    """
    names = [str(name) for name in path]
    setting = _display_name(names, env_prefix)
    field_name = names[-1]
    for name in names[:-1]:
        schema = _section_type(schema, name) or schema
    if error_type == "missing" and (section := _section_type(schema, field_name)):
        required = [
            _display_name([*names, name], env_prefix)
            for name, field in section.model_fields.items()
            if field.is_required()
        ]
        return f"{', '.join(required)}: fields required"
    if error_type == "string_pattern_mismatch" and (description := schema.model_fields[field_name].description):
        return f"{setting} has a wrong form; expected: {description.partition('. ')[0].removesuffix('.')}"
    return f"{setting}: {message[0].lower()}{message[1:]}"


def _display_name(names: list[str], env_prefix: str) -> str:
    """Format a setting's dotted name, followed by its environment variable if `env_prefix` is set."""
    return ".".join(names) + (f" ({env_prefix}{'__'.join(names).upper()})" if env_prefix else "")


def _suggest_name(key: str, schema: type[Section]) -> str:
    """Return the remedy for an unknown key: the same name in a subsection, a similar name, or the list of all."""
    names = [*schema.model_fields]
    for group in names:
        if (section := _section_type(schema, group)) and key in section.model_fields:
            return f"did you mean '{group}.{key}'? Otherwise, {UPGRADE_HINT}"
    if matches := difflib.get_close_matches(key, names, n=1):
        return f"did you mean {matches[0]!r}? Otherwise, {UPGRADE_HINT}"
    return f"{UPGRADE_HINT}; the valid settings are {', '.join(names)}"


def _nest(keys: list[str], value: Any) -> dict[str, Any]:
    """Turn (["a", "b"], 1) into {"a": {"b": 1}}."""
    for key in reversed(keys):
        value = {key: value}
    return value  # type: ignore[no-any-return]


def _table(value: object, source: str) -> dict[str, Any]:
    """Return the entries of a table, which the environment and `--set` give as JSON."""
    try:
        entries = json.loads(value or "{}") if isinstance(value, str) else value
    except ValueError:
        entries = None
    if not isinstance(entries, Mapping):
        raise ConfigError(f"{source}: {value!r} is not a table", remedy='write JSON, such as {"consent": "yes"}')
    return dict(entries)


def _combine_filters(earlier: object, later: object, *, source: str) -> dict[str, Any]:
    """Return the filter that accepts only what both accept. Raise ConfigError if a column is left without a value."""
    entries = _table(earlier, source)
    earlier_columns = {normalize_name(column): column for column in entries}
    for later_column, value in _table(later, source).items():
        column = earlier_columns.get(normalize_name(later_column), later_column)
        earlier_value = entries.setdefault(column, value)
        if value == earlier_value:
            continue
        accepted = {normalize_label(part) for part in str(value).split("|")}
        common = [part for part in str(earlier_value).split("|") if normalize_label(part) in accepted]
        if not common:
            raise ConfigError(
                f"{source}: the filter on {later_column!r} is both {earlier_value!r} and {value!r}",
                remedy="the filters of the file, the environment and --set all apply: correct the wrong value where it "
                "is set, and keep any that excludes patients without consent",
            )
        entries[column] = "|".join(common)
    return entries


def _merge(
    target: dict[str, Any], override: Mapping[str, Any], source: str, schema: type[Section], group: str = ""
) -> list[UnknownSetting]:
    """Merge `override` into `target` in place, and return an error for each key that `schema` lacks."""
    unknown = []
    for key, value in override.items():
        if key not in schema.model_fields:
            unknown.append(
                UnknownSetting(f"{source}: unknown setting {group + key!r}", remedy=_suggest_name(key, schema))
            )
            continue
        section = _section_type(schema, key)
        if key in schema.FILTERS:
            if target.get(key) and not _table(value, source):
                print(f"{source}: warning: an empty {key!r} clears nothing; {target[key]} applies", file=sys.stderr)
            target[key] = _combine_filters(target.get(key, {}), value, source=source)
        elif section is None:
            target[key] = _table(target.get(key, {}), source) | dict(value) if isinstance(value, Mapping) else value
        elif isinstance(value, Mapping):
            unknown += _merge(target.setdefault(key, {}), value, source, section, f"{group}{key}.")
        else:
            raise ConfigError(
                f"{source}: {key!r} is a group of settings",
                remedy=f"name one: {', '.join(f'{key}.{name}' for name in section.model_fields)}",
            )
    return unknown
