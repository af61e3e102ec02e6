"""Decode an image file into the input of a released ONNX graph. Inference clients use this too, so it avoids torch.

The result depends on the file (rows) and on the base model's `Input.values` (columns):

| file | colour, grey | measured, with a window | measured, with percentiles |
|---|---|---|---|
| 8 bits per channel (16-bit colour becomes 8) | unchanged | rejected: no measured values | its grey levels |
| 16-bit, 32-bit or floating-point greyscale | rejected: no known mapping to 8 bits | its values | its values |
| DICOM | the file's VOI window is applied | after the modality LUT, such as Hounsfield units | the same |

Colour is converted to greyscale (ITU-R 601) for greyscale models. Transparent pixels become black. Images are never
min-max normalized.

"Measured" values are pixel values as the scanner recorded them, such as Hounsfield units, rather than 8-bit display
colours. A window is the range of values that is mapped to black..white. A DICOM file's VOI (values of interest) window
is its own display window; its modality lookup table (LUT) converts stored values to physical units.
"""

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from itertools import groupby, repeat
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image, ImageFile, ImageOps, PngImagePlugin, TiffImagePlugin, UnidentifiedImageError
from PIL.JpegImagePlugin import JpegImageFile

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data.input_errors import (
    REQUEST_MEASURED_MODEL,
    Problem,
    check_frame_number,
    file_error,
    raise_file_problems,
)
from datavector.data.io import dicom
from datavector.data.io.formats import FORMATS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, extension
from datavector.data.io.jpeg import require_whole_jpeg
from datavector.data.io.nifti import count_slices, open_volume, slice_size
from datavector.data.io.resize import fill_non_finite
from datavector.data.io.video import count_frames, frame_size, open_video
from datavector.data.records import ImageRef
from datavector.errors import DataErrorCode, DataVectorError, UnreadableData

PILLOW_FORMATS = tuple(file_format.pillow for file_format in FORMATS if file_format.pillow)
HIGH_BIT_DEPTH_MODES = ("I", "F")  # Pillow's modes of more than 8 bits: I, I;16, I;16B, I;16L, I;16N, F
TIFF_PHOTOMETRIC_TAG = 262
WHITE_IS_ZERO = 0  # a value of the photometric interpretation tag
TIFF_COMPRESSION_TAG = 259
TIFF_JPEG_2000_CODES = (33003, 33005, 34712)  # values of the compression tag
MULTI_PAGE_EXTENSIONS = (".tif", ".tiff", ".gif", ".webp")
MAX_IMAGE_PIXELS = 90_000_000  # decoding a 16-bit image of this size takes about 900 MB

ReserveMemory = Callable[[int], None]
"""Called with an image's pixel count before decoding. It may block until enough memory is free."""
Pixels = Image.Image | FloatArray
"""An 8-bit image of mode RGB or L; or measured values, float32 of shape (height, width)."""

warnings.simplefilter("ignore", Image.DecompressionBombWarning)  # `_with_size_limit` checks the size
PngImagePlugin.MAX_TEXT_CHUNK = 32 << 20  # also limits colour profiles; those of slide scanners exceed the default


def decode(path: Path, input: Input, frame: int = 0) -> NDArray[Any]:
    """Decode one image and apply its EXIF orientation, or the DICOM orientation if `input` asks for it.

    Args:
        input: the base model's input specification.
        frame: the frame number, starting at 1; 0 requires a single-frame file.
    Returns:
        uint8, shape (height, width, 3), RGB; for measured values float32, shape (height, width).
    Raises:
        UnreadableData: the file is missing, damaged, not an image, or incompatible with the base model's input.
    """
    if input.values == "measured":
        return read_values(path, input, frame)
    return np.array(read_8bit_image(path, input, frame).convert("RGB"))


def read_images(
    image_refs: Sequence[ImageRef],
    input: Input,
    *,
    reserve: ReserveMemory = lambda _: None,
    min_side: int | None = None,
) -> Iterator[Pixels | UnreadableData]:
    """Yield the decoded images in order. For an image that cannot be decoded, yield the error and continue.

    Consecutive frames of one file are read with a single open.

    Args:
        reserve: called for each image, once the previous image is no longer needed.
        min_side: lets a large JPEG be decoded at reduced resolution, with sides of at least this many pixels.
    """
    for path, file_refs in groupby(image_refs, key=lambda image_ref: image_ref[0]):
        frames = [frame for _, frame in file_refs]
        with ExitStack() as stack:
            try:
                with _translate_errors(path):
                    read = stack.enter_context(
                        _open_frame_reader(path, input, reserve, min_side, is_multi_frame=len(frames) > 1)
                    )
            except UnreadableData as error:
                yield from repeat(error, len(frames))
                continue
            for frame in frames:
                try:
                    with _translate_errors(path):
                        result: Pixels | UnreadableData = read(frame)
                except UnreadableData as error:
                    result = error
                yield result


@contextmanager
def _open_frame_reader(
    path: Path, input: Input, reserve: ReserveMemory, min_side: int | None, *, is_multi_frame: bool
) -> Iterator[Callable[[int], Pixels]]:
    """Open a file and yield a function that decodes a frame by its number.

    `is_multi_frame` says that several frames will be read, so that the parsed header or the open file is worth keeping.
    """
    is_measured = input.values == "measured"
    suffix = extension(path.name)
    if suffix in (*VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS):
        checked_reserve = _with_size_limit(reserve)
        with (
            nullcontext(open_volume(path, checked_reserve))
            if suffix in VOLUME_EXTENSIONS
            else open_video(path, checked_reserve) as read_frame
        ):
            yield lambda frame: _convert_frame(path, read_frame(frame), input)
    elif is_multi_frame and dicom.is_dicom(path):
        with dicom.open_dicom(path) as opened:
            read_dicom = _read_dicom_values if is_measured else _read_dicom_image
            yield lambda frame: read_dicom(path, input, frame, reserve, opened)
    elif is_multi_frame:
        with Image.open(path, formats=PILLOW_FORMATS) as file:
            needs_rotation = file.getexif().get(ExifTags.Base.Orientation, 1) != 1  # rotating mutates the open file

            def read(frame: int) -> Pixels:
                image = (
                    _open_and_load(path, input, frame, reserve)
                    if needs_rotation
                    else _load_frame(path, file, input, frame, reserve)
                )
                return (
                    _to_measured_values(path, image, input)
                    if is_measured
                    else _to_8bit_image(path, image, input).copy()
                )

            yield read
    elif is_measured:
        yield partial(read_values, path, input, reserve=reserve)
    else:
        yield partial(read_8bit_image, path, input, reserve=reserve, min_side=min_side)


def _convert_frame(path: Path, pixels: Pixels, input: Input) -> Pixels:
    """Convert a volume slice or a video frame to the base model's kind of pixel values."""
    if isinstance(pixels, Image.Image):
        return _to_measured_values(path, pixels, input) if input.values == "measured" else _convert_mode(pixels, input)
    # "F" is Pillow's mode for float32 pixels.
    raise_file_problems(path, _bit_depth_problem("F", input))
    return fill_non_finite(pixels)


def count_images(path: Path) -> int:
    """Count the images in a non-DICOM file. A damaged file counts as 1, so that `decode` reports it later.

    Raises:
        UnreadableData: the package that reads this format is not installed.
    """
    suffix = extension(path.name)
    try:
        if suffix in MULTI_PAGE_EXTENSIONS:
            with Image.open(path, formats=PILLOW_FORMATS) as file:
                return int(getattr(file, "n_frames", 1))
        if suffix in VOLUME_EXTENSIONS:
            return count_slices(path)
        return count_frames(path) if suffix in VIDEO_EXTENSIONS else 1
    except Exception as error:
        if isinstance(error.__cause__, ImportError):
            raise
        return 1


def stored_size(path: Path, frame: int = 0) -> tuple[int, int]:
    """Read an image's width and height from the file header.

    Args:
        frame: the frame number, starting at 1; 0 also means the first frame.
    """
    suffix = extension(path.name)
    with _translate_errors(path):
        if suffix in (*VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS):
            return slice_size(path) if suffix in VOLUME_EXTENSIONS else frame_size(path)
        if dicom.is_dicom(path):
            return dicom.read_frame_size(path)
        with Image.open(path, formats=PILLOW_FORMATS) as file:
            file.seek(max(frame, 1) - 1)
            return file.size


def read_8bit_image(
    path: Path, input: Input, frame: int = 0, *, reserve: ReserveMemory = lambda _: None, min_side: int | None = None
) -> Image.Image:
    """Decode an 8-bit image of mode RGB or L.

    Args:
        min_side: lets a large JPEG be decoded at reduced resolution, with sides of at least this many pixels.
    Raises:
        UnreadableData: the file is missing, damaged, not an image, or incompatible with the base model's input.
    """
    with _translate_errors(path):
        if dicom.is_dicom(path):
            return _read_dicom_image(path, input, frame, reserve)
        return _to_8bit_image(path, _open_and_load(path, input, frame, reserve, min_side), input)


def read_values(path: Path, input: Input, frame: int = 0, *, reserve: ReserveMemory = lambda _: None) -> FloatArray:
    """Decode measured values: float32, shape (height, width). NaN and infinity become the lowest finite value.

    Raises:
        UnreadableData: the file is missing, damaged, not an image, or incompatible with the base model's input.
    """
    with _translate_errors(path):
        if dicom.is_dicom(path):
            return _read_dicom_values(path, input, frame, reserve)
        return _to_measured_values(path, _open_and_load(path, input, frame, reserve), input)


def _read_dicom_image(
    path: Path, input: Input, frame: int, reserve: ReserveMemory, opened: dicom.OpenDicom | None = None
) -> Image.Image:
    image = dicom.read_8bit_image(path, frame, _with_size_limit(reserve), opened, orient=input.orient_dicom)
    return _convert_mode(image, input)


def _read_dicom_values(
    path: Path, input: Input, frame: int, reserve: ReserveMemory, opened: dicom.OpenDicom | None = None
) -> FloatArray:
    return dicom.read_values(path, frame, _with_size_limit(reserve), opened, orient=input.orient_dicom)


def digest_decoded_dicom(path: Path) -> str:
    """Hash what a DICOM file shows, however it is compressed. Raise UnreadableData if it cannot be decoded."""
    with _translate_errors(path):
        return dicom.digest_frames(path, _with_size_limit(lambda _: None))


def _to_8bit_image(path: Path, image: Image.Image, input: Input) -> Image.Image:
    return _convert_mode(_remove_transparency(path, image), input)


def _convert_mode(image: Image.Image, input: Input) -> Image.Image:
    mode = "L" if input.values == "grey" else "RGB"
    return image if image.mode == mode else image.convert(mode)


def _to_measured_values(path: Path, image: Image.Image, input: Input) -> FloatArray:
    if image.mode.startswith(HIGH_BIT_DEPTH_MODES):
        values = np.array(image, dtype=np.float32)
        # Pillow inverts only 8-bit WhiteIsZero images. Values for a fixed window have a unit, so they are not inverted.
        if image.mode.startswith("I;16") and not input.window and _is_white_is_zero(image):
            values = 65_535 - values
        return fill_non_finite(values)
    if input.window:
        raise file_error(
            path,
            DataErrorCode.NO_MEASURED_VALUES,
            f"has {'8-bit grey levels' if image.mode == 'L' else 'colours'}, which are not measured "
            f"values from {input.window[0]:g} to {input.window[1]:g}",
            remedy="use the original: DICOM, or a 16-bit or floating-point PNG or TIFF with these values",
        )
    return np.array(_remove_transparency(path, image).convert("L"), dtype=np.float32)


def _open_and_load(
    path: Path, input: Input, frame: int, reserve: ReserveMemory, min_side: int | None = None
) -> Image.Image:
    with Image.open(path, formats=PILLOW_FORMATS) as file:
        return _load_frame(path, file, input, frame, reserve, min_side)


def _load_frame(
    path: Path, file: ImageFile.ImageFile, input: Input, frame: int, reserve: ReserveMemory, min_side: int | None = None
) -> Image.Image:
    """Decode one frame of an open file, in place, and return the file object."""
    # A camera's MPO file has one image, followed by a preview or a depth map.
    frame_count = 1 if file.format == "MPO" else getattr(file, "n_frames", 1)
    frame_problem = check_frame_number(frame_count, frame)
    index = max(frame, 1) - 1
    if not frame_problem and file.tell() != index:
        file.seek(index)
    raise_file_problems(path, frame_problem, _bit_depth_problem(file.mode, input))
    if min_side:
        # Lets the JPEG decoder skip detail, by decoding at 1/2, 1/4 or 1/8 of the size.
        file.draft(None, (min_side, min_side))
    _with_size_limit(reserve)(file.width * file.height)
    ImageOps.exif_transpose(file, in_place=True)
    file.load()
    if isinstance(file, JpegImageFile):
        require_whole_jpeg(path, path.read_bytes())
    return file


def _is_white_is_zero(image: Image.Image) -> bool:
    tags = image.tag_v2 if isinstance(image, TiffImagePlugin.TiffImageFile) else {}
    return tags.get(TIFF_PHOTOMETRIC_TAG) == WHITE_IS_ZERO


def _bit_depth_problem(mode: str, input: Input) -> Problem | None:
    if input.values == "measured" or not mode.startswith(HIGH_BIT_DEPTH_MODES):
        return None
    return Problem(
        f"has values of more than 8 bits, and {input.values} images have 8",
        f"export it with 8 bits, using the window in which it is normally viewed, or {REQUEST_MEASURED_MODEL}",
        DataErrorCode.TOO_MANY_BITS,
    )


def _with_size_limit(reserve: ReserveMemory) -> ReserveMemory:
    """Wrap `reserve` so that it first rejects empty and oversized images."""

    def check(pixel_count: int) -> None:
        if pixel_count > MAX_IMAGE_PIXELS:
            raise Image.DecompressionBombError
        if not pixel_count:
            raise ValueError("the image is empty")
        reserve(pixel_count)

    return check


def _remove_transparency(path: Path, image: Image.Image) -> Image.Image:
    """Composite the image onto black, so that a model cannot learn from colours hidden by transparent pixels."""
    if not image.has_transparency_data:
        return image
    layer = image.convert("RGBA")
    lowest, highest = layer.getchannel("A").getextrema()
    if highest == 0:
        raise file_error(
            path, DataErrorCode.TRANSPARENT_IMAGE, "is fully transparent", remedy="save it again without transparency"
        )
    return image if lowest == 255 else Image.alpha_composite(Image.new("RGBA", layer.size, "black"), layer)


@contextmanager
def _translate_errors(path: Path) -> Iterator[None]:
    """Turn a decoder's exception into UnreadableData, whose `problem` text quotes no file name or DICOM header."""
    try:
        yield
    except MemoryError, DataVectorError:
        raise
    except IsADirectoryError as error:
        raise file_error(
            path, DataErrorCode.READ_FAILED, "is a folder", remedy="name its images, as in FOLDER/*"
        ) from error
    except Image.DecompressionBombError as error:
        raise file_error(
            path,
            DataErrorCode.TOO_MANY_PIXELS,
            f"has more than {MAX_IMAGE_PIXELS // 1_000_000} million pixels",
            remedy="save it at a lower resolution",
        ) from error
    except Exception as error:  # damaged files make decoders raise nearly anything: OSError, SyntaxError, struct.error
        reason = f"{type(error).__name__}: {error}".rstrip(": ")
        remedy = "replace or remove it"
        code = DataErrorCode.DAMAGED_IMAGE
        if isinstance(error, OSError) and error.errno is not None:
            reason = error.strerror or type(error).__name__
            remedy = "check that its drive is mounted and readable by this user"
            code = DataErrorCode.READ_FAILED
        elif "MAX_TEXT" in reason:  # Pillow has no error type for this limit
            reason = f"its colour profile or text has more than {PngImagePlugin.MAX_TEXT_CHUNK >> 20} MiB"
            remedy = "save it without the profile and other metadata"
        elif isinstance(error, UnidentifiedImageError):
            raise_file_problems(path, _heif_problem(path), _tiff_compression_problem(path))
            if path.stat().st_size:
                reason = "unknown image format"
                code = DataErrorCode.UNKNOWN_FORMAT
            else:
                reason = "the file is empty"
                code = DataErrorCode.EMPTY_FILE
        # The messages of these decoders may quote header values or the path, so only the exception's type is kept.
        elif extension(path.name) in (*VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS) or dicom.is_dicom(path):
            reason = type(error).__name__
        raise file_error(path, code, f"cannot be decoded ({reason})", remedy=remedy) from error


def _heif_problem(path: Path) -> Problem | None:
    """Return a problem if the content is a HEIC or AVIF photograph (from a phone), whatever the file name."""
    with path.open("rb") as file:
        magic = file.read(32)
    if magic[4:8] != b"ftyp" or not any(kind in magic for kind in (b"heic", b"avif", b"mif1")):
        return None
    kind = "an AVIF" if b"avif" in magic else "a HEIC"
    return Problem(
        f"is {kind} photograph, which is not supported", "export it as JPEG", DataErrorCode.UNSUPPORTED_FORMAT
    )


def _tiff_compression_problem(path: Path) -> Problem | None:
    """Return a problem if the file is a TIFF with a compression that Pillow does not support."""
    with path.open("rb") as file, suppress(Exception):  # the file need not be a TIFF
        header = TiffImagePlugin.ImageFileDirectory_v2(file.read(8))
        file.seek(header.next)
        header.load(file)
        if (compression := header.get(TIFF_COMPRESSION_TAG, 1)) not in TiffImagePlugin.COMPRESSION_INFO:
            name = "JPEG 2000" if compression in TIFF_JPEG_2000_CODES else f"method {compression}"
            return Problem(
                f"is a TIFF file compressed with {name}, which is not supported",
                "save it uncompressed or with LZW",
                DataErrorCode.UNSUPPORTED_TIFF_COMPRESSION,
            )
    return None
