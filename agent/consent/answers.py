"""Keeps the agent from evaluating the same model version both before and after a patient is excluded.

The difference between the two evaluation reports would reveal that patient's data. So an exclusion marks all reports
sent so far as *closed*, which means that the agent declines to compute them again.
"""

from itertools import dropwhile
from typing import Literal

import pydantic

from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.erasure_request import read_erasures
from datavector.utils.fs import write_json

# When the hospital corrects labels, the agent asks to evaluate earlier model versions again, but only the newest ones,
# up to this many. The limit is high because the model in use may be older than many versions that were never released.
MAX_CORRECTED_VERSIONS = 32


class _Record(pydantic.BaseModel):
    """The content of `answers.json`, which says which evaluation reports may be repeated.

    Attributes:
        closed_entries: the length of the ledger (the log of uploads) when an image was last excluded. Reports that were
            logged before that point must never be computed again.
        corrected_entries: the length of the ledger when the hospital last corrected labels.
        labels: a digest of the label corrections. It changes when the hospital corrects more labels.
    """

    format: Literal["datavector-answers/1"] = "datavector-answers/1"
    closed_entries: int = 0
    corrected_entries: int = 0
    labels: str = ""


class Answers:
    """Tracks which of the hospital's evaluation reports may be computed and sent again.

    A report that was sent before the last exclusion of an image is *closed*. It is never repeated, because comparing
    the two reports would reveal the excluded patient.
    """

    def __init__(self, state: StateFolder) -> None:
        self._state = state

    def close(self) -> None:
        """Forbid repeating any evaluation report that has been sent so far. Call this when images are excluded."""
        record = self._read()
        record.closed_entries = len(self._state.ledger.entries())
        self._write(record)

    def note_corrected_labels(self, labels: str) -> None:
        """Record that the hospital has corrected labels, so that earlier reports count as out of date.

        `labels` is a digest of the corrections. If it equals the stored digest, nothing is new, and nothing is
        recorded.
        """
        record = self._read()
        if record.labels != labels:
            record.labels = labels
            record.corrected_entries = len(self._state.ledger.entries())
            self._write(record)

    def corrected_versions(self) -> list[str]:
        """Return the model versions to evaluate again, because the hospital has corrected labels since their report.

        Leave out any version that was evaluated before an image was last excluded. Comparing its two reports could
        reveal the excluded patient.
        """
        record = self._read()
        if record.corrected_entries <= record.closed_entries:
            return []
        entries = self._state.ledger.entries()
        reports = [(index, entry) for index, entry in enumerate(entries) if entry.what == EntryKind.EVALUATION]
        # For each version, find the position in `entries` at which its last report left the hospital. The ledger
        # usually marks that moment with a "sent" entry. For a report in an offline bundle (a file carried by hand), use
        # the "written" entry: "sent" is logged only when the reply arrives, perhaps after the labels were corrected.
        written = {entry.sha256 for _, entry in reports if entry.state == "written"}
        positions = {
            entry.version: index
            for index, entry in reports
            if entry.state == ("written" if entry.sha256 in written else "sent")
        }
        outdated = [version for version, index in positions.items() if index < record.corrected_entries]
        return [version for version in outdated[-MAX_CORRECTED_VERSIONS:] if not self.is_version_closed(version)]

    def is_version_closed(self, version: str) -> bool:
        """Whether results on this version were sent before the last exclusion, even if no reply confirmed them."""
        if any(version in request.results for request in read_erasures(self._state.ledger)):
            return True
        entries = self._state.ledger.entries()[: self._read().closed_entries]
        reports = (entry for entry in entries if (entry.what, entry.version) == (EntryKind.EVALUATION, version))
        return any("validation" in (entry.payload or ()) for entry in reports)

    def is_own_model_closed(self, vector: str) -> bool:
        """Whether the own model must not be reported: it holds an erased patient, or was reported before an exclusion.

        It stays the same from one version to the next, so its two figures would differ by the excluded patient alone.

        Args:
            vector: the SHA-256 of its vector. The ledger dates the model by it, so one that is not in there is closed.
        """
        if any(sha256 == vector for request in read_erasures(self._state.ledger) for _, sha256 in request.vectors):
            return True
        entries = self._state.ledger.entries()
        since = [*dropwhile(lambda entry: (entry.what, entry.sha256) != (EntryKind.VECTOR, vector), entries)]
        reports = (entry for entry in since if entry.what == EntryKind.EVALUATION)
        compared = {entry.version for entry in reports if "baseline" in (entry.payload or ())}
        return not since or any(map(self.is_version_closed, compared))

    def _read(self) -> _Record:
        try:
            return _Record.model_validate_json(self._state.answers.read_bytes())
        except FileNotFoundError:
            return _Record()
        except pydantic.ValidationError:  # the file is damaged, so be safe and forbid repeating any earlier report
            return _Record(closed_entries=len(self._state.ledger.entries()))

    def _write(self, record: _Record) -> None:
        write_json(self._state.answers, record.model_dump(), mode=0o600)
