"""Marks the results of a revoked model in the PACS.

Objects cannot be deleted from a PACS, so each study gets two more: a rejection note, which makes a PACS that supports
IHE Imaging Object Change Management hide the result, and a page that says that the result is no longer valid.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from highdicom.ko import KeyObjectSelection, KeyObjectSelectionDocument
from pydicom import Dataset
from pydicom.sr.codedict import codes

from datavector.apps.pacs.copy_patient_attributes import copy_identification, placeholder_identification
from datavector.apps.pacs.dimse import check_connection, find_study, store
from datavector.apps.pacs.result_objects import common_attributes, make_page, make_repeatable
from datavector.apps.pacs.result_page import draw_note
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.apps.pacs.store_statuses import Outcome
from datavector.apps.pacs.study_spool import ResultLog, ResultRecord
from datavector.errors import DataVectorError, TryAgain, UsageError
from datavector.release.personalised import release_of


def revoke(settings: ArchiveSettings, version: str) -> Iterator[str]:
    """Mark the remaining results of a version and of its personalised models, and yield one line per study.

    From then on, the listener postpones new studies until another version is served.

    Raises:
        UsageError: there are no results of that version.
        TryAgain: some results could not be marked. The next call resumes with those.
    """
    results = ResultLog(settings.spool_dir)
    failures = 0
    if not any(_is_of(record, version) for record in results.latest_records()):
        raise UsageError(
            f"{results.path} has no result of {version}", remedy="see `datavector results` for the versions"
        )
    if not results.is_revoked(version):
        results.add(ResultRecord(_now(), version, "", "", [], "revoked"))
    records = [
        record
        for record in results.latest_records()
        if _is_of(record, version) and record.state not in ("revoked", "refused")
    ]
    if records:
        check_connection(settings)
    for record in records:
        try:
            remark = _mark(record, settings)
        except DataVectorError as error:
            yield f"{record.study} is not marked: {error.message}"
            failures += 1
        else:
            results.add(record._replace(time=_now(), state="revoked"))
            yield f"{record.study} is marked{remark}"
    if failures:
        raise TryAgain(
            f"{failures} of {len(records)} results are not marked",
            remedy="mark by hand what is still in the PACS, or run this again",
        )


def _is_of(record: ResultRecord, version: str) -> bool:
    return version in (record.version, release_of(record.version))


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def _mark(record: ResultRecord, settings: ArchiveSettings) -> str:
    """Send the page and the rejection note for a result. Return a remark if the PACS stores only the page.

    Raises:
        DataVectorError: the study is not found, the page is not stored, or the PACS is too busy to store the note.
    """
    identification = find_study(record.study, settings)
    references = [_reference(record.study, uids) for uids in record.objects]
    note = KeyObjectSelectionDocument(
        evidence=references,
        content=KeyObjectSelection(codes.DCM.RejectedForPatientSafetyReasons, references),
        **common_attributes(record.version, series=9003),
    )
    text = f"The answer of {record.time[:16].replace('T', ' ')} UTC no longer counts: its model was revoked."
    page = make_page(references[0], draw_note(record.version, text), record.version)
    for dataset in (page, note):
        dataset.SeriesDescription = "DataVector: an answer no longer counts"
        make_repeatable(dataset, datetime.now(UTC), references[0].SOPInstanceUID, "revocation", dataset.Modality)
        copy_identification(identification, dataset)
    page_response = store(page, settings)
    note_response = store(note, settings)
    title = settings.results.ae_title
    if page_response.outcome is not Outcome.STORED:
        raise TryAgain(f"{title} did not store the page ({page_response.reason})", remedy="see its log")
    if note_response.outcome is Outcome.BUSY:
        raise TryAgain(f"{title} has the page, but not the note ({note_response.reason})", remedy="see its log")
    if note_response.outcome is Outcome.STORED:
        return ""
    return f" by the page alone: {title} did not store the rejection note ({note_response.reason})"


def _reference(study: str, uids: Sequence[str]) -> Dataset:
    """Create the minimal dataset that refers to an earlier result object."""
    reference = placeholder_identification()
    reference.StudyInstanceUID = study
    reference.SOPClassUID, reference.SeriesInstanceUID, reference.SOPInstanceUID = uids
    return reference
