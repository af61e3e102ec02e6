"""The aggregator's deny list: a lenient parser, and the persistent denials in a cluster's store.

    denied            the file that the receiver reads: the ConfigMap's entries, then entries since removed from it
    denials/<entry>   one empty file per denial

The list names the hospitals, readers and certificates that may not call the receiver. In Kubernetes, it is copied from
a ConfigMap to the files above, in the store. A denial stays until an administrator lifts it by name, so neither a
rollback nor a restored ConfigMap readmits anyone.
"""

import re
import unicodedata
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from datavector.errors import UsageError
from datavector.pki.certificate import HOSPITAL_NAME_PATTERN
from datavector.utils.fs import atomic_write, fsync, read_text
from datavector.utils.paths import glob, is_dir, is_file

DENY_LIST_FILE = "denied"
DENIALS_FOLDER = "denials"
# Separates the two sections of the file `denied`. It is a stored format: do not reword it.
UNLISTED_HEADER = "# not on the list any more, and not lifted:"

MAX_LIST_BYTES = 4 << 20  # a ConfigMap holds 1 MiB, and the file also keeps the entries removed from it
MAX_QUOTED_LINES = 5  # in an error message
MAX_QUOTED_CHARS = 80  # per line

# Normalization puts one of these tags before an entry whose kind is evident.
NAME_TAG = "name="
SERIAL_TAG = "serial="
FINGERPRINT_TAG = "print="
NUMBER_TAG = "number="  # a serial number or a fingerprint

# The labels that openssl, browsers and Windows put before a value, by the tag that replaces them.
_LABEL_PATTERNS = {
    SERIAL_TAG: re.compile(r"(?:certificate )?serial ?(?:number|no\.?|#)?\s*[=:]\s*"),
    FINGERPRINT_TAG: re.compile(r"(?:sha-?(?:1|256) ?)?(?:finger|thumb)print\s*[=:]\s*|sha-?(?:1|256)\s*[=:]\s*"),
    NAME_TAG: re.compile(r"(?<![^\s,;])(?:uri:)?(?:spiffe://[^/\s]+/|/)?(?:hospital|reader)\s*[/:=]\s*"),
}
_COMMENT = re.compile(r"(?<!serial )#.*")
_BULLET = re.compile(r"^\s*[-*]\s+(?=\S)")
_SEPARATORS = re.compile(r"[\s,;]+")
# openssl prints a small serial number twice: "4660 (0x1234)".
_DECIMAL_AND_HEX_SERIAL = re.compile(rf"{SERIAL_TAG}\d+ +(0x[0-9a-f]+)")
# Hexadecimal digits in groups of 2, 4 or 8, such as "4f:2a:9c".
_GROUPED_HEX = re.compile(
    r"(?<![^\s,;=])(?:(?:0x)?[0-9a-f]{2}(?:[ :-][0-9a-f]{2})+|[0-9a-f]{4}(?:[ :-][0-9a-f]{4})+|"
    r"[0-9a-f]{8}(?:[ :-][0-9a-f]{8})+)(?![^\s,;])"
)
# Half of a SHA-256 fingerprint that is wrapped over two lines.
_HALF_FINGERPRINT = re.compile(rf"(?:{FINGERPRINT_TAG}|{NUMBER_TAG})?([0-9a-f]{{32}})(?!\S)")

_QUOTES_TO_SPACES = str.maketrans(dict.fromkeys("\"'<>", " "))
# By Unicode category: drop invisible characters, unify dashes, and blank out quotes, brackets and accents.
_CATEGORY_REPLACEMENTS = {"Cf": "", "Pd": "-"} | dict.fromkeys(("Pi", "Pf", "Ps", "Pe", "Sk"), " ")

_FINGERPRINT_LENGTHS = (40, 64)  # hexadecimal digits of SHA-1 and SHA-256
# Only a long number is also read as a decimal serial: a short one could match another certificate.
_MIN_DECIMAL_SERIAL_DIGITS = 16
_MAX_DECIMAL_SERIAL_DIGITS = 80


@dataclass(frozen=True)
class ParsedDenyList:
    """The content of a deny list.

    Attributes:
        entries: Names of hospitals and readers, `serial=<hex>`, and fingerprints. An ambiguous token yields several
            entries: `4f2a9c1b77` is both a name and a serial number.
        invalid_lines: The lines with a token that could not be parsed, each with its line number.
    """

    entries: frozenset[str] = frozenset()
    invalid_lines: tuple[str, ...] = ()


def read_deny_list(path: Path) -> ParsedDenyList:
    """Read and parse a deny list.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is too large, is not text, or is an empty file in a cluster's store.
    """
    size = path.stat().st_size
    if size > MAX_LIST_BYTES:
        raise ValueError(f"it has {size} bytes, and a list has at most {MAX_LIST_BYTES}")
    if not size and is_dir(path.parent / DENIALS_FOLDER):
        raise ValueError("it is empty, and the operator never writes an empty one")
    return parse_deny_list(read_text(path))


def parse_deny_list(text: str) -> ParsedDenyList:
    """Parse names, serial numbers and fingerprints in the forms in which tools print them and people paste them.

    `#` begins a comment. Entries are separated by newlines, commas, semicolons or spaces.
    """
    entries: set[str] = set()
    invalid_lines: list[str] = []
    raw_lines = text.splitlines()
    lines = [_normalize_line(line) if line.strip() else "" for line in raw_lines]
    lines.append("")  # so that every line has a next one
    for index, line in enumerate(lines[:-1]):
        next_line = lines[index + 1].strip()
        if line.strip() == SERIAL_TAG:  # openssl prints a long serial number on the next line
            lines[index + 1] = SERIAL_TAG + next_line.removeprefix(NUMBER_TAG)
            continue
        first_half = _HALF_FINGERPRINT.match(line.strip())
        second_half = _HALF_FINGERPRINT.match(next_line)
        if first_half and second_half:
            entries.add(first_half[1] + second_half[1])
            if line.strip().startswith(FINGERPRINT_TAG):  # otherwise the lines could also be two serial numbers
                lines[index + 1] = ""
                continue
        entries_per_token = [set(_interpret_token(token)) for token in _SEPARATORS.split(line) if token]
        entries.update(*entries_per_token)
        if not all(entries_per_token):
            invalid_lines.append(f"line {index + 1}: {raw_lines[index][:MAX_QUOTED_CHARS]!r}")
    return ParsedDenyList(frozenset(entries), tuple(invalid_lines))


def _normalize_line(line: str) -> str:
    """Lower-case a line, strip comments, quotes and invisible characters, and replace labels by tags."""
    line = unicodedata.normalize("NFKC", line)
    line = "".join(_CATEGORY_REPLACEMENTS.get(unicodedata.category(character), character) for character in line)
    line = line.translate(_QUOTES_TO_SPACES).lower()
    line = _COMMENT.sub("", line)
    line = _BULLET.sub("", line)
    for tag, pattern in _LABEL_PATTERNS.items():
        line = pattern.sub(tag, line)
    line = _DECIMAL_AND_HEX_SERIAL.sub(rf"{SERIAL_TAG}\1", line)
    return _GROUPED_HEX.sub(_join_hex_groups, line)


def _join_hex_groups(match: re.Match[str]) -> str:
    """Join groups of hex digits into one number: "4f:2a" becomes "number=4f2a".

    Without a tag or colons they could be hospitals, so "ab cd" becomes "number=abcd name=ab name=cd".
    """
    digits = re.sub("[ :-]", "", match[0])
    is_tagged = match.string[: match.start()].endswith("=")
    if is_tagged:
        return digits
    names = "" if ":" in match[0] else " ".join(f"{NAME_TAG}{group}" for group in match[0].split())
    return f"{NUMBER_TAG}{digits} {names}".strip()


def _interpret_token(token: str) -> Iterator[str]:
    """Yield every entry that a normalized token may stand for, or nothing if it is invalid."""
    tag = next((tag for tag in (NAME_TAG, SERIAL_TAG, FINGERPRINT_TAG, NUMBER_TAG) if token.startswith(tag)), "")
    value = token.removeprefix(tag)
    if tag in ("", NAME_TAG) and HOSPITAL_NAME_PATTERN.fullmatch(value):
        yield value
    hex_match = re.fullmatch(r"(?:0x)?([0-9a-f]+)", value)
    if tag == NAME_TAG or not hex_match:
        return
    digits = hex_match[1]
    if tag != SERIAL_TAG and len(digits) in _FINGERPRINT_LENGTHS:
        yield digits
    if tag == FINGERPRINT_TAG:
        return
    if len(digits) <= max(_FINGERPRINT_LENGTHS):
        yield f"{SERIAL_TAG}{digits.lstrip('0') or '0'}"
    if digits.isdecimal() and _MIN_DECIMAL_SERIAL_DIGITS <= len(digits) <= _MAX_DECIMAL_SERIAL_DIGITS:
        yield f"{SERIAL_TAG}{int(digits):x}"


def unknown_names(entries: Collection[str], hospitals: Collection[str]) -> list[str]:
    """Return the entries that can only be names but match none of these hospitals, such as typos. Sorted."""

    def may_be_number(entry: str) -> bool:
        return "=" in entry or len(entry) in _FINGERPRINT_LENGTHS or f"{SERIAL_TAG}{entry.lstrip('0')}" in entries

    return sorted(entry for entry in entries if entry not in hospitals and not may_be_number(entry))


def describe_invalid_lines(invalid_lines: Sequence[str]) -> str:
    """Return an error message that quotes the first invalid lines."""
    quoted = "; ".join(invalid_lines[:MAX_QUOTED_LINES])
    if len(invalid_lines) > MAX_QUOTED_LINES:
        quoted += f"; and {len(invalid_lines) - MAX_QUOTED_LINES} more"
    return f"the deny list has entries that are not a name, serial number or fingerprint: {quoted}"


# --- Persistent denials in a cluster's store


def sync_deny_list(store: Path, deny_list: ParsedDenyList) -> frozenset[str]:
    """Apply the ConfigMap's current list to the store. Entries that were removed from it stay denied.

    Returns:
        The entries that are denied although they are no longer listed.

    Raises:
        UsageError: The very first list has an invalid line.
    """
    path = store / DENY_LIST_FILE
    folder = store / DENIALS_FOLDER
    previous_entries = parse_deny_list(path.read_text(encoding="utf-8")).entries if is_file(path) else None
    if deny_list.invalid_lines and previous_entries is None and not any(folder.iterdir()):
        raise UsageError(describe_invalid_lines(deny_list.invalid_lines), remedy="correct the list")
    persisted = {denial.name for denial in folder.iterdir()}
    new_entries = (deny_list.entries | (previous_entries or frozenset())) - persisted
    if new_entries:
        for entry in new_entries:
            (folder / entry).touch()
        fsync(folder)
    return _write_deny_file(store, deny_list.entries)


def lift_denial(store: Path, entry: str) -> str:
    """Lift a denial whose entry has been removed from the list, and return a message for the user."""
    denials = {path.name for path in glob(store / DENIALS_FOLDER, "*")} & parse_deny_list(entry).entries
    listed_entries = _read_listed_entries(store)
    if not denials:
        raise UsageError(
            f"{store} has no denial of {entry!r}",
            remedy=(
                f"see {store / DENY_LIST_FILE}; without a cluster, "
                "remove the entry from the file that tls.deny_list names"
            ),
        )
    if denials & listed_entries:
        raise UsageError(
            f"{entry!r} is still on the list",
            remedy="first remove it from the chart value `denied` and from the ConfigMap",
        )
    for denial in denials:
        (store / DENIALS_FOLDER / denial).unlink(missing_ok=True)
    if not is_file(store / DENY_LIST_FILE):
        return f"{entry} is lifted, but ALL callers are denied while there is no list: see the condition Guarded"
    _write_deny_file(store, listed_entries)
    return f"{entry} is not denied any more"


def _read_listed_entries(store: Path) -> frozenset[str]:
    """Return the ConfigMap's entries as of the last sync."""
    try:
        text = (store / DENY_LIST_FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return frozenset()
    return parse_deny_list(text.partition(UNLISTED_HEADER)[0]).entries


def discard_restored_copy(store: Path) -> None:
    """Remove the operator's copy of the list, but keep its denials. The receiver then waits for the current list."""
    path = store / DENY_LIST_FILE
    if is_file(path) and UNLISTED_HEADER.encode() in path.read_bytes():  # a standalone aggregator's list has none
        sync_deny_list(store, ParsedDenyList())
        path.unlink()


def _write_deny_file(store: Path, listed_entries: frozenset[str]) -> frozenset[str]:
    """Write the file `denied` if its content changes. Return the entries that are denied but not listed."""
    unlisted_entries = frozenset(path.name for path in glob(store / DENIALS_FOLDER, "*")) - listed_entries
    text = "\n".join([*sorted(listed_entries), UNLISTED_HEADER, *sorted(unlisted_entries), ""])
    path = store / DENY_LIST_FILE
    if not is_file(path) or path.read_text(encoding="utf-8") != text:
        with atomic_write(path, mode=0o600) as file:
            file.write(text.encode())
    return unlisted_entries
