"""Leave out the rows that a refusal reaches (see `row_rules`), even if they say yes themselves.

An objection reaches its patient's rows under any spelling of the ID, whoever is listed with the objection's files, and
whoever has an image with the same pixels as one of theirs. A row without an answer reaches only its own images. A
refusal needs no valid file or label. If it is ambiguous, it covers every image that it may mean.

Tests: tests/datavector/data/index/test_consent.py, tests/datavector/data/index/test_refusals.py.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.manifest import ManifestSheet
from datavector.data.index.multilabel import AddNote
from datavector.data.index.patient_ids import find_owners, header_keys
from datavector.data.index.rows import NO_FILE, Consent, IndexRow, Reason, in_use
from datavector.data.index.study_lookup import SCIENTIFIC_NOTATION
from datavector.data.input_errors import (
    ROUNDED_ID,
    UNKNOWN_OBJECTOR,
    Problem,
    WarningNote,
    format_rows,
    raise_row_problems,
)
from datavector.data.patient_identity import MAX_EXPORTS, connect, id_keys
from datavector.data.records import ImageRecord, ManifestOptions
from datavector.errors import DataError
from datavector.utils.console import format_count, format_list

MAX_OBJECTION_FRACTION = 0.2  # of the images; an ID with more is probably a placeholder, such as `0`


def trace_objectors(sheet: ManifestSheet, rows: Sequence[IndexRow]) -> None:
    """Give each row without an ID in the table the keys of its DICOM header, and of the rows with its file or header.

    Raises:
        UnreadableData: the patient of an objection cannot be told.
    """
    table, joins = sheet.table, sheet.options.joins_ids
    objections = [table_row for table_row in table.values() if table_row.objects]
    unnamed = [row for row in rows if objections and not table[row.number].patient]
    headers = read_headers(row.record.path for row in rows if unnamed and row.has_image)
    owners = find_owners(headers)

    def links(row: IndexRow) -> list[Path | str]:
        owner = owners.get(row.file)
        keys = id_keys(owner.name, joins=joins) if owner else ()
        patient_keys = header_keys(headers[row.file], joins=joins) if owner and owner.is_patient else ()
        return [] if row.file == NO_FILE else [row.file, *keys, *patient_keys]

    named_rows = defaultdict[Path | str, dict[str, IndexRow]](dict)  # by link, one for each ID
    for row in rows:
        for link in links(row) if unnamed and table[row.number].patient else ():
            named_rows[link][row.record.group] = row
    traced = set[int]()
    for row in unnamed:
        partners = [partner for link in links(row) for partner in named_rows.get(link, {}).values()]
        row.keys = {*row.keys, *(link for link in links(row) if isinstance(link, str))}.union(
            *(partner.keys for partner in partners)
        )
        if partners or (row.file in owners and owners[row.file].is_patient):
            traced.add(row.number)
        if partners and table[row.number].objects and not row.record.group:  # an agent remembers it by that ID
            row.change(group=partners[0].record.group, joint_id=partners[0].record.joint_id)

    problems = defaultdict[Problem, list[int]](list)
    for objection in objections:
        if SCIENTIFIC_NOTATION.fullmatch(objection.patient):
            problems[ROUNDED_ID].append(objection.number)
        elif not objection.patient and objection.number not in traced:
            problems[UNKNOWN_OBJECTOR].append(objection.number)
    raise_row_problems(sheet.location, problems)


def apply_refusals(sheet: ManifestSheet, rows: Sequence[IndexRow]) -> None:
    """Leave out the rows of objectors, and every image that a refusal may mean."""
    table = sheet.table
    refusals = {number: row for number, row in table.items() if row.is_refusal}
    refusals_by_file = defaultdict[Path, list[tuple[int, int]]](list)
    for number, refusal in refusals.items():
        for path, frame in refusal.target.image_refs:
            refusals_by_file[path].append((number, frame))
    objecting = [row for row in rows if row.consent is Consent.OBJECTS]
    objections_by_key = {key: row.number for row in reversed(objecting) for key in row.keys}
    # A refusal that names nothing but a patient covers all of that patient's images.
    unnamed = {number for number, refusal in refusals.items() if not refusal.name}
    refusals_by_patient = {row.record.patient: row.number for row in reversed(rows) if row.number in unnamed}

    objections = defaultdict[str, list[int]](list)  # by patient
    for row in rows if refusals else ():
        record = row.record
        numbers = [objections_by_key[key] for key in row.keys if key in objections_by_key]
        if row.reason is None:
            frames = refusals_by_file.get(record.path, ())
            numbers += [number for number, frame in frames if frame == record.frame or not (frame and record.frame)]
            numbers += filter(None, [refusals_by_patient.get(record.patient)])
        for number in numbers:
            if table[number].objects:
                objections[record.patient].append(number)
            else:
                row.leave_out(Reason.NO_ANSWER, table[number].failure, number)
    for row in rows if objections else ():
        if cause := min(objections.get(row.record.patient, ()), default=0):
            row.reason, row.detail, row.cause = Reason.OBJECTION, table[cause].failure, cause


def report_refusals(
    sheet: ManifestSheet, rows: Sequence[IndexRow], accepted: Sequence[IndexRow], add_note: AddNote
) -> None:
    """Tell which `accepted` rows the refusals have overridden. Raise DataError if that is all."""
    notes = []
    if overridden := [row for row in accepted if row.reason is Reason.OBJECTION]:
        notes.append(_describe(overridden, "the patient objects in another row"))
    if overridden := [row for row in accepted if row.reason is Reason.NO_ANSWER]:
        columns = {repr(rule.column) for row in overridden if (rule := sheet.table[row.cause].broken_rule)}
        text = _describe(overridden, f"another row has no answer in {format_list(sorted(columns))}")
        notes.append(WarningNote(f"{text} Fill in the answer, or remove that row."))
    if notes and not in_use(rows):
        raise DataError(
            f"{sheet.location} has no image left: {' '.join(notes).removesuffix('.')}",
            remedy="remove a failing row if it is outdated, or let each row name only its own files",
        )
    for note in notes:
        add_note(note)


def find_implausible_objection(
    sheet: ManifestSheet, rows: Sequence[IndexRow], accepted: Sequence[IndexRow]
) -> DataError | None:
    """Return an error if one objection overrides too many of the `accepted` rows."""
    table = sheet.table
    objectors = [row for row in rows if row.reason is Reason.OBJECTION]
    # Each objection, and each row that would have inherited its yes, stands for an image of its own.
    heirs = {
        row.number: row.cause
        for row in objectors
        if table[row.cause].is_patient_row and table[row.number].is_refusal and not table[row.number].objects
    }
    causes = {row.image_ref: row.cause if row.reason is Reason.OBJECTION else 0 for row in accepted if objectors}
    total = len(causes) + len(heirs) + sum(table_row.objects for table_row in table.values())
    for number, count in sorted(Counter([*causes.values(), *heirs.values()]).items()):
        if number and count > MAX_OBJECTION_FRACTION * total:
            return DataError(
                f"{sheet.location}, row {number}: this objection would exclude {format_count(count, 'image')} of other "
                "rows, over a fifth of all, so its patient ID may stand for many people",
                remedy="give each patient an ID of their own; if it is one patient, answer no in all of their rows",
            )
    return None


def _describe(rows: Sequence[IndexRow], reason: str) -> str:
    pairs = sorted({(row.cause, row.number) for row in rows})
    overrides = format_rows([f"row {cause} overrides row {number}" for cause, number in pairs])
    return f"{format_count(len({row.image_ref for row in rows}), 'image')} excluded, because {reason}: {overrides}."


def leave_out_copies(
    source: Path, rows: Sequence[IndexRow], records: Sequence[ImageRecord], options: ManifestOptions, add_note: AddNote
) -> list[ImageRecord]:
    """Leave out the patients who share an image with an objector, and return the `records` of all others.

    This comes last, when cases have their images, so that no other files are read than those that are in use.
    """
    from datavector.data.image_identity import KnownFiles, has_one_colour  # predictions do without its pydantic

    objectors = [row for row in rows if row.reason is Reason.OBJECTION and row.file != NO_FILE]
    if not objectors:
        return [*records]
    pixels = (options.digest_files or KnownFiles().digest_files)(records, {row.file for row in objectors})
    owners = defaultdict[str, dict[str, IndexRow]](dict)  # by pixels and patient
    for row in rows:
        if row.file in pixels:
            owners[pixels[row.file]][row.record.patient] = row
    links = [sharing for sharing in owners.values() if 1 < len(sharing) <= MAX_EXPORTS]
    reached = connect(links)
    objecting = {reached[row.record.patient] for row in objectors if row.record.patient in reached}
    # A blank links nobody, and a file of several frames is none. Decode only those that could exclude somebody.
    people = connect(
        sharing
        for sharing in links
        if reached[min(sharing)] in objecting and not all(has_one_colour((row.file, 0)) for row in sharing.values())
    )
    causes = {people[row.record.patient]: row.cause for row in objectors if row.record.patient in people}
    pairs = set[tuple[int, int]]()
    for row in rows:
        if row.reason is not Reason.OBJECTION and (cause := causes.get(people.get(row.record.patient, ""))):
            pairs.update([(row.number, cause)] if row.reason is None else ())
            row.reason, row.detail, row.cause = Reason.COPY, "", cause
    if not pairs:
        return [*records]
    numbers = format_rows([f"row {number} (objection in row {cause})" for number, cause in sorted(pairs)])
    problem = f"{format_count(len(pairs), 'row')} left out, whose patient has the same image as an objector: {numbers}"
    if not in_use(rows):
        raise DataError(f"{source}: {problem}", remedy="give those rows the objector's ID, or remove them")
    add_note(WarningNote(f"{problem}. If these are two people, remove the image from the wrong one."))
    return [record for record in records if people.get(record.patient, "") not in causes]
