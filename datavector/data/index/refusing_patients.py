"""Find the patient of each objection, and that patient's accepted files. `refusals` then excludes them.

An accepted file has the one ID that the split gives it. A refusal has every ID that it may mean, in any spelling.

Tests: tests/datavector/data/index/test_consent.py, tests/agent/consent/test_layouts.py.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.index.locate_files import RowTarget
from datavector.data.index.patient_ids import PATIENT_FOLDER, find_owners
from datavector.data.index.study_lookup import SCIENTIFIC_NOTATION
from datavector.data.input_errors import ROUNDED_ID, UNKNOWN_OBJECTOR, Problem, raise_row_problems
from datavector.data.patient_identity import hash_identifier
from datavector.labels import Classes
from datavector.utils.names import fold_case, normalize_patient_id
from datavector.utils.paths import is_dir

WITH_VOLUMES = Classes(max_images=2)  # only case-level models read volumes and videos
NUMBER_OR_WORD = re.compile(r"\d+|[^\W\d_]+")


class AcceptedFile(NamedTuple):
    """A file of an accepted row, with what the manifest says of it. Without a patient, its DICOM header decides."""

    path: Path
    patient: str


class RefusingRow(NamedTuple):
    """What a refusal, or any other row of an objector, says of its patient. Any cell may be empty.

    Attributes:
        name: its cell for the file or study.
        other_ids: if it has no patient, those of all rows with its name and study, selected or not.
    """

    number: int
    patient: str
    name: str
    study: str
    target: RowTarget
    other_ids: Set[str] = frozenset()


class Objectors(NamedTuple):
    """The images of the patients who object, in whichever row they are listed.

    Attributes:
        files: each with the row of its patient's first objection. Some may be gone.
        unmatched: the rows of the objections whose patients have no existing file.
    """

    files: Mapping[Path, int]
    unmatched: Sequence[int]


def spelling_keys(patient: str) -> set[str]:
    """Return an ID's keys, of which any two of its spellings share one. An empty ID has none.

    One ignores separators, as `DicomInfo.normalized_patient` does. The other ignores each number's leading zeros, as
    in `P-007` and `P7`. A single key that ignored both would take `1-011` for `11-01`.
    """
    if not patient:
        return set()
    text = normalize("NFKC", patient)
    unpadded = " ".join(part.lstrip("0") or "0" for part in NUMBER_OR_WORD.findall(fold_case(text)))
    return {hash_identifier(spelling or "0") for spelling in (normalize_patient_id(text), unpadded)}


def find_objectors_rows(patients: Mapping[int, str], objections: Set[int]) -> set[int]:
    """Return all rows of the patients who object. They need not be valid: their files may be deleted already."""
    objectors = {key for number in objections for key in spelling_keys(patients[number])}
    return {number for number, patient in patients.items() if objectors and spelling_keys(patient) & objectors}


class RefusingPatients:
    """Links refusals to accepted files. It opens no accepted file if the manifest names all patients."""

    def __init__(self, accepted: Sequence[AcceptedFile], rows: Sequence[RefusingRow], objections: Set[int]) -> None:
        self._rows = rows
        self._objections = objections
        must_infer = not (all(file.patient for file in accepted) and all(row.patient for row in rows))

        # 1. Read the headers. Those of refused files matter only if accepted files have some, or to find a study.
        targets = {row.name: row.target for row in rows if must_infer or objections}
        files_by_name = {name: _list_files(target) for name, target in targets.items()}
        self._headers = read_headers(file.path for file in accepted if must_infer)
        if self._headers or any(row.study for row in rows):
            self._headers |= read_headers(chain.from_iterable(files_by_name.values()))
        self._owners = find_owners(self._headers)
        self._has_ids_from_headers = any(file.path in self._owners and not file.patient for file in accepted)

        # 2. Index the refused files by their row's name and their study; "" stands for any study.
        self._refused_files = defaultdict[tuple[str, str], list[Path]](list)
        for name, paths in files_by_name.items():
            for path in paths:
                header = self._headers.get(path)
                for study in {"", header.study, header.accession} if header else {""}:
                    self._refused_files[name, study].append(path)

        # 3. Index the accepted files. As in the split, one without a patient shares that of files with its header's ID.
        self._listed_keys = defaultdict[object, set[str]](set)  # by file, and by the keys of its header
        for path, patient in accepted:
            for link in (path, *self._header_keys(path)) if patient and must_infer else ():
                self._listed_keys[link] |= spelling_keys(patient)
        self._files_by_key = defaultdict[str, set[Path]](set)
        for path, patient in accepted:
            for key in spelling_keys(patient) or self._inferred_keys(path):
                self._files_by_key[key].add(path)

    def files_by_objection(self) -> Mapping[int, set[Path]]:
        """Return the accepted files of the objectors, each under the row of its patient's first objection."""
        first_rows = dict[str, int]()
        for row in self._rows:
            for key in self._keys(row) if row.number in self._objections else ():
                first_rows.setdefault(key, row.number)
        files = defaultdict[int, set[Path]](set)
        for key in first_rows.keys() & self._files_by_key.keys():
            files[first_rows[key]] |= self._files_by_key[key]
        return files

    def find_objectors(self) -> Objectors:
        """Collect the files of each objector's rows."""
        keys = {row.number: self._keys(row) for row in self._rows}
        first_rows = {key: number for number in sorted(self._objections, reverse=True) for key in keys[number]}
        existing = {key: {*self._files_by_key.get(key, ())} for key in first_rows}
        files = dict[Path, int]()
        for row in self._rows:
            for key in keys[row.number] & first_rows.keys():
                existing[key].update(self._files_of_study(row))
                if row.target.lost_file:
                    files[row.target.lost_file] = first_rows[key]
        files |= {file: first_rows[key] for key in first_rows for file in existing[key]}
        return Objectors(
            files, sorted(number for number in self._objections if not any(map(existing.get, keys[number])))
        )

    def require_known(self, location: str) -> None:
        """Raise UnreadableData if the patient of an objection cannot be told."""
        problems = defaultdict[Problem, list[int]](list)
        for row in self._rows:
            if row.number not in self._objections:
                continue
            if SCIENTIFIC_NOTATION.fullmatch(row.patient):
                problems[ROUNDED_ID].append(row.number)
            elif not (row.patient or self._is_traceable(row)):
                problems[UNKNOWN_OBJECTOR].append(row.number)
        raise_row_problems(location, problems)

    def _is_traceable(self, row: RefusingRow) -> bool:
        """Whether the patient of a row without an ID is known from its files: by another row, or by their headers."""
        files = self._files_of_study(row)
        has_header_id = any(self._owners[path].is_patient for path in files if path in self._owners)
        return bool(row.name) and (any(row.other_ids) or has_header_id or any(map(self._listed_keys.get, files)))

    def _keys(self, row: RefusingRow) -> set[str]:
        ids = (*row.other_ids, *PATIENT_FOLDER.findall(row.name))
        keys = spelling_keys(row.patient).union(*map(spelling_keys, ids))
        for path in self._files_of_study(row):
            if not row.patient:
                keys |= self._inferred_keys(path)
            elif self._has_ids_from_headers:
                keys |= self._header_keys(path)
        return keys

    def _files_of_study(self, row: RefusingRow) -> Sequence[Path]:
        """A folder may hold the studies of many patients, of which the row names one."""
        candidates = (
            self._refused_files.get((row.name, study)) for study in (row.study, hash_identifier(row.study), "")
        )
        return next(filter(None, candidates), ())

    def _inferred_keys(self, path: Path) -> set[str]:
        keys = self._header_keys(path)
        return keys.union(*(self._listed_keys.get(link, ()) for link in (path, *keys)))

    def _header_keys(self, path: Path) -> set[str]:
        """The hashed ID, as `check --write-manifest` writes it, and the PatientID itself."""
        owner = self._owners.get(path)
        if owner is None:
            return set()
        return {*spelling_keys(owner.name), self._headers[path].normalized_patient if owner.is_patient else ""} - {""}


def _list_files(target: RowTarget) -> set[Path]:
    files = {path for path, _ in target.image_refs}
    for path in target.paths:
        with suppress(OSError):  # `require_known` reports a row without a readable file
            files.update(list_candidate_files(path, WITH_VOLUMES) if is_dir(path) else [path])
    return files
