"""The files of `predict --heatmaps`: their names and captions."""

import os
import re
from itertools import chain, count
from pathlib import Path

from PIL import Image, ImageDraw
from PIL.PngImagePlugin import PngInfo

from datavector.inference.heatmap import Explanation
from datavector.utils.fonts import legible, load_font
from datavector.utils.fs import atomic_write
from datavector.utils.log import printable
from datavector.utils.paths import exists

MAX_NAME_BYTES = 200  # of 255; the rest is for a number, the extension and the temporary name
MAX_LABEL_BYTES = 60
MIN_WIDTH = 224  # pixels; a narrower image has no room for a caption
MIN_FONT_SIZE = 12


def free_heatmap_path(folder: Path, source: str, chosen_label: str) -> Path:
    """Name a heat map after its input, and after a chosen class. A number is added rather than a file overwritten."""
    given = Path(os.path.abspath(source))  # noqa: PTH100  a link keeps its own name, which may hide a patient's
    stem = given.name if given.suffix[1:2].isdigit() else given.stem  # the end of a DICOM UID is no extension
    tag = "." + _shorten(re.sub(r"[^\w+-]", "_", chosen_label), MAX_LABEL_BYTES) if chosen_label else ""
    stem = _shorten(stem, MAX_NAME_BYTES - len(os.fsencode(tag)))
    names = chain([stem], (f"{stem}-{number}" for number in count(2)))
    return next(path for name in names if not exists(path := folder / f"{name}{tag}.heatmap.png"))


def save_heatmap(explanation: Explanation, path: Path, warning: str = "") -> None:
    """Write a PNG file for its owner alone, with the title and the model's warning below the image."""
    title = printable(explanation.title).encode(errors="backslashreplace").decode()
    metadata = PngInfo()
    metadata.add_text("Title", title)
    if warning:
        metadata.add_text("Warning", warning)
    with atomic_write(path, mode=0o600) as file:
        _add_caption(explanation.image, f"{title}. {warning}" if warning else title).save(file, "PNG", pnginfo=metadata)


def _shorten(name: str, max_bytes: int) -> str:
    while len(os.fsencode(name)) > max_bytes:
        name = name[:-1]
    return name


def _add_caption(image: Image.Image, text: str) -> Image.Image:
    width = max(image.width, MIN_WIDTH)
    size = max(MIN_FONT_SIZE, width // 40)
    font = load_font(size)
    lines = [""]
    for word in re.findall(r"\S{1,16}\s*", legible(text)):  # a long name is broken too
        if font.getlength(lines[-1] + word) > width - size:
            lines.append("")
        lines[-1] += word
    line_height = size * 4 // 3
    page = Image.new("RGB", (width, image.height + len(lines) * line_height + size), "white")
    page.paste(image)
    for number, line in enumerate(lines):
        ImageDraw.Draw(page).text((size // 2, image.height + size // 2 + number * line_height), line, "black", font)
    return page
