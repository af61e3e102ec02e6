"""Web pages in one file each, without script, font or address: of a release, and of a hospital's images.

Each page has a template beside the module that fills it in. The template extends `frame.html`, and draws tables and
small pictures with `parts.html`. Jinja2 escapes every value. Texts in Markdown have templates, too, and escape what
people wrote with the filter `escaped`.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode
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
    """A script of a page, which runs no other.

    Attributes:
        digest: of the text, as the page's Content-Security-Policy names it.
    """

    text: Markup
    digest: str

    @classmethod
    def read(cls, path: Path) -> Script:
        text = path.read_text(encoding="utf-8")
        return cls(Markup(text), b64encode(hashlib.sha256(text.encode()).digest()).decode())  # noqa: S704  our own


def render(template: Path, **values: object) -> str:
    """The text of a template with these values. The same values give the same text."""
    environment = Environment(
        loader=FileSystemLoader([template.parent, Path(__file__).parent]),
        autoescape=select_autoescape(["html"]),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters |= {"counted": format_count, "listed": format_list, "percent": percent, "escaped": escaped}
    return environment.get_template(template.name).render(values)


def data_address(image: NDArray[np.uint8]) -> str:
    """An address that holds an image: uint8, shape (3, size, size)."""
    file = BytesIO()
    Image.fromarray(np.ascontiguousarray(image.transpose(1, 2, 0))).save(file, "PNG")
    return f"data:image/png;base64,{b64encode(file.getvalue()).decode()}"


def percent(share: float) -> str:
    """A share in percent, with one decimal. The share of no images is NaN."""
    return "no images" if share != share else f"{100 * share:.1f} %"


def escaped(text: str) -> str:
    """Keeps a text from being read as Markdown or HTML, or from ending a line."""
    marked = "".join(f"\\{letter}" if letter in r"\`*_[]<>|#&" else letter for letter in text)
    return " ".join(marked.split())
