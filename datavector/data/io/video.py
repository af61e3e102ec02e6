"""Reads clips by frames, as ultrasound and endoscopy give them.

OpenCV, of the extra `cases`, is imported only when a clip is read.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from PIL import Image

from datavector.data.input_errors import file_error
from datavector.data.io.resize import BILINEAR, square_size
from datavector.errors import DataErrorCode

# Kinds of files that FFmpeg may open. Others, such as lists of clips, name files and addresses that would be read.
ALLOWED = "protocol_whitelist;file|format_whitelist;mov,mp4,m4a,3gp,3g2,mj2,avi,mpeg,mpegvideo,asf,matroska,webm"
OPTIONS = {  # which OpenCV takes from the environment
    "OPENCV_FFMPEG_CAPTURE_OPTIONS": ALLOWED,
    "OPENCV_FFMPEG_LOGLEVEL": "-8",
    "OPENCV_LOG_LEVEL": "SILENT",
}
REMEMBERED = 100_000  # clips whose frames have been counted


def count_frames(path: Path) -> int:
    """The number of frames that can be read; trimmed clips say more. It is remembered while the file stays as it is."""
    status = path.stat()
    return _counted(path, status.st_size, status.st_mtime_ns)


@lru_cache(REMEMBERED)
def _counted(path: Path, _size: int, _changed: int) -> int:
    with _opened(path) as (clip, _):
        found = 0
        while clip.grab():
            found += 1
        return found


forget_clips = _counted.cache_clear


def frame_size(path: Path) -> tuple[int, int]:
    """Width and height of the frames."""
    with _opened(path) as (clip, of):
        return int(clip.get(of.CAP_PROP_FRAME_WIDTH)), int(clip.get(of.CAP_PROP_FRAME_HEIGHT))


@contextmanager
def open_clip(path: Path, reserve: Callable[[int], None]) -> Iterator[Callable[[int], Image.Image]]:
    """Yields the function that gives a frame by its number, from 1. It is quickest in their order.

    Args:
        reserve: called with the number of pixels of a frame.
    """
    with _opened(path) as (clip, of):
        reserve(int(clip.get(of.CAP_PROP_FRAME_WIDTH) * clip.get(of.CAP_PROP_FRAME_HEIGHT)))
        at = 0

        def read(number: int) -> Image.Image:
            nonlocal at
            wanted = max(number, 1)
            if wanted <= at:
                clip.set(of.CAP_PROP_POS_FRAMES, 0)
                at = 0
            while at < wanted and clip.grab():
                at += 1
            there, pixels = clip.retrieve() if at == wanted else (False, None)
            if not there:
                raise file_error(
                    path, DataErrorCode.TRUNCATED_VIDEO, f"ends before its frame {number}", remedy="save it again"
                )
            image = Image.fromarray(of.cvtColor(pixels, of.COLOR_BGR2RGB))
            size = square_size(image.size, clip.get(of.CAP_PROP_SAR_DEN), clip.get(of.CAP_PROP_SAR_NUM))
            return image if size is None else image.resize(size, BILINEAR)

        yield read


@contextmanager
def _opened(path: Path) -> Iterator[tuple[Any, Any]]:
    """A clip, and the package that reads it."""
    os.environ.update(OPTIONS)
    try:
        import cv2
    except ImportError as error:
        raise file_error(
            path,
            DataErrorCode.MISSING_PACKAGE,
            "is a clip, and the package that reads it is not installed",
            remedy="run: pip install 'datavector[cases]'",
        ) from error
    clip = cv2.VideoCapture(str(path), cv2.CAP_FFMPEG)
    try:
        if not clip.isOpened():
            raise file_error(
                path, DataErrorCode.DAMAGED_VIDEO, "is no clip that can be read", remedy="save it as MP4, or remove it"
            )
        yield clip, cv2
    finally:
        clip.release()
