"""The studies of a node on disk, from their first file until the archive has the answer.

    arriving/           files that have not arrived as a whole
    waiting/<study>/    the files of a study
    transfers/          empty files, <study>.<time>-<series>, for transfers that are under way or broke off
    received/           digests of the images of answered studies (`datavector.pacs.study_completeness`)
    ended/              studies that are being removed
    results.jsonl       what became of each answer: no patient, but numbers that the archive knows

Nothing else stays. A file is on the disk before its sender is told so.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, NamedTuple

from pydicom import Dataset, dcmread

from datavector.data import MAKER
from datavector.errors import ReleaseError, UsageError
from datavector.utils.fs import claim_folder, fsync, locked

if TYPE_CHECKING:
    from pynetdicom.association import Association

FORMAT = "datavector-results/1"
LONGEST_SECONDS = 600.0  # that a file of a study takes while its association is open
NAMES = ("StudyInstanceUID", "SOPInstanceUID", "Manufacturer", "SOPClassUID", "SeriesInstanceUID", "Rows")
ANY_SERIES = ""  # of a transfer that has brought no image yet

Files = Mapping[Path, int]
"""The files of a study, each with its inode: one that has come again has another."""


@contextmanager
def open_studies(folder: Path) -> Iterator[Studies]:
    """A node's folder, which it alone has while the block runs."""
    folder.mkdir(parents=True, exist_ok=True)
    claim_folder(folder, "archive")
    taken = UsageError(f"{folder} belongs to a node that runs", remedy="end that, or give this one another folder")
    with locked(folder / "lock", taken):
        yield Studies(folder)


@dataclass
class _Transfer:
    """The files of one study that come over one association.

    Attributes:
        series: that of the latest image; None once the transfer has ended in order.
        refused: the series of each file that could not be kept, by the name of the file.
        markers: a file for each series that may be incomplete, so that this also outlasts a crash.
    """

    study: Path
    marker_folder: Path
    series: str | None = ANY_SERIES
    last_file: float = field(default_factory=time.monotonic)
    refused: dict[str, str] = field(default_factory=dict)
    markers: dict[str, Path] = field(default_factory=dict)

    def update_markers(self) -> None:
        """Mark the series that is arriving, and those that lost a file."""
        incomplete = {series for series in (self.series, *self.refused.values()) if series is not None}
        for series in incomplete - self.markers.keys():
            marker = self.marker_folder / f"{self.study.name}.{time.time_ns()}-{series}"
            marker.touch()
            self.markers[series] = marker
            fsync(self.marker_folder)
        for series in self.markers.keys() - incomplete:
            self.markers.pop(series).unlink(missing_ok=True)

    def finish(self) -> None:
        self.series = None
        if set(self.refused.values()) - self.markers.keys():
            return  # the disk had no room for a marker, so the others stand in for it
        for series in self.markers.keys() - self.refused.values():
            self.markers.pop(series).unlink(missing_ok=True)


class Studies:
    """The folder of a node."""

    def __init__(self, folder: Path) -> None:
        self._waiting, self._ended, self.results = folder / "waiting", folder / "ended", Results(folder)
        self._markers = folder / "transfers"
        shutil.rmtree(self._ended, ignore_errors=True)
        for subfolder in (self._waiting, self._ended, self._markers):
            subfolder.mkdir(exist_ok=True)
        for study in self._waiting.iterdir():
            os.utime(study)  # if its sender was interrupted, the rest may come now
        self._transfers: dict[Association, _Transfer] = {}  # the latest one of each open association
        self._lock = Lock()  # no study ends while a file of it comes

    def keep(self, arrived: Path, association: Association) -> None:
        """Takes a file that has arrived. Answers that the archive sends back are none to answer."""
        header = dcmread(arrived, stop_before_pixels=True, specific_tags=list(NAMES))
        if header.get("Manufacturer") == MAKER:
            return
        study, name = (digest([str(header.get(keyword, ""))]) for keyword in NAMES[:2])
        # Some scanners put other objects into a series of images, so the SOP class is a part of its name.
        series = digest([str(header.get(keyword, "")) for keyword in ("SOPClassUID", "SeriesInstanceUID")])
        folder, is_image = self._waiting / study, "Rows" in header
        with self._lock:
            transfer = self._transfer_of(association, folder)
            transfer.refused[name] = series
            if is_image:
                transfer.series = series
            transfer.update_markers()
        fsync(arrived)
        with self._lock:
            folder.mkdir(exist_ok=True)
            arrived.rename(folder / f"{name}.dcm")
            fsync(folder)
            del transfer.refused[name]
            transfer.update_markers()
            self._resume(folder, {series, ANY_SERIES} if is_image else {series})
            transfer.last_file = time.monotonic()

    def _transfer_of(self, association: Association, study: Path) -> _Transfer:
        """The transfer to which a file belongs."""
        transfer = self._transfers.get(association)
        if transfer and transfer.study == study:
            return transfer
        if transfer:
            transfer.finish()
        transfer = self._transfers[association] = _Transfer(study, self._markers)
        return transfer

    def _resume(self, study: Path, series: set[str]) -> None:
        """Forget the transfers that broke off in these series. The one that resumes them has its own marker."""
        for marker in self._broken_markers(study):
            if marker.suffix.partition("-")[2] in series:
                marker.unlink()

    def _broken_markers(self, study: Path) -> set[Path]:
        under_way = {marker for transfer in self._transfers.values() for marker in transfer.markers.values()}
        return {*self._markers.glob(f"{study.name}.*")} - under_way

    def is_interrupted(self, study: Path) -> bool:
        """True if a transfer of a study broke off or lost a file, and no other has resumed that series."""
        with self._lock:
            lost_file = any(transfer.refused for transfer in self._transfers.values() if transfer.study == study)
            return lost_file or bool(self._broken_markers(study))

    def release(self, association: Association) -> None:
        """Notes that a sender has ended its association in order."""
        with self._lock:
            if transfer := self._transfers.get(association):
                transfer.finish()

    def close(self, association: Association) -> None:
        """Notes that nothing more comes over an association, and removes a file of which a part has come."""
        if (left := getattr(association.dimse.message, "_data_set_file", None)) is not None:
            left.close()
            Path(left.name).unlink(missing_ok=True)
        with self._lock:
            if (transfer := self._transfers.pop(association, None)) is None:
                return
            if left is None and time.monotonic() - transfer.last_file > LONGEST_SECONDS:
                transfer.finish()  # the sender only kept its association open
            with suppress(FileNotFoundError):
                os.utime(transfer.study)  # the study is quiet from now on

    def complete(self, quiet_seconds: float, *, require_release: bool = True) -> list[Path]:
        """The studies of which nothing has come for so long, the oldest first.

        A sender that is still connected, or whose transfer broke off, has LONGEST_SECONDS to go on.
        """
        for association in [candidate for candidate in self._transfers.copy() if not candidate.is_alive()]:
            self.close(association)  # it has ended in the middle of a file for which there was no room
        unfinished = {transfer.study.name for transfer in self._transfers.copy().values()}
        if require_release:
            unfinished |= {marker.stem for marker in self._markers.iterdir()}
        now, quiet = time.time(), []
        for folder in self._waiting.iterdir():
            with suppress(FileNotFoundError):
                came = folder.stat().st_mtime
                needed = max(LONGEST_SECONDS, quiet_seconds) if folder.name in unfinished else quiet_seconds
                if abs(now - came) > needed:  # the clock may jump
                    quiet.append((came, folder))
        return [folder for _, folder in sorted(quiet)]

    def end(self, study: Path, files: Files) -> None:
        """Removes a study, unless others than these files are there by now: then all are answered together."""
        ended = self._ended / f"{study.name}-{time.monotonic_ns()}"
        with self._lock:
            if files_of(study) == files:
                study.rename(ended)  # at once: of half a study nobody must be asked
                for marker in self._broken_markers(study):
                    marker.unlink()
        shutil.rmtree(ended, ignore_errors=True)


def files_of(study: Path) -> Files:
    """The files of a study that have come."""
    return {file: file.stat().st_ino for file in sorted(study.glob("*.dcm"))}


class Line(NamedTuple):
    """An answer about a study.

    Attributes:
        time: RFC 3339, UTC.
        version: of the model.
        study: its StudyInstanceUID.
        asked: the digest of the pictures that the answer is about.
        objects: the UIDs of what was written: class, series and instance of each.
        state: "written" into a folder; or "sending" before anything leaves, "sent" once the archive has it, and
            "revoked" once it is marked there; "refused" if the archive took no object; "unconfirmed" if the
            page was given up, but may have arrived. A revoked line without objects is about the version as a whole.
    """

    time: str
    version: str
    study: str
    asked: str
    objects: Sequence[Sequence[str]]
    state: str = "written"


class Results:
    """The list of answers: `results.jsonl` in a folder."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "results.jsonl"
        self._end = 0  # as far as the list was read
        self._asked, self._revoked = dict[tuple[str, str], Line](), set[str]()

    def _lines(self, begin: int = 0) -> Iterator[tuple[int, Line]]:
        """The lines from a place on, each with the place where it ends. Half a line, after a power cut, is none."""
        if not self.path.is_file():
            return
        with self.path.open("rb") as file:
            file.seek(begin)
            for text in file:
                begin += len(text)
                with suppress(ValueError, TypeError, AttributeError):
                    told = json.loads(text)
                    if told.pop("format") != FORMAT:
                        raise ReleaseError(f"{self.path} is of a newer version", remedy="upgrade this DataVector")
                    yield begin, Line(**told)

    def answers(self) -> list[Line]:
        """The last line about each answer. Lines of one answer share an object, but may omit a refused one."""
        latest, first_uid = dict[str, Line](), dict[str, str]()
        for _, line in self._lines():
            if uids := [instance for _, _, instance in line.objects]:
                key = next((first_uid[uid] for uid in uids if uid in first_uid), uids[0])
                first_uid |= dict.fromkeys(uids, key)
                latest[key] = line
        return [*latest.values()]

    def add(self, line: Line) -> None:
        """Appends a line, which is on the disk when this returns."""
        text = json.dumps({"format": FORMAT, **line._asdict()})
        with self.path.open("ab+") as file:
            if file.tell():
                file.seek(-1, os.SEEK_END)
                if file.read() != b"\n":  # a power cut has left half a line
                    file.write(b"\n")
            file.write(f"{text}\n".encode())
        fsync(self.path)

    def find(self, asked: str, version: str) -> Line | None:
        """The last line about a version's answer to these very pictures."""
        self._read_on()
        return self._asked.get((asked, version))

    def is_revoked(self, version: str) -> bool:
        """True if a version no longer counts, also if another process has said so."""
        self._read_on()
        return version in self._revoked

    def _read_on(self) -> None:
        for end, line in self._lines(self._end):
            self._end = end
            if line.state == "revoked":
                self._revoked.add(line.version)
            else:
                self._asked[line.asked, line.version] = line


def numbers_of(each: Dataset) -> list[str]:
    """The numbers by which an archive finds an object."""
    return [str(each.SOPClassUID), str(each.SeriesInstanceUID), str(each.SOPInstanceUID)]


def digest(texts: Sequence[str]) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:32]
