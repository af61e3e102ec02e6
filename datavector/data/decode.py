"""Decodes an image file into the pixels that a released graph takes. Inference clients do the same, without torch.

What happens depends on the file (rows) and on `Input.values` of the base model (columns):

| file | colour, grey | measured, with a window | measured, with percentiles |
|---|---|---|---|
| 8 bits a channel; colours of 16 bits become 8 | taken as it is | refused: it has no measured values | its greys |
| greys of 16 bits, 32 bits, floating point | refused: nothing says which value is white | its values | its values |
| DICOM | through the file's own window | after its modality LUT, such as Hounsfield units | the same |

Colours become grey (ITU-R 601) if the base model takes greys. Transparent pixels become black. No image is stretched
between its own darkest and brightest pixel.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from itertools import groupby, repeat
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image, ImageFile, ImageOps, TiffImagePlugin, UnidentifiedImageError

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data.input_errors import ASK_FOR_MEASURED, Problem, file_error, refuse_file, wrong_frame
from datavector.data.io import dicom
from datavector.data.io.formats import CLIPS, FORMATS, VOLUMES, extension
from datavector.data.io.nifti import count_slices, open_volume, slice_size
from datavector.data.io.resize import without_gaps
from datavector.data.io.video import count_frames, frame_size, open_clip
from datavector.data.records import Picture
from datavector.errors import DataErrorCode, DataVectorError, UnreadableData

PILLOW = tuple(each.pillow for each in FORMATS if each.pillow)
DEEP_GREY = ("I", "F")  # Pillow's modes of more than 8 bits: I, I;16, I;16B, I;16L, I;16N, F
PHOTOMETRIC, WHITE_IS_ZERO = 262, 0  # the TIFF tag that names what values mean
COMPRESSION = 259  # the TIFF tag that names the compression
PAGES = (".tif", ".tiff", ".gif", ".webp")  # extensions of pictures of which a file may have several
JPEG_2000 = (33003, 33005, 34712)  # values of that tag
MOST_PIXELS = 90_000_000  # pixels an image may have; decoding so many with 16 bits takes some 900 MB

Reserve = Callable[[int], None]
"""Called with an image's number of pixels before they are decoded. It may wait until there is enough memory."""
Pixels = Image.Image | FloatArray
"""An image of 8 bits, of mode RGB or L; or measured values, float32 of shape (height, width)."""

warnings.simplefilter("ignore", Image.DecompressionBombWarning)  # `_within_bounds` checks the size


def decode(path: Path, input: Input, frame: int = 0) -> NDArray[Any]:
    """The pixels of an image, turned upright by its EXIF orientation.

    Args:
        input: how the base model sees images.
        frame: which picture of the file, from 1; 0 if the file must have only one.
    Returns:
        uint8, shape (height, width, 3), RGB; for measured values float32, shape (height, width).
    Raises:
        UnreadableData: the file is absent, damaged, not an image, or not of the kind that the base model takes.
    """
    if input.values == "measured":
        return read_values(path, input, frame)
    return np.array(read_picture(path, input, frame).convert("RGB"))


def read_pictures(
    pictures: Sequence[Picture], input: Input, *, reserve: Reserve = lambda _: None, enough: int | None = None
) -> Iterator[Pixels | UnreadableData]:
    """Yields the pictures of cases in their order. One that cannot be read gives its error, and the others go on.

    A file is read once for those of its pictures that follow each other.

    Args:
        reserve: is called again for each picture, once the last one is no longer needed.
        enough: as in `read_picture`.
    """
    for path, run in groupby(pictures, key=lambda picture: picture[0]):
        frames = [frame for _, frame in run]
        with ExitStack() as stack:
            try:
                with _explained(path):
                    read = stack.enter_context(_opened(path, input, reserve, enough, several=len(frames) > 1))
            except UnreadableData as error:
                yield from repeat(error, len(frames))
                continue
            for frame in frames:
                try:
                    with _explained(path):
                        found: Pixels | UnreadableData = read(frame)
                except UnreadableData as error:
                    found = error
                yield found


@contextmanager
def _opened(
    path: Path, input: Input, reserve: Reserve, enough: int | None, *, several: bool
) -> Iterator[Callable[[int], Pixels]]:
    """Yields the function that reads one picture of a file after the other."""
    measured, kind = input.values == "measured", extension(path.name)
    if kind in (*VOLUMES, *CLIPS):
        bounded = _within_bounds(reserve)
        with nullcontext(open_volume(path, bounded)) if kind in VOLUMES else open_clip(path, bounded) as pixels:
            yield lambda frame: _seen(path, pixels(frame), input)
    elif several and dicom.is_dicom(path):
        header = dicom.read_header(path)
        if measured:
            yield lambda frame: dicom.read_values(path, frame, _within_bounds(reserve), header)
        else:
            yield lambda frame: _in_mode(dicom.read_picture(path, frame, _within_bounds(reserve), header), input)
    elif several:
        with Image.open(path, formats=PILLOW) as file:
            turned = file.getexif().get(ExifTags.Base.Orientation, 1) != 1  # which changes the opened file

            def read(frame: int) -> Pixels:
                image = _open(path, input, frame, reserve) if turned else _load(path, file, input, frame, reserve)
                return _values(path, image, input) if measured else _picture(path, image, input).copy()

            yield read
    elif measured:
        yield partial(read_values, path, input, reserve=reserve)
    else:
        yield partial(read_picture, path, input, reserve=reserve, enough=enough)


def _seen(path: Path, found: Pixels, input: Input) -> Pixels:
    """A slice of a volume, or a frame of a clip, as the base model takes it."""
    if isinstance(found, Image.Image):
        return _values(path, found, input) if input.values == "measured" else _in_mode(found, input)
    refuse_file(path, _too_deep("F", input))
    return without_gaps(found)


def pictures_in(path: Path) -> int:
    """The number of pictures in a file that is no DICOM; 1 if it is damaged, as `decode` will say.

    Raises:
        UnreadableData: a package is missing that reads such files.
    """
    kind = extension(path.name)
    try:
        if kind in PAGES:
            with Image.open(path, formats=PILLOW) as file:
                return int(getattr(file, "n_frames", 1))
        return count_slices(path) if kind in VOLUMES else count_frames(path) if kind in CLIPS else 1
    except Exception as error:
        if isinstance(error.__cause__, ImportError):
            raise
        return 1


def stored_size(path: Path, frame: int = 0) -> tuple[int, int]:
    """Width and height of a picture, read from its header.

    Args:
        frame: which picture of the file, from 1; 0 for the first.
    """
    kind = extension(path.name)
    with _explained(path):
        if kind in (*VOLUMES, *CLIPS):
            return slice_size(path) if kind in VOLUMES else frame_size(path)
        if dicom.is_dicom(path):
            return dicom.identify(path).size
        with Image.open(path, formats=PILLOW) as file:
            file.seek(max(frame, 1) - 1)
            return file.size


def read_picture(
    path: Path, input: Input, frame: int = 0, *, reserve: Reserve = lambda _: None, enough: int | None = None
) -> Image.Image:
    """An image of 8 bits, of mode RGB or L.

    Args:
        enough: a larger JPEG may be decoded at a reduced size, with sides of at least this many pixels.
    Raises:
        As `decode`.
    """
    with _explained(path):
        if dicom.is_dicom(path):
            return _in_mode(dicom.read_picture(path, frame, _within_bounds(reserve)), input)
        return _picture(path, _open(path, input, frame, reserve, enough), input)


def read_values(path: Path, input: Input, frame: int = 0, *, reserve: Reserve = lambda _: None) -> FloatArray:
    """The measured values of an image: float32, shape (height, width). NaN and infinity become the lowest value.

    Raises:
        As `decode`.
    """
    with _explained(path):
        if dicom.is_dicom(path):
            return dicom.read_values(path, frame, _within_bounds(reserve))
        return _values(path, _open(path, input, frame, reserve), input)


def _picture(path: Path, image: Image.Image, input: Input) -> Image.Image:
    return _in_mode(_without_transparency(path, image), input)


def _in_mode(image: Image.Image, input: Input) -> Image.Image:
    mode = "L" if input.values == "grey" else "RGB"
    return image if image.mode == mode else image.convert(mode)


def _values(path: Path, image: Image.Image, input: Input) -> FloatArray:
    if image.mode.startswith(DEEP_GREY):
        values = np.array(image, dtype=np.float32)
        # Pillow inverts negatives of 8 bits alone. Values for a window have a unit, and are not inverted.
        if image.mode.startswith("I;16") and not input.window and _is_negative(image):
            values = 65_535 - values
        return without_gaps(values)
    if input.window:
        raise file_error(
            path,
            DataErrorCode.NO_MEASURED_VALUES,
            f"has {'greys of 8 bits' if image.mode == 'L' else 'colours'}, which are no measured "
            f"values from {input.window[0]:g} to {input.window[1]:g}",
            remedy="give the original: DICOM, or PNG or TIFF of 16 bits or floating point with these values",
        )
    return np.array(_without_transparency(path, image).convert("L"), dtype=np.float32)


def _open(path: Path, input: Input, frame: int, reserve: Reserve, enough: int | None = None) -> Image.Image:
    with Image.open(path, formats=PILLOW) as file:
        return _load(path, file, input, frame, reserve, enough)


def _load(
    path: Path, file: ImageFile.ImageFile, input: Input, frame: int, reserve: Reserve, enough: int | None = None
) -> Image.Image:
    """Decodes a picture of an opened file, which becomes that picture."""
    # An MPO file of a camera has one picture, followed by a preview or a depth map.
    wrong = wrong_frame(1 if file.format == "MPO" else getattr(file, "n_frames", 1), frame)
    if not wrong and file.tell() != (index := max(frame, 1) - 1):
        file.seek(index)
    refuse_file(path, wrong, _too_deep(file.mode, input))
    if enough:
        file.draft(None, (enough, enough))
    _within_bounds(reserve)(file.width * file.height)
    ImageOps.exif_transpose(file, in_place=True)
    file.load()
    return file


def _is_negative(image: Image.Image) -> bool:
    tags = image.tag_v2 if isinstance(image, TiffImagePlugin.TiffImageFile) else {}
    return tags.get(PHOTOMETRIC) == WHITE_IS_ZERO


def _too_deep(mode: str, input: Input) -> Problem | None:
    if input.values == "measured" or not mode.startswith(DEEP_GREY):
        return None
    return Problem(
        f"has values of more than 8 bits, and {input.values} images have 8",
        f"export it with 8 bits, through the window that people look through, or {ASK_FOR_MEASURED}",
        DataErrorCode.TOO_MANY_BITS,
    )


def _within_bounds(reserve: Reserve) -> Reserve:
    def check(pixels: int) -> None:
        if pixels > MOST_PIXELS:
            raise Image.DecompressionBombError
        if not pixels:
            raise ValueError("the picture is empty")
        reserve(pixels)

    return check


def _without_transparency(path: Path, image: Image.Image) -> Image.Image:
    """The image on black, so that nothing is learned from colours that transparent pixels hide."""
    if not image.has_transparency_data:
        return image
    layer = image.convert("RGBA")
    lowest, highest = layer.getchannel("A").getextrema()
    if highest == 0:
        raise file_error(
            path, DataErrorCode.TRANSPARENT_IMAGE, "is wholly transparent", remedy="save it again without transparency"
        )
    return image if lowest == 255 else Image.alpha_composite(Image.new("RGBA", layer.size, "black"), layer)


@contextmanager
def _explained(path: Path) -> Iterator[None]:
    """Turns a decoder's error into UnreadableData. The message never has the file's name or text of a DICOM header."""
    try:
        yield
    except (MemoryError, DataVectorError):
        raise
    except Image.DecompressionBombError as error:
        raise file_error(
            path,
            DataErrorCode.TOO_MANY_PIXELS,
            f"has more than {MOST_PIXELS // 1_000_000} million pixels",
            remedy="save it smaller",
        ) from error
    except Exception as error:  # damaged files make decoders raise nearly anything: OSError, SyntaxError, struct.error
        reason, remedy = f"{type(error).__name__}: {error}".rstrip(": "), "replace or remove it"
        code = DataErrorCode.DAMAGED_IMAGE
        if isinstance(error, OSError) and error.errno is not None:
            reason = error.strerror or type(error).__name__
            remedy = "see whether its drive is there, and may be read by this user"
            code = DataErrorCode.READ_FAILED
        elif isinstance(error, UnidentifiedImageError):
            refuse_file(path, _photograph(path), _compressed(path))
            if path.stat().st_size:
                reason = "no image of a known kind"
                code = DataErrorCode.UNKNOWN_FORMAT
            else:
                reason = "the file is empty"
                code = DataErrorCode.EMPTY_FILE
        elif extension(path.name) in (*VOLUMES, *CLIPS) or dicom.is_dicom(path):
            reason = type(error).__name__
        raise file_error(path, code, f"cannot be decoded ({reason})", remedy=remedy) from error


def _photograph(path: Path) -> Problem | None:
    """The problem if the file is a HEIC or AVIF photograph, as telephones take them, whatever its name."""
    with path.open("rb") as file:
        begin = file.read(32)
    if begin[4:8] != b"ftyp" or not any(kind in begin for kind in (b"heic", b"avif", b"mif1")):
        return None
    kind = "an AVIF" if b"avif" in begin else "a HEIC"
    return Problem(f"is {kind} photograph, which is not read", "export it as JPEG", DataErrorCode.UNSUPPORTED_FORMAT)


def _compressed(path: Path) -> Problem | None:
    """The problem if the file is a TIFF whose compression Pillow does not know."""
    with path.open("rb") as file, suppress(Exception):  # the file need not be a TIFF
        header = TiffImagePlugin.ImageFileDirectory_v2(file.read(8))
        file.seek(header.next)
        header.load(file)
        if (found := header.get(COMPRESSION, 1)) not in TiffImagePlugin.COMPRESSION_INFO:
            name = "JPEG 2000" if found in JPEG_2000 else f"method {found}"
            return Problem(
                f"is a TIFF file compressed with {name}, which is not read",
                "save it uncompressed or with LZW",
                DataErrorCode.UNSUPPORTED_TIFF_COMPRESSION,
            )
    return None
