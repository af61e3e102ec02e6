"""The font of text in images: matplotlib's DejaVu Sans if that is installed, or else Pillow's, which has no accents."""

from functools import cache
from importlib.util import find_spec
from pathlib import Path

from PIL import ImageFont


@cache
def load_font(size: int) -> ImageFont.FreeTypeFont | ImageFont.ImageFont:
    file = _font_file()
    return ImageFont.truetype(file, size) if file else ImageFont.load_default(size)


def legible(text: str) -> str:
    """Write each character that the font lacks as its code point, so that different names never look the same."""
    return "".join(
        letter if letter.isascii() or ord(letter) in _code_points() else ascii(letter)[1:-1] for letter in text
    )


def _font_file() -> Path | None:
    matplotlib = find_spec("matplotlib")
    if matplotlib is None or matplotlib.origin is None:
        return None
    return Path(matplotlib.origin).parent / "mpl-data/fonts/ttf/DejaVuSans.ttf"


@cache
def _code_points() -> frozenset[int]:
    if (file := _font_file()) is None:
        return frozenset()
    from fontTools.ttLib import TTFont  # a dependency of matplotlib

    with TTFont(file) as font:
        return frozenset(font.getBestCmap())
