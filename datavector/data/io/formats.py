"""The kinds of files that have pictures: a row for each says how it is known, and who reads it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from datavector.labels import UNNAMED_CLASSES, Classes


class Format(NamedTuple):
    """A kind of file.

    Attributes:
        has: one picture or several pages; or, read for cases alone, the slices of a volume or the frames of a clip.
        extensions: of its names. The first one is given to a file without any.
        begins: the first bytes, as a regular expression.
        pillow: its name in Pillow, which reads it; "" where `datavector.data` has a reader for what it has.
    """

    has: Literal["pictures", "slices", "frames"]
    extensions: tuple[str, ...]
    begins: bytes
    pillow: str = ""


FORMATS: Final = (
    Format("pictures", (".jpg", ".jpeg", ".jfif"), rb"\xff\xd8\xff", "JPEG"),
    Format("pictures", (".png",), rb"\x89PNG", "PNG"),
    Format("pictures", (".bmp",), rb"BM", "BMP"),
    Format("pictures", (".tif", ".tiff"), rb"II\*\0|MM\0\*", "TIFF"),
    Format("pictures", (".webp",), rb"RIFF....WEBP", "WEBP"),
    Format("pictures", (".gif",), rb"GIF8", "GIF"),
    Format("pictures", (".jp2",), rb"\0\0\0\x0cjP  ", "JPEG2000"),
    Format("pictures", (".pgm", ".ppm", ".pnm"), rb"P[1-6]\s", "PPM"),
    Format("slices", (".nii",), rb"\x5c\x01\0\0|\0\0\x01\x5c|\x1c\x02\0\0|\0\0\x02\x1c"),
    Format("slices", (".nii.gz",), rb"\x1f\x8b"),
    Format("frames", (".mp4", ".m4v", ".mov"), rb"....ftyp"),
    Format("frames", (".avi",), rb"RIFF....AVI "),
    Format("frames", (".mpg", ".mpeg"), rb"\0\0\x01[\xb3\xba]"),
    Format("frames", (".wmv",), rb"0&\xb2u"),
    Format("frames", (".mkv",), rb"\x1aE\xdf\xa3"),
)
DICOM: Final = (".dcm", ".dicom", ".ima")  # or any other name, or none: its content tells
PICTURES: Final = tuple(end for each in FORMATS if each.has == "pictures" for end in each.extensions)
VOLUMES: Final = tuple(end for each in FORMATS if each.has == "slices" for end in each.extensions)
CLIPS: Final = tuple(end for each in FORMATS if each.has == "frames" for end in each.extensions)
EXTENSIONS: Final = (*PICTURES, *DICOM)


def extension(name: str) -> str:
    """A file name's extension in lower case, such as `.jpg` or `.nii.gz`; "" if it has none."""
    stem, dot, end = name.lower().rpartition(".")
    if end == "gz" and stem.endswith(".nii"):
        return ".nii.gz"
    return dot + end if stem else ""


def extension_of(content: bytes | bytearray) -> str:
    """The extension that suits the first bytes of a file; "" if it is DICOM, or has no pictures."""
    known = (each for each in FORMATS if re.match(each.begins, content, re.DOTALL))
    return next((each.extensions[0] for each in known), "")


def stem(name: str) -> str:
    """A file name without its extension."""
    return name[: len(name) - len(extension(name))]


def extensions(classes: Classes) -> Sequence[str]:
    """The extensions of files that a base model with these classes can learn from."""
    return (*EXTENSIONS, *VOLUMES, *CLIPS) if classes.is_case_level else EXTENSIONS


def is_image(name: str, classes: Classes = UNNAMED_CLASSES) -> bool:
    """True if a file name has an image's extension and is not hidden (macOS writes `._scan.jpg` beside `scan.jpg`)."""
    return extension(name) in extensions(classes) and not name.startswith(".")


def is_bare(name: str) -> bool:
    """True if a file name has no extension, like DICOM files of an archive: `IM000001`, `1.2.840.113619.2.55`."""
    end = extension(name)
    return not end or end[1:].isdigit()


def kind_of(name: str, content: bytes | bytearray) -> str:
    """The extension under which a file of a case is read: by its name, or if that has none by its content.

    "" if it may be DICOM, or has no pictures.
    """
    file = name.rpartition("/")[2]
    if is_bare(file):
        return extension_of(content)
    return end if (end := extension(file)) in (*EXTENSIONS, *VOLUMES, *CLIPS) else ""
