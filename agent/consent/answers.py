"""Keeps the agent from evaluating the same model version both before and after a patient is excluded.

The difference between the two reports would reveal that patient's data. So an exclusion *closes* all reports sent so
far, and the agent declines to compute a closed report again.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Literal

import pydantic

from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Entry, EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from datavector.utils.fs import write_json

# The most versions that one poll offers to evaluate again. The limit is generous, because the served version may be
# older than many others that the release gate holds back.
MAX_CORRECTED_VERSIONS = 32


class _Record(pydantic.BaseModel):
    """The content of `answers.json`.

    Attributes:
        closed_entries: the number of ledger entries at the last exclusion. The reports among those entries are closed.
        corrected_entries: the number of ledger entries when the hospital last corrected labels.
        labels: a digest of those corrections, which shows whether there have been further ones since.
        backbones: for each version, a digest of its backbone weights. Versions with the same backbone give the same
            feature statistics.
    """

    format: Literal["datavector-answers/1"] = "datavector-answers/1"
    closed_entries: int = 0
    corrected_entries: int = 0
    labels: str = ""
    backbones: dict[str, str] = {}


class Answers:
    """Tracks which of the hospital's evaluation reports may be computed and sent again.

    A report that was sent before the last exclusion of an image is *closed*. It is never repeated, because comparing
    the two reports would reveal the excluded patient.
    """

    def __init__(self, state: StateFolder) -> None:
        self._state = state

    def close(self) -> None:
        """Mark all reports sent so far as closed, so that none is repeated. Call this when images are excluded."""
        record = self._read()
        record.closed_entries = len(self._state.ledger.entries())
        self._write(record)

    def note_corrected_labels(self, labels: str) -> None:
        """Record that the hospital has corrected labels, unless the digest `labels` shows no new corrections."""
        record = self._read()
        if record.labels != labels:
            record.labels = labels
            record.corrected_entries = len(self._state.ledger.entries())
            self._write(record)

    def corrected_versions(self) -> list[str]:
        """Return the versions whose reports used labels that the hospital has corrected since.

        The agent offers to evaluate these versions again. A version that was evaluated before the last exclusion is
        left out, because a second report could reveal the excluded patient.
        """
        record = self._read()
        if record.corrected_entries <= record.closed_entries:
            return []
        entries = self._state.ledger.entries()
        reports = [(index, entry) for index, entry in enumerate(entries) if entry.what == EntryKind.EVALUATION]
        # The ledger has two entries for an offline report: "written" when it goes into a bundle, and "sent" when the
        # reply arrives. Labels may be corrected between the two, so the first entry dates the report.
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
        """Whether feature statistics for this version's backbone were sent before the last exclusion.

        Versions with the same backbone give the same statistics, so a report on any of those versions counts.
        """
        backbones = self._read().backbones
        closed = {backbones.get(entry.version, entry.version) for entry in self._closed_with("sums", "guest")}
        return backbones.get(version, version) in closed

    def note_backbone(self, version: str, base: BaseModelFolder, weights: Path) -> None:
        """Store a digest of a version's backbone, which is all its weights except the head.

        The aggregator does not say which versions share a backbone, so the agent has to compare the digests.
        """
        backbone = hashlib.sha256()
        with base.open_weights(weights) as file:
            for tensor in file.layout.tensors:
                if not tensor.name.startswith(f"{base.head}."):
                    backbone.update(file.read(tensor.name).tobytes())
        record = self._read()
        record.backbones[version] = backbone.hexdigest()
        self._write(record)

    def _closed_with(self, *fields: str) -> list[Entry]:
        """Return the reports from before the last exclusion that contain any of these `EvaluationReport` fields.

        A report counts even if the aggregator never confirmed it, because it may still have arrived.
        """
        entries = self._state.ledger.entries()[: self._read().closed_entries]
        return [
            entry for entry in entries if entry.what == EntryKind.EVALUATION and {*fields} & {*(entry.payload or ())}
        ]

    def _read(self) -> _Record:
        try:
            return _Record.model_validate_json(self._state.answers.read_bytes())
        except FileNotFoundError:
            return _Record()
        except pydantic.ValidationError:  # the file is damaged, so be safe and treat every report as closed
            return _Record(closed_entries=len(self._state.ledger.entries()))

    def _write(self, record: _Record) -> None:
        write_json(self._state.answers, record.model_dump(), mode=0o600)
