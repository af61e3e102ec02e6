"""`datavector patient readmit`: lifts an erased patient's exclusion, and nothing else."""

from collections.abc import Callable

from agent.data.patient_record import locked_record
from agent.patient.answer import PatientLookup
from agent.patient.exclusion import Exclusion
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from datavector.errors import UsageError
from datavector.utils.console import format_count, print_line
from datavector.utils.log import printable


def readmit_patient(settings: AgentSettings, patient: str, is_confirmed: Callable[[str], bool]) -> None:
    """Lift the exclusions that keep an ID out, or else those that were made for it, if `is_confirmed` agrees."""
    state = StateFolder(settings.state)
    lookup = PatientLookup(settings)
    exclusions = _find_exclusions(lookup, patient)
    people = {person for exclusion in exclusions for person in lookup.export.find(exclusion)}
    images = sum(len(record.image_refs) for person in people for record in person.records)
    ids = ", ".join(sorted(person.records[0].group for person in people if person.id)) or "none"
    lines = (
        printable(f"The agent may use this patient again. The data have {format_count(images, 'image')}; IDs: {ids}"),
        "No upload is restored, and no withdrawal is cancelled.",
    )
    if not is_confirmed("\n".join(lines)):
        print_line("nothing was recorded")
        return
    with locked_record(state):
        lookup = PatientLookup(settings, lookup.listing)
        exclusions = _find_exclusions(lookup, patient)
        erasures = sorted({exclusion.erasure for exclusion in exclusions})
        state.ledger.decide(
            EntryKind.READMISSION, payload={"erasures": erasures, "patients": sorted(lookup.digests(patient))}
        )
        lookup.record.exclusions = [other for other in lookup.record.exclusions if other not in exclusions]
        lookup.record.write(state)
    print_line("the patient is readmitted; the images count as new")


def _find_exclusions(lookup: PatientLookup, patient: str) -> list[Exclusion]:
    exclusions = lookup.exclusions(patient)
    if not exclusions:
        raise UsageError("no erasure excludes this ID", remedy="check it with `datavector patient show`")
    return [exclusion for exclusion in exclusions if exclusion.ids & lookup.digests(patient)] or exclusions
