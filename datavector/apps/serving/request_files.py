"""Uploaded files: unpacks zip archives, and gives decoders paths for content that is held in memory.

Tests: tests/datavector/apps/serving/test_cases.py, tests/datavector/apps/serving/test_serving.py.
"""

import ctypes
import os
import re
import sys
import tempfile
import zipfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

from datavector.apps.serving.memory_budget import MEBIBYTE
from datavector.data import (
    detect_extension,
    extension,
    inflated_size,
    is_dicom,
    is_hidden_or_system_path,
    lacks_extension,
)
from datavector.errors import DataVectorError, NotReady, UnreadableData, UsageError

MFD_CLOEXEC = 1  # from <sys/mman.h>
MAX_FILES_PER_REQUEST = 5000  # each takes a file descriptor while it is read
ZIP_ENTRY_SIGNATURE = b"PK\x01\x02"  # begins each entry of a zip's central directory
ZIP_SIGNATURES = (b"PK\x03\x04", b"PK\x05\x06")  # the second begins an empty zip
ARCHIVE_EXTENSIONS = (".zip", ".7z", ".rar", ".tar", ".tgz", ".gz", ".bz2", ".xz", ".iso")


class UploadedFile(NamedTuple):
    """An uploaded file. Its name is "" if it was the body of the request."""

    name: str
    content: bytes | bytearray


class RequestTooLarge(UsageError):
    """The files exceed a request's limits once they are unpacked and inflated."""


def check_inflated_size(files: Sequence[UploadedFile], max_request_mib: int) -> None:
    """Raise RequestTooLarge if the files exceed the limit, with deflated DICOM counted at its inflated size."""
    remaining = max_request_mib * MEBIBYTE
    for file in files:
        remaining -= inflated_size(file.content, remaining)
        if remaining < 0:
            raise RequestTooLarge(
                f"a request may have {max_request_mib:,} MiB, and the DICOM files have more once they are inflated",
                remedy="send fewer images, or start the server with a higher --max-request-mib",
            )


def unpack(files: Sequence[UploadedFile], max_request_mib: int) -> Sequence[UploadedFile]:
    """Replace zip archives by their members, and sort the files by name, with 2 before 10.

    Args:
        max_request_mib: the limit for the total unpacked size.
    Raises:
        RequestTooLarge: the files are too large, or too many.
        UnreadableData: a zip is damaged, encrypted, or contains another archive.
    """
    unpacked = list[UploadedFile]()
    size = 0
    for file in files:
        members = _unzip(file.content, size, max_request_mib) if file.content.startswith(ZIP_SIGNATURES) else [file]
        size += sum(len(member.content) for member in members)
        unpacked += members
    if len(unpacked) > MAX_FILES_PER_REQUEST:
        raise _too_many_files_error(len(unpacked))
    check_inflated_size(unpacked, max_request_mib)
    # Padding numbers with zeros makes the alphabetical order numerical.
    return sorted(unpacked, key=lambda file: re.sub(r"\d+", lambda number: number[0].zfill(20), file.name))


def _too_many_files_error(count: int) -> RequestTooLarge:
    return RequestTooLarge(
        f"these are {count:,} files, and a request may have {MAX_FILES_PER_REQUEST:,}", remedy="send one series"
    )


def _unzip(content: bytes | bytearray, size: int, max_request_mib: int) -> Sequence[UploadedFile]:
    """Return the members of a zip archive, without folders and hidden files.

    Args:
        size: bytes of the request's earlier files, which count towards `max_request_mib`.
    """
    # Count the entries cheaply first, so that zipfile never parses millions of them.
    if (count := content.count(ZIP_ENTRY_SIGNATURE)) > MAX_FILES_PER_REQUEST:
        raise _too_many_files_error(count)
    try:
        with zipfile.ZipFile(BytesIO(content)) as archive:
            entries = [
                entry
                for entry in archive.infolist()
                if not (entry.is_dir() or is_hidden_or_system_path(entry.filename))
            ]
            size += sum(entry.file_size for entry in entries)  # zipfile never unpacks more than this
            if size > max_request_mib * MEBIBYTE:
                raise RequestTooLarge(
                    f"the files have {size / MEBIBYTE:,.0f} MiB once they are unpacked, and a request may have "
                    f"{max_request_mib:,} MiB",
                    remedy="send one series, or start the server with a higher --max-request-mib",
                )
            members = [UploadedFile(entry.filename, archive.read(entry)) for entry in entries]
    except DataVectorError:
        raise
    except RuntimeError as error:  # a password, or an unsupported compression (NotImplementedError)
        raise UnreadableData(
            "the zip is locked with a password, or packed in a rare way", remedy="send an ordinary zip"
        ) from error
    except Exception as error:  # every compression method raises its own errors
        raise UnreadableData("the zip is damaged", remedy="pack it again") from error
    for name, member_content in members:
        if extension(name) in ARCHIVE_EXTENSIONS or (
            lacks_extension(name) and member_content.startswith(ZIP_SIGNATURES)
        ):
            raise UnreadableData(f"the zip has another archive in it, {name}", remedy="unpack that one first")
    return members


@contextmanager
def as_files(uploads: Sequence[UploadedFile]) -> Iterator[Mapping[Path, str]]:
    """Yield a temporary path for each upload, mapped to the name under which it was sent.

    The paths do not contain those names, and sort in the order of `uploads`. DICOM exports often repeat a file name in
    several folders, and browsers upload only the name. Repeats are therefore numbered: the second `4.dcm` is called
    `4.dcm (2)`.
    """
    with ExitStack() as stack:
        try:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            names_by_path = {}
            original_names = {name for name, _ in uploads}
            occurrences = Counter[str]()
            for index, (name, content) in enumerate(uploads):
                file = stack.enter_context(as_file(content))
                # Some clients call every upload "image.png", and the header of such a file would not be read.
                path = folder / f"{index:05}{'.dcm' if is_dicom(file) else detect_extension(name, content)}"
                path.symlink_to(file)
                occurrences[name] += 1
                unique_name = name
                while occurrences[name] > 1 and (unique_name := f"{name} ({occurrences[name]})") in original_names:
                    occurrences[name] += 1
                names_by_path[path] = unique_name
        except OSError as error:
            raise _no_space_error(error) from error
        yield names_by_path


@contextmanager
def as_file(content: bytes | bytearray) -> Iterator[Path]:
    """Yield the path of a temporary file. On Linux it is held in memory, and vanishes even if the process is killed."""
    with ExitStack() as stack:
        try:
            if sys.platform == "linux":
                file: Any = stack.enter_context(os.fdopen(_create_memory_file(), "wb"))
                path = Path(f"/proc/self/fd/{file.fileno()}")
            else:
                file = stack.enter_context(tempfile.NamedTemporaryFile())
                path = Path(file.name)
            file.write(content)
            file.flush()
        except OSError as error:
            raise _no_space_error(error) from error
        yield path


def _create_memory_file() -> int:
    """Call the C library's memfd_create. Portable builds of Python, such as conda's, lack `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"image", MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _no_space_error(error: OSError) -> NotReady:
    return NotReady(f"the server has no space for the image ({error.strerror})", remedy="try again later")
