"""The options that say how to read a manifest, for the commands that can run without an agent's settings."""

from typing import Annotated, Any

import typer

EncodingOption = Annotated[
    str | None, typer.Option(help="Encoding of a CSV manifest, such as cp1252 or utf-16. Default: UTF-8.")
]
IgnoreColumnOption = Annotated[
    list[str] | None, typer.Option(metavar="NAME", help="A manifest column that is irrelevant; may be repeated.")
]
IgnoreSheetOption = Annotated[
    list[str] | None, typer.Option(metavar="NAME", help="A workbook's sheet that is irrelevant; may be repeated.")
]


def table_options(encoding: str | None, columns: list[str] | None, sheets: list[str] | None) -> dict[str, Any]:
    """Return the options that are given, as arguments of `ManifestOptions`."""
    options = {"encoding": encoding, "ignore_columns": columns, "ignore_sheets": sheets}
    return {name: value for name, value in options.items() if value}


def table_settings(encoding: str | None, columns: list[str] | None, sheets: list[str] | None) -> dict[str, Any]:
    """Return the options that are given, as an agent's settings."""
    return {f"data.{name}": value for name, value in table_options(encoding, columns, sheets).items()}
