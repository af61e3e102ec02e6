"""The catalogue's rows.

A patient is a permanent number, which images and IDs point to. IDs, pixels, file names and labels appear only as
digests under `History.key`, so that they cannot be matched with the digests in other files.

Tests: tests/agent/catalogue/test_file.py, tests/agent/participant/test_patient_show.py.
"""

import hashlib
import json
import secrets
from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from typing import Any, NamedTuple

from agent.catalogue.roster import Roster
from datavector.data import ImageRecord
from datavector.release.personalised import release_of

DIGEST_BYTES = 8

type Cell = tuple[str, str]


class Role(IntEnum):
    """What finished trainings have done with an image or a patient. Of several roles, the highest counts."""

    UNKNOWN = 0
    HELD_OUT = 1
    TWIN = 2  # of a patient: all images equal training images, but none of them identifies a patient
    TRAINED = 3


class Use(StrEnum):
    """What an upload or a personalised fit has read images for."""

    TRAINING = "training"
    STATISTICS = "feature statistics"  # up to 0.22
    TEST = "test"


class Gap(StrEnum):
    """A reason why the catalogue cannot prove that a patient's images were never used."""

    LOST_UPLOADS = "lost uploads"
    NEW_IDS = "new IDs"


class Image(NamedTuple):
    """One patient's image. Its permanent number is its position in the table. Equal images of two patients are two.

    Attributes:
        id: the ID under which it was last listed; "" if several shared it then, or IDs were given out anew since.
        identifies: whether whoever is listed with these pixels is this patient. That is not so for a blank, or for a
            copy that the hospital has taken away from this patient and left with another.
    """

    pixels: str
    patient: int
    id: str = ""
    identifies: bool = True
    role: Role = Role.UNKNOWN


class Alias(NamedTuple):
    """A patient ID. It outlives its rows, until an export gives out the IDs anew.

    Attributes:
        patients: several, if the ID has appeared with another patient's images.
        keys: see `datavector.data.patient_identity`.
        absent: since when the ID has had no usable image; otherwise "".
        former: the patients who may have had the ID under earlier pseudonyms, as 0.23 recorded them. Only for lookups.
    """

    id: str
    patients: tuple[int, ...] = ()
    keys: tuple[str, ...] = ()
    absent: str = ""
    former: tuple[int, ...] = ()


class Exclusion(NamedTuple):
    """An erased patient.

    Attributes:
        erasure: the name of the request.
        named: the forms of the ID that was given.
        patients: all whom the exclusion has ever reached.
        joins: whether it reaches similar IDs; `--another-person` says no.
        has_evidence: False if no image was known for the ID, so that its request has listed nothing.
    """

    erasure: str
    named: frozenset[str]
    patients: frozenset[int]
    joins: bool = True
    has_evidence: bool = True


class Objection(NamedTuple):
    """The objection of one ID, as an export last stated it. See `objections`.

    Attributes:
        id: None if the patient's ID is no longer known.
        patients: all whom the objection has ever reached.
        cells: each objecting cell, by its column and its row's image; with how many such cells said yes beside it.
        agreeing: how many of the ID's cells said yes in all.
    """

    id: str | None
    patients: frozenset[int]
    cells: frozenset[tuple[Cell, int]]
    agreeing: int


class Selection(NamedTuple):
    """A set of images, such as a training split. Most uploads use the same ones, so each is stored once.

    Attributes:
        mask: hexadecimal; bit i is 1 if the set has image number i.
        lacks_ids: whether any of them has no patient ID.
    """

    mask: str
    lacks_ids: bool = False

    @classmethod
    def of(cls, numbers: Set[int], *, lacks_ids: bool = False) -> Selection:
        bits = bytearray(max(numbers, default=0) // 8 + 1)
        for number in numbers:
            bits[number // 8] |= 1 << number % 8
        return cls(bits[::-1].hex(), lacks_ids)


class Work(NamedTuple):
    """Says that an upload or a personalised fit has used a selection.

    Attributes:
        name: the upload's SHA-256, or the personalised model's version; if a fit gave no model, its release's.
        selection: a position in `Catalogue.selections`.
        vector: None for an upload. For a fit, the SHA-256 of the own vector that it may build on, or "".
    """

    name: str
    use: Use
    selection: int
    vector: str | None
    time: str

    @property
    def is_fit(self) -> bool:
        return self.vector is not None


class Clue(NamedTuple):
    """A file name that had a role, which gives a patient away after recompression. Older ones are also of IDs."""

    digest: str
    role: Role


class History(NamedTuple):
    """What holds for the whole catalogue.

    Attributes:
        patient_count: the highest patient number.
        renewals: how often an export has given out IDs anew.
        ledger_entries: the ledger's length at the last write. If it is shorter now, it has lost entries.
        erasures: the names of the requests whose patients are in the exclusions, unless they are readmitted.
        whole: False if the hospital may have trained on patients whose role is not known.
        trained, replaced, delivered: the SHA-256 of the newest first vector, of the one before, and of the newest that
            the aggregator accepted. After a crash, `vector.json` may still name the one before.
        run: a digest of the images and settings of the training that began last; "" if they are not known.
        seed: that training's offset to `training.seed`.
        joins_patients, joins_by_headers: whether new splits keep patients together who share an image, or a DICOM
            PatientID. Once False, each stays so, since the existing splits must not change.
        is_importing: whether the migration still needs the images, and an earlier version's files.
    """

    key: str
    format: str = "datavector-catalogue/1"
    patient_count: int = 0
    renewals: int = 0
    ledger_entries: int = 0
    gaps: frozenset[Gap] = frozenset()
    erasures: frozenset[str] = frozenset()
    whole: bool = True
    trained: str = ""
    replaced: str = ""
    delivered: str = ""
    run: str = ""
    seed: int = 0
    joins_patients: bool = True
    joins_by_headers: bool = True
    is_importing: bool = False


@dataclass
class Catalogue:
    """All tables, in memory. Rows are immutable, and are replaced."""

    history: History = field(default_factory=lambda: History(secrets.token_hex(16)))
    roster: Roster = field(default_factory=Roster)
    images: list[Image] = field(default_factory=list)
    aliases: dict[str, Alias] = field(default_factory=dict)
    exclusions: list[Exclusion] = field(default_factory=list)
    objections: list[Objection] = field(default_factory=list)
    selections: list[Selection] = field(default_factory=list)
    works: list[Work] = field(default_factory=list)
    clues: dict[str, Clue] = field(default_factory=dict)

    def copy(self) -> Catalogue:
        tables = {name: rows.copy() for name, rows in vars(self).items() if isinstance(rows, list | dict)}
        return replace(self, **tables)  # type: ignore[arg-type]

    def digest(self, text: str) -> str:
        """Return the keyed digest of a text; "" for an empty one."""
        content = text.encode(errors="surrogateescape")
        return text and hashlib.blake2b(content, key=self.history.key.encode(), digest_size=DIGEST_BYTES).hexdigest()

    def redact(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Return what the file has of the settings `data`: their digest, and which columns no setting may drop."""
        if "path" not in data:  # there are none, or they are redacted already
            return {**data}
        columns = {setting: sorted(data[setting]) for setting in ("consent", "filter") if setting in data}
        return columns | {"digest": self.digest(json.dumps(data, sort_keys=True))}

    def note(self, **changes: object) -> None:
        """Change fields of the history."""
        self.history = self.history._replace(**changes)  # type: ignore[arg-type]

    def add_gap(self, gap: Gap) -> None:
        self.note(gaps=self.history.gaps | {gap})

    def add_patient(self) -> int:
        self.note(patient_count=self.history.patient_count + 1)
        return self.history.patient_count

    def patients_of(self, id: str) -> tuple[int, ...]:
        return self.aliases[id].patients if id in self.aliases else ()

    def numbers_by_pixels(self) -> Mapping[str, list[int]]:
        numbers = dict[str, list[int]]()
        for number, image in enumerate(self.images):
            numbers.setdefault(image.pixels, []).append(number)
        return numbers

    def find_images(self, records: Iterable[ImageRecord]) -> set[int]:
        """Return the numbers of the records' images. Without a known ID, each equal image counts, unless a blank."""
        by_pixels = self.numbers_by_pixels()
        numbers = set[int]()
        for record in records:
            patients = self.patients_of(self.digest(record.group))
            for pixels in record.pixels:
                equal = by_pixels.get(self.digest(pixels), ())
                of_patient = [number for number in equal if self.images[number].patient in patients]
                numbers.update(of_patient or (number for number in equal if self.images[number].identifies))
        return numbers

    def select(self, records: Iterable[ImageRecord]) -> Selection | None:
        """Return the selection of those records that are readable; None if there is none."""
        readable = [record for record in records if record.pixels]
        lacks_ids = not all(record.group for record in readable)
        return Selection.of(self.find_images(readable), lacks_ids=lacks_ids) if readable else None

    def add_work(self, name: str, use: Use, selection: Selection, vector: str | None, time: str) -> None:
        """Record a use, as `Work` describes it. A personalised model's takes the place of its release's equal one."""
        if selection not in self.selections:
            self.selections.append(selection)
        work = Work(name, use, self.selections.index(selection), vector, time)
        if work.is_fit:
            repeated = (work[:-1], work._replace(name=release_of(name))[:-1])  # but for the time
            self.works = [*(earlier for earlier in self.works if earlier[:-1] not in repeated), work]
        elif all(earlier[:-1] != work[:-1] for earlier in self.works):
            self.works.append(work)

    def find_uses(self, selections: Set[int]) -> dict[str, list[Use]]:
        """Return the name of each upload or fit that has used one of these selections, with its uses."""
        uses = defaultdict[str, set[Use]](set)
        for work in self.works:
            if work.selection in selections:
                uses[work.name].add(work.use)
        for work in self.works:
            if work.vector in uses:  # the own model in a personalised one holds the patients of its vector
                uses[work.name].add(Use.TRAINING)
        return {name: sorted(uses[name]) for name in uses}

    def erased_patients(self, erasures: Set[str] | None = None) -> set[int]:
        """Return the patients of these erasures; by default, of all."""
        exclusions = (exclusion for exclusion in self.exclusions if erasures is None or exclusion.erasure in erasures)
        return set[int]().union(*(exclusion.patients for exclusion in exclusions))

    def erased_pixels(self, erasures: Set[str] | None = None) -> set[str]:
        patients = self.erased_patients(erasures)
        return {image.pixels for image in self.images if image.patient in patients and image.identifies}
