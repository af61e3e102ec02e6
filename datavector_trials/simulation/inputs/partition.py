"""Read the user's images, and divide them among the hospitals, the aggregator and a common test set."""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from agent.settings import AgentSettings
from datavector.artifacts.reference_images import MIN_REFERENCE_IMAGES
from datavector.data import ImageDataset, ImageRecord, ManifestOptions
from datavector.data.checks.patient_leakage import check_torn_patients
from datavector.data.checks.remark_type import raise_for_faults
from datavector.data.image_identity import ANY_INPUT
from datavector.data.index.label_spelling import Spellings
from datavector.data.index.loader import is_image_folder
from datavector.data.index.row_rules import column_rules, requested_series
from datavector.data.linked_patients import join_patients, without_leaks
from datavector.data.records import (
    MIN_TEST_PATIENTS_PER_CLASS,
    OTHER_LABELS_KEY,
    SERIES_FILTER_KEY,
    count_classes,
    patient_keys,
)
from datavector.errors import DataError, UsageError
from datavector.labels import Classes
from datavector.utils.console import format_count, format_list, print_line
from datavector.utils.log import printable
from datavector.utils.paths import is_file
from datavector_trials.simulation.inputs.deal import deal_patients, patient_id
from datavector_trials.simulation.inputs.hospital_column import (
    HOSPITAL_COLUMN,
    group_by_hospital,
    hospital_cell,
    hospital_key,
)

DEFAULT_SKEW = 0.5
TEST_SHARE = 0.2  # of the patients of each class, if there are no test images and `data.test` is 0
MAX_NAME_LENGTH = 60
RESERVED_NAMES = ("aggregator", "ca", "pooled", "releases")


@dataclass(frozen=True)
class Partition:
    """The images of a consortium.

    Attributes:
        hospitals: each hospital's images, as its agent would read them; those marked "test" never train.
        aggregator: labelled images for the base model; may be empty.
        test: the images on which all models are compared. Those of a hospital have its name as the subgroup "hospital".
        notes: what a reader of the results must know about the division.
        titles: the names as the user wrote them, of the hospitals whose ASCII name has lost letters.
    """

    classes: Classes
    hospitals: Mapping[str, Sequence[ImageRecord]]
    aggregator: Sequence[ImageRecord]
    test: Sequence[ImageRecord]
    notes: Sequence[str] = ()
    titles: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Sources:
    """Where the images are.

    Attributes:
        paths: a folder or manifest for each hospital, or a single one for all of them.
        test, aggregator: a folder or manifest of the test images, and of the aggregator's.
        hospital_column: the column of a single manifest that names the hospital.
        num_hospitals: deal a single source to this many hospitals instead.
        skew: the concentration of the Dirichlet distribution that deals each class; smaller is more unequal.
    """

    paths: Sequence[Path]
    test: Path | None = None
    aggregator: Path | None = None
    hospital_column: str | None = None
    num_hospitals: int | None = None
    skew: float | None = None

    def __post_init__(self) -> None:
        if not self.paths:
            raise UsageError("no images are named", remedy="give a folder or manifest for each hospital")
        if len(self.paths) > 1 and (self.hospital_column or self.num_hospitals):
            raise UsageError(
                f"--hospitals and --hospital-column divide one data set, but {len(self.paths)} are given",
                remedy="give one folder or manifest, or leave the option out",
            )
        if self.hospital_column and self.num_hospitals:
            raise UsageError("--hospitals excludes --hospital-column", remedy="give one of them")
        if self.num_hospitals is not None and self.num_hospitals < 2:
            raise UsageError(f"--hospitals is {self.num_hospitals}", remedy="give 2 or more")
        if self.skew is not None and not (self.num_hospitals and 0 < self.skew < float("inf")):
            raise UsageError(
                f"--dirichlet-alpha {self.skew:g} must be above 0, and needs --hospitals",
                remedy="try --hospitals 4 --dirichlet-alpha 0.5",
            )
        if len({path.resolve() for path in self.paths}) < len(self.paths):
            raise UsageError("a hospital's images are named twice", remedy="name each folder or manifest once")


def read_partition(sources: Sources, options: ManifestOptions, agent: AgentSettings) -> Partition:
    """Read all images as an agent does, and divide them. The images of a patient stay together.

    Args:
        options: the meaning of columns and labels. Without classes, these are the labels that the images have.
        agent: the settings of every agent. They seed the deal, and decide how many images a hospital needs.
    """
    if OTHER_LABELS_KEY in options.labels and not options.classes:
        raise UsageError(
            f"data.labels has {OTHER_LABELS_KEY!r} for all labels that are not classes, but no classes are given",
            remedy="name each label that is to be left out, or give a base model with --base",
        )
    if HOSPITAL_COLUMN in options.columns:
        raise UsageError(
            "data.columns cannot map the column of hospitals, which no agent reads",
            remedy=f"remove it there, and give --hospital-column {options.columns[HOSPITAL_COLUMN]!r}",
        )
    by_hospital, column_notes = _read_by_hospital(sources, options)
    test = [] if sources.test is None else _read_shared(sources.test, sources.hospital_column, options)
    test = [record for record in test if record.split == "test"] or test
    reference = [] if sources.aggregator is None else _read_shared(sources.aggregator, sources.hospital_column, options)
    if not options.classes:  # otherwise the labels are spelled like the classes already
        _unify_spellings([*by_hospital.values(), test, reference])
    if not test:
        if not any(record.split == "test" for records in by_hospital.values() for record in records):
            by_hospital = _hold_out_patients(by_hospital, options.classes, agent.require_data().test or TEST_SHARE)
        test = [record for records in by_hospital.values() for record in records if record.split == "test"]
    unassigned = [record for record in by_hospital.pop("", ()) if record.split != "test"]
    if sources.num_hospitals:
        (records,) = by_hospital.values()
        by_hospital = deal_patients(
            records, sources.num_hospitals, sources.skew or DEFAULT_SKEW, options.classes, agent
        )
    aggregator = _aggregator_images(reference, unassigned)
    names = hospital_names(by_hospital)
    names = hospital_names(_external_hospitals(test, by_hospital), names)
    hospitals = dict(sorted((names[value], records) for value, records in by_hospital.items()))
    training = [record for records in (aggregator, *hospitals.values()) for record in records if record.split != "test"]
    _require_disjoint(training, test)
    classes = options.classes or ImageDataset(training, options.classes).observed_classes
    if not options.classes:
        print_line(classes.describe())
    with prefix_data_errors("test set"):
        ImageDataset(test, classes).require_known_labels()
    # An ID is one person, unless separate sources evidently number their patients alike.
    if len(sources.paths) == 1 or not _count_shared_ids(hospitals):
        listed = [record for records in (unassigned, *hospitals.values()) for record in records]
        _require_separate_patients(listed, test, classes)
    test, leak_notes = _without_leaks(training, test, classes, by_headers=not _share_numbering(sources, hospitals))
    notes = [*leak_notes, *_notes_on_patients(hospitals, training, test), *column_notes, *notes_on_names(names)]
    for note in notes:
        print_line(f"note: {note}")
    titles = {name: printable(value) for value, name in names.items() if _loses_letters(value)}
    return Partition(classes, hospitals, aggregator, sorted(_with_hospitals(test, hospitals, names)), notes, titles)


@contextmanager
def prefix_data_errors(owner: str) -> Iterator[None]:
    """Prefix any DataError of the block with the name of the images' owner, such as a hospital."""
    try:
        yield
    except DataError as error:
        raise DataError(f"{owner}: {error.message}", remedy=error.remedy) from error


def _read(source: Path, options: ManifestOptions) -> ImageDataset:
    images = ImageDataset.read(source, options)
    if any(record.joint_id for record in images):  # only within one source do similar IDs link patients
        images = without_leaks(images)
    if options.consent:
        print_line(f"{source}: {images.consent}")
    for note in images.notes:
        print_line(f"{source}: {note}")
    return images


def _read_shared(source: Path, hospital_column: str | None, options: ManifestOptions) -> list[ImageRecord]:
    """Read the test set or the aggregator's images, with their hospital column if they have one."""
    # The rules for rows are meant for the hospitals' manifests. A shared folder is often a public data set.
    if is_image_folder(source) and (dropped := column_rules(options)):
        print_line(f"{source}: {format_list([*map(str, dropped)])} is not applied without a manifest.")
        series = requested_series(options)
        options = replace(options, consent={}, select={SERIES_FILTER_KEY: series} if series else {})
    try:
        return [*_read(source, replace(options, subgroup_columns=(hospital_column or HOSPITAL_COLUMN,)))]
    except UsageError:  # it need not name hospitals; any other error comes again
        return [replace(record, subgroups={}) for record in _read(source, options)]


def _read_by_hospital(sources: Sources, options: ManifestOptions) -> tuple[dict[str, list[ImageRecord]], list[str]]:
    """Read the records by hospital, with notes. Those under "" belong to none; under --hospitals there is one group."""
    if len(sources.paths) > 1 or sources.num_hospitals:
        named = zip(_source_names(sources.paths), sources.paths, strict=True)
        return {name: [*_read(path, options)] for name, path in named}, []
    (path,) = sources.paths
    column = sources.hospital_column or HOSPITAL_COLUMN
    remedy = (
        "name the manifest's column of hospitals with --hospital-column, give a folder for each hospital, or let "
        "--hospitals 4 divide the images"
    )
    try:
        images = _read(path, replace(options, subgroup_columns=(column,)))
    except UsageError as error:
        raise UsageError(error.message, remedy=f"{remedy}; {error.remedy}") from error
    by_hospital, notes = group_by_hospital(images)
    # A hospital with nothing but test images is an external test set.
    for value in [value for value, records in by_hospital.items() if all(record.split == "test" for record in records)]:
        by_hospital[""] = [*by_hospital.pop(value), *by_hospital.get("", ())]
    if len(by_hospital.keys() - {""}) < 2:
        raise UsageError(f"{path} does not name two hospitals with training images", remedy=remedy)
    return by_hospital, notes


def _unify_spellings(sources: Sequence[list[ImageRecord]]) -> None:
    """Give each label its most frequent spelling, in place."""
    spellings = Spellings.most_frequent(label for records in sources for record in records for label in record.labels)
    for records in sources:
        records[:] = map(spellings.respell, records)


def _source_names(paths: Sequence[Path]) -> list[str]:
    """Name each source by the last part of its path that tells all of them apart, such as north in north/train."""
    parts = [(path.with_suffix("") if is_file(path) else path).resolve().parts[::-1] for path in paths]
    for names in zip(*parts, strict=False):
        if len(set(names)) == len(paths):
            return [*names]
    return [f"hospital-{number}" for number in range(1, len(paths) + 1)]


def _hold_out_patients(
    by_hospital: Mapping[str, Sequence[ImageRecord]], classes: Classes, share: float
) -> dict[str, list[ImageRecord]]:
    """Mark a share of each class's patients as "test", but none who has a row without a hospital."""
    # Without a patient ID the study or file stands for the patient. Hospitals and folders may number their files alike.
    pooled = [
        replace(record, group=record.group or f"{name}/{key}")
        for name, records in by_hospital.items()
        for record, key in zip(records, patient_keys(records, min_path_parts=2), strict=True)
    ]
    joined = join_patients(ImageDataset(pooled, classes).identified(ANY_INPUT))
    unassigned = {record.image_refs for record in by_hospital.get("", ())}
    reference_patients = {record.patient for record in joined if record.image_refs in unassigned}
    candidates = [record for record in joined if record.patient not in reference_patients]
    divided = replace(joined, records=candidates).with_splits(validation=0, seed=0, test=share)
    held_out = {record.image_refs for record in divided.subset("test")}
    if not classes.have_contrast(count_classes(divided.subset("test"))):
        patients = Counter(
            label for label, _ in {(label, record.patient) for record in candidates for label in record.labels}
        )
        class_sizes = [f"{label!r} has {format_count(count, 'patient')}" for label, count in sorted(patients.items())]
        raise DataError(
            f"{format_count(len(candidates), classes.unit)} are too few to hold out test patients: "
            f"the class {format_list(class_sizes)}",
            remedy=f"give test images with --test, or at least {math.ceil(MIN_TEST_PATIENTS_PER_CLASS / share)} "
            "patients of each class. If these are not your classes, give the folder that directly holds the class "
            "folders, or the folders train and test",
        )
    print_line(f"no test images are given, so {share:.0%} of the patients are held out")
    return {
        name: [replace(record, split="test") if record.image_refs in held_out else record for record in records]
        for name, records in by_hospital.items()
    }


def _external_hospitals(test: Sequence[ImageRecord], hospitals: Mapping[str, Sequence[ImageRecord]]) -> list[str]:
    """Return the hospitals that only the test set's hospital column names."""
    owned = {record.image_refs for records in hospitals.values() for record in records}
    groups, _ = group_by_hospital(record for record in test if record.image_refs not in owned)
    known = {"", *map(hospital_key, hospitals)}
    return [value for value in groups if hospital_key(value) not in known]


def _with_hospitals(
    test: Sequence[ImageRecord], hospitals: Mapping[str, Sequence[ImageRecord]], names: Mapping[str, str]
) -> Iterator[ImageRecord]:
    """Name each test record's hospital: the one whose images it is among, or else the one in its hospital column.

    Args:
        names: the result of `hospital_names`.
    """
    owners = {record.image_refs: name for name, records in hospitals.items() for record in records}
    name_by_key = {hospital_key(value): name for value, name in names.items() if hospital_key(value)}
    for record in test:
        name = owners.get(record.image_refs) or name_by_key.get(hospital_key(hospital_cell(record)), "")
        yield replace(record, subgroups={HOSPITAL_COLUMN: name})


def _aggregator_images(given: Sequence[ImageRecord], unassigned: Sequence[ImageRecord]) -> list[ImageRecord]:
    """The images given by --reference-images, or else the manifest's rows that name no hospital, if they suffice."""
    if given:
        records = [record for record in given if record.split != "test"]
    else:
        records = [*unassigned] if len(unassigned) >= MIN_REFERENCE_IMAGES else []
    if unassigned and (given or not records):
        print_line(f"left out: {format_count(len(unassigned), 'row')} without a hospital")
    return [replace(record, split="") for record in records]


def _require_disjoint(training: Sequence[ImageRecord], test: Sequence[ImageRecord]) -> None:
    """Reject test images that also train."""
    files = {(path.resolve(), frame) for record in training for path, frame in record.image_refs}
    shared = sum(any((path.resolve(), frame) in files for path, frame in record.image_refs) for record in test)
    if shared:
        raise DataError(
            f"{shared} of the {len(test)} test images are also training images",
            remedy="give a test set of other patients, or leave --test out to hold some out",
        )


def _require_separate_patients(listed: Sequence[ImageRecord], test: Sequence[ImageRecord], classes: Classes) -> None:
    """Reject patients of `test` who also train. The `listed` records train unless they are marked "test"."""
    training = [replace(record, split="train") for record in listed if record.split != "test"]
    raise_for_faults(
        check_torn_patients([*training, *(replace(record, split="test") for record in test)], classes.unit)
    )


def _share_numbering(sources: Sources, hospitals: Mapping[str, Sequence[ImageRecord]]) -> bool:
    """Whether separate sources have the same DICOM PatientIDs, as if each anonymiser had started at 1."""
    persons = [{record.dicom_person for record in records} - {""} for records in hospitals.values()]
    return len(sources.paths) > 1 and sum(map(len, persons)) > len(set[str]().union(*persons))


def _without_leaks(
    training: Sequence[ImageRecord], test: Sequence[ImageRecord], classes: Classes, *, by_headers: bool
) -> tuple[list[ImageRecord], Sequence[str]]:
    """Return `test` without the patients who are linked to a training patient, and notes on them."""
    pooled = [
        replace(
            record,
            split=split,
            group=record.group and f"{split}/{record.group}",  # sources may number their patients alike
            joint_id="",
            dicom_person=record.dicom_person if by_headers else "",
        )
        for split, records in (("train", training), ("test", test))
        for record in records
    ]
    images = without_leaks(ImageDataset(pooled, classes).identified(ANY_INPUT))
    kept = {record.image_refs for record in images.subset("test")}
    if not kept:
        raise DataError(
            "every test patient shares an identical image or the DICOM PatientID with a training patient",
            remedy="give a test set of other patients with IDs of their own, or none, to hold some out",
        )
    return [record for record in test if record.image_refs in kept], images.notes


def _notes_on_patients(
    hospitals: Mapping[str, Sequence[ImageRecord]], training: Sequence[ImageRecord], test: Sequence[ImageRecord]
) -> Iterator[str]:
    """Point out patients who seem to be both in training and in the test set, or at several hospitals."""
    leaked = {*map(patient_id, training)} & {*map(patient_id, test)}
    if leaked:
        yield (
            f"the test set shares {format_count(len(leaked), 'patient ID or file', 'patient IDs or files')} with "
            "training; if these are the same people, all figures are too high"
        )
    if shared := _count_shared_ids(hospitals):
        yield f"hospitals share {format_count(shared, 'patient ID')}; each ID counts as one person"


def _count_shared_ids(hospitals: Mapping[str, Sequence[ImageRecord]]) -> int:
    hospital_counts = Counter(patient for records in hospitals.values() for patient in {*map(patient_id, records)})
    return sum(count > 1 for count in hospital_counts.values())


def hospital_names(values: Iterable[str], assigned: Mapping[str, str] | None = None) -> dict[str, str]:
    """Give each value a name that resources and certificates can have: `Site A` becomes site-a, or else site-a-2.

    Args:
        assigned: an earlier result, which is extended.
    """
    names = dict(assigned or {})
    for value in sorted(values, key=lambda value: value != _slug(value)):
        name = _slug(value)
        number = 2
        while name in RESERVED_NAMES or name in names.values():
            name = f"{_slug(value)}-{number}"
            number += 1
        names[value] = name
    return names


def notes_on_names(names: Mapping[str, str]) -> list[str]:
    """Explain those results of `hospital_names` that differ from their value."""
    renamed = [f"{name} for {value!r}" for value, name in names.items() if name != value]
    return [f"Hospital names: {', '.join(renamed)}"] if renamed else []


def _slug(value: str) -> str:
    letters = unicodedata.normalize("NFKD", value[:MAX_NAME_LENGTH].casefold()).encode("ascii", "ignore").decode()
    return re.sub("[^a-z0-9]+", "-", letters).strip("-")[:MAX_NAME_LENGTH].strip("-") or "hospital"


def _loses_letters(value: str) -> bool:
    """Return whether `_slug` drops more than accents, as of Łódź, 東京 or a long name."""
    decomposed = unicodedata.normalize("NFKD", value.casefold())
    return "".join(filter(str.isalnum, decomposed)) != _slug(value).replace("-", "")
