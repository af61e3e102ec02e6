"""Hash the pixels of an image file as they are stored, without its metadata and without decoding them.

| format | what is hashed, beside the image's shape |
|---|---|
| DICOM | PixelData |
| PNG | the IDAT chunks and the palette |
| JPEG | all segments but comments and application data, such as EXIF |
| TIFF | the strips or tiles of each page |
| NIfTI | the voxels, decompressed |
| others, and malformed files | the whole file |

Decoded pixels would take longer, and change with the decoder. The price is that a transcoded image is another one.

Tests: tests/datavector/data/test_image_identity.py.
"""

import gzip
import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from PIL import ExifTags, Image, ImageSequence

from datavector.data.io import dicom, nifti
from datavector.data.io.formats import sniff_extension
from datavector.utils.fs import IO_BLOCK_BYTES

DIGEST_LENGTH = 16  # hexadecimal digits
DICOM_IMAGE_GROUP = 0x0028
DICOM_UNDEFINED_LENGTH = 0xFFFFFFFF
PNG_SIGNATURE_BYTES = 8
PNG_PIXEL_CHUNKS = (b"IHDR", b"PLTE", b"tRNS", b"IDAT", b"fdAT")
JPEG_METADATA_MARKERS = (*range(0xE0, 0xF0), 0xFE)  # APP0 to APP15, and COM
JPEG_START_OF_SCAN = 0xDA
JPEG_END_OF_IMAGE = b"\xff\xd9"
TIFF_RENDERING_TAGS = (
    "BitsPerSample", "Compression", "PhotometricInterpretation", "FillOrder", "Orientation", "PlanarConfiguration",
    "Predictor", "ColorMap", "SampleFormat", "JPEGTables",
)  # fmt: skip


class FileDigest(NamedTuple):
    """The digests of an image file.

    Attributes:
        rendering: of the metadata that change the decoded image, such as the EXIF orientation or a DICOM rescale.
        window: of a DICOM file's display window, which a model of raw intensities ignores.
        is_malformed: whether the pixels are incomplete or cannot be found. A decoder may still accept the file.
        orientation: of the turns of a DICOM file's frames; "" if none is turned, and None if that is unknown.
    """

    pixels: str
    rendering: str = ""
    window: str = ""
    is_malformed: bool = False
    orientation: str | None = ""


def digest_file(path: Path) -> FileDigest:
    """Hash a file's stored pixels. Raise OSError if it cannot be read."""
    with path.open("rb") as file:
        prefix = file.read(dicom.SIGNATURE_BYTES)
        suffix = ".dcm" if dicom.has_signature(prefix) else sniff_extension(prefix)
        is_malformed = not suffix
        if read := _READERS.get(suffix):
            try:
                file.seek(0)
                return read(file)
            except Exception as error:  # damaged files make parsers raise nearly anything
                if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno):
                    raise
                is_malformed = True
        file.seek(0)
        return FileDigest(hashlib.file_digest(file, "sha256").hexdigest()[:DIGEST_LENGTH], is_malformed=is_malformed)


def _digest_dicom(file: BinaryIO) -> FileDigest:
    header = dicom.read_without_pixels(file)
    shape = [int(header.get(name) or 1) for name in ("NumberOfFrames", "Rows", "Columns", "SamplesPerPixel")]
    pixels = _hash(shape, _read_pixel_data(header, file))
    frames = range(len(header.get("PerFrameFunctionalGroupsSequence") or [None]))
    turns = dicom.describe_turns(header)
    orientation = turns and _hash(turns)
    try:
        values, windows = zip(
            *(dicom.describe_rendering(dicom.frame_header(header, index)) for index in frames), strict=True
        )
    except ValueError, TypeError:  # a malformed number, which the decoder may not need
        elements = (element for element in header.values() if element.tag.group == DICOM_IMAGE_GROUP)
        return FileDigest(pixels, _hash([str(element.value) for element in elements]), orientation=orientation)
    return FileDigest(pixels, _hash(values), _hash(windows), orientation=orientation)


def _read_pixel_data(header: Any, file: BinaryIO) -> Iterator[bytes]:
    """Yield the pixel data; if they are compressed, without the offset table and the bounds between fragments."""
    from pydicom.encaps import generate_fragments, parse_basic_offsets

    element = next((header.get_item(name, keep_deferred=True) for name in dicom.PIXEL_TAGS if name in header), None)
    if element is None:
        raise EOFError
    source = header.buffer or file  # the buffer is the inflated view of a deflated file
    if element.length == DICOM_UNDEFINED_LENGTH:
        source.seek(element.value_tell)
        parse_basic_offsets(source)
        yield from generate_fragments(source)
    else:
        yield from _read_span(source, element.value_tell, element.length)


def _digest_png(file: BinaryIO) -> FileDigest:
    image = Image.open(file, formats=["PNG"])

    def pixel_chunks() -> Iterator[bytes]:
        file.seek(PNG_SIGNATURE_BYTES)
        while header := file.read(8):
            length, kind = struct.unpack(">I4s", header)
            start = file.tell()
            if kind == b"IEND":
                return
            if kind in PNG_PIXEL_CHUNKS:
                yield from _read_span(file, start, length)
            elif kind == b"eXIf":  # Pillow finds one behind the pixels only by decoding them
                image.info["exif"] = b"".join(_read_span(file, start, length))
            file.seek(start + length + 4)  # behind the checksum

    return FileDigest(_hash(image.size, pixel_chunks()), _hash(_orientation(image)))


def _digest_jpeg(file: BinaryIO) -> FileDigest:
    image = Image.open(file, formats=["JPEG"])
    file.seek(0)
    content = file.read()
    segments = []
    start = 2
    while (marker := content[start + 1]) != JPEG_START_OF_SCAN:
        if marker in (0, 0xFF):  # padding
            end = start + 1
        else:
            end = start + 2 + int.from_bytes(content[start + 2 : start + 4])
            if marker not in JPEG_METADATA_MARKERS:
                segments.append(content[start:end])
        start = content.index(0xFF, end)
    segments.append(content[start : content.index(JPEG_END_OF_IMAGE, start)])
    colour_transform = image.info.get("adobe_transform", 1)  # 1 is YCbCr, as without this segment
    return FileDigest(_hash(image.size, segments), _hash((_orientation(image), colour_transform)))


def _digest_tiff(file: BinaryIO) -> FileDigest:
    tag = ExifTags.Base
    shapes = []
    rendering = []
    spans = list[tuple[int, int]]()
    page: Any
    for page in ImageSequence.Iterator(Image.open(file, formats=["TIFF"])):
        tags = page.tag_v2
        shapes.append((tags[tag.ImageWidth], tags[tag.ImageLength]))
        rendering.append([page.mode, *(tags.get(tag[name], 1) for name in TIFF_RENDERING_TAGS)])
        if tag.StripOffsets in tags:
            spans += zip(tags[tag.StripOffsets], tags[tag.StripByteCounts], strict=True)
        else:
            spans += zip(tags[tag.TileOffsets], tags[tag.TileByteCounts], strict=True)
    blocks = (block for start, length in spans for block in _read_span(file, start, length))
    return FileDigest(_hash(shapes, blocks), _hash(rendering))


def _digest_nifti(file: BinaryIO) -> FileDigest:
    shape, rendering, (start, length) = nifti.locate_voxels(Path(file.name))
    source = gzip.GzipFile(fileobj=file) if file.name.lower().endswith(".gz") else file
    return FileDigest(_hash(shape, _read_span(source, start, length)), _hash(rendering))


_READERS: Mapping[str, Callable[[BinaryIO], FileDigest]] = {
    ".dcm": _digest_dicom,
    ".png": _digest_png,
    ".jpg": _digest_jpeg,
    ".tif": _digest_tiff,
    ".nii": _digest_nifti,
    ".nii.gz": _digest_nifti,
}


def _orientation(image: Image.Image) -> object:
    return Image.Image.getexif(image).get(ExifTags.Base.Orientation, 1)  # a PNG's own method would decode it


def _read_span(file: BinaryIO | gzip.GzipFile, start: int, length: int) -> Iterator[bytes]:
    """Yield a range of a file in blocks. Raise EOFError if the file is too short."""
    file.seek(start)
    while length:
        block = file.read(min(length, IO_BLOCK_BYTES))
        if not block:
            raise EOFError
        length -= len(block)
        yield block


def _hash(description: object, blocks: Iterable[bytes] = ()) -> str:
    """Hash some built-in values, and then the blocks."""
    digest = hashlib.sha256(repr(description).encode())
    for block in blocks:
        digest.update(block)
    return digest.hexdigest()[:DIGEST_LENGTH]
