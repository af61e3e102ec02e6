"""Keeps the agent from answering one request both before and after an exclusion: the difference is the objector."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Literal

import pydantic

from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Entry, EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.utils.fs import write_json

MAX_CORRECTED_VERSIONS = 32  # the served version may be older than many that a gate holds back


class _Record(pydantic.BaseModel):
    """The content of `answers.json`.

    Attributes:
        closed_entries: the length of the ledger at the last exclusion.
        corrected_entries, labels: its length when labels were last corrected, and a digest of the labels then.
        backbones: by version, a digest of the weights from which its feature statistics are computed.
    """

    format: Literal["datavector-answers/1"] = "datavector-answers/1"
    closed_entries: int = 0
    corrected_entries: int = 0
    labels: str = ""
    backbones: dict[str, str] = {}


class Answers:
    """The evaluation reports in the ledger. Those from before the last exclusion are *closed*, and never repeated."""

    def __init__(self, state: StateFolder) -> None:
        self._state = state

    def close(self) -> None:
        record = self._read()
        record.closed_entries = len(self._state.ledger.entries())
        self._write(record)

    def note_corrected_labels(self, labels: str) -> None:
        record = self._read()
        if record.labels != labels:
            record.labels = labels
            record.corrected_entries = len(self._state.ledger.entries())
            self._write(record)

    def corrected_versions(self) -> list[str]:
        """Return the latest versions that were evaluated before labels were corrected, but after the last exclusion."""
        record = self._read()
        if record.corrected_entries <= record.closed_entries:
            return []
        entries = self._state.ledger.entries()
        reports = [(index, entry) for index, entry in enumerate(entries) if entry.what == EntryKind.EVALUATION]
        # An offline report is "written" first, and "sent" with the reply, perhaps after the correction.
        written = {entry.sha256 for _, entry in reports if entry.state == "written"}
        positions = {
            entry.version: index
            for index, entry in reports
            if entry.state == ("written" if entry.sha256 in written else "sent")
        }
        outdated = [version for version, index in positions.items() if index < record.corrected_entries]
        return [version for version in outdated[-MAX_CORRECTED_VERSIONS:] if not self.is_version_closed(version)]

    def is_version_closed(self, version: str) -> bool:
        return any(entry.version == version for entry in self._closed_with("validation", "sums", "guest"))

    def are_statistics_closed(self, version: str) -> bool:
        """Whether a closed report has feature statistics of this version, or of another with the same backbone."""
        backbones = self._read().backbones
        closed = {backbones.get(entry.version, entry.version) for entry in self._closed_with("sums", "guest")}
        return backbones.get(version, version) in closed

    def note_backbone(self, version: str, base: BaseModelFolder, weights: Path) -> None:
        """Remember which backbone a version has, which the protocol does not say."""
        backbone = hashlib.sha256()
        with base.open_weights(weights) as file:
            for tensor in file.layout.tensors:
                if not tensor.name.startswith(f"{base.head}."):
                    backbone.update(file.read(tensor.name).tobytes())
        record = self._read()
        record.backbones[version] = backbone.hexdigest()
        self._write(record)

    def _closed_with(self, *fields: str) -> list[Entry]:
        """The closed reports with one of these fields of `EvaluationReport`. An unconfirmed one may have arrived."""
        entries = self._state.ledger.entries()[: self._read().closed_entries]
        return [
            entry for entry in entries if entry.what == EntryKind.EVALUATION and {*fields} & {*(entry.payload or ())}
        ]

    def _read(self) -> _Record:
        try:
            return _Record.model_validate_json(self._state.answers.read_bytes())
        except FileNotFoundError:
            return _Record()
        except pydantic.ValidationError:  # any report may have been closed
            return _Record(closed_entries=len(self._state.ledger.entries()))

    def _write(self, record: _Record) -> None:
        write_json(self._state.answers, record.model_dump(), mode=0o600)
