"""`datavector patient show`: the answer for each patient, as text or as JSON. It is printed, and never logged."""

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from dataclasses import asdict

from agent.catalogue_file import locked_catalogue, read_catalogue, write_catalogue
from agent.migrations import has_old_records
from agent.patient.answer import Answer, PatientLookup, Verdict
from agent.patient.finding import Finding
from agent.settings import AgentSettings
from agent.uploads import describe_withdrawal
from datavector.errors import DataVectorError, UsageError
from datavector.utils.console import print_line
from datavector.utils.log import printable

HEADLINES = {
    Verdict.USED: "used",
    Verdict.NOT_USED: "not used in any upload or personalised model",
    Verdict.NEVER_SEEN: "never seen",
    Verdict.UNKNOWN: "unknown",
}
NOT_COVERED = "base models, `datavector simulate`, and this hospital's other state folders"


def read_ids(argument: str) -> list[str]:
    """Return the ID that is given, or for `-` those on standard input."""
    try:
        lines = (sys.stdin.buffer.read() if argument == "-" else argument.encode()).decode("utf-8-sig").splitlines()
    except UnicodeError as error:
        raise UsageError("the IDs are not in UTF-8", remedy="save them as UTF-8, one a line") from error
    if patients := [line.strip() for line in lines if line.strip()]:
        return patients
    raise UsageError("no ID is given", remedy="give one, or - and one a line on standard input (`kubectl exec -i`)")


def show_patients(settings: AgentSettings, patients: Sequence[str], *, as_json: bool) -> None:
    settings.require_data()
    with redirect_stdout(sys.stderr):  # the log's warnings must not get into the JSON
        lookup = PatientLookup(settings)
        if lookup.export.has_new_alias:
            _record_aliases(lookup)
    for patient in patients:
        answer = lookup.answer(patient)
        if as_json:
            print(json.dumps(asdict(answer) | {"next_steps": [*_next_steps(answer)], "not_covered": NOT_COVERED}))
        else:
            print(*map(printable, _describe(answer)), sep="\n")


def _record_aliases(lookup: PatientLookup) -> None:
    """Save that an ID has another patient's images, since their rows may be gone before the agent looks."""
    state, review = lookup.state, lookup.listing.review
    # Looking must neither close the way back to an earlier version, nor record data that are not the agent's.
    if has_old_records(state) or not review or not review.has_same_settings:
        return
    try:
        with locked_catalogue(state):
            if read_catalogue(state) == lookup.listing.stored:  # otherwise the agent has just looked
                write_catalogue(state, lookup.catalogue)
    except (DataVectorError, OSError) as error:
        print_line(f"warning: a changed ID cannot be recorded, so keep its rows until the agent has run: {error}")


def _describe(answer: Answer) -> Iterator[str]:
    is_complete = all(erasure.is_complete for erasure in answer.erasures)
    outcome = f"; the erasure is {'complete' if is_complete else 'NOT finished'}" * bool(answer.erasures)
    yield f"Patient {answer.id}: {HEADLINES[answer.verdict]}{outcome}"
    for erasure in answer.erasures:
        yield from erasure.describe()
    if answer.is_passed_on:
        yield "An export has given this ID to somebody else since. The rest is about both patients."
    yield from (f"Not certain, because {doubt}" for doubt in answer.doubts)
    yield from _describe_finding(answer.patient, "none that is known" if answer.doubts else "none")
    for finding in answer.other_spellings:
        yield "Another spelling of this ID, which may be another person:"
        yield from (f"    {line}" for line in _describe_finding(finding, "none that is known"))
    yield from (f"Next: {step}" for step in [*_next_steps(answer)] or ["nothing is to be done"])
    yield f"Not covered: {NOT_COVERED}"


def _describe_finding(finding: Finding, nothing: str) -> Iterator[str]:
    def describe_uses(uses: Sequence[str]) -> str:
        return ", ".join(uses) or "not known whether it has the patient"

    sections = {
        "Images now": [
            f"{image.file or 'no file'}{f', frame {image.frame}' if image.frame else ''}: {image.status}"
            for image in finding.images
        ],
        "Uploads that may hold them": [
            f"{upload.time}  {upload.kind} {upload.name} ({describe_uses(upload.uses)}): {describe_withdrawal(upload)}"
            for upload in finding.uploads
        ],
        "Personalised models that may hold them": [
            f"{fit.time or 'undated'}  {fit.name} ({describe_uses(fit.uses)}): "
            + ("in the state folder" if fit.is_stored else "deleted, or never installed")
            for fit in finding.personalised_models
        ],
    }
    yield f"Used for: {', '.join(finding.uses) or nothing}"
    for title, lines in sections.items():
        yield f"{title}:" if lines else f"{title}: {nothing}"
        yield from (f"  {line}" for line in lines)


def _next_steps(answer: Answer) -> Iterator[str]:
    finding = answer.patient
    for name in answer.forgotten_erasures:
        yield f"the agent uses no image until `datavector patient erase --repeat {name}` names that erasure's patients"
    if answer.is_erased and not answer.erasures:
        yield "the patient is excluded, but no withdrawal is requested: run `datavector patient erase` again"
        return
    if answer.is_erased:
        is_complete = all(erasure.is_complete for erasure in answer.erasures)
        yield "delete the copies that are left to people" if is_complete else "see what is still to come, and ask again"
        return
    if answer.is_passed_on:
        yield "erase this ID again only if its new holder asks for that"
        return
    if not answer.is_seen:
        yield "check the ID, as no image has had it; `datavector check` says what stands for a patient"
    if answer.other_spellings:
        yield "find out whether the other spelling is the same person, and if so, ask for that ID too"
    is_held = any(not upload.withdrawn for upload in finding.uploads)
    is_admitted = any(image.is_admitted for image in finding.images)
    if is_held or is_admitted or any(fit.is_stored for fit in finding.personalised_models):
        yield "to stop further use, and to erase the patient from all models: `datavector patient erase`"
    elif answer.verdict is Verdict.UNKNOWN:
        yield "treat the patient as used, unless your own records show otherwise"
    elif answer.verdict is Verdict.USED:
        yield "to finish an erasure, delete the copies: docs/erasure.md#4-delete-the-remaining-copies"
    if any(upload.withdrawn and not upload.confirmed for upload in finding.uploads):
        yield "run the agent, or `datavector withdraw` again, until the aggregator confirms the withdrawal"
