"""Notice a JPEG that has lost image data. libjpeg fills the gap and warns, and Pillow discards the warning.

Tests: tests/datavector/data/test_decode.py.
"""

from pathlib import Path

import simplejpeg

from datavector.data.input_errors import file_error
from datavector.errors import DataErrorCode

# libjpeg's warnings reach Python only as text. Its others, such as of extraneous bytes, are usual in phones' files.
LOST_DATA_WARNINGS = ("premature end of", "bad huffman code", "bad arithmetic code", "instead of rst")


def require_whole_jpeg(path: Path, content: bytes) -> None:
    """Raise UnreadableData if libjpeg's first warning about `content`, a JPEG of the file `path`, is of lost data."""
    try:
        simplejpeg.decode_jpeg(content, colorspace="gray", min_height=1, min_width=1, strict=True)  # at 1/8 of the size
    except ValueError as error:
        if any(warning in str(error).lower() for warning in LOST_DATA_WARNINGS):
            raise file_error(
                path, DataErrorCode.DAMAGED_IMAGE, f"has lost image data ({error})", remedy="replace or remove it"
            ) from error
