"""The deny list of an aggregation site: reads it, and remembers its entries in the store of a cluster.

denied            the list that the receiver reads: the entries of the ConfigMap, then those that were on it before
denials/<entry>   a denial. It stays until a person lifts it by name: no rollback and no restored object lifts it
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from datavector.errors import UsageError
from datavector.pki.certificate import HOSPITAL_NAME
from datavector.utils.fs import atomic_write, fsync, read_text

DENIED, DENIALS = "denied", "denials"
NAME, SERIAL, PRINT, NUMBER = "name=", "serial=", "print=", "number="  # marks of what an entry is
MOST_BYTES = 4 << 20  # of a list; a ConfigMap has 1 MiB, and those remembered may come on top
NOT_LISTED = "# not on the list any more, and not lifted:"
MOST_SHOWN, SHOWN = 5, 80  # lines in a message, and characters of each

_COMMENT = re.compile(r"(?<!serial )#.*")
# The texts that openssl, browsers and Windows write before the number of a certificate, and texts before a name.
_MARKS = {
    SERIAL: re.compile(r"(?:certificate )?serial ?(?:number|no\.?|#)?\s*[=:]\s*"),
    PRINT: re.compile(r"(?:sha-?(?:1|256) ?)?(?:finger|thumb)print\s*[=:]\s*|sha-?(?:1|256)\s*[=:]\s*"),
    NAME: re.compile(r"(?<![^\s,;])(?:uri:)?(?:spiffe://[^/\s]+/|/)?(?:hospital|reader)\s*[/:=]\s*"),
}
_BULLET = re.compile(r"^\s*[-*]\s+(?=\S)")
_TWICE = re.compile(rf"{SERIAL}\d+ +(0x[0-9a-f]+)")  # openssl shows a small number in both ways
_GROUPS = re.compile(
    r"(?<![^\s,;=])(?:(?:0x)?[0-9a-f]{2}(?:[ :-][0-9a-f]{2})+|[0-9a-f]{4}(?:[ :-][0-9a-f]{4})+|"
    r"[0-9a-f]{8}(?:[ :-][0-9a-f]{8})+)(?![^\s,;])"
)
_BETWEEN = re.compile(r"[\s,;]+")
_AROUND = str.maketrans(dict.fromkeys("\"'<>", " "))
_BY_KIND = {"Cf": "", "Pd": "-"} | dict.fromkeys(("Pi", "Pf", "Ps", "Pe", "Sk"), " ")  # marks, dashes, quotes, brackets
_PRINTS = (40, 64)  # digits of a certificate's SHA-1 and SHA-256
_HALVES = re.compile(rf"(?:{PRINT}|{NUMBER})?([0-9a-f]{{32}})(?!\S)")  # of a SHA-256, where it is shown on two lines
_LONG, _LONGEST = 16, 80  # digits of a serial number that may be decimal: a short one would be another certificate's


@dataclass(frozen=True)
class Denials:
    """The content of a deny list.

    Attributes:
        entries: names of hospitals and readers, `serial=<hex>`, and fingerprints. One entry of the list may stand for
            several: `4f2a9c1b77` is a name and a serial number.
        unclear: the lines with an entry that is not understood, each with its number.
    """

    entries: frozenset[str] = frozenset()
    unclear: tuple[str, ...] = ()


def read_list(path: Path) -> Denials:
    """Reads a deny list.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file is too large, or no text.
    """
    if (size := path.stat().st_size) > MOST_BYTES:
        raise ValueError(f"it has {size} bytes, and a list has at most {MOST_BYTES}")
    if not size and (path.parent / DENIALS).is_dir():
        raise ValueError("it is empty, and the operator never writes an empty one")
    return parse_list(read_text(path))


def parse_list(text: str) -> Denials:
    """Reads names, serial numbers and fingerprints in every form in which programs and people write them.

    `#` begins a comment. Entries are separated by newlines, commas, semicolons or spaces.
    """
    entries, unclear, lines = set[str](), list[str](), text.splitlines()
    marked = [*(_marked(line) if line.strip() else "" for line in lines), ""]
    for number, line in enumerate(marked[:-1]):
        following = marked[number + 1].strip()
        if line.strip() == SERIAL:  # openssl writes a long number on the next line
            marked[number + 1] = SERIAL + following.removeprefix(NUMBER)
            continue
        halves = [_HALVES.match(each) for each in (line.strip(), following)]
        if all(halves):  # the lines may be two serial numbers as well
            entries.add("".join(each[1] for each in halves if each))
            if line.strip().startswith(PRINT):
                marked[number + 1] = ""
                continue
        found = [set(_meanings(entry)) for entry in _BETWEEN.split(line) if entry]
        entries.update(*found)
        if not all(found):
            unclear.append(f"line {number + 1}: {lines[number][:SHOWN]!r}")
    return Denials(frozenset(entries), tuple(unclear))


def _marked(line: str) -> str:
    """A line in lower case, without comment, quotes and invisible characters.

    Marks such as `name=` and `serial=` say what follows them.
    """
    line = unicodedata.normalize("NFKC", line)
    line = "".join(_BY_KIND.get(unicodedata.category(each), each) for each in line).translate(_AROUND).lower()
    line = _BULLET.sub("", _COMMENT.sub("", line))
    for mark, forms in _MARKS.items():
        line = forms.sub(mark, line)
    return _GROUPS.sub(_joined, _TWICE.sub(rf"{SERIAL}\1", line))


def _joined(groups: re.Match[str]) -> str:
    """Groups of digits as one number. Without a mark they may be names as well."""
    digits = re.sub("[ :-]", "", groups[0])
    if groups.string[: groups.start()].endswith("="):
        return digits
    names = "" if ":" in groups[0] else " ".join(f"{NAME}{each}" for each in groups[0].split())
    return f"{NUMBER}{digits} {names}".strip()


def _meanings(entry: str) -> Iterator[str]:
    """The names and numbers that an entry may mean; none if it is not understood."""
    mark = next((each for each in (NAME, SERIAL, PRINT, NUMBER) if entry.startswith(each)), "")
    entry = entry.removeprefix(mark)
    if mark in ("", NAME) and HOSPITAL_NAME.fullmatch(entry):
        yield entry
    if mark == NAME or not (found := re.fullmatch(r"(?:0x)?([0-9a-f]+)", entry)):
        return
    digits = found[1]
    if mark != SERIAL and len(digits) in _PRINTS:
        yield digits
    if mark != PRINT and len(digits) <= max(_PRINTS):
        yield f"{SERIAL}{digits.lstrip('0') or '0'}"
    if mark != PRINT and digits.isdecimal() and _LONG <= len(digits) <= _LONGEST:
        yield f"{SERIAL}{int(digits):x}"


def unknown_names(entries: Collection[str], hospitals: Collection[str]) -> list[str]:
    """The entries that can only be names, and of none of these hospitals; sorted."""

    def is_number(entry: str) -> bool:
        return "=" in entry or len(entry) in _PRINTS or f"{SERIAL}{entry.lstrip('0')}" in entries

    return sorted(entry for entry in entries if entry not in hospitals and not is_number(entry))


# --- What the store of a cluster remembers --------------------------------------------------------------------


def follow_list(store: Path, listed: Denials) -> frozenset[str]:
    """Takes over a new state of the list. Entries that were on it before stay denied.

    Returns:
        The entries that are denied without being on the list.
    Raises:
        UsageError: a line is unclear, and there was no list before.
    """
    path, folder = store / DENIED, store / DENIALS
    before = parse_list(path.read_text(encoding="utf-8")).entries if path.is_file() else None
    if listed.unclear and before is None and not any(folder.iterdir()):
        raise UsageError(explain_unclear(listed.unclear), remedy="correct the list")
    there = {each.name for each in folder.iterdir()}
    if new := (listed.entries | (before or frozenset())) - there:
        for entry in new:
            (folder / entry).touch()
        fsync(folder)
    return _write(store, listed.entries)


def lift(store: Path, entry: str) -> str:
    """Lifts a denial that is not on the list any more.

    Returns:
        The result, as a sentence.
    """
    meant = parse_list(entry).entries
    there = {path.name for path in (store / DENIALS).glob("*")} & meant
    listed = _listed(store)
    if not there:
        raise UsageError(
            f"{store} denies nobody as {entry!r}",
            remedy=f"read {store / DENIED}; without a cluster take the entry out of the file of tls.deny_list",
        )
    if there & listed:
        raise UsageError(
            f"{entry!r} is still on the list",
            remedy="take it off first: the value `denied` of the chart, and the ConfigMap",
        )
    for each in there:
        (store / DENIALS / each).unlink(missing_ok=True)
    if not (store / DENIED).is_file():
        return f"{entry} is lifted, but EVERYBODY is denied while there is no list: see the condition Guarded"
    _write(store, listed)
    return f"{entry} is not denied any more"


def explain_unclear(unclear: Sequence[str]) -> str:
    more = f"; and {len(unclear) - MOST_SHOWN} more" if len(unclear) > MOST_SHOWN else ""
    return (
        "the deny list has what is neither a name, nor a serial number or fingerprint: "
        f"{'; '.join(unclear[:MOST_SHOWN])}{more}"
    )


def _listed(store: Path) -> frozenset[str]:
    """The entries on the ConfigMap's list, as it was last seen."""
    try:
        return parse_list((store / DENIED).read_text(encoding="utf-8").partition(NOT_LISTED)[0]).entries
    except FileNotFoundError:
        return frozenset()


def _write(store: Path, listed: frozenset[str]) -> frozenset[str]:
    kept = frozenset(path.name for path in (store / DENIALS).glob("*")) - listed
    text = "\n".join([*sorted(listed), NOT_LISTED, *sorted(kept), ""])
    path = store / DENIED
    if not path.is_file() or path.read_text(encoding="utf-8") != text:
        with atomic_write(path, mode=0o600) as file:
            file.write(text.encode())
    return kept
