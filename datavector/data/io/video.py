"""Read video files, such as ultrasound and endoscopy clips, frame by frame.

OpenCV (extra `medical-formats`) is imported lazily.

Tests: tests/datavector/data/index/test_case_grouping.py.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from PIL import Image

from datavector.data.input_errors import file_error
from datavector.data.io.resize import BILINEAR, size_for_square_pixels
from datavector.errors import DataErrorCode
from datavector.utils.extras import install_remedy

# The containers that FFmpeg may open. Others, such as playlists, could make it read further files or URLs.
FFMPEG_ALLOWLIST = (
    "protocol_whitelist;file|format_whitelist;mov,mp4,m4a,3gp,3g2,mj2,avi,mpeg,mpegvideo,asf,matroska,webm"
)
OPENCV_ENVIRONMENT = {
    "OPENCV_FFMPEG_CAPTURE_OPTIONS": FFMPEG_ALLOWLIST,
    "OPENCV_FFMPEG_LOGLEVEL": "-8",  # FFmpeg's AV_LOG_QUIET
    "OPENCV_LOG_LEVEL": "SILENT",
}
MAX_CACHED_FRAME_COUNTS = 100_000


def count_frames(path: Path) -> int:
    """Count the decodable frames; headers of trimmed videos overstate them. Cached until the file changes."""
    status = path.stat()
    return _count_frames_cached(path, status.st_size, status.st_mtime_ns)


@lru_cache(MAX_CACHED_FRAME_COUNTS)
def _count_frames_cached(path: Path, _size: int, _mtime_ns: int) -> int:
    """Count the frames. The size and modification time are only part of the cache key."""
    with _open_capture(path) as (capture, _):
        count = 0
        while capture.grab():
            count += 1
        return count


clear_frame_count_cache = _count_frames_cached.cache_clear


def frame_size(path: Path) -> tuple[int, int]:
    """Width and height of the frames."""
    with _open_capture(path) as (capture, cv2):
        return int(capture.get(cv2.CAP_PROP_FRAME_WIDTH)), int(capture.get(cv2.CAP_PROP_FRAME_HEIGHT))


@contextmanager
def open_video(path: Path, reserve: Callable[[int], None]) -> Iterator[Callable[[int], Image.Image]]:
    """Open a video and yield a function that reads a frame by its number, starting at 1. Ascending order is fastest.

    Args:
        reserve: called with the pixel count of a frame.
    """
    with _open_capture(path) as (capture, cv2):
        reserve(int(capture.get(cv2.CAP_PROP_FRAME_WIDTH) * capture.get(cv2.CAP_PROP_FRAME_HEIGHT)))
        position = 0

        def read(number: int) -> Image.Image:
            nonlocal position
            target = max(number, 1)
            if target <= position:
                capture.set(cv2.CAP_PROP_POS_FRAMES, 0)
                position = 0
            while position < target and capture.grab():
                position += 1
            has_frame, pixels = capture.retrieve() if position == target else (False, None)
            if not has_frame:
                raise file_error(
                    path, DataErrorCode.TRUNCATED_VIDEO, f"ends before its frame {number}", remedy="save it again"
                )
            image = Image.fromarray(cv2.cvtColor(pixels, cv2.COLOR_BGR2RGB))
            # SAR is the sample aspect ratio: a pixel's width (NUM) to its height (DEN).
            size = size_for_square_pixels(
                image.size, capture.get(cv2.CAP_PROP_SAR_DEN), capture.get(cv2.CAP_PROP_SAR_NUM)
            )
            return image if size is None else image.resize(size, BILINEAR)

        yield read


@contextmanager
def _open_capture(path: Path) -> Iterator[tuple[Any, Any]]:
    """Yield an OpenCV capture of the file, and the `cv2` module. Sets OPENCV_ENVIRONMENT for the whole process."""
    os.environ.update(OPENCV_ENVIRONMENT)
    try:
        import cv2
    except ImportError as error:
        raise file_error(
            path,
            DataErrorCode.MISSING_PACKAGE,
            "is a video, and the package that reads it is not installed",
            remedy=install_remedy("medical-formats"),
        ) from error
    capture = cv2.VideoCapture(str(path), cv2.CAP_FFMPEG)
    try:
        if not capture.isOpened():
            raise file_error(
                path, DataErrorCode.DAMAGED_VIDEO, "is not a readable video", remedy="save it as MP4, or remove it"
            )
        yield capture, cv2
    finally:
        capture.release()
