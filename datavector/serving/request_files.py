"""The files of a request while they are read. Those of a case may come together, or in a zip."""

from __future__ import annotations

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

from datavector.data import extension, is_aside, is_bare, kind_of
from datavector.errors import DataVectorError, NotReady, UnreadableData, UsageError
from datavector.serving.memory_budget import MEBIBYTE

MOST_FILES = 5000  # of a request: while it is read, each is an open file of the server
ENTRY = b"PK\x01\x02"  # begins the entry of each file in a zip's table of contents
ZIP = (b"PK\x03\x04", b"PK\x05\x06")  # the second one is empty
ARCHIVES = (".zip", ".7z", ".rar", ".tar", ".tgz", ".gz", ".bz2", ".xz", ".iso")


class Sent(NamedTuple):
    """A file that a client has sent; its name is "" if it came as the body of a request."""

    name: str
    content: bytes | bytearray


def unpack(files: Sequence[Sent], largest: int) -> Sequence[Sent]:
    """The files of a case, sorted by name, with 2 before 10. Those in a zip take its place.

    Args:
        largest: MiB that all may have together.
    Raises:
        UsageError: they have more, or there are too many.
        UnreadableData: a zip is damaged, locked, or has another archive in it.
    """
    found, size = list[Sent](), 0
    for file in files:
        inside = _unzip(file.content, size, largest) if file.content.startswith(ZIP) else [file]
        size += sum(len(each.content) for each in inside)
        found += inside
    if len(found) > MOST_FILES:
        raise too_many(len(found))
    return sorted(found, key=lambda file: re.sub(r"\d+", lambda number: number[0].zfill(20), file.name))


def too_many(count: int) -> UsageError:
    return UsageError(f"these are {count:,} files, and a request may have {MOST_FILES:,}", remedy="send one series")


def _unzip(content: bytes | bytearray, size: int, largest: int) -> Sequence[Sent]:
    """The files in a zip that may be images.

    Args:
        size: bytes of the files that came before.
        largest: as for `unpack`.
    """
    if (count := content.count(ENTRY)) > MOST_FILES:  # before a table of millions of entries is read
        raise too_many(count)
    try:
        with zipfile.ZipFile(BytesIO(content)) as archive:
            entries = [each for each in archive.infolist() if not (each.is_dir() or is_aside(each.filename))]
            size += sum(each.file_size for each in entries)  # no more is unpacked, even if an entry has more
            if size > largest * MEBIBYTE:
                raise UsageError(
                    f"the files have {size / MEBIBYTE:,.0f} MiB once they are unpacked, and a request may have "
                    f"{largest:,} MiB",
                    remedy="send one series, or start the server with a higher --largest",
                )
            found = [Sent(each.filename, archive.read(each)) for each in entries]
    except DataVectorError:
        raise
    except RuntimeError as error:  # NotImplementedError is one, too
        raise UnreadableData(
            "the zip is locked with a password, or packed in a rare way", remedy="send an ordinary zip"
        ) from error
    except Exception as error:  # each way of packing has errors of its own
        raise UnreadableData(f"the zip is damaged ({type(error).__name__})", remedy="pack it again") from error
    for name, inside in found:
        if extension(name) in ARCHIVES or (is_bare(name) and inside.startswith(ZIP)):
            raise UnreadableData(f"the zip has another archive in it, {name}", remedy="unpack that one first")
    return found


@contextmanager
def as_files(sent: Sequence[Sent]) -> Iterator[Mapping[Path, str]]:
    """Paths of files, as decoders want them, each with the name under which it was sent.

    The paths do not have these names, and sort as the files do. Exports have files of one name in several folders, and
    forms do not send folders: the second `4.dcm` is called `4.dcm (2)`, so that answers can tell them apart.
    """
    with ExitStack() as stack:
        try:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            found, taken, numbers = {}, {name for name, _ in sent}, Counter[str]()
            for place, (name, content) in enumerate(sent):
                path = folder / f"{place:05}{kind_of(name, content)}"
                path.symlink_to(stack.enter_context(as_file(content)))
                numbers[name] += 1
                unique = name
                while numbers[name] > 1 and (unique := f"{name} ({numbers[name]})") in taken:
                    numbers[name] += 1
                found[path] = unique
        except OSError as error:
            raise _no_room(error) from error
        yield found


@contextmanager
def as_file(content: bytes | bytearray) -> Iterator[Path]:
    """A file with this content. On Linux it lies in memory, and goes when this process is killed."""
    with ExitStack() as stack:
        try:
            if sys.platform == "linux":
                file: Any = stack.enter_context(os.fdopen(os.memfd_create("image"), "wb"))
                path = Path(f"/proc/self/fd/{file.fileno()}")
            else:
                file = stack.enter_context(tempfile.NamedTemporaryFile())
                path = Path(file.name)
            file.write(content)
            file.flush()
        except OSError as error:
            raise _no_room(error) from error
        yield path


def _no_room(error: OSError) -> NotReady:
    return NotReady(f"the server has no room for the image ({error.strerror})", remedy="ask later")
