"""Marks results in the archive whose model no longer counts.

Nothing can be taken back from an archive. So each study gets two more objects: a note that rejects the result, which
archives with IHE's Imaging Object Change Management follow, and a page that says so to people.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from highdicom.ko import KeyObjectSelection, KeyObjectSelectionDocument
from pydicom import Dataset
from pydicom.sr.codedict import codes

from datavector.errors import DataVectorError, TryAgain, UsageError
from datavector.pacs.dimse import find_study, greet, store
from datavector.pacs.patient_identification import copy_identification, placeholder_identification
from datavector.pacs.result_objects import made, make_page, make_repeatable
from datavector.pacs.result_page import draw_note
from datavector.pacs.settings import ArchiveSettings
from datavector.pacs.store_statuses import Outcome
from datavector.pacs.study_spool import Line, Results


def revoke(settings: ArchiveSettings, version: str) -> Iterator[str]:
    """Marks all answers of a model's version that are not marked yet. Yields a sentence for each study.

    The node's next studies wait for another version.

    Raises:
        UsageError: nothing is known of such a version.
        TryAgain: the archive does not take the marks, or does not tell of some studies. The next call goes on there.
    """
    results, left = Results(settings.folder), 0
    if not any(line.version == version for line in results.answers()):
        raise UsageError(
            f"{results.path} has no answer of {version}", remedy="see `datavector results` for the versions"
        )
    if not results.is_revoked(version):
        results.add(Line(_now(), version, "", "", [], "revoked"))
    lines = [line for line in results.answers() if line.version == version and line.state not in ("revoked", "refused")]
    if lines:
        greet(settings)
    for line in lines:
        try:
            remark = _mark(line, settings)
        except DataVectorError as error:
            yield f"{line.study} is not marked: {error.message}"
            left += 1
        else:
            results.add(line._replace(time=_now(), state="revoked"))
            yield f"{line.study} is marked{remark}"
    if left:
        raise TryAgain(
            f"{left} of {len(lines)} answers are not marked",
            remedy="mark by hand what is still in the archive, or call this again",
        )


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def _mark(line: Line, settings: ArchiveSettings) -> str:
    """Send the page and the rejection note for an answer. Returns a remark if the archive takes only the page.

    Raises:
        DataVectorError: the page is not stored, or the note is worth a retry.
    """
    identification = find_study(line.study, settings)
    written = [_reference(line.study, uids) for uids in line.objects]
    note = KeyObjectSelectionDocument(
        evidence=written,
        content=KeyObjectSelection(codes.DCM.RejectedForPatientSafetyReasons, written),
        **made(line.version, series=9003),
    )
    text = f"The answer of {line.time[:16].replace('T', ' ')} UTC no longer counts: its model was revoked."
    page = make_page(written[0], draw_note(line.version, text), line.version)
    for dataset in (page, note):
        dataset.SeriesDescription = "DataVector: an answer no longer counts"
        make_repeatable(dataset, datetime.now(UTC), written[0].SOPInstanceUID, "revocation", dataset.Modality)
        copy_identification(identification, dataset)
    page_response = store(page, settings)
    note_response = store(note, settings)
    title = settings.results.title
    if page_response.outcome is not Outcome.STORED:
        raise TryAgain(f"{title} does not take the page ({page_response.reason})", remedy="see its log")
    if note_response.outcome is Outcome.BUSY:
        raise TryAgain(f"{title} has the page, but not the note ({note_response.reason})", remedy="see its log")
    if note_response.outcome is Outcome.STORED:
        return ""
    return f" by the page alone: {title} does not take the rejection note ({note_response.reason})"


def _reference(study: str, uids: Sequence[str]) -> Dataset:
    """What is needed of an earlier result to refer to it."""
    reference = placeholder_identification()
    reference.StudyInstanceUID = study
    reference.SOPClassUID, reference.SeriesInstanceUID, reference.SOPInstanceUID = uids
    return reference
