"""`datavector patient readmit`: lifts a patient's exclusion or remembered objection, and nothing else."""

from collections.abc import Callable

from agent.catalogue.tables import Exclusion, Objection
from agent.catalogue_file import locked_catalogue, write_catalogue
from agent.patient.answer import PatientLookup
from agent.settings import AgentSettings
from agent.transport.disclosure_ledger import EntryKind
from datavector.errors import UsageError
from datavector.utils.console import format_count, print_line
from datavector.utils.log import printable


def readmit_patient(settings: AgentSettings, patient: str, is_confirmed: Callable[[str], bool]) -> None:
    """Lift what keeps an ID out, or else the exclusions that were made for it, if `is_confirmed` agrees."""
    lookup = PatientLookup(settings)
    exclusions, objections = _find_bars(lookup, patient)
    barred = [bar.patients for bar in exclusions] + [bar.patients for bar in objections]
    people = lookup.export.listed(set[int]().union(*barred))
    images = sum(len(record.image_refs) for person in people for record in person.records)
    ids = ", ".join(sorted(person.name for person in people if person.name)) or "none"
    lines = [
        printable(f"The agent may use this patient again. The data have {format_count(images, 'image')}; IDs: {ids}"),
        "No upload is restored, and no withdrawal is cancelled.",
    ]
    if objections:
        lines.append("This ends an objection that an earlier export has stated.")
    if not is_confirmed("\n".join(lines)):
        print_line("nothing was recorded")
        return
    state = lookup.state
    with locked_catalogue(state):
        lookup = PatientLookup(settings)
        catalogue = lookup.catalogue
        exclusions, objections = _find_bars(lookup, patient)
        erasures = sorted({exclusion.erasure for exclusion in exclusions})
        state.ledger.decide(
            EntryKind.READMISSION, payload={"erasures": erasures, "patients": sorted(lookup.digests(patient))}
        )
        catalogue.exclusions = [other for other in catalogue.exclusions if other not in exclusions]
        catalogue.objections = [other for other in catalogue.objections if other not in objections]
        write_catalogue(state, catalogue)
    print_line("the patient is readmitted; the images count as new")


def _find_bars(lookup: PatientLookup, patient: str) -> tuple[list[Exclusion], list[Objection]]:
    if lookup.listing.stored is None and lookup.listing.error:
        raise lookup.listing.error
    patients = lookup.patients(lookup.digests(patient))
    objections = [objection for objection in lookup.catalogue.objections if patients & objection.patients]
    stated = [bar for bar in objections if any(person.objects for person in lookup.export.listed(bar.patients))]
    remembered = [objection for objection in objections if objection not in stated]
    named = lookup.exclusions(patient)
    exclusions = [exclusion for exclusion in named if patients & exclusion.patients]
    if stated and not exclusions:
        raise UsageError("a row of this patient objects", remedy="change its answer, or remove it and readmit again")
    if not (named or remembered):
        raise UsageError(
            "no erasure excludes this ID, and no objection", remedy="check it with `datavector patient show`"
        )
    return exclusions if exclusions or remembered else named, remembered
