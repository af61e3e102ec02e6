"""Findings in tables whose images have several labels.

    Path,Effusion,Nodule,No Finding         Image Index,Finding Labels         image_id,rad_id,class_name
    1.png,1.0,-1.0,                         1.png,Effusion|Nodule              1,R7,Effusion
    2.png,,,1.0                             2.png,No Finding                   1,R8,No finding

A table has a column for each finding, or one column that lists those that are there. Either may have a line for each
reader, and a list also a line for each finding. Capitals, blanks and underscores make no other finding.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from difflib import SequenceMatcher
from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

from datavector.data.input_errors import BESIDE, Problem, unmarked
from datavector.data.records import MOST_LABELS, REST, Answer, Record, Table
from datavector.errors import DataError, UsageError
from datavector.labels import NEGATIVE_PREFIX
from datavector.utils.console import format_count, format_list
from datavector.utils.names import NO_VALUE, alike, may_tell, plain, resembles

NOTHING = "No Finding"  # what tables call an image that shows none
NOTHINGS = ("no finding", "no findings")
NORMAL = ("normal", "normal fundus")  # likewise, but in tables with one label a class
DEVICES = "support devices"  # CheXpert and MIMIC-CXR do not count them as a finding beside NOTHING
NOTHING_KNOWN = "unknown"  # in `Table.labels`: such a label says that nothing is known of the image

ABSENT, BLANK, UNCERTAIN, THERE = range(4)  # of two columns for one finding the higher one counts
MARKS = {
    "": BLANK, "0": ABSENT, "0.0": ABSENT, "0,0": ABSENT, "false": ABSENT, "1": THERE, "1.0": THERE, "1,0": THERE,
    "true": THERE, "-1": UNCERTAIN, "-1.0": UNCERTAIN, "-1,0": UNCERTAIN,
}  # fmt: skip

AND = re.compile("[,+&]")  # between findings, if all are known. Else it may belong to a name, as in `opacity, other`
MOSTLY = 0.9  # of a column's cells are marks, if it stands for a finding

Row = Mapping[str, str]
"""The values of a line by the table's own column names, without spaces around them."""
NumberedRows = Sequence[tuple[int, Row]]
"""Lines with their numbers."""
CellTexts = tuple[str, ...]
"""What a reader says of an image: the cells in the columns of findings, or the findings that are listed."""
Tell = Callable[[str], None]
"""Takes a sentence about a table, for people at the hospital."""


def means_nothing(name: str) -> bool:
    """True if a name says that an image shows no finding."""
    return alike(name) in (*NOTHINGS, *NORMAL)


class Meaning(NamedTuple):
    """The findings behind values.

    Attributes:
        known: True for those that are there, False for those that are not.
        uncertain, blank: True if there were such cells.
        problem: the values' fault.
    """

    known: Mapping[str, bool]
    uncertain: bool = False
    blank: bool = False
    problem: Problem | None = None


class Form:
    """The way in which a table names what images show.

    Attributes:
        findings: those that the table knows, by our names.
        ignored: the table's names of findings that the base model lacks.
        unused: names in `Table.labels` that the table does not have.
        near: ignored names, each with the findings that it contains, such as "small effusion". They are unknown there.
        words: those that count as an empty cell.
        joins: True if several lines may name findings of one image.
        guesses: True if findings that an image does not name count as absent, and nobody has said so.
        rules_out: True if an image that only has `ignored` ones counts as one without the model's findings.
    """

    findings: Sequence[str] = ()
    ignored: Sequence[str] = ()
    unused: Sequence[str] = ()
    near: Mapping[str, Sequence[str]] = {}
    words: Sequence[str] = ()
    joins = guesses = rules_out = False

    def values(self, row: Row) -> CellTexts:
        """What a line says."""
        raise NotImplementedError

    def meaning(self, values: CellTexts) -> Meaning:
        """The findings behind the values of all lines of a reader."""
        raise NotImplementedError


class Columns(Form):
    """A table's columns of findings, one for each."""

    def __init__(self, names: Mapping[str, str], ignored: Iterable[str], table: Table) -> None:
        self.findings = tuple(dict.fromkeys(name for name in names.values() if name != NOTHING))
        self.ignored = tuple(ignored)
        self._names, self._table = names, table
        self._devices = {ours for theirs, ours in names.items() if alike(theirs) == DEVICES}

    def values(self, row: Row) -> CellTexts:
        return tuple([row[name].lower() for name in self._names])

    def meaning(self, values: CellTexts) -> Meaning:
        marks: dict[str, int] = {}
        for (column, name), value in zip(self._names.items(), values, strict=True):
            if value not in MARKS:
                return Meaning({}, problem=unmarked(column, value, "1, 0, -1 nor empty"))
            marks[name] = max(marks.get(name, ABSENT), MARKS[value])
        if marks.pop(NOTHING, BLANK) == THERE:
            if any(mark == THERE for name, mark in marks.items() if name not in self._devices):
                return Meaning({}, problem=BESIDE)
            marks = {
                name: ABSENT if mark == BLANK and name not in self._devices else mark for name, mark in marks.items()
            }
        answers: dict[int, Answer] = {
            THERE: "yes", ABSENT: "no", UNCERTAIN: self._table.uncertain, BLANK: self._table.blank
        }  # fmt: skip
        known = {name: answers[mark] == "yes" for name, mark in marks.items() if answers[mark] in ("yes", "no")}
        return Meaning(known, UNCERTAIN in marks.values(), BLANK in marks.values())


class Listed(Form):
    """A column that lists the findings that are there, such as `Effusion|Nodule` or `['effusion', 'nodule']`.

    If it also says `no nodule` somewhere, as tables of `datavector check --list` do, what an image does not list is
    unknown.

    Args:
        complete: False if what an image does not list is unknown anyway.
    """

    joins = True

    def __init__(self, column: str, lines: NumberedRows, table: Table, *, complete: bool = True) -> None:
        self._column, self._table = column, table
        cells = {cell: _parts(cell) for cell in dict.fromkeys(row[column] for _, row in lines)}
        known = {alike(name) for name in (*table.findings, *table.labels, *NOTHINGS, *NORMAL)} - {""}
        known |= {alike(part) for parts in cells.values() for part in parts if not AND.search(part)}
        self._cells = {
            cell: tuple([each for part in parts for each in _apart(part, known)]) for cell, parts in cells.items()
        }
        blanks = {*NO_VALUE} - {plain(name) for name in (*table.labels, *table.findings)}
        self.words = tuple({word: None for parts in self._cells.values() for word in parts if plain(word) in blanks})
        self._cells = {
            cell: tuple([each for each in parts if each not in self.words]) for cell, parts in self._cells.items()
        }
        names = dict.fromkeys(each for parts in self._cells.values() for each in parts)
        self.names = meant(names, table)
        self._absent = {
            name for name, ours in self.names.items() if plain(ours).startswith(NEGATIVE_PREFIX) and ours != NOTHING
        }
        spelled = {alike(ours): ours for name, ours in self.names.items() if name not in self._absent}
        for name in self._absent:
            finding = self.names[name][len(NEGATIVE_PREFIX) :]
            finding = meant([finding], table)[finding]
            self.names[name] = spelled.get(alike(finding), finding)
        found = dict.fromkeys(name for name in self.names.values() if name not in ("", NOTHING, NOTHING_KNOWN))
        looked = dict.fromkeys(meant(table.known, table).values())
        self.findings = tuple(name for name in looked | found if not table.findings or name in table.findings)
        self.ignored = tuple(name for name in found if name not in self.findings)
        near = {
            name: [finding for finding in table.findings if _words(finding) in _words(name) or resembles(name, finding)]
            for name, ours in self.names.items()
            if ours in self.ignored
        }
        self.near = {name: findings for name, findings in near.items() if findings}
        self.guesses = complete and not self._absent and not looked
        self._looked = [name for name in self.findings if name in looked or self.guesses]
        self.rules_out = bool(self._looked)

    def values(self, row: Row) -> CellTexts:
        return self._cells[row[self._column]]

    def meaning(self, values: CellTexts) -> Meaning:
        there = {self.names[name] for name in values if name not in self._absent}
        known = {self.names[name]: False for name in values if name in self._absent}
        known |= {name: True for name in self.findings if name in there}
        if NOTHING in there and any(known.values()):
            return Meaning({}, problem=BESIDE)
        if NOTHING_KNOWN in there:
            return Meaning({})
        if not values and self._table.blank != "no":
            return Meaning({}, blank=True)
        nothing = NOTHING in there or not values
        unsure = {finding for name in values for finding in self.near.get(name, ())}
        absent = [name for name in (self.findings if nothing else self._looked) if name not in unsure]
        known = dict.fromkeys(absent, False) | known
        return Meaning({name: known[name] for name in self.findings if name in known}, blank=not values)


def _parts(cell: str) -> CellTexts:
    """The findings that a cell lists."""
    parts = re.findall(r"""'([^']*)'|"([^"]*)\"""", cell) if cell.startswith("[") else [(cell, "")]
    found = [each for one, other in parts for each in re.split(r"[|;\uff0c\r\n]", one or other)]
    return tuple(filter(None, map(str.strip, found)))


def _words(name: str) -> str:
    return " ".join(["", *re.findall(r"\w+", alike(name)), ""])


def _apart(part: str, known: Set[str]) -> Sequence[str]:
    """The findings between signs for "and"."""
    pieces = list(filter(None, map(str.strip, AND.split(part))))
    return pieces if alike(part) not in known and {*map(alike, pieces)} <= known else [part]


def meant(names: Iterable[str], table: Table) -> dict[str, str]:
    """Our name for each of a table's names of findings: "" for one that is left out, NOTHING for no finding."""
    mapped = {alike(theirs): ours for theirs, ours in table.labels.items() if theirs != REST}
    ours = {alike(name): name for name in table.findings} | dict.fromkeys((*NOTHINGS, *NORMAL), NOTHING)
    labels = {name: mapped.get(alike(name), name) for name in names}
    return {name: ours.setdefault(alike(label), label) if label else "" for name, label in labels.items()}


def find_form(
    where: str, header: Sequence[str], lines: NumberedRows, columns: Mapping[str, str], table: Table
) -> Form | None:
    """The way in which a table names findings; None if it names none.

    Args:
        columns: the table's name of each of our columns.
    Raises:
        DataError: the table has both forms, or none of the base model's findings.
    """
    others = [name for name in header if name and name not in columns.values()]
    _require_meanings(table)
    names = meant(others, table)
    known = {*table.findings, NOTHING}
    listing = Listed(columns["label"], lines, table) if columns["label"] else None
    if listing:
        both = [name for name in others if names[name] in {*known, *listing.findings}]
        if both and not any(table.columns.get(each) for each in ("label", "labels")):
            raise DataError(
                f"{where} has a column {columns['label']!r}, which lists findings, and columns of findings, such as "
                f"{both[0]!r}",
                remedy=f"say which counts, below [data.columns]: label = {columns['label']!r}, or label = '' for the "
                "others",
            )
        form: Form = listing
    else:
        marked = [name for name in others if is_marked([row[name].lower() for _, row in lines if row[name]])]
        chosen = [name for name in others if names[name] in known] if table.findings else marked
        chosen = [name for name in dict.fromkeys(chosen) if names[name]]
        if not chosen and not (marked and table.findings):
            return None
        form = Columns(
            {name: names[name] for name in chosen},
            [each for each in marked if each not in chosen and names[each]],
            table,
        )
    _require_findings(where, form, table)
    seen = {alike(name) for name in (*others, *(listing.names if listing else ()))}
    form.unused = tuple(name for name in table.labels if name not in ("", REST) and alike(name) not in seen)
    return form


def _require_meanings(table: Table) -> None:
    """Raises UsageError if `Table.labels` names a finding that the base model lacks."""
    known = {*map(alike, table.findings), *NOTHINGS, *NORMAL, NOTHING_KNOWN, ""}
    for theirs, ours in table.labels.items():
        if table.findings and alike(ours).removeprefix(NEGATIVE_PREFIX) not in known and alike(ours) not in known:
            raise UsageError(
                f"data.labels has {theirs!r} = {ours!r}, and the model has no such finding",
                remedy=f"write {format_list(table.findings, MOST_LABELS)}, or '' to ignore {theirs!r}",
            )


def is_marked(cells: Sequence[str]) -> bool:
    """True if these are a finding's cells, of which few may be wrong."""
    return bool(cells) and sum(cell in MARKS for cell in cells) >= MOSTLY * len(cells)


def _require_findings(source: Path | str, form: Form, table: Table) -> None:
    """Raises DataError if a table or folder has none of the base model's findings."""
    if form.findings:
        return
    told = [name for name in form.ignored if may_tell(name, table.findings)]
    names = [] if len(form.ignored) > MOST_LABELS else told  # they may be patients' names
    raise DataError(
        f"{source} has none of the model's findings ({format_list(table.findings, MOST_LABELS)})"
        + (f", but {format_list(names, MOST_LABELS)}" if names else "")
        + "; each image of this base model has several labels",
        remedy="say in a TOML file given with --config which name means which finding: [data.labels], and below that a "
        "line for each, such as 'Pleural Effusion' = 'effusion'",
    )


def label_folders(source: Path, records: Sequence[Record], table: Table) -> list[Record]:
    """Records with several labels, of images in folders for classes. A folder tells of one finding.

    Those that `Table.known` names are not there in the folders of others. Without it, nothing is known of others.
    """
    names = meant({record.label for record in records}, table)
    form = Listed("label", [(0, {"label": name}) for name in names], table, complete=False)
    _require_findings(source, form, table)
    labels = {
        # A folder that is no finding keeps its name, which `require_known` refuses.
        name: _labels(form.meaning(form.values({"label": name})).known) or ((name,) if ours in form.ignored else ())
        for name, ours in names.items()
    }
    return [replace(record, labels=labels[record.label]) for record in records if labels[record.label]]


def _labels(known: Mapping[str, bool]) -> tuple[str, ...]:
    """The classes of findings that are there (True) or not."""
    return tuple([name if there else NEGATIVE_PREFIX + name for name, there in known.items()])


class GatheredLabels:
    """The labels of images, gathered line by line."""

    def __init__(self, form: Form) -> None:
        self._form = form
        self._images: dict[tuple[Path, int], tuple[Record, Row, dict[str, tuple[CellTexts, int]]]] = {}

    def add(self, line: int, record: Record, row: Row, reader: str) -> bool:
        """Takes a line, whose record has no label yet. False if an earlier line says something else of the image."""
        values = self._form.values(row)
        known, _, said = self._images.setdefault((record.path, record.frame), (record, row, {}))
        before, first = said.get(reader, (values, line))
        if (known is not record and (known, known.study) != (record, record.study)) or (
            before != values and not self._form.joins
        ):
            return False
        said[reader] = (before if before == values else before + values, first)
        return True

    def label(
        self, where: str, table: Table, problems: defaultdict[Problem, list[int]], tell: Tell
    ) -> list[tuple[Record, Row]]:
        """The images of which something is known, with their labels, and with the first line of each.

        Args:
            problems: takes the lines of further faults.
        Raises:
            DataError: nobody has said what -1 or a blank cell means.
        """
        order = {name: place for place, name in enumerate(table.findings or sorted(self._form.findings))}
        counted_as, found, of_cases = defaultdict[str, set[object]](set), [], table.classes.is_case_level

        @cache
        def judged(readers: tuple[CellTexts, ...]) -> tuple[tuple[str, ...], Sequence[str], Sequence[Problem | None]]:
            """The labels on which readers agree, what to count of the image, and the fault of each reader's values."""
            meanings = list(map(self._form.meaning, readers))
            known: dict[str, bool] = {}
            torn = set()
            for meaning in meanings:
                for name, there in meaning.known.items():
                    if known.setdefault(name, there) != there:
                        torn.add(name)
            names = sorted(known.keys() - torn, key=lambda name: order.get(name, 0))
            seen = {
                "uncertain": any(each.uncertain for each in meanings),
                "blank": any(each.blank for each in meanings),
                "torn": bool(torn),
                "not one": any(sum(each.known.values()) != 1 for each in meanings),
                "nothing": not names,
            }
            faults = [each.problem for each in meanings]
            labels = _labels({name: known[name] for name in names})
            return labels, [name for name, there in seen.items() if there], faults if any(faults) else ()

        for record, row, readers in self._images.values():
            labels, seen, faults = judged(tuple([values for values, _ in readers.values()]))
            for name in seen:
                of_case = of_cases and record.study
                counted_as[name].add((record.group, record.study) if of_case else (record.path, record.frame))
            for (_, line), fault in zip(readers.values(), faults, strict=False):
                if fault:
                    problems[fault].append(line)
            if labels:
                of = record.split, record.group, record.frame, record.traits, record.study
                found.append((Record(record.path, labels, *of), row))
        counts = Counter({name: len(units) for name, units in counted_as.items()})
        if not problems:
            _require_answers(where, table, counts, self._form.words)
            if self._form.guesses and found and not counts["not one"]:
                raise DataError(
                    f"{where} names one finding of each image, and never 'No Finding', while images of this base model "
                    "may show several",
                    remedy="name the findings that readers looked for on every image, in a TOML file given with "
                    "--config: [data], and below that known = ['effusion', 'nodule']",
                )
            self._tell(table, counts, tell)
        return found

    def _tell(self, table: Table, counts: Counter[str], tell: Tell) -> None:
        """Says what became of the table."""
        form, unit = self._form, table.classes.unit
        for name, what in (("uncertain", "an uncertain finding (-1)"), ("blank", "a blank finding")):
            if counts[name]:
                answer = {"yes": "there", "no": "not there", "unknown": "unknown"}[getattr(table, name)]
                images = format_count(counts[name], f"{unit} has", f"{unit}s have")
                tell(f"{images} {what}, which counts as {answer} (data.{name}).")
        if counts["torn"]:
            images = format_count(counts["torn"], unit)
            tell(f"Readers disagree about {images}: the findings on which they do are unknown there.")
        if counts["nothing"]:
            tell(
                f"{format_count(counts['nothing'], f'{unit} is', f'{unit}s are')} left out, as nothing is known of them."
            )
        if absent := [name for name in table.findings if name not in form.findings]:
            tell(f"The table does not know {format_list(absent, MOST_LABELS)}: unknown for all its {unit}s.")
        if form.unused:
            tell(f"Below [data.labels] stands {format_list(form.unused, MOST_LABELS)}, which the table does not have.")
        if (others := [name for name in form.ignored if name not in form.near]) and table.findings:
            counts_as = "this counts as none of the model's findings" if form.rules_out else "ignored"
            tell(f"The model lacks {format_list(others, MOST_LABELS)}: {counts_as}.")
        if form.near:
            name, (finding, *_) = next(iter(form.near.items()))
            tell(
                f"The table has {format_list(list(form.near), MOST_LABELS)}: the finding in such a name is unknown there. "
                f"Say below [data.labels] what is meant: {name!r} = {finding!r}, {NEGATIVE_PREFIX + finding!r}, or '' for "
                "neither."
            )
        if absent and others and table.findings:
            pairs = product(others, absent)
            near = max(pairs, key=lambda pair: SequenceMatcher(None, alike(pair[0]), alike(pair[1])).ratio())
            tell(f"If two names mean one finding, say so below [data.labels], as in {near[0]!r} = {near[1]!r}.")


def _require_answers(where: str, table: Table, counts: Counter[str], words: Sequence[str]) -> None:
    """Raises DataError if cells are neither yes nor no, and nobody has said what they mean."""
    unit = table.classes.unit
    asked = {
        "uncertain": (
            f"{format_count(counts['uncertain'], unit)} with uncertain findings (-1)",
            "unknown, yes or no",
        ),
        "blank": (
            f"{format_count(counts['blank'], unit)} with blank findings{f' (also {format_list(words)})' * bool(words)}",
            "unknown or no",
        ),
    }
    asked = {name: each for name, each in asked.items() if counts[name] and not getattr(table, name)}
    if asked:
        raise DataError(
            f"{where} has {' and '.join(what for what, _ in asked.values())}, and nobody has said what that means",
            remedy="give "
            + ", and ".join(f"--{name} {choices}" for name, (_, choices) in asked.items())
            + f"; in an agent's settings {' and '.join(f'data.{name}' for name in asked)}",
        )
