"""Renders the result page for people: a study's predictions, each beside its decisive image.

The page is an image that is stored with the study, so that any DICOM viewer shows it. The decisive image is the one
that contributes most to the highest score.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from datavector.apps.pacs.predictions import NoPrediction
from datavector.inference.prediction_types import RawPrediction
from datavector.inference.result_text import describe_intended_use
from datavector.utils.fonts import legible, load_font

DISCLAIMER = "For research only. This is no medical device, and must not decide about a patient."
WIDTH = 1000
MARGIN = 24
THUMBNAIL_SIZE = 256
COLUMNS = (THUMBNAIL_SIZE + 2 * MARGIN, 640, 720)  # left edges of class, score and decision
WHITE = (255, 255, 255)
GREY = (170, 170, 170)
YELLOW = (255, 210, 80)
MAX_BLOCKS = 40  # per page
MAX_CLASSES = 12  # per block; those with the highest scores


class Block(NamedTuple):
    """A prediction and its decisive image.

    Attributes:
        thumbnail: uint8, shape (3, THUMBNAIL_SIZE, THUMBNAIL_SIZE).
        position: the image's series and number, as text.
    """

    prediction: RawPrediction | NoPrediction
    thumbnail: NDArray[np.uint8]
    position: str
    headline: str = ""
    decisions: Mapping[str, str] = {}


class Text(NamedTuple):
    """A piece of text in a line, starting at the x coordinate `left`."""

    left: int
    text: str
    colour: tuple[int, int, int] = WHITE
    size: int = 18


def draw_page(
    version: str,
    now: datetime,
    blocks: Sequence[Block],
    notes: Sequence[str],
    intended_use: str = "",
    warnings: Sequence[str] = (),
) -> NDArray[np.uint8]:
    """Render the page: uint8, shape (height, width, 3).

    Args:
        notes: sentences about what was left out. They must not name files.
    """
    lines = [*_heading(version), (Text(MARGIN, f"Computed on {now:%Y-%m-%d at %H:%M} UTC.", GREY, 15),), ()]
    if intended_use:
        lines += [(Text(MARGIN, describe_intended_use(intended_use)),), ()]
    for warning in filter(None, warnings):
        lines += [(Text(MARGIN, warning, YELLOW),), ()]
    thumbnails = dict[int, NDArray[np.uint8]]()
    for block in blocks[:MAX_BLOCKS]:
        thumbnails[len(lines)] = block.thumbnail
        first_line = len(lines)
        lines += _block_lines(block)
        while _height(lines[first_line:]) < THUMBNAIL_SIZE + MARGIN:
            lines.append(())
    if (omitted := len(blocks) - MAX_BLOCKS) > 0:
        notes = [f"The report has {omitted} further predictions.", *notes]
    lines += [(Text(MARGIN, note, GREY, 15),) for note in notes]
    return _render(lines, thumbnails)


def draw_note(version: str, message: str) -> NDArray[np.uint8]:
    """Render a page with a single message."""
    return _render([*_heading(version), (Text(MARGIN, message, YELLOW, 24),)], {})


def _heading(version: str) -> list[Sequence[Text]]:
    title = f"DataVector, model {version}" if version else "DataVector"
    return [(Text(MARGIN, title, size=24),), (Text(MARGIN, DISCLAIMER, YELLOW),), ()]


def _render(lines: Sequence[Sequence[Text]], thumbnails: Mapping[int, NDArray[np.uint8]]) -> NDArray[np.uint8]:
    """Draw the lines from top to bottom. `thumbnails` maps a line's index to the image at its left."""
    page = Image.new("RGB", (WIDTH, 2 * MARGIN + _height(lines)))
    draw = ImageDraw.Draw(page)
    top = MARGIN
    for number, line in enumerate(lines):
        if number in thumbnails:
            page.paste(Image.fromarray(thumbnails[number].transpose(1, 2, 0)), (MARGIN, top))
        for (left, _, colour, size), text in zip(line, _wrap_line(line), strict=True):
            draw.multiline_text((left, top), text, colour, load_font(size), spacing=4)
        top += _height([line])
    return np.asarray(page)


def _block_lines(block: Block) -> Iterator[Sequence[Text]]:
    """Yield the lines beside an image. OOD input gets no scores; if OOD cannot be detected, a line says so."""
    prediction = block.prediction
    class_x, score_x, decision_x = COLUMNS
    if "error" in prediction:
        yield from _no_scores(prediction["error"], block.position)
        return
    for warning in prediction.get("input_warnings", ()):
        yield (Text(class_x, warning["message"], YELLOW),)
    if prediction["is_ood"]:
        yield from _no_scores("this is unlike all that the model knows", block.position)
        return
    yield (Text(class_x, block.headline, size=20),)
    yield (
        Text(class_x, "class", GREY, 15),
        Text(score_x, "score", GREY, 15),
        Text(decision_x, "decision", GREY, 15),
    )
    highest = sorted(prediction["probabilities"].items(), key=lambda entry: -entry[1])
    for label, score in highest[:MAX_CLASSES]:
        yield (
            Text(class_x, label),
            Text(score_x, f"{score:.2f}"),
            Text(decision_x, block.decisions.get(label, "none"), size=15),
        )
    if (omitted := len(highest) - MAX_CLASSES) > 0:
        yield (Text(class_x, f"and {omitted} others with lower scores", GREY, 15),)
    yield (Text(class_x, "A score is not the patient's risk.", GREY, 15),)
    if prediction["is_ood"] is None:
        yield (Text(class_x, "This model cannot tell whether it knows such images.", YELLOW, 15),)
    yield (Text(class_x, f"The score for {highest[0][0]} rests most on {block.position}.", GREY, 15),)


def _no_scores(reason: str, position: str) -> Iterator[Sequence[Text]]:
    yield (Text(COLUMNS[0], f"NO ANSWER: {reason}.", YELLOW),)
    yield (Text(COLUMNS[0], position, GREY, 15),)


def _height(lines: Sequence[Sequence[Text]]) -> int:
    """Return the height of lines in pixels. An empty line is half as high as others."""
    total = 0
    for line in lines:
        heights = []
        for text, wrapped in zip(line, _wrap_line(line), strict=True):
            row_count = 1 + wrapped.count("\n")
            # 8 pixels between lines, and 5 between the wrapped rows of one line.
            heights.append(8 + (text.size + 5) * row_count)
        total += max(heights, default=14)
    return total


def _wrap_line(line: Sequence[Text]) -> list[str]:
    """Wrap each text of a line so that it ends before the next one begins."""
    ends = [*(text.left for text in line[1:]), WIDTH]
    return [_wrap_text(text.text, end - text.left - MARGIN, text.size) for text, end in zip(line, ends, strict=False)]


@cache
def _wrap_text(text: str, width: int, size: int) -> str:
    """Wrap text to a width in pixels."""
    measure = load_font(size).getlength
    lines = [""]
    for word in map(legible, text.split()):
        while measure(word) > width:
            end = next(end for end in range(len(word), 0, -1) if measure(word[:end]) <= width or end == 1)
            lines.append(word[:end])
            word = word[end:]
        longer = f"{lines[-1]} {word}".strip()
        lines[-1:] = [longer] if measure(longer) <= width else [lines[-1], word]
    return "\n".join(filter(None, lines))
