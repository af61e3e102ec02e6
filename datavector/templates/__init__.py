"""Jinja2 rendering of self-contained HTML reports, which load no external script, font or image.

Each report's template lives beside the module that renders it, extends `frame.html`, and uses the table and chart
macros of `parts.html`. HTML templates are autoescaped. Markdown templates escape user text with the `escaped` filter.
"""

import hashlib
import math
from base64 import b64encode
from functools import cache
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

import numpy as np
from jinja2 import Environment, FileSystemLoader, StrictUndefined, select_autoescape
from markupsafe import Markup
from numpy.typing import NDArray
from PIL import Image

from datavector.utils.console import format_count, format_list


class Script(NamedTuple):
    """An inline script, the only one that its page may run.

    Attributes:
        digest: the base64 SHA-256 of the text, for the page's Content-Security-Policy.
    """

    text: Markup
    digest: str

    @classmethod
    def read(cls, path: Path) -> Script:
        text = path.read_text(encoding="utf-8")
        return cls(Markup(text), b64encode(hashlib.sha256(text.encode()).digest()).decode())  # noqa: S704  our file


def render(template: Path, **values: object) -> str:
    """Render a template. The output is deterministic."""
    return _environment(template.parent).get_template(template.name).render(values)


@cache
def _environment(folder: Path) -> Environment:
    """The environment of a folder's templates. It is cached, because compiling is far slower than rendering."""
    environment = Environment(
        loader=FileSystemLoader([folder, Path(__file__).parent]),
        autoescape=select_autoescape(["html"]),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters |= {"counted": format_count, "listed": format_list, "percent": percent, "escaped": escaped}
    return environment


def png_data_url(image: Image.Image | NDArray[np.uint8]) -> str:
    """Encode an image, or an array of shape (3, size, size), as a PNG data URL."""
    if not isinstance(image, Image.Image):
        image = Image.fromarray(image.transpose(1, 2, 0))
    file = BytesIO()
    image.save(file, "PNG")
    return f"data:image/png;base64,{b64encode(file.getvalue()).decode()}"


def confusion_cells(confusion: NDArray[np.int64]) -> list[list[tuple[int, float]]]:
    """Return a confusion matrix for the macro `heat_map`: (count, colour intensity), which is negative for errors."""
    row_fractions = confusion / np.maximum(confusion.sum(axis=1, keepdims=True), 1)
    # The square root makes single errors visible.
    intensities = np.sqrt(row_fractions) * np.where(np.eye(len(confusion)), 1, -1)
    return [list(zip(*row, strict=True)) for row in zip(confusion.tolist(), intensities.tolist(), strict=True)]


def percent(fraction: float) -> str:
    """Format a fraction as a percentage with one decimal; NaN means that there were no images."""
    return "no images" if math.isnan(fraction) else f"{100 * fraction:.1f} %"


def escaped(text: str) -> str:
    """Escape Markdown and HTML syntax, and collapse the text to one line."""
    marked = "".join(f"\\{char}" if char in r"\`*_[]<>|#&" else char for char in text)
    return " ".join(marked.split())
