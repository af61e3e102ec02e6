"""The page for people: what a model says of a study, beside the pictures on which that rests."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from fontTools.ttLib import TTFont
from matplotlib import get_data_path
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from datavector.pacs.predictions import NoPrediction
from datavector.release.formatting import shown_points
from datavector.release.prediction_types import Prediction

CAUTION = "For research only. This is no medical device, and must not decide about a patient."
FONT = Path(get_data_path(), "fonts", "ttf", "DejaVuSans.ttf")  # Pillow's own font has no accents
WIDTH, MARGIN, PICTURE = 1000, 24, 256
COLUMNS = (PICTURE + 2 * MARGIN, 640, 720)  # where a class, its score and its thresholds begin
WHITE, GREY, YELLOW = (255, 255, 255), (170, 170, 170), (255, 210, 80)
MOST_BLOCKS = 40  # that a page has
MOST_CLASSES = 12  # of a picture; those with the highest scores


class Block(NamedTuple):
    """An answer, beside the picture on which it rests most.

    Attributes:
        seen: uint8, shape (3, PICTURE, PICTURE).
        place: says which picture that is.
    """

    said: Prediction | NoPrediction
    seen: NDArray[np.uint8]
    place: str


class Text(NamedTuple):
    """Text at a place in a line, in a colour."""

    left: int
    text: str
    colour: tuple[int, int, int] = WHITE
    size: int = 18


def draw_page(
    version: str, now: datetime, blocks: Sequence[Block], notes: Sequence[str], partial: str = ""
) -> NDArray[np.uint8]:
    """The page: uint8, shape (height, width, 3).

    Args:
        notes: sentences about what was left out.
        partial: why the scores may rest on a part of the study; it stands above them.
    """
    lines = [*_head(version), (Text(MARGIN, f"Asked on {now:%Y-%m-%d at %H:%M} UTC.", GREY, 15),), ()]
    if partial:
        lines += [(Text(MARGIN, f"PARTIAL STUDY: {partial}", YELLOW),), ()]
    pictures = dict[int, NDArray[np.uint8]]()
    for block in blocks[:MOST_BLOCKS]:
        pictures[len(lines)] = block.seen
        begin = len(lines)
        lines += _about(block)
        while _height(lines[begin:]) < PICTURE + MARGIN:
            lines.append(())
    if (left := len(blocks) - MOST_BLOCKS) > 0:
        notes = [f"The report has {left} further answers.", *notes]
    lines += [(Text(MARGIN, note, GREY, 15),) for note in notes]
    return _drawn(lines, pictures)


def draw_note(version: str, said: str) -> NDArray[np.uint8]:
    """A page with a single sentence."""
    return _drawn([*_head(version), (Text(MARGIN, said, YELLOW, 24),)], {})


def _head(version: str) -> list[Sequence[Text]]:
    title = f"DataVector, model {version}" if version else "DataVector"
    return [(Text(MARGIN, title, size=24),), (Text(MARGIN, CAUTION, YELLOW),), ()]


def _drawn(lines: Sequence[Sequence[Text]], pictures: Mapping[int, NDArray[np.uint8]]) -> NDArray[np.uint8]:
    """Lines below each other, with pictures at the left of some."""
    page = Image.new("RGB", (WIDTH, 2 * MARGIN + _height(lines)))
    draw, top = ImageDraw.Draw(page), MARGIN
    for number, line in enumerate(lines):
        if number in pictures:
            page.paste(Image.fromarray(pictures[number].transpose(1, 2, 0)), (MARGIN, top))
        for (left, _, colour, size), text in zip(line, _wrapped(line), strict=True):
            draw.multiline_text((left, top), text, colour, _font(size), spacing=4)
        top += _height([line])
    return np.asarray(page)


def _about(block: Block) -> Iterator[Sequence[Text]]:
    """The lines beside a picture. Of an unfamiliar one no score is told, and what is unknown is never "no"."""
    said, (first, second, third) = block.said, COLUMNS
    if "error" in said:
        yield from _no_scores(said["error"], block.place)
        return
    if said["unfamiliar"]:
        yield from _no_scores("this is unlike all that the model knows", block.place)
        return
    yield (Text(first, "class", GREY, 15), Text(second, "score", GREY, 15), Text(third, "thresholds", GREY, 15))
    highest = sorted(said["probabilities"].items(), key=lambda each: -each[1])
    for label, score in highest[:MOST_CLASSES]:
        yield (Text(first, label), Text(second, f"{score:.2f}"), Text(third, reached(said, label), size=15))
    if (left := len(highest) - MOST_CLASSES) > 0:
        yield (Text(first, f"and {left} others with lower scores", GREY, 15),)
    if said["unfamiliar"] is None:
        yield (Text(first, "This model cannot tell whether it knows such pictures.", YELLOW, 15),)
    yield (Text(first, f"The score for {highest[0][0]} rests most on {block.place}.", GREY, 15),)


def _no_scores(reason: str, place: str) -> Iterator[Sequence[Text]]:
    yield (Text(COLUMNS[0], f"NO ANSWER: {reason}.", YELLOW),)
    yield (Text(COLUMNS[0], place, GREY, 15),)


def reached(said: Prediction, label: str) -> str:
    """The thresholds that a score reaches, in words."""
    names = thresholds(said, label)
    if names is None:
        return "unknown: too few patients have told which score is high"
    return f"reaches {', '.join(names)}" if names else "reaches none"


def thresholds(said: Prediction, label: str) -> Sequence[str] | None:
    """Their names, each once; None if nobody knows yet which score is high. An answer leaves out who reaches none."""
    names = None if said["above"] is None else said["above"].get(label, ())
    return None if names is None else [*shown_points({name: {} for name in names})]


def _height(lines: Sequence[Sequence[Text]]) -> int:
    """The height of lines; an empty one is half as high as others."""
    return sum(
        max(
            (8 + (size + 5) * (1 + text.count("\n")) for (*_, size), text in zip(line, _wrapped(line), strict=True)),
            default=14,
        )
        for line in lines
    )


def _wrapped(line: Sequence[Text]) -> list[str]:
    """The texts of a line, broken so that each ends before the next begins."""
    ends = [*(text.left for text in line[1:]), WIDTH]
    return [_broken(text.text, end - text.left - MARGIN, text.size) for text, end in zip(line, ends, strict=False)]


@cache
def _broken(text: str, width: int, size: int) -> str:
    """Text in lines of this width. Letters that the font lacks become question marks."""
    known, measure, lines = _letters(), _font(size).getlength, [""]
    for word in "".join(letter if ord(letter) in known else "?" for letter in text).split():
        while measure(word) > width:
            end = next(end for end in range(len(word), 0, -1) if measure(word[:end]) <= width or end == 1)
            lines.append(word[:end])
            word = word[end:]
        longer = f"{lines[-1]} {word}".strip()
        lines[-1:] = [longer] if measure(longer) <= width else [lines[-1], word]
    return "\n".join(filter(None, lines))


@cache
def _letters() -> frozenset[int]:
    return frozenset(TTFont(FONT).getBestCmap())


@cache
def _font(size: int) -> ImageFont.FreeTypeFont:
    return ImageFont.truetype(str(FONT), size)
