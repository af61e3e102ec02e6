"""Parse the findings of multi-label manifests.

    Path,Effusion,Nodule,No Finding         Image Index,Finding Labels         image_id,rad_id,class_name
    1.png,1.0,-1.0,                         1.png,Effusion|Nodule              1,R7,Effusion
    2.png,,,1.0                             2.png,No Finding                   1,R8,No finding

A manifest has either one column per finding, or one column that lists the present findings. Both formats may have one
row per reader, and a list may also have one row per finding. Capitalization, spaces and underscores are ignored.

A mark is the value of a finding's cell: 1 (present), 0 (absent), -1 (uncertain) or blank.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from difflib import SequenceMatcher
from functools import cache
from itertools import product
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from datavector.data.index.subgroups import label_column_candidates
from datavector.data.input_errors import NORMAL_WITH_FINDING, Problem, invalid_mark_problem
from datavector.data.records import (
    MAX_LABELS_IN_MESSAGE,
    OTHER_LABELS_KEY,
    CellMeaning,
    ImageRecord,
    ImageRef,
    ManifestOptions,
)
from datavector.errors import DataError, UsageError
from datavector.labels import NEGATIVE_PREFIX
from datavector.utils.console import format_count, format_list
from datavector.utils.names import (
    MISSING_VALUES,
    fold_case,
    may_show_label,
    normalize_label,
    resembles,
    without_zero_decimals,
)

NO_FINDING = "No Finding"  # the conventional label of an image without findings
NO_FINDING_ALIASES = ("no finding", "no findings")
NORMAL_ALIASES = ("normal", "normal fundus")  # also mean NO_FINDING, but are ordinary classes in single-label data
SUPPORT_DEVICES = "support devices"  # CheXpert and MIMIC-CXR allow this label together with NO_FINDING
UNKNOWN_LABEL = "unknown"  # a value in `ManifestOptions.labels`: all findings of the image are unknown

ABSENT, BLANK, UNCERTAIN, PRESENT = range(4)  # if two columns map to one finding, the higher mark wins
MARKS = {"": BLANK, "0": ABSENT, "false": ABSENT, "1": PRESENT, "true": PRESENT, "-1": UNCERTAIN}
ANSWERS = {*MARKS, "yes", "no", "y", "n", "present", "absent", "positive", "negative", "uncertain"}  # no findings

CONJUNCTION = re.compile("[,+&]")  # splits only between known findings, since a name may be `opacity, other`
MIN_MARK_FRACTION = 0.9  # a column is a finding if this fraction of its non-empty cells are marks

Row = Mapping[str, str]
"""A row's stripped cell values, by the manifest's column names."""
NumberedRows = Sequence[tuple[int, Row]]
"""Rows with their row numbers."""
CellTexts = tuple[str, ...]
"""One reader's annotation of an image: the cells of the finding columns, or the listed findings."""
AddNote = Callable[[str], None]
"""A callback that receives a message about the manifest, for the hospital's staff."""


def is_no_finding_label(name: str) -> bool:
    """Return whether a label means that an image shows no finding."""
    return normalize_label(name) in (*NO_FINDING_ALIASES, *NORMAL_ALIASES)


class Annotation(NamedTuple):
    """The interpretation of one reader's cells.

    Attributes:
        presence: True for each present finding, False for each absent one. Unknown findings are omitted.
        uncertain: whether a cell was uncertain (-1).
        blank: whether a cell was blank.
        problem: set if the cells are invalid.
    """

    presence: Mapping[str, bool]
    uncertain: bool = False
    blank: bool = False
    problem: Problem | None = None


class LabelFormat:
    """The way in which a manifest encodes labels.

    Attributes:
        columns: the columns that each stand for a class or finding.
        findings: the findings that the manifest annotates, by the model's names.
        ignored: the manifest's findings that the base model lacks.
        unused_mappings: the keys of `ManifestOptions.labels` that do not occur in the manifest.
        similar_findings: maps ignored names, such as "small effusion", to the model's findings that they resemble.
            Those findings are unknown for images with such a label.
        unsplit_names: the `ignored` names that hold several known ones, such as `PE and NOD`.
        blank_words: the words that count as an empty cell.
        merges_rows: whether several rows may list findings of the same image.
        assumes_complete: whether unlisted findings count as absent although this was not configured.
        implies_absence: whether an image with only `ignored` findings counts as free of the model's findings.
    """

    columns: Sequence[str] = ()
    findings: Sequence[str] = ()
    ignored: Sequence[str] = ()
    unused_mappings: Sequence[str] = ()
    similar_findings: Mapping[str, Sequence[str]] = {}
    unsplit_names: Set[str] = frozenset()
    blank_words: Sequence[str] = ()
    merges_rows: bool = False
    assumes_complete: bool = False
    implies_absence: bool = False

    def values(self, row: Row) -> CellTexts:
        """Extract a row's label cells."""
        raise NotImplementedError

    def interpret(self, values: CellTexts) -> Annotation:
        """Interpret the label cells from all rows of one reader."""
        raise NotImplementedError


class ColumnPerFinding(LabelFormat):
    """One column per finding, with the marks 1, 0, -1 or blank.

    `names` maps each column's name to the model's finding. `ignored` has the finding columns that the model lacks.
    """

    def __init__(self, names: Mapping[str, str], ignored: Iterable[str], options: ManifestOptions) -> None:
        self.findings = tuple(dict.fromkeys(name for name in names.values() if name != NO_FINDING))
        self.ignored = tuple(ignored)
        self.columns = tuple(names)
        self._names = names
        self._options = options
        self._devices = {
            finding for manifest_name, finding in names.items() if normalize_label(manifest_name) == SUPPORT_DEVICES
        }

    def values(self, row: Row) -> CellTexts:
        return tuple([normalize_label(row[name]) for name in self._names])

    def interpret(self, values: CellTexts) -> Annotation:
        marks: dict[str, int] = {}
        for (column, name), value in zip(self._names.items(), values, strict=True):
            if value not in MARKS:
                return Annotation({}, problem=invalid_mark_problem(column, value, "1, 0, -1 nor empty"))
            marks[name] = max(marks.get(name, ABSENT), MARKS[value])
        if marks.pop(NO_FINDING, BLANK) == PRESENT:
            if any(mark == PRESENT for name, mark in marks.items() if name not in self._devices):
                return Annotation({}, problem=NORMAL_WITH_FINDING)
            marks = {
                name: ABSENT if mark == BLANK and name not in self._devices else mark for name, mark in marks.items()
            }
        meanings: dict[int, CellMeaning] = {
            PRESENT: "yes", ABSENT: "no", UNCERTAIN: self._options.uncertain, BLANK: self._options.blank
        }  # fmt: skip
        presence = {name: meanings[mark] == "yes" for name, mark in marks.items() if meanings[mark] in ("yes", "no")}
        return Annotation(presence, UNCERTAIN in marks.values(), BLANK in marks.values())


class FindingList(LabelFormat):
    """One column that lists the present findings, such as `Effusion|Nodule` or `['effusion', 'nodule']`.

    If any cell has a negation such as `no nodule`, as in a manifest that the check wrote, unlisted findings are
    unknown instead of absent.

    Args:
        is_complete: False if unlisted findings are always unknown.
    """

    merges_rows = True

    def __init__(
        self, column: str, numbered_rows: NumberedRows, options: ManifestOptions, *, is_complete: bool = True
    ) -> None:
        self._column = column
        self._options = options
        cells = {cell: _split_cell(cell) for cell in dict.fromkeys(row[column] for _, row in numbered_rows)}
        known_names = {
            normalize_label(name) for name in (*options.findings, *options.labels, *NO_FINDING_ALIASES, *NORMAL_ALIASES)
        } - {""}
        known_names |= {
            normalize_label(part) for parts in cells.values() for part in parts if not CONJUNCTION.search(part)
        }
        self._cells = {
            cell: tuple([name for part in parts for name in _split_conjunction(part, known_names)])
            for cell, parts in cells.items()
        }
        missing_value_words = {*MISSING_VALUES} - {fold_case(name) for name in (*options.labels, *options.findings)}
        self.blank_words = tuple(
            {word: None for parts in self._cells.values() for word in parts if fold_case(word) in missing_value_words}
        )
        self._cells = {
            cell: tuple([name for name in parts if name not in self.blank_words]) for cell, parts in self._cells.items()
        }
        names = dict.fromkeys(name for parts in self._cells.values() for name in parts)
        self.names = map_finding_names(names, options)
        self._negated = {
            name
            for name, target in self.names.items()
            if normalize_label(target).startswith(NEGATIVE_PREFIX) and target not in (NO_FINDING, *options.findings)
        }
        spellings = {
            normalize_label(target): target for name, target in self.names.items() if name not in self._negated
        }
        for name in self._negated:
            finding = self.names[name][len(NEGATIVE_PREFIX) :]
            finding = map_finding_names([finding], options)[finding]
            self.names[name] = spellings.get(normalize_label(finding), finding)
        listed_findings = dict.fromkeys(
            name for name in self.names.values() if name not in ("", NO_FINDING, UNKNOWN_LABEL)
        )
        annotated = dict.fromkeys(map_finding_names(options.annotated_findings, options).values())
        self.findings = tuple(
            name for name in annotated | listed_findings if not options.findings or name in options.findings
        )
        self.ignored = tuple(name for name in listed_findings if name not in self.findings)
        meanings = map_finding_names({*options.findings, *options.labels} - {"", OTHER_LABELS_KEY}, options)
        contained = {
            name: {meanings[known] or known for known in _find_names(name, meanings)}
            for name, target in self.names.items()
            if target in self.ignored
        }
        self.unsplit_names = {name for name, findings in contained.items() if len(findings) > 1}
        similar = {
            name: [finding for finding in options.findings if finding in findings or resembles(name, finding)]
            for name, findings in contained.items()
        }
        self.similar_findings = {name: findings for name, findings in similar.items() if findings}
        self.assumes_complete = is_complete and not self._negated and not annotated
        self._annotated = [name for name in self.findings if name in annotated or self.assumes_complete]
        self.implies_absence = bool(self._annotated)

    def values(self, row: Row) -> CellTexts:
        return self._cells[row[self._column]]

    def interpret(self, values: CellTexts) -> Annotation:
        present = {self.names[name] for name in values if name not in self._negated}
        presence = {self.names[name]: False for name in values if name in self._negated}
        presence |= {name: True for name in self.findings if name in present}
        if NO_FINDING in present and any(presence.values()):
            return Annotation({}, problem=NORMAL_WITH_FINDING)
        if UNKNOWN_LABEL in present:
            return Annotation({})
        if not values and self._options.blank != "no":
            return Annotation({}, blank=True)
        is_normal = NO_FINDING in present or not values
        ambiguous = {finding for name in values for finding in self.similar_findings.get(name, ())}
        absent = [name for name in (self.findings if is_normal else self._annotated) if name not in ambiguous]
        presence = dict.fromkeys(absent, False) | presence
        return Annotation({name: presence[name] for name in self.findings if name in presence}, blank=not values)


def _split_cell(cell: str) -> CellTexts:
    """Split a cell into the findings that it lists."""
    # A cell that starts with [ is a Python list, as pandas writes it. The escapes are Chinese commas and semicolon.
    quoted = re.findall(r"""'([^']*)'|"([^"]*)\"""", cell) if cell.startswith("[") else [(cell, "")]
    names = [
        name
        for single_quoted, double_quoted in quoted
        for name in re.split(r"[|;\uff0c\u3001\uff1b\r\n]", single_quoted or double_quoted)
    ]
    return tuple(filter(None, map(str.strip, names)))


def _padded_words(name: str) -> str:
    """Return a name's words joined and surrounded by spaces, so that `in` matches whole words only."""
    return " ".join(["", *re.findall(r"\w+", normalize_label(name)), ""])


def _find_names(text: str, names: Iterable[str]) -> Iterator[str]:
    """Yield the names that a text has as whole words, but none that is only a part of a longer one."""
    rest = _padded_words(text)
    for name in sorted(names, key=lambda name: (-len(name), name)):
        if _padded_words(name).strip() and _padded_words(name) in rest:
            rest = rest.replace(_padded_words(name), " | ")
            yield name


def _split_conjunction(part: str, known_names: Set[str]) -> Sequence[str]:
    """Split a name at "," "+" and "&" if all pieces are known findings, and the whole name is not."""
    pieces = list(filter(None, map(str.strip, CONJUNCTION.split(part))))
    return (
        pieces
        if normalize_label(part) not in known_names and {*map(normalize_label, pieces)} <= known_names
        else [part]
    )


def map_finding_names(names: Iterable[str], options: ManifestOptions) -> dict[str, str]:
    """Map the manifest's names to the model's findings: "" for a skipped name, NO_FINDING for a normal image."""
    mapped = {
        normalize_label(manifest_name): target
        for manifest_name, target in options.labels.items()
        if manifest_name != OTHER_LABELS_KEY
    }
    canonical = {normalize_label(name): name for name in options.findings} | dict.fromkeys(
        (*NO_FINDING_ALIASES, *NORMAL_ALIASES), NO_FINDING
    )
    labels = {name: mapped.get(normalize_label(name), name) for name in names}
    return {
        name: canonical.setdefault(normalize_label(label), without_zero_decimals(label)) if label else ""
        for name, label in labels.items()
    }


def detect_label_format(
    location: str,
    header: Sequence[str],
    numbered_rows: NumberedRows,
    columns: Mapping[str, str],
    options: ManifestOptions,
) -> LabelFormat | None:
    """Detect how a manifest encodes findings; None if it has none.

    Args:
        columns: maps each standard column to its name in the header.
    Raises:
        DataError: the manifest has both formats, or none of the base model's findings.
    """
    unused_columns = label_column_candidates(header, columns, options)
    _require_valid_mapping(options)
    names = map_finding_names(unused_columns, options)
    model_findings = {*options.findings, NO_FINDING}
    finding_list = FindingList(columns["label"], numbered_rows, options) if columns["label"] else None
    if finding_list:
        _require_finding_names(location, columns["label"], finding_list, options)
        _require_no_value_column(location, numbered_rows, columns, unused_columns)
        finding_columns = [name for name in unused_columns if names[name] in {*model_findings, *finding_list.findings}]
        if finding_columns and not any(options.columns.get(name) for name in ("label", "labels")):
            raise DataError(
                f"{location} has a column {columns['label']!r}, which lists findings, and columns of findings, such as "
                f"{finding_columns[0]!r}",
                remedy=f"choose one under [data.columns]: label = {columns['label']!r}, or label = '' for the others",
            )
        label_format: LabelFormat = finding_list
    else:
        marked = [
            name
            for name in unused_columns
            if is_finding_column([normalize_label(row[name]) for _, row in numbered_rows if row[name]])
        ]
        chosen = [name for name in unused_columns if names[name] in model_findings] if options.findings else marked
        chosen = [name for name in dict.fromkeys(chosen) if names[name]]
        if not chosen and not (marked and options.findings):
            return None
        label_format = ColumnPerFinding(
            {name: names[name] for name in chosen},
            [name for name in marked if name not in chosen and names[name]],
            options,
        )
    _require_findings(location, label_format, options)
    manifest_names = {
        normalize_label(name) for name in (*unused_columns, *(finding_list.names if finding_list else ()))
    }
    label_format.unused_mappings = tuple(
        name
        for name in options.labels
        if name not in ("", OTHER_LABELS_KEY) and normalize_label(name) not in manifest_names
    )
    return label_format


def _require_finding_names(location: str, column: str, finding_list: FindingList, options: ManifestOptions) -> None:
    """Raise DataError if the column that should list findings holds marks, as in a table in long format."""
    names = {*finding_list.names.values()} - {""}
    if names and names.isdisjoint(options.findings) and {*map(normalize_label, names)} <= ANSWERS:
        raise DataError(
            f"{location}: the column {column!r} holds {format_list(sorted(names))}, which are no names of findings",
            remedy="give each finding a column of its name; pivot a table that has a row per image and finding",
        )


def _require_no_value_column(
    location: str, numbered_rows: NumberedRows, columns: Mapping[str, str], candidates: Sequence[str]
) -> None:
    """Raise DataError for a table in long format, where another column says whether each listed finding is present."""
    rows = [row for _, row in numbered_rows]
    image_columns = [columns[name] for name in ("file", "study", "frame", "date", "reader") if columns[name]]

    def varies_within(column: str, *keys: str) -> bool:
        return len({*map(itemgetter(column, *keys), rows)}) > len({*map(itemgetter(*keys), rows)})

    for name in candidates:
        has_answers = all(normalize_label(row[name]) in ANSWERS for row in rows)
        if has_answers and varies_within(name, columns["label"]) and varies_within(name, *image_columns):
            raise DataError(
                f"{location}: the column {name!r} seems to say whether the finding in {columns['label']!r} is present",
                remedy=f"pivot the table to one column per finding; if {name!r} means something else, remove it",
            )


def _require_valid_mapping(options: ManifestOptions) -> None:
    """Raise UsageError if `ManifestOptions.labels` maps to a finding that the base model lacks."""
    valid_targets = {*map(normalize_label, options.findings), *NO_FINDING_ALIASES, *NORMAL_ALIASES, UNKNOWN_LABEL, ""}
    for manifest_name, finding in options.labels.items():
        if (
            options.findings
            and normalize_label(finding).removeprefix(NEGATIVE_PREFIX) not in valid_targets
            and normalize_label(finding) not in valid_targets
        ):
            raise UsageError(
                f"data.labels has {manifest_name!r} = {finding!r}, and the model has no such finding",
                remedy=f"write {format_list(options.findings, MAX_LABELS_IN_MESSAGE)}, or '' to ignore "
                f"{manifest_name!r}",
            )


def is_finding_column(cells: Sequence[str]) -> bool:
    """Return whether nearly all cells are valid marks, so that the column stands for a finding."""
    return bool(cells) and sum(cell in MARKS for cell in cells) >= MIN_MARK_FRACTION * len(cells)


def _require_findings(source: Path | str, label_format: LabelFormat, options: ManifestOptions) -> None:
    """Raise DataError if a manifest or folder has none of the base model's findings."""
    if label_format.findings:
        return
    quotable = [name for name in label_format.ignored if may_show_label(name, options.findings)]
    names = [] if len(label_format.ignored) > MAX_LABELS_IN_MESSAGE else quotable  # they may be patients' names
    raise DataError(
        f"{source} has none of the model's findings ({format_list(options.findings, MAX_LABELS_IN_MESSAGE)})"
        + (f", but {format_list(names, MAX_LABELS_IN_MESSAGE)}" if names else "")
        + "; this base model is multi-label",
        remedy="map the names to findings under [data.labels] in a TOML file given with --config, "
        "such as 'Pleural Effusion' = 'effusion'",
    )


def label_folders(source: Path, folders: Iterable[str], options: ManifestOptions) -> dict[str, tuple[str, ...]]:
    """Return the multi-label classes of each class folder, which marks one finding as present.

    Findings in `ManifestOptions.annotated_findings` are absent in the other folders. All others are unknown there.
    """
    names = map_finding_names(folders, options)
    label_format = FindingList("label", [(0, {"label": name}) for name in names], options, is_complete=False)
    _require_findings(source, label_format, options)
    labels = {}
    for name, finding in names.items():
        annotation = label_format.interpret(label_format.values({"label": name}))
        labels[name] = _to_classes(annotation.presence)
        if not labels[name] and finding in label_format.ignored:
            labels[name] = (name,)  # not a finding: `require_known_labels` rejects it later
    return labels


def _to_classes(presence: Mapping[str, bool]) -> tuple[str, ...]:
    """Convert present (True) and absent (False) findings to class names."""
    return tuple([name if is_present else NEGATIVE_PREFIX + name for name, is_present in presence.items()])


class LabelCollector:
    """Collects the annotations of each image row by row, and combines those of several readers."""

    def __init__(self, label_format: LabelFormat) -> None:
        self._format = label_format
        # Each image's first record, and each reader's label cells with their first row number.
        self._images: dict[ImageRef, tuple[ImageRecord, dict[str, tuple[CellTexts, int]]]] = {}

    def add(self, row_number: int, record: ImageRecord, row: Row, reader: str) -> int:
        """Add a row with its record. Return the number of an earlier row for the image that it contradicts, or 0."""
        values = self._format.values(row)
        first, by_reader = self._images.setdefault((record.path, record.frame), (record, {}))
        previous_values, first_row_number = by_reader.get(reader, (values, row_number))
        is_same = (first.split, first.group, first.study) == (record.split, record.group, record.study)
        if not is_same or not (previous_values == values or self._format.merges_rows):
            return (by_reader.get(reader) or next(iter(by_reader.values())))[1]
        by_reader[reader] = (values if previous_values == values else previous_values + values, first_row_number)
        return 0

    def labels(
        self, location: str, options: ManifestOptions, problems: defaultdict[Problem, list[int]], add_note: AddNote
    ) -> dict[ImageRef, tuple[str, ...]]:
        """Return each image's labels; none if no finding is known.

        Args:
            problems: the row numbers of each problem so far. Problems with labels are added to it.
        Raises:
            DataError: the meaning of -1 or of a blank cell is not configured.
        """
        order = {name: position for position, name in enumerate(options.findings or sorted(self._format.findings))}
        samples_by_flag = defaultdict[str, set[object]](set)
        labelled = {}
        is_case_level = options.classes.is_case_level

        @cache
        def combine_readers(
            readers: tuple[CellTexts, ...],
        ) -> tuple[tuple[str, ...], Sequence[str], Sequence[Problem | None]]:
            """Return the labels on which the readers agree, the flags to count, and each reader's problem."""
            annotations = list(map(self._format.interpret, readers))
            presence: dict[str, bool] = {}
            disputed = set()
            for annotation in annotations:
                for name, is_present in annotation.presence.items():
                    if presence.setdefault(name, is_present) != is_present:
                        disputed.add(name)
            names = sorted(presence.keys() - disputed, key=lambda name: order.get(name, 0))
            flags = {
                "uncertain": any(annotation.uncertain for annotation in annotations),
                "blank": any(annotation.blank for annotation in annotations),
                "disputed": bool(disputed),
                "not one finding": any(sum(annotation.presence.values()) != 1 for annotation in annotations),
                "all unknown": not names,
            }
            reader_problems = [annotation.problem for annotation in annotations]
            labels = _to_classes({name: presence[name] for name in names})
            raised_flags = [flag for flag, is_raised in flags.items() if is_raised]
            return labels, raised_flags, reader_problems if any(reader_problems) else ()

        for image_ref, (record, readers) in self._images.items():
            labels, flags, reader_problems = combine_readers(tuple([values for values, _ in readers.values()]))
            is_case = is_case_level and record.study
            for flag in flags:
                samples_by_flag[flag].add((record.group, record.study) if is_case else image_ref)
            for (_, row_number), problem in zip(readers.values(), reader_problems, strict=False):
                if problem:
                    problems[problem].append(row_number)
            labelled[image_ref] = labels
        counts = Counter({name: len(samples) for name, samples in samples_by_flag.items()})
        if not problems:
            _require_cell_meanings(location, options, counts, self._format.blank_words)
            # If every image has exactly one finding, the manifest is probably single-label, and unlisted findings may
            # not be absent.
            if self._format.assumes_complete and any(labelled.values()) and not counts["not one finding"]:
                raise DataError(
                    f"{location} names one finding of each image, and never 'No Finding', while images of this base "
                    "model may show several",
                    remedy="list the findings that were annotated on every image under [data] in a TOML file given "
                    "with --config: assessed_findings = ['effusion', 'nodule']",
                )
            self._add_notes(options, counts, add_note)
        return labelled

    def _add_notes(self, options: ManifestOptions, counts: Counter[str], add_note: AddNote) -> None:
        """Report how the manifest was interpreted. `counts` has the number of samples with each flag."""
        label_format = self._format
        unit = options.classes.unit
        for setting, description in (("uncertain", "an uncertain finding (-1)"), ("blank", "a blank finding")):
            if counts[setting]:
                meaning = {"yes": "present", "no": "absent", "unknown": "unknown"}[getattr(options, setting)]
                subject = format_count(counts[setting], f"{unit} has", f"{unit}s have")
                add_note(f"{subject} {description}, which counts as {meaning} (data.{setting}).")
        if counts["disputed"]:
            add_note(
                f"Readers disagree about {format_count(counts['disputed'], unit)}: the disputed findings count as "
                "unknown."
            )
        if counts["all unknown"]:
            subject = format_count(counts["all unknown"], f"{unit} is", f"{unit}s are")
            add_note(f"{subject} left out, because all findings are unknown.")
        missing = [name for name in options.findings if name not in label_format.findings]
        if missing:
            add_note(
                f"The manifest does not annotate {format_list(missing, MAX_LABELS_IN_MESSAGE)}: unknown for all its "
                f"{unit}s."
            )
        if label_format.unused_mappings:
            add_note(
                f"[data.labels] maps {format_list(label_format.unused_mappings, MAX_LABELS_IN_MESSAGE)}, which the "
                "manifest does not have."
            )
        extra = [name for name in label_format.ignored if name not in label_format.similar_findings]
        if extra and options.findings:
            treatment = "this counts as none of the model's findings" if label_format.implies_absence else "ignored"
            add_note(f"The model lacks {format_list(extra, MAX_LABELS_IN_MESSAGE)}: {treatment}.")
        if label_format.similar_findings:
            name, (finding, *_) = next(iter(label_format.similar_findings.items()))
            add_note(
                f"The manifest has {format_list(list(label_format.similar_findings), MAX_LABELS_IN_MESSAGE)}: the "
                f"finding in such a name counts as unknown. Map it under [data.labels]: {name!r} = {finding!r}, "
                f"{NEGATIVE_PREFIX + finding!r}, or '' for neither."
            )
        if missing and extra and options.findings:
            pairs = product(extra, missing)
            name, finding = max(
                pairs,
                key=lambda pair: SequenceMatcher(None, normalize_label(pair[0]), normalize_label(pair[1])).ratio(),
            )
            add_note(f"If two names mean one finding, map them under [data.labels], as in {name!r} = {finding!r}.")


def _require_cell_meanings(
    location: str, options: ManifestOptions, counts: Counter[str], blank_words: Sequence[str]
) -> None:
    """Raise DataError if there are uncertain or blank cells whose meaning is not configured."""
    unit = options.classes.unit
    descriptions = []
    choices = {}
    if counts["uncertain"] and not options.uncertain:
        descriptions.append(f"{format_count(counts['uncertain'], unit)} with uncertain findings (-1)")
        choices["uncertain"] = "unknown, yes or no"
    if counts["blank"] and not options.blank:
        also = f" (also {format_list(blank_words)})" if blank_words else ""
        descriptions.append(f"{format_count(counts['blank'], unit)} with blank findings{also}")
        choices["blank"] = "unknown or no"
    if not descriptions:
        return
    flags = ", and ".join(f"--{name} {values}" for name, values in choices.items())
    settings = " and ".join(f"data.{name}" for name in choices)
    raise DataError(
        f"{location} has {' and '.join(descriptions)}, and their meaning is not configured",
        remedy=f"give {flags}; in an agent's settings {settings}",
    )
