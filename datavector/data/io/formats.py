"""The supported image file formats, and how to recognize them by extension or magic bytes."""

import re
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from datavector.labels import UNNAMED_CLASSES, Classes


class Format(NamedTuple):
    """A file format.

    Attributes:
        category: raster files hold one image or several pages. Volumes and videos are read only by case-level models.
        extensions: its file name extensions. The first is assigned to files that have none.
        magic: a regular expression that matches the first bytes.
        pillow: Pillow's name for the format; "" if another reader handles it.
    """

    category: Literal["raster", "volume", "video"]
    extensions: tuple[str, ...]
    magic: bytes
    pillow: str = ""


FORMATS: Final = (
    Format("raster", (".jpg", ".jpeg", ".jfif"), rb"\xff\xd8\xff", "JPEG"),
    Format("raster", (".png",), rb"\x89PNG", "PNG"),
    Format("raster", (".bmp",), rb"BM", "BMP"),
    Format("raster", (".tif", ".tiff"), rb"II\*\0|MM\0\*", "TIFF"),
    Format("raster", (".webp",), rb"RIFF....WEBP", "WEBP"),
    Format("raster", (".gif",), rb"GIF8", "GIF"),
    Format("raster", (".jp2",), rb"\0\0\0\x0cjP  ", "JPEG2000"),
    Format("raster", (".pgm", ".ppm", ".pnm"), rb"P[1-6]\s", "PPM"),
    Format("volume", (".nii",), rb"\x5c\x01\0\0|\0\0\x01\x5c|\x1c\x02\0\0|\0\0\x02\x1c"),
    Format("volume", (".nii.gz",), rb"\x1f\x8b"),
    Format("video", (".mp4", ".m4v", ".mov"), rb"....ftyp"),
    Format("video", (".avi",), rb"RIFF....AVI "),
    Format("video", (".mpg", ".mpeg"), rb"\0\0\x01[\xb3\xba]"),
    Format("video", (".wmv",), rb"0&\xb2u"),
    Format("video", (".mkv",), rb"\x1aE\xdf\xa3"),
)
DICOM_EXTENSIONS: Final = (".dcm", ".dicom", ".ima")  # or any other name, or none: DICOM is recognized by content
RASTER_EXTENSIONS: Final = tuple(
    suffix for file_format in FORMATS if file_format.category == "raster" for suffix in file_format.extensions
)
VOLUME_EXTENSIONS: Final = tuple(
    suffix for file_format in FORMATS if file_format.category == "volume" for suffix in file_format.extensions
)
VIDEO_EXTENSIONS: Final = tuple(
    suffix for file_format in FORMATS if file_format.category == "video" for suffix in file_format.extensions
)
IMAGE_EXTENSIONS: Final = (*RASTER_EXTENSIONS, *DICOM_EXTENSIONS)


def extension(name: str) -> str:
    """Return a file name's lower-case extension, such as `.jpg` or `.nii.gz`; "" if it has none."""
    stem, dot, suffix = name.lower().rpartition(".")
    if suffix == "gz" and stem.endswith(".nii"):
        return ".nii.gz"
    return dot + suffix if stem else ""


def sniff_extension(content: bytes | bytearray) -> str:
    """Guess a file's extension from its first bytes; "" for DICOM and for unknown formats."""
    matches = (file_format for file_format in FORMATS if re.match(file_format.magic, content, re.DOTALL))
    return next((file_format.extensions[0] for file_format in matches), "")


def stem(name: str) -> str:
    """A file name without its extension."""
    return name[: len(name) - len(extension(name))]


def supported_extensions(classes: Classes) -> Sequence[str]:
    """Return the extensions that a base model with these classes accepts."""
    return (*IMAGE_EXTENSIONS, *VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS) if classes.is_case_level else IMAGE_EXTENSIONS


def is_image(name: str, classes: Classes = UNNAMED_CLASSES) -> bool:
    """Return whether a file name has a supported extension. Hidden files, such as `._scan.jpg`, never count."""
    return extension(name) in supported_extensions(classes) and not name.startswith(".")


def lacks_extension(name: str) -> bool:
    """Return whether a file name lacks an extension, as in PACS exports: `IM000001`, `1.2.840.113619.2.55`."""
    suffix = extension(name)
    return not suffix or suffix[1:].isdigit()


def detect_extension(name: str, content: bytes | bytearray) -> str:
    """Return the extension that selects a file's reader: from its name, or from its content if the name has none.

    The result is "" for unsupported files, and for files without an extension that may be DICOM.
    """
    file = name.rpartition("/")[2]
    if lacks_extension(file):
        return sniff_extension(content)
    return suffix if (suffix := extension(file)) in (*IMAGE_EXTENSIONS, *VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS) else ""
