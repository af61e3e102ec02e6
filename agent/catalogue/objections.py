"""Remembers objections, and leaves out everybody whom an objection or an exclusion has reached.

An objection outlasts its row, its list of opt-outs and its setting. It ends when a row that objected says yes, under
the same ID, and no other row objects. A row is known by its image, so it has changed its answer if more rows of that
image say yes than did beside the objection. Where that is not certain, only `patient readmit` ends it.

Tests: tests/agent/catalogue/test_objections.py.
"""

from collections import Counter
from dataclasses import replace
from enum import StrEnum

from agent.catalogue.export import Export, Person
from agent.catalogue.tables import Cell, Objection
from datavector.data import ImageDataset
from datavector.data.index.rows import NO_FILE, Consent
from datavector.utils.console import format_count
from datavector.utils.names import normalize_name

NO_IMAGE = ""
UNREADABLE = "?"


class Bar(StrEnum):
    """Why the catalogue keeps a person out. Of several, the first counts."""

    ERASED = "the patient is erased"
    OBJECTING = "the patient objects under another ID"
    REMEMBERED = "the patient has objected in an earlier export"


def update_objections(export: Export) -> None:
    """Store the export's objections, and end those that it takes back."""
    objectors = (person for person in export.people.values() if person.patients and person.objects)
    stated = {person: _read_objection(export, person) for person in objectors}
    remembered = []
    for earlier in export.catalogue.objections:
        people = export.listed(earlier.patients)
        owner = next((person for person in people if person.id == earlier.id), None)
        heirs = [person for person in people if person in stated and _is_same(earlier, stated[person])]
        if heir := owner if owner in heirs else next(iter(heirs), None):
            stated[heir] = _continue(export, heir, earlier, stated[heir])
        elif not (owner and _is_taken_back(export, owner, earlier)):
            remembered.append(earlier)
    # After new IDs, nothing is left of an objector who never had an image.
    remembered = [earlier for earlier in remembered if export.numbers(earlier.patients) or export.ids(earlier.patients)]
    export.catalogue.objections = [*remembered, *stated.values()]


def _read_objection(export: Export, person: Person) -> Objection:
    agreeing = _count_cells(export, person, Consent.YES)
    objecting = _count_cells(export, person, Consent.OBJECTS)
    cells = {((column, image), agreeing[column, image] + agreeing[column, UNREADABLE]) for column, image in objecting}
    return Objection(person.id, frozenset(person.patients), frozenset(cells), agreeing.total())


def _is_same(earlier: Objection, now: Objection) -> bool:
    """Whether a row still states an objection. Another row's is a second one, whose end does not end the first."""
    shared = dict(earlier.cells).keys() & dict(now.cells).keys()
    if earlier.id == now.id:
        return bool(shared) or all(image == UNREADABLE for (_, image), _ in now.cells)
    return any(image not in (NO_IMAGE, UNREADABLE) for _, image in shared)


def _continue(export: Export, person: Person, earlier: Objection, now: Objection) -> Objection:
    """Keep the yeses that have stood beside the objection, which a partial export may lack, and unread columns."""
    columns = {_digest_column(export, column) for row in person.rows for column in row.answers}
    before = dict(earlier.cells)
    if before.keys().isdisjoint(dict(now.cells)):  # the row's file cannot be read now
        return earlier._replace(patients=earlier.patients | now.patients)
    cells = {cell: count for cell, count in earlier.cells if cell[0] not in columns}
    cells |= {cell: max(count, before.get(cell, 0)) for cell, count in now.cells}
    return now._replace(patients=earlier.patients | now.patients, cells=frozenset(cells.items()))


def _is_taken_back(export: Export, person: Person, objection: Objection) -> bool:
    """Whether a cell of each column that objected says yes."""
    agreeing = _count_cells(export, person, Consent.YES)
    # A row that has always said yes may lose its image, but that adds no yes.
    has_new_yes = agreeing.total() > objection.agreeing
    changed = (cell for cell, count in objection.cells if agreeing[cell] > count)
    columns = {column for column, image in changed if has_new_yes or image not in (NO_IMAGE, UNREADABLE)}
    return bool(columns) and all(column in columns for (column, _), _ in objection.cells)


def _count_cells(export: Export, person: Person, answer: Consent) -> Counter[Cell]:
    """Count a person's cells with this answer, by their columns and images."""
    rows = {(row.number, row.record.path): row for row in person.rows}.values()  # a file's frames count once
    return Counter(
        (_digest_column(export, column), (export.read_pixels(row) or UNREADABLE) if row.file != NO_FILE else NO_IMAGE)
        for row in rows
        for column in row.answers
        if row.answers[column] is answer
    )


def _digest_column(export: Export, column: str) -> str:
    return export.catalogue.digest(normalize_name(column))


def bar_people(export: Export) -> dict[Person, Bar]:
    """Extend each exclusion and objection to everybody whom it reaches now, for good. Return who is kept out."""
    catalogue = export.catalogue
    catalogue.exclusions = [
        exclusion._replace(patients=export.reach(exclusion.patients, joins=exclusion.joins))
        for exclusion in catalogue.exclusions
    ]
    catalogue.objections = [
        objection._replace(patients=export.reach(objection.patients)) for objection in catalogue.objections
    ]
    groups = [export.listed(objection.patients) for objection in catalogue.objections]
    objecting = (people for people in groups if any(person.objects for person in people))
    return (
        dict.fromkeys(set[Person]().union(*groups), Bar.REMEMBERED)
        | dict.fromkeys(set[Person]().union(*objecting), Bar.OBJECTING)
        | dict.fromkeys(export.listed(catalogue.erased_patients()), Bar.ERASED)
    )


def without_barred(listed: ImageDataset, bars: dict[Person, Bar]) -> ImageDataset:
    """Return the images that the agent may use, with notes on the others."""
    if not bars:
        return listed
    notes = [*listed.notes]
    for bar in Bar:
        people = [person for person in bars if bars[person] is bar and person.records]
        images = format_count(sum(len(person.records) for person in people), listed.classes.unit)
        patients = format_count(len({person.records[0].patient for person in people}), "patient")
        texts = {
            Bar.ERASED: "erased patients",
            Bar.OBJECTING: f"{patients} with an objector's image or former ID",
            Bar.REMEMBERED: f"{patients} whose objection is remembered, until its row says yes or `patient readmit`",
        }
        if people:
            notes.append(f"Not used: {images} of {texts[bar]}.")
    barred = {record for person in bars for record in person.records}
    return replace(listed, records=[record for record in listed if record not in barred], notes=notes)
