"""Tables of text, laid out for a terminal or for a notebook."""

from collections.abc import Sequence
from html import escape
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size


class TextTable(NamedTuple):
    caption: str
    header: Sequence[str]
    lines: Sequence[Sequence[str]]

    def to_text(self) -> str:
        return "\n".join([self.caption, *align_columns([self.header, *self.lines])])

    def to_html(self) -> str:
        rows = "".join(_html_row("td", cells) for cells in self.lines)
        header = _html_row("th", self.header)
        return f"<p>{escape(self.caption)}</p><table><thead>{header}</thead><tbody>{rows}</tbody></table>"


def align_columns(lines: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(cell_len, column)) for column in zip(*lines, strict=True)]
    return ["   ".join(map(set_cell_size, cells, widths, strict=True)).rstrip() for cells in lines]


def _html_row(tag: str, cells: Sequence[str]) -> str:
    return "<tr>" + "".join(f'<{tag} style="text-align: left">{escape(cell)}</{tag}>' for cell in cells) + "</tr>"
