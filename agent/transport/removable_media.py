"""Offline bundles (`*.letter`) on removable media.

File managers and gateways rename files, and keep earlier copies beside new ones. So a file's content says what it is;
its name only decides whether an unreadable file is worth reporting.
"""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509

from datavector.errors import ArtifactError, CertificateError, DataVectorError, DiskFull
from datavector.pki.certificate import HOSPITAL_NAME_PATTERN, parse_identity
from datavector.pki.sealed_bundle import BundleHeader, read_bundle_header, try_load_certificates
from datavector.utils.fs import atomic_write, translate_disk_full
from datavector.utils.paths import is_file

# from-HOSPITAL or to-HOSPITAL, at the start of a word, anywhere before ".letter".
_BUNDLE_NAME = re.compile(rf"(?<![a-z0-9])(?:from|to)-{HOSPITAL_NAME_PATTERN.pattern}(?=.*\.letter)")


@dataclass
class MediumContents:
    """The files on a medium that concern the exchange. Nothing here is verified.

    Attributes:
        bundles: newest first.
        certificates: by hospital, the chain of its most recently issued certificate, which may stand in for its
            first bundle.
        unreadable: files that are named like a bundle, but do not begin like one.
    """

    bundles: list[BundleHeader] = field(default_factory=list)
    certificates: dict[str, list[x509.Certificate]] = field(default_factory=dict)
    unreadable: dict[Path, DataVectorError] = field(default_factory=dict)


def scan(medium: Path) -> MediumContents:
    """Identify the files in a folder. Hidden files and subfolders are skipped."""
    contents = MediumContents()
    with _reading(medium):
        paths = sorted(path for path in medium.iterdir() if not path.name.startswith("."))
    for path in paths:
        try:
            with _reading(path):
                if not is_file(path):
                    continue
                if chain := try_load_certificates(path):
                    _add_certificate(contents, chain)
                else:
                    contents.bundles.append(read_bundle_header(path))
        except DataVectorError as error:
            if original_stem(path):
                contents.unreadable[path] = error
    contents.bundles.sort(key=lambda bundle: bundle.sequence, reverse=True)
    return contents


def original_stem(path: Path) -> str:
    """The stem that a bundle had before it was renamed: "to-north" for `Copy of TO-NORTH (1).letter`; else ""."""
    match = _BUNDLE_NAME.search(path.name.lower())
    return match[0] if match else ""


def copy_from_medium(source: Path, target: Path) -> None:
    """Copy a file to a local disk, where it cannot change or vanish between two reads."""
    with _reading(source), translate_disk_full(target):
        shutil.copyfile(source, target)


def copy_to_medium(source: Path, target: Path) -> None:
    """Put a bundle in the place of the previous one, which is removed first only if both do not fit.

    Raises:
        DiskFull: it does not fit; the previous one is still there.
        DataVectorError: the medium is write-protected, gone or faulty.
    """
    size = source.stat().st_size
    try:
        try:
            _copy_atomically(source, target, size)
        except DiskFull:
            if not is_file(target) or shutil.disk_usage(target.parent).free + target.stat().st_size < size:
                raise
            target.unlink()  # no loss: a bundle repeats whatever has not been answered
            _copy_atomically(source, target, size)
    except OSError as error:
        raise DataVectorError(
            f"{target} cannot be written ({error.strerror})",
            remedy="make the medium writable, or copy its files to one that is; then run this again",
        ) from error


def _copy_atomically(source: Path, target: Path, size: int) -> None:
    with atomic_write(target, size=size) as output, source.open("rb") as content:
        shutil.copyfileobj(content, output)


def _add_certificate(contents: MediumContents, chain: list[x509.Certificate]) -> None:
    try:
        hospital = parse_identity(chain[0]).hospital
    except CertificateError:  # such as the CA's
        return
    if hospital:
        previous = contents.certificates.get(hospital, chain)
        contents.certificates[hospital] = max(previous, chain, key=lambda links: links[0].not_valid_before_utc)


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    """Translate an OSError in the block into an ArtifactError about `path`."""
    try:
        yield
    except OSError as error:
        raise ArtifactError(
            f"{path} cannot be read ({error.strerror})", remedy="check the medium, and copy the file again"
        ) from error
