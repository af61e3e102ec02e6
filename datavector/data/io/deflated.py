"""Read a deflated DICOM file as if it were uncompressed, within a limit and with little memory.

In such a file, everything after the file meta information is one deflate stream (PS3.5, A.5). pydicom inflates all of
it into memory at every `dcmread`, even for the header. So give pydicom only what `as_uncompressed` returns.
"""

import os
import zlib
from contextlib import suppress
from io import BufferedIOBase, BytesIO
from typing import BinaryIO, cast

from datavector.data.io.nifti import MAX_COMPRESSED_VOLUME_BYTES

DEFLATED_UID = b"1.2.840.10008.1.2.1.99"
PIECE_BYTES = 1 << 20  # inflated at a time
INPUT_BYTES = 1 << 14  # read from the file at a time
CACHED_PIECES = 4  # each frame is sought from the start of the pixel data
# Replaces the file's start: a preamble, the transfer syntax Explicit VR Little Endian, and an empty element. That
# element ends the file meta information, so that the inflated data cannot declare themselves deflated again.
UNCOMPRESSED_START = bytes(128) + b"DICM" + b"\2\0\x10\0UI\x14\x001.2.840.10008.1.2.1\0" + b"\4\0\0\0UL\0\0"


class TooLargeWhenInflated(ValueError):
    """A read goes beyond MAX_COMPRESSED_VOLUME_BYTES."""


def as_uncompressed(file: BinaryIO) -> BinaryIO:
    """Return a DICOM file at its start; or, if it is deflated, a view of it in Explicit VR Little Endian."""
    from pydicom.filereader import _read_file_meta_info, read_preamble

    read_preamble(file, force=True)
    if _read_file_meta_info(file).get("TransferSyntaxUID") == DEFLATED_UID.decode():
        return cast(BinaryIO, InflatingReader(file))
    file.seek(0)
    return file


def inflated_size(content: bytes | bytearray, limit: int) -> int:
    """Return the size of any file, which for deflated DICOM is the inflated size. Counting stops above `limit`."""
    size = 0
    if DEFLATED_UID in content:
        with suppress(Exception):  # decoding reports a damaged file
            file = as_uncompressed(BytesIO(content))
            file.seek(len(UNCOMPRESSED_START))
            while size <= limit and (piece := file.read(PIECE_BYTES)):
                size += len(piece)
    return max(size, len(content))


class InflatingReader(BufferedIOBase):
    """A seekable file of UNCOMPRESSED_START, followed by the deflate stream at the position of `file`.

    Only a few inflated pieces are in memory. The decompressor's state is saved at the start of each piece (about
    50 KB), so reading the frames in any order never starts again from the beginning.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._position = 0
        self._checkpoints = [(zlib.decompressobj(-zlib.MAX_WBITS), file.tell())]
        self._pieces = dict[int, bytes]()  # the most recently used piece is last

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position}[whence]
        return self._position

    def read(self, size: int) -> bytes:  # type: ignore[override]  # reading to the end would defeat the purpose
        end = self._position + size
        if end > MAX_COMPRESSED_VOLUME_BYTES:
            raise TooLargeWhenInflated
        content = BytesIO()
        self._position += content.write(UNCOMPRESSED_START[self._position : end])
        while self._position < end:
            index, start = divmod(self._position - len(UNCOMPRESSED_START), PIECE_BYTES)
            part = self._piece(index)[start : start + end - self._position]
            if not part:
                break
            self._position += content.write(part)
        return content.getvalue()

    def _piece(self, index: int) -> bytes:
        """Return a piece, which is short or empty at the end of the stream."""
        while len(self._checkpoints) <= index:
            self._inflate(len(self._checkpoints) - 1)
        self._pieces[index] = self._pieces.pop(index, b"") or self._inflate(index)
        if len(self._pieces) > CACHED_PIECES:
            del self._pieces[next(iter(self._pieces))]
        return self._pieces[index]

    def _inflate(self, index: int) -> bytes:
        """Inflate a piece from its checkpoint, and save the next checkpoint if that is new."""
        saved, offset = self._checkpoints[index]
        inflater = saved.copy()
        self._file.seek(offset)
        piece = bytearray()
        while len(piece) < PIECE_BYTES and not inflater.eof:
            compressed = inflater.unconsumed_tail or self._file.read(INPUT_BYTES)
            part = inflater.decompress(compressed, PIECE_BYTES - len(piece))
            if not (compressed or part or inflater.eof):
                raise zlib.error("the deflate stream is incomplete")
            piece += part
        if index + 1 == len(self._checkpoints):
            self._checkpoints.append((inflater, self._file.tell()))
        return bytes(piece)
