"""Imports a base model into an aggregator's store, which may be in use, and builds its Kubernetes object."""

import gzip
import io
import shutil
import tarfile
import tempfile
import zlib
from pathlib import Path, PurePosixPath
from typing import IO, Self

import yaml

from aggregator.resources.base_model import BaseModelResource, BaseModelSpec
from aggregator.resources.common import Metadata
from aggregator.store.files import Store, object_name
from datavector.artifacts.base_model import BASE_DESCRIPTION_FILE, BASE_GRAPH_FILE, DISTRIBUTED_FILES, REFERENCE_FILE
from datavector.errors import BaseModelError, DiskFull, StoreMissing, UsageError
from datavector.utils.fs import IO_BLOCK_BYTES, locked, translate_disk_full
from datavector.utils.paths import exists, glob, is_file

MAX_ARCHIVE_MEMBERS = 10_000
MAX_HEADER_BYTES = 1 << 20  # tarfile reads an extended header into memory
MAX_DESCRIPTION_BYTES = 16 << 20  # base.json is read into memory too
_TAR_REMEDY = "pipe in the folder that `datavector base create` wrote: tar -cf - base | datavector base import -"


def import_base(source: Path, store: Path) -> str:
    """Copy a base model's folder into a store.

    Returns:
        The BaseModel object for it, as YAML.

    Raises:
        BaseModelError: The base model is invalid, or has no ONNX graph. In the latter case it has been copied anyway.
    """
    _require_store(store)
    base = Store(store).import_base(source)
    if not (base.is_retired or is_file(base.path / BASE_GRAPH_FILE)):
        raise BaseModelError(
            f"{source} has no {BASE_GRAPH_FILE}, without which nothing can be released",
            remedy=f"run `datavector base graph {source}` on a machine with torch, and import it again",
        )
    spec = BaseModelSpec(
        architecture=base.architecture,
        classes=base.classes,
        input_size=base.input.size,
        artifact_digest=base.digest,
    )
    content = BaseModelResource(metadata=Metadata(name=object_name(base.name)), spec=spec).dump()
    del content["status"]
    text: str = yaml.safe_dump(content, sort_keys=False)
    return text


def import_archive(stream: IO[bytes], store: Path) -> str:
    """Import a base model from a tar archive, plain or gzipped, of its folder or of the folder's contents.

    The archive is not trusted. Only regular files with the names of a base model's files are written, and no path, mode
    or owner of the archive is used. Nothing is imported unless the archive is complete.

    Returns:
        The BaseModel object for it, as YAML.
    """
    _require_store(store)
    if stream.isatty():
        raise UsageError("standard input is a terminal", remedy=_TAR_REMEDY)
    # On the store's volume, as a Pod's /tmp is small. Backups skip hidden folders.
    staging = store / "bases" / ".import"
    staging.mkdir(0o700, exist_ok=True)
    with locked(staging / "lock"), translate_disk_full(store):
        for leftover in glob(staging, "stdin-*"):  # of a killed import
            shutil.rmtree(leftover)
        with tempfile.TemporaryDirectory(dir=staging, prefix="stdin-") as folder:
            try:
                _unpack(stream, Path(folder))
            except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, ValueError, RecursionError) as error:
                raise BaseModelError(
                    f"standard input is not a complete tar archive of one base model ({error})",
                    remedy=f"{_TAR_REMEDY}; `kubectl exec` needs -i, and no -t",
                ) from error
            try:
                return import_base(Path(folder), store)
            except BaseModelError as error:
                # The temporary folder means nothing to the user.
                message = error.message.replace(folder, "the archive")
                remedy = error.remedy.replace(folder, "FOLDER")
                raise BaseModelError(message, remedy=remedy) from error


class _StrictTarInfo(tarfile.TarInfo):
    """A tar header that rejects what tarfile tolerates: a missing end marker, and extended headers of any size."""

    @classmethod
    def frombuf(cls, buf: bytes | bytearray, encoding: str, errors: str) -> Self:
        return cls._frombuf(buf, encoding, errors)

    @classmethod
    def _frombuf(cls, buf: bytes | bytearray, encoding: str, errors: str, **options: bool) -> Self:
        """Parse a header. Newer patch releases of Python call this instead of `frombuf`."""
        parse = getattr(super(), "_frombuf", super().frombuf)
        try:
            member: Self = parse(buf, encoding, errors, **options)
        except tarfile.HeaderError as error:
            if buf == bytes(tarfile.BLOCKSIZE):  # the end marker
                raise
            raise tarfile.ReadError(str(error)) from error
        if member.size < 0 or (member.size > MAX_HEADER_BYTES and not member.isreg()):
            raise tarfile.ReadError(f"a header announces {member.size:,} bytes")
        return member


def _unpack(stream: IO[bytes], folder: Path) -> None:
    """Extract a base model's files from a tar stream into `folder`. Raises ValueError, or a tarfile or gzip error."""
    buffered = io.BufferedReader(stream)  # type: ignore[type-var]
    content = gzip.GzipFile(fileobj=buffered) if buffered.peek(2).startswith(b"\x1f\x8b") else buffered
    parents: set[PurePosixPath] = set()
    with tarfile.open(fileobj=content, mode="r|", tarinfo=_StrictTarInfo) as archive:
        for index, member in enumerate(archive):
            path = PurePosixPath(member.name)
            if index >= MAX_ARCHIVE_MEMBERS:
                raise ValueError(f"it has more than {MAX_ARCHIVE_MEMBERS:,} entries")
            if path.name not in (*DISTRIBUTED_FILES, BASE_GRAPH_FILE, REFERENCE_FILE):
                continue
            if not member.isreg():
                raise ValueError(f"{member.name!r} is not a regular file; tar -h follows links")
            parents.add(path.parent)
            if len(parents) > 1 or exists(folder / path.name):
                raise ValueError(f"{member.name!r} belongs to a second base model")
            if path.name == BASE_DESCRIPTION_FILE and member.size > MAX_DESCRIPTION_BYTES:
                raise ValueError(f"{member.name!r} has {member.size:,} bytes")
            if shutil.disk_usage(folder).free < 2 * member.size:  # the staged file and its final copy
                raise DiskFull(folder.parents[2], needed=2 * member.size)  # parents[2] is the store
            with (folder / path.name).open("xb") as file:
                shutil.copyfileobj(archive.extractfile(member) or io.BytesIO(), file, IO_BLOCK_BYTES)
    while content.read(IO_BLOCK_BYTES):  # gzip's checksum comes last, and the writer must not get SIGPIPE
        pass
    buffered.detach()  # otherwise the wrapper would close the caller's stream
    if not exists(folder / BASE_DESCRIPTION_FILE):
        raise ValueError(f"it has no {BASE_DESCRIPTION_FILE}")


def _require_store(store: Path) -> None:
    try:
        Store(store, read_only=True).check()
    except StoreMissing as error:
        raise UsageError(
            f"{store} is not an aggregator's store",
            remedy="give the folder that `datavector aggregator` or `datavector receiver` created at its first start",
        ) from error
