"""Who was trained on, and who was held out, so that no patient changes sides when the data grow or get new IDs.

Tests: tests/agent/catalogue/test_roles.py.
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from agent.catalogue.export import Export
from agent.catalogue.tables import Catalogue, Clue, Role
from datavector.data import ImageRecord
from datavector.data.image_identity import short_digest

# Recompression changes the pixels. It is suspected if more than this fraction of the training images seems to be gone.
MAX_VANISHED_FRACTION = 0.2
# Earlier IDs are trusted if at least this fraction of the export's patients is recognised by their training images.
MIN_RECOGNISED_FRACTION = 0.2


def group_by_patient(records: Iterable[ImageRecord]) -> Mapping[str, Sequence[ImageRecord]]:
    by_patient = defaultdict[str, list[ImageRecord]](list)
    for record in records:
        by_patient[record.patient].append(record)
    return by_patient


def record_role(catalogue: Catalogue, records: Sequence[ImageRecord], role: Role, folder: Path) -> None:
    """Give these images a role, unless they have a higher one. `folder` is the root of the data."""
    images, clues = catalogue.images, catalogue.clues
    for number in catalogue.find_images(records):
        if images[number].role < role:
            images[number] = images[number]._replace(role=role)
    for digest in map(catalogue.digest, name_clues(records, folder)):
        if digest not in clues or clues[digest].role < role:
            clues[digest] = Clue(digest, role)


def find_roles(catalogue: Catalogue, records: Iterable[ImageRecord], folder: Path | None = None) -> dict[str, Role]:
    """Return the role of each `ImageRecord.patient`. The catalogue must be up to date with these records.

    Args:
        folder: the root of the data, if the clues shall decide on patients who are otherwise unknown.
    """
    by_link = defaultdict[int | str, Role](lambda: Role.UNKNOWN)  # by patient, and by the keys of IDs
    by_pixels = defaultdict[str, set[Role]](set)
    for image in catalogue.images:
        if image.role:
            by_link[image.patient] = max(by_link[image.patient], image.role)
            # A blank, and an image that was on both sides, says nothing of whoever else has it.
            by_pixels[image.pixels] |= {image.role} if image.identifies else {image.role, Role.UNKNOWN}
    for alias in catalogue.aliases.values():
        role = max((by_link[patient] for patient in alias.patients), default=Role.UNKNOWN)
        for link in (alias.id, *alias.keys):
            by_link[link] = max(by_link[link], role)

    def find_role(patient: Sequence[ImageRecord]) -> Role:
        ids = {catalogue.digest(record.group) for record in patient} & catalogue.aliases.keys()
        roles = {by_link[link] for id in ids for link in (id, *catalogue.aliases[id].keys)}
        images = [by_pixels[catalogue.digest(pixels)] for record in patient for pixels in record.pixels]
        roles.update(*(image for image in images if len(image) == 1))
        if images and all(Role.TRAINED in image for image in images):
            roles.add(Role.TWIN)
        if any(roles) or not (folder and catalogue.clues):
            return max(roles, default=Role.UNKNOWN)
        # A file name may have passed to another image, so IDs come first.
        by_id = find_clue(catalogue, (clue for record in patient for clue in id_clues(record.group)))
        return by_id or find_clue(catalogue, name_clues(patient, folder))

    return {name: find_role(patient) for name, patient in group_by_patient(records).items()}


def find_clue(catalogue: Catalogue, clues: Iterable[str]) -> Role:
    digests = {*map(catalogue.digest, clues)} & catalogue.clues.keys()
    return max((catalogue.clues[digest].role for digest in digests), default=Role.UNKNOWN)


def id_clues(patient_id: str) -> list[str]:
    """Return the digests by which versions up to 0.23 knew an ID."""
    return [short_digest(patient_id), short_digest("patient", patient_id)] if patient_id else []


def name_clues(records: Iterable[ImageRecord], folder: Path) -> list[str]:
    image_refs = (image_ref for record in records for image_ref in record.image_refs)
    return [short_digest("file", os.path.relpath(path, folder), str(frame)) for path, frame in image_refs]


def may_be_recompressed(export: Export) -> bool:
    """Whether unknown patients have appeared while many training images, and their patients, have left no trace."""
    catalogue = export.catalogue
    trained = [image for image in catalogue.images if image.role is Role.TRAINED]
    gone = [image for image in trained if image.pixels not in export.by_pixels]
    limit = MAX_VANISHED_FRACTION * len({image.pixels for image in trained})
    if len(gone) <= limit:
        return False
    people = [person for person in export.people.values() if person.records]
    present = {image.patient for image in trained if image.identifies and image.pixels in export.by_pixels}
    recognised = [person for person in export.listed(present) if person.id]
    traceable = {patient for person in recognised for patient in person.patients}
    if len(recognised) >= MIN_RECOGNISED_FRACTION * len(people):
        traceable.update(*(alias.patients for alias in catalogue.aliases.values()))
    if len({image.pixels for image in gone if image.patient not in traceable}) <= limit:
        return False
    readable = (record for person in people for record in person.records if record.pixels)
    return Role.UNKNOWN in find_roles(catalogue, readable).values()
