"""Brings the catalogue up to date with an export, in which patients are followed by their pixels.

1. If the export has given out the IDs anew, their aliases end.
2. Each ID keeps its patients, and gains those with whose images it appears. An image that two IDs share gives neither
   the other's patient, but they are one for as long as they share it: see `Export.reach`.
   If many IDs appear with the images of one patient, that was a placeholder, and each becomes a patient.
3. New images and patients get their numbers.

A *blank* identifies nobody: an image that many IDs of the export share, or a shared one of a single colour.

Tests: tests/agent/catalogue/test_export.py, tests/agent/histories/.
"""

from collections import defaultdict
from collections.abc import Iterable, Set
from dataclasses import dataclass, field

from agent.catalogue.tables import Alias, Catalogue, Gap, Image
from agent.transport.disclosure_ledger import timestamp
from datavector.data import ImageDataset, ImageRecord, ImageRef
from datavector.data.image_identity import MAX_EXPORTS, KnownFiles, has_one_colour
from datavector.data.index.rows import Consent, IndexRow, Reason

MIN_FOLLOWED_FRACTION = 0.2  # of the IDs, whose images must show a change before IDs that are known count as new


@dataclass(eq=False, slots=True)
class Person:
    """What an export lists under one ID, or in one file or case without an ID.

    Attributes:
        name, id: the ID as it is listed, and its digest; "" if there is none.
        records: the samples that the index has admitted.
        images: by pixel digest, a file of each of their images, and of those that objections have left out.
    """

    name: str
    id: str
    records: list[ImageRecord] = field(default_factory=list)
    rows: list[IndexRow] = field(default_factory=list)
    images: dict[str, ImageRef] = field(default_factory=dict)
    patients: tuple[int, ...] = ()

    @property
    def objects(self) -> bool:
        return any(row.consent is Consent.OBJECTS for row in self.rows)


class Export:
    """The people of an export, and what links them to the catalogue. Creating it updates `catalogue`.

    Args:
        listed: the index, with identified records; None if the data cannot be read.

    Attributes:
        people: by their IDs as listed, or else by `ImageRecord.patient`.
        has_new_alias: whether an ID has gained a patient who was known already.
    """

    def __init__(self, catalogue: Catalogue, listed: ImageDataset | None, files: KnownFiles) -> None:
        self.catalogue = catalogue
        self.files = files
        self.has_new_alias = False
        self.people = self._list_people(listed) if listed is not None else {}
        self.by_pixels = _index((pixels, person) for person in self.people.values() for pixels in person.images)
        self._numbers = {**catalogue.numbers_by_pixels()}
        self._barred = catalogue.erased_patients().union(*(objection.patients for objection in catalogue.objections))
        if listed is not None:
            self._notice_new_ids()
            self._find_patients()
            self._divide_placeholders()
            self._store_images()
            self._store_aliases()
        self._by_patient = _index((patient, person) for person in self.people.values() for patient in person.patients)
        self._images = _index((image.patient, number) for number, image in enumerate(catalogue.images))
        aliases = catalogue.aliases.values()
        self._ids: dict[int | str, list[str]] = _index(
            (link, alias.id) for alias in aliases for link in alias.patients + alias.keys
        )

    # --- The update

    def _list_people(self, listed: ImageDataset) -> dict[str, Person]:
        digest = self.catalogue.digest
        people = dict[str, Person]()

        def find_person(record: ImageRecord) -> Person:
            name = record.group or record.patient
            if name not in people:
                people[name] = Person(record.group, digest(record.group))
            return people[name]

        for record in listed:
            person = find_person(record)
            person.records.append(record)
            for image, image_ref in zip(record.ids, record.image_refs, strict=True):
                if image.pixels:
                    person.images[digest(image.pixels)] = image_ref
        for row in listed.rows:
            person = find_person(row.record)
            person.rows.append(row)
            is_refused = row.reason in (Reason.OBJECTION, Reason.COPY) or row.consent is Consent.OBJECTS
            if is_refused and (pixels := self.read_pixels(row, row.record.frame)):
                person.images[pixels] = row.record.path, row.record.frame
        return people

    def _notice_new_ids(self) -> None:
        """IDs are new if most have changed, or if one has passed from a patient to another, as running numbers do."""
        catalogue = self.catalogue
        anchors = [image for image in catalogue.images if image.id]
        owners = ((image.id, self.by_pixels.get(image.pixels, ())) for image in anchors)
        pairs = [(old, people[0]) for old, people in owners if len(people) == 1 and people[0].id]
        unchanged = {old: person.id for old, person in pairs if self._is_spelling(person, old)}
        changed = {old: person.id for old, person in pairs if old not in unchanged}
        followed = changed | unchanged
        ids = {person.id for person in self.people.values() if person.id and person.images}
        seem_new = 2 * len(changed) > len(followed)
        # After a recompression, a stray image may be all that is followed. It must not end IDs that are still in use.
        are_most_known = 2 * len(ids & catalogue.aliases.keys()) > len(ids)
        is_stray = are_most_known and len(followed) < MIN_FOLLOWED_FRACTION * len(ids)
        have_most_changed = seem_new and not is_stray
        is_renewed = have_most_changed or not changed.keys().isdisjoint(changed.values())
        are_all_unknown = anchors and ids and not followed and ids.isdisjoint(catalogue.aliases)
        if (is_renewed or seem_new or are_all_unknown) and catalogue.works:
            catalogue.add_gap(Gap.NEW_IDS)
        if not is_renewed:
            return
        ended = {*catalogue.aliases} if have_most_changed else {*changed, *changed.values()}
        catalogue.note(renewals=catalogue.history.renewals + 1)
        catalogue.aliases = {id: alias for id, alias in catalogue.aliases.items() if id not in ended}
        catalogue.images = [image._replace(id="") if image.id in ended else image for image in catalogue.images]
        catalogue.objections = [
            objection._replace(id=followed.get(objection.id)) if objection.id in ended else objection
            for objection in catalogue.objections
        ]

    def _is_spelling(self, person: Person, id: str) -> bool:
        """Whether a person has this ID, or another spelling of it."""
        alias = self.catalogue.aliases.get(id)
        return person.id == id or bool(alias and {*alias.keys}.intersection(self.keys_of(person)))

    def _find_patients(self) -> None:
        """Go by the aliases, then by the images that leave no doubt, and last by the others."""
        people = self.people.values()
        for person in people:
            person.patients = self.catalogue.patients_of(person.id)
        unexplained = [
            (person, pixels) for person in people for pixels in person.images if not self._find_own(person, pixels)
        ]
        for person, pixels in unexplained:
            if len(self.by_pixels[pixels]) == len(holders := self.holders(pixels)) == 1:
                self._link(person, pixels, holders)
        taken = {patient for person in people for patient in person.patients}
        for person, pixels in unexplained:
            holders, sharing = self.holders(pixels), len(self.by_pixels[pixels])
            if sharing < MAX_EXPORTS:
                self._link(person, pixels, holders - taken or (holders if sharing == 1 else set()))
        for person in people:
            # Nothing would recognise a person without an ID who has only blanks.
            is_recognisable = any(person.id or len(self.by_pixels[pixels]) < MAX_EXPORTS for pixels in person.images)
            if not person.patients and (is_recognisable or (person.id and person.objects)):
                person.patients = (self.catalogue.add_patient(),)

    def _divide_placeholders(self) -> None:
        """Give people their own numbers if many have one patient's images, whose ID then stood for all of them."""
        images = self.catalogue.images
        by_patient = _index((patient, person) for person in self.people.values() for patient in person.patients)
        for placeholder, people in by_patient.items():
            for person in people if len(people) > MAX_EXPORTS and placeholder not in self._barred else ():
                patient = self.catalogue.add_patient()
                for number in [number for pixels in person.images for number in self._find_own(person, pixels)]:
                    if images[number].patient == placeholder:
                        images[number] = images[number]._replace(patient=patient)
                person.patients = tuple(patient if other == placeholder else other for other in person.patients)

    def _link(self, person: Person, pixels: str, patients: Set[int]) -> None:
        if not patients or self._find_own(person, pixels):
            return
        # Decoding takes time, so look at the colour only where a mistake would join two people, or exclude one.
        is_risky = self.catalogue.patients_of(person.id) or not self._barred.isdisjoint(patients)
        if not (is_risky and self.has_one_colour(pixels)):
            person.patients += tuple(sorted(patients))
            self.has_new_alias |= bool(person.id)

    def _find_own(self, person: Person, pixels: str) -> list[int]:
        images = self.catalogue.images
        return [number for number in self._numbers.get(pixels, ()) if images[number].patient in person.patients]

    def _store_images(self) -> None:
        images = self.catalogue.images
        present = {patient for person in self.people.values() for patient in person.patients} - self._barred
        for pixels, people in self.by_pixels.items():
            id = people[0].id if len(people) == 1 else ""
            was_blank = pixels in self._numbers and not self.holders(pixels)
            identifies = len(people) <= MAX_EXPORTS and not (was_blank and self.has_one_colour(pixels))
            listed = set[int]()
            for person in people:
                if person.patients:
                    listed.update(self._find_own(person, pixels) or [self._add_image(pixels, person.patients[0])])
            for number in self._numbers.get(pixels, ()):
                image = images[number]
                if number in listed and (image.id, image.identifies) != (id, identifies):
                    images[number] = image._replace(id=id, identifies=identifies)
                elif number not in listed and image.patient in present:  # the hospital has removed this patient's copy
                    images[number] = image._replace(id="", identifies=False)

    def _add_image(self, pixels: str, patient: int) -> int:
        number = len(self.catalogue.images)
        self.catalogue.images.append(Image(pixels, patient))
        self._numbers.setdefault(pixels, []).append(number)
        return number

    def _store_aliases(self) -> None:
        aliases = self.catalogue.aliases
        present = {person.id for person in self.people.values() if person.records}
        for person in self.people.values():
            if person.id and person.patients:
                alias = aliases.get(person.id) or Alias(person.id)
                keys = self.keys_of(person) or alias.keys
                if (alias.patients, alias.keys) != (person.patients, keys):
                    aliases[person.id] = alias._replace(patients=person.patients, keys=keys)
        now = timestamp()
        for id, alias in aliases.items():
            if (id in present) == bool(alias.absent):
                aliases[id] = alias._replace(absent="" if id in present else now)

    # --- Queries

    def keys_of(self, person: Person) -> tuple[str, ...]:
        return tuple(sorted(map(self.catalogue.digest, {key for row in person.rows for key in row.keys})))

    def read_pixels(self, row: IndexRow, frame: int = 0) -> str:
        """Return the pixel digest of a row's file; "" if it has none that can be read."""
        return self.catalogue.digest(self.files.read_pixels(row.record.path, frame)) if row.has_image else ""

    def has_one_colour(self, pixels: str) -> bool:
        """Whether the export lists an image, and it has a single colour."""
        return pixels in self.by_pixels and has_one_colour(self.by_pixels[pixels][0].images[pixels])

    def find_owner(self, person: Person, pixels: str) -> int:
        """Return which of a person's patients has an image; 0 unless there is exactly one."""
        numbers = self._find_own(person, pixels)
        return self.catalogue.images[numbers[0]].patient if len(numbers) == 1 else 0

    def holders(self, pixels: str) -> set[int]:
        """Return the patients whom an image identifies."""
        images = (self.catalogue.images[number] for number in self._numbers.get(pixels, ()))
        return {image.patient for image in images if image.identifies}

    def numbers(self, patients: Iterable[int]) -> set[int]:
        """Return the numbers of all images of these patients."""
        return {number for patient in patients for number in self._images.get(patient, ())}

    def pixels(self, patients: Iterable[int]) -> set[str]:
        """Return the images that identify these patients."""
        images = (self.catalogue.images[number] for number in self.numbers(patients))
        return {image.pixels for image in images if image.identifies}

    def ids(self, links: Iterable[int | str]) -> set[str]:
        """Return the IDs that have one of these patients or keys."""
        return {id for link in links for id in self._ids.get(link, ())}

    def listed(self, patients: Iterable[int]) -> set[Person]:
        return {person for patient in patients for person in self._by_patient.get(patient, ())}

    def reach(self, patients: Set[int], *, joins: bool = True) -> frozenset[int]:
        """Return everybody who is one with these patients: by an ID, by a listed image, or if `joins`, a similar ID."""
        aliases = self.catalogue.aliases
        reached = set[int]()
        pending = {*patients}
        while pending:
            reached |= pending
            ids = self.ids(pending)
            if joins:
                ids |= self.ids(key for id in ids for key in aliases[id].keys)
            people = self.listed(pending)
            for pixels in self.pixels(pending):
                others = [person for person in self.by_pixels.get(pixels, ()) if reached.isdisjoint(person.patients)]
                if 0 < len(others) < MAX_EXPORTS and not self.has_one_colour(pixels):
                    people.update(others)
            pending = {patient for person in people for patient in person.patients}
            pending = pending.union(*(aliases[id].patients for id in ids)) - reached
        return frozenset(reached)

    # --- For an erasure

    def enrol(self, ids: Set[str], keys: Set[str], pixels: Set[str]) -> set[int]:
        """Return the patients of an ID, who have these images from now on. An unknown ID gets a new patient.

        Args:
            ids: the forms that the ID may have in an export.
        """
        catalogue = self.catalogue
        known = [catalogue.aliases[id] for id in sorted(ids) if id in catalogue.aliases]
        patients = {patient for alias in known for patient in alias.patients or alias.former}
        patients = patients or {catalogue.add_patient()}
        for alias in known or [Alias(id, keys=tuple(sorted(keys))) for id in sorted(ids)]:
            catalogue.aliases[alias.id] = alias._replace(patients=alias.patients or tuple(sorted(patients)))
            for link in tuple(patients) + alias.keys:
                self._ids.setdefault(link, []).append(alias.id)
        recorded = {catalogue.images[number].pixels for number in self.numbers(patients)}
        for image in sorted(pixels - recorded):
            self._images.setdefault(min(patients), []).append(self._add_image(image, min(patients)))
        return patients


def _index[Key, Value](pairs: Iterable[tuple[Key, Value]]) -> dict[Key, list[Value]]:
    values = defaultdict[Key, list[Value]](list)
    for key, value in pairs:
        values[key].append(value)
    return dict(values)
