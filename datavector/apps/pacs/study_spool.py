"""The DICOM listener's spool: studies on disk, from their first file until the PACS has the result.

    arriving/           partly received files
    waiting/<study>/    the files of a study
    transfers/          empty markers, <study>.<time>-<series>, for transfers that are in progress or were interrupted
    received/           digests of the images of processed studies (`datavector.apps.pacs.study_completeness`)
    ended/              studies that are being removed
    results.jsonl       the state of each result: UIDs, but no patient attributes

Nothing else is kept. A file is flushed to disk before its C-STORE is acknowledged.

A sender that has finished releases its association.

Tests: tests/datavector/apps/pacs/test_listener.py, tests/datavector/apps/pacs/test_partial_studies.py.
"""

import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, NamedTuple

from pydicom import Dataset

from datavector.data import DATAVECTOR_MANUFACTURER, read_tags
from datavector.errors import ReleaseError, UsageError
from datavector.release.personalised import release_of
from datavector.utils.fs import claim_folder, fsync, locked
from datavector.utils.paths import glob, is_file

if TYPE_CHECKING:
    from pynetdicom.association import Association

FORMAT = "datavector-results/1"
MAX_IDLE_SECONDS = 600.0  # between two files of a study on an open association
HEADER_KEYWORDS = ("StudyInstanceUID", "SOPInstanceUID", "Manufacturer", "SOPClassUID", "SeriesInstanceUID", "Rows")
ANY_SERIES = ""  # the `series` of a transfer that has brought no image yet

Files = Mapping[Path, int]
"""The files of a study, each with its inode, which changes when the file is sent again."""


@contextmanager
def open_spool(folder: Path) -> Iterator[StudySpool]:
    """Open a spool folder, and lock it for the duration of the block."""
    folder.mkdir(parents=True, exist_ok=True)
    claim_folder(folder, "archive")
    in_use_error = UsageError(
        f"{folder} is in use by another DICOM listener", remedy="stop that one, or give this one another folder"
    )
    with locked(folder / "lock", in_use_error):
        yield StudySpool(folder)


@dataclass
class _Transfer:
    """The files of one study that come over one association.

    Attributes:
        series: the digest that identifies the latest image's series; None once the transfer has ended normally.
        unstored: the series of each file that is not safely stored, by file name. A file is entered before it is
            stored and removed afterwards, so it stays here if storing fails.
        markers: an empty file for each series that may be incomplete, so that this knowledge survives a crash.
    """

    study: Path
    marker_folder: Path
    series: str | None = ANY_SERIES
    last_file: float = field(default_factory=time.monotonic)
    unstored: dict[str, str] = field(default_factory=dict)
    markers: dict[str, Path] = field(default_factory=dict)

    def update_markers(self) -> None:
        """Mark the series that is arriving, and those that lost a file."""
        incomplete = {series for series in (self.series, *self.unstored.values()) if series is not None}
        for series in incomplete - self.markers.keys():
            marker = self.marker_folder / f"{self.study.name}.{time.time_ns()}-{series}"
            marker.touch()
            self.markers[series] = marker
            fsync(self.marker_folder)
        for series in self.markers.keys() - incomplete:
            self.markers.pop(series).unlink(missing_ok=True)

    def finish(self) -> None:
        """End the transfer normally: delete the markers, except those of series that lost a file."""
        self.series = None
        if set(self.unstored.values()) - self.markers.keys():
            return  # a lost file has no marker (disk full), so keep the others to show that the study is incomplete
        for series in self.markers.keys() - self.unstored.values():
            self.markers.pop(series).unlink(missing_ok=True)


class StudySpool:
    """The spool folder, and the transfers into it."""

    def __init__(self, folder: Path) -> None:
        self._waiting = folder / "waiting"
        self._ended = folder / "ended"
        self.results = ResultLog(folder)
        self._markers = folder / "transfers"
        shutil.rmtree(self._ended, ignore_errors=True)
        for subfolder in (self._waiting, self._ended, self._markers):
            subfolder.mkdir(exist_ok=True)
        for study in self._waiting.iterdir():
            os.utime(study)  # restart the quiet period: an interrupted sender may resume
        self._transfers: dict[Association, _Transfer] = {}  # the latest one of each open association
        self._lock = Lock()  # no study is removed while one of its files is added

    def add_file(self, arrived: Path, association: Association) -> None:
        """Move a received file into its study. DataVector's own results, which a PACS may forward, are ignored."""
        header = read_tags(arrived, HEADER_KEYWORDS)
        if header.get("Manufacturer") == DATAVECTOR_MANUFACTURER:
            return
        study, name = (digest([str(header.get(keyword, ""))]) for keyword in HEADER_KEYWORDS[:2])
        # Some scanners put other objects into a series of images, so the SOP class is a part of its name.
        series = digest([str(header.get(keyword, "")) for keyword in ("SOPClassUID", "SeriesInstanceUID")])
        folder = self._waiting / study
        is_image = "Rows" in header
        with self._lock:
            transfer = self._transfer_of(association, folder)
            transfer.unstored[name] = series
            if is_image:
                transfer.series = series
            transfer.update_markers()
        fsync(arrived)
        with self._lock:
            folder.mkdir(exist_ok=True)
            arrived.rename(folder / f"{name}.dcm")
            fsync(folder)
            del transfer.unstored[name]
            transfer.update_markers()
            self._resume(folder, {series, ANY_SERIES} if is_image else {series})
            transfer.last_file = time.monotonic()

    def _transfer_of(self, association: Association, study: Path) -> _Transfer:
        """Return the association's transfer of this study. A transfer of another study is finished and replaced."""
        transfer = self._transfers.get(association)
        if transfer and transfer.study == study:
            return transfer
        if transfer:
            transfer.finish()
        transfer = self._transfers[association] = _Transfer(study, self._markers)
        return transfer

    def _resume(self, study: Path, series: set[str]) -> None:
        """Delete the markers of interrupted transfers of these series. The current transfer has its own marker."""
        for marker in self._broken_markers(study):
            if marker.suffix.partition("-")[2] in series:
                marker.unlink()

    def _broken_markers(self, study: Path) -> set[Path]:
        """Return the study's markers that belong to no open association, and so to interrupted transfers."""
        under_way = {marker for transfer in self._transfers.values() for marker in transfer.markers.values()}
        return {*glob(self._markers, f"{study.name}.*")} - under_way

    def is_interrupted(self, study: Path) -> bool:
        """True if a transfer of a study broke off or lost a file, and no other has resumed that series."""
        with self._lock:
            lost_file = any(transfer.unstored for transfer in self._transfers.values() if transfer.study == study)
            return lost_file or bool(self._broken_markers(study))

    def release(self, association: Association) -> None:
        """Record that a sender has released its association normally."""
        with self._lock:
            if transfer := self._transfers.get(association):
                transfer.finish()

    def close(self, association: Association) -> None:
        """Record that an association is closed, and delete any partly received file."""
        if (partial_file := getattr(association.dimse.message, "_data_set_file", None)) is not None:
            partial_file.close()
            Path(partial_file.name).unlink(missing_ok=True)
        with self._lock:
            if (transfer := self._transfers.pop(association, None)) is None:
                return
            if partial_file is None and time.monotonic() - transfer.last_file > MAX_IDLE_SECONDS:
                transfer.finish()  # the sender only kept its association open
            with suppress(FileNotFoundError):
                os.utime(transfer.study)  # the study is quiet from now on

    def complete_studies(self, quiet_seconds: float, *, require_release: bool = True) -> list[Path]:
        """Return the studies that have received no file for `quiet_seconds`, oldest first.

        A sender that is still connected, or whose transfer was interrupted, has MAX_IDLE_SECONDS to continue.
        """
        for association in [candidate for candidate in self._transfers.copy() if not candidate.is_alive()]:
            self.close(association)  # its thread died without a close event, as on a full disk
        unfinished = {transfer.study.name for transfer in self._transfers.copy().values()}
        if require_release:
            unfinished |= {marker.stem for marker in self._markers.iterdir()}
        now = time.time()
        quiet = []
        for folder in self._waiting.iterdir():
            with suppress(FileNotFoundError):
                last_arrival = folder.stat().st_mtime
                required_seconds = max(MAX_IDLE_SECONDS, quiet_seconds) if folder.name in unfinished else quiet_seconds
                if abs(now - last_arrival) > required_seconds:  # the clock may jump
                    quiet.append((last_arrival, folder))
        return [folder for _, folder in sorted(quiet)]

    def remove(self, study: Path, files: Files) -> None:
        """Remove a study, unless its files differ from `files` by now; then it is processed again as a whole."""
        ended = self._ended / f"{study.name}-{time.monotonic_ns()}"
        with self._lock:
            if list_files(study) == files:
                study.rename(ended)  # atomically, so that a half-deleted study is never classified
                for marker in self._broken_markers(study):
                    marker.unlink()
        shutil.rmtree(ended, ignore_errors=True)


def list_files(study: Path) -> Files:
    """Return the received files of a study, with their inodes."""
    return {file: file.stat().st_ino for file in sorted(glob(study, "*.dcm"))}


class ResultRecord(NamedTuple):
    """One line of `results.jsonl`. The field names are its JSON keys. Do not rename them.

    Attributes:
        time: RFC 3339, UTC.
        version: the model's version.
        study: the StudyInstanceUID.
        asked: the digest of the input images.
        objects: the SOP class, series and instance UID of each result object.
        state: "written" to a folder; "sending" before the first C-STORE; "sent" once the PACS has the result;
            "refused" if it stored no object; "unconfirmed" if sending the page (the result as an image) failed, but it
            may have arrived; "revoked" once the result is marked as invalid in the PACS. A revoked record without
            objects revokes the whole version.
    """

    time: str
    version: str
    study: str
    asked: str
    objects: Sequence[Sequence[str]]
    state: str = "written"


class ResultLog:
    """The append-only log of results: `results.jsonl` in a folder."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "results.jsonl"
        self._offset = 0  # up to which the log has been read
        self._by_request = dict[tuple[str, str], ResultRecord]()
        self._by_study = dict[str, dict[tuple[str, str], ResultRecord]]()  # by folder name, oldest first
        self._revoked = set[str]()

    def _read_records(self, offset: int = 0) -> Iterator[tuple[int, ResultRecord]]:
        """Yield each record after `offset`, with its end offset. Lines torn by a power cut are skipped."""
        if not is_file(self.path):
            return
        with self.path.open("rb") as file:
            file.seek(offset)
            for text in file:
                offset += len(text)
                with suppress(ValueError, TypeError, AttributeError):
                    fields = json.loads(text)
                    if fields.pop("format") != FORMAT:
                        raise ReleaseError(f"{self.path} is of a newer version", remedy="upgrade DataVector")
                    yield offset, ResultRecord(**fields)

    def latest_records(self) -> list[ResultRecord]:
        """Return the latest record of each result.

        Records belong to one result if they share an object's UID. A later record may omit an object that the PACS
        rejected.
        """
        latest = dict[str, ResultRecord]()
        first_uid = dict[str, str]()
        for _, record in self._read_records():
            if uids := [instance for _, _, instance in record.objects]:
                key = next((first_uid[uid] for uid in uids if uid in first_uid), uids[0])
                first_uid |= dict.fromkeys(uids, key)
                latest[key] = record
        return [*latest.values()]

    def add(self, record: ResultRecord) -> None:
        """Append a record, and flush it to disk."""
        text = json.dumps({"format": FORMAT, **record._asdict()})
        with self.path.open("ab+") as file:
            if file.tell():
                file.seek(-1, os.SEEK_END)
                if file.read() != b"\n":  # a power cut has left half a line
                    file.write(b"\n")
            file.write(f"{text}\n".encode())
        fsync(self.path)

    def find(self, request_digest: str, version: str) -> ResultRecord | None:
        """Return the latest record of a version's result for exactly these images."""
        self._read_new_records()
        return self._by_request.get((request_digest, version))

    def count(self, study: Path) -> int:
        """Return the number of a study's results."""
        self._read_new_records()
        return len(self._by_study.get(study.name, ()))

    def predecessors(self, study: Path, request_digest: str, version: str) -> list[ResultRecord]:
        """Return the results that the PACS has, or may have, for a study from before this one, oldest first."""
        self._read_new_records()
        records = [*self._by_study.get(study.name, {}).values()]
        earlier = takewhile(lambda record: (record.asked, record.version) != (request_digest, version), records)
        return [record for record in earlier if record.state != "refused"]

    def is_revoked(self, version: str) -> bool:
        """Return whether a version or the release behind it has been revoked, possibly by another process."""
        self._read_new_records()
        return version in self._revoked or release_of(version) in self._revoked

    def _read_new_records(self) -> None:
        for end, record in self._read_records(self._offset):
            self._offset = end
            if record.state == "revoked":
                self._revoked.add(record.version)
            else:
                self._by_request[record.asked, record.version] = record
                self._by_study.setdefault(digest([record.study]), {})[record.asked, record.version] = record


def object_uids(dataset: Dataset) -> list[str]:
    """Return the SOP class, series and instance UID of an object."""
    return [str(dataset.SOPClassUID), str(dataset.SeriesInstanceUID), str(dataset.SOPInstanceUID)]


def digest(texts: Sequence[str]) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:32]
