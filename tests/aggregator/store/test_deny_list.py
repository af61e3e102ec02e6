"""Parsing of the deny list in its many notations and encodings, and its persistence in a cluster's store."""

import random
import re
from pathlib import Path

import pytest

from aggregator.store.deny_list import DENY_LIST_FILE, lift_denial, parse_deny_list, read_deny_list, sync_deny_list
from aggregator.store.files import Store
from datavector.errors import UsageError

SERIAL = "4f2a9c1b7703ee5021aa90c4d2b8f6017a55c3e9"
FINGERPRINT = "83e6" * 16


def pairs(number: str, separator: str) -> str:
    return separator.join(re.findall("..", number))


NAMES = [
    "north", "NORTH", "North", '"north"', "'north'", "“north”", "- north", "* north", "[north]", "north;", "north,",
    "hospital/north", "hospital: north", "spiffe://datavector.local/hospital/north", "north # left the trial",
    "URI:spiffe://datavector.local/hospital/north", "north\u200b", "\u00a0north", "\uff4e\uff4f\uff52\uff54\uff48",
]  # fmt: skip
SERIALS = [
    f"serial={SERIAL}", f"serial={SERIAL.upper()}", f"serial=00{SERIAL}", f"serial = {SERIAL}", SERIAL, f"0x{SERIAL}",
    f"serial={pairs(SERIAL, ':').upper()}", pairs(SERIAL, ":"), pairs(SERIAL, " "), f"Serial No.: {pairs(SERIAL, '-')}",
    f"Serial Number:\n            {pairs(SERIAL, ':')}", f"\u200e{pairs(SERIAL, ' ')}", f"serial={int(SERIAL, 16)}",
    str(int(SERIAL, 16)), f"Serial Number: {pairs(SERIAL, ' ')}", f"Serial #: {SERIAL}",
    f"serial={' '.join(re.findall('....', SERIAL))}", " ".join(re.findall("." * 8, SERIAL)),
]  # fmt: skip
FINGERPRINTS = [
    FINGERPRINT, f"sha256:{FINGERPRINT}", f"SHA256 Fingerprint={pairs(FINGERPRINT, ':').upper()}",
    f"sha256 Fingerprint={pairs(FINGERPRINT, ':')}", f"SHA-256: {pairs(FINGERPRINT, ' ')}", pairs(FINGERPRINT, ":"),
    f"Thumbprint: {FINGERPRINT}", f"SHA-256: {pairs(FINGERPRINT[:32], ' ')}\n{pairs(FINGERPRINT[32:], ' ')}",
]  # fmt: skip
ENCODINGS = ["utf-8", "utf-8-sig"]
FORMS = [
    *((form, "north") for form in NAMES),
    *((form, f"serial={SERIAL}") for form in SERIALS),
    *((form, FINGERPRINT) for form in FINGERPRINTS),
]


def test_every_entry_notation_is_parsed_in_any_order_and_encoding(tmp_path):
    rng = random.Random(0)
    for form, entry in FORMS * 8:
        others = rng.sample(FORMS, 3)
        lines = [form, *(other for other, _ in others), "# nobody", "", "south"]
        rng.shuffle(lines)
        text = rng.choice(["\n", "\r\n"]).join(lines)
        (tmp_path / "denied").write_bytes(text.encode(rng.choice(ENCODINGS)))
        parsed = read_deny_list(tmp_path / "denied")
        assert {entry, "south", *(other for _, other in others)} <= parsed.entries, text
        assert not parsed.invalid_lines, text


def test_short_serial_numbers_and_numeric_names_are_parsed_exactly():
    assert parse_deny_list("Serial Number: 4660 (0x1234)").entries == {"serial=1234"}
    assert parse_deny_list("serial=10").entries == {"serial=10"}
    assert parse_deny_list("Serial Number: 10 00").entries == {"serial=1000"}
    assert parse_deny_list("hospital/10, reader=20").entries == {"10", "20"}
    assert parse_deny_list("a1 b2").entries == {"a1", "b2", "serial=a1b2"}


@pytest.mark.parametrize(
    "line",
    [
        "*",
        "hospital/*",
        "spiffe://datavector.local/hospital/*",
        " ".join(["30"] * 90),
        "7" * 5000,
        "nörth",
        "n\u043erth",
        "north.",
        "serial=xyz",
        "sha256 Fingerprint=AB:CD",
        "St. Mary's",
    ],
)
def test_invalid_entry_is_reported_with_line_number(line):
    assert parse_deny_list(f"south\n{line}").invalid_lines[0].startswith("line 2: ")


def test_oversized_deny_list_is_rejected(tmp_path):
    with (tmp_path / "denied").open("wb") as file:
        file.truncate(1 << 30)
    with pytest.raises(ValueError, match="a list has at most 4194304"):
        read_deny_list(tmp_path / "denied")


# --- Persistence in a cluster's store -------------------------------------------------------------------------


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return Store(tmp_path).root


def denied(store: Path) -> frozenset[str]:
    return read_deny_list(store / DENY_LIST_FILE).entries


def test_denial_persists_after_removal_from_list_until_lifted(store):
    assert sync_deny_list(store, parse_deny_list("north\nsouth")) == set()
    assert sync_deny_list(store, parse_deny_list("south")) == {"north"}  # as after a rollback
    assert denied(store) == {"north", "south"}
    with pytest.raises(UsageError, match="'south' is still on the list"):
        lift_denial(store, "south")
    with pytest.raises(UsageError, match="has no denial of 'west'"):
        lift_denial(store, "west")
    lift_denial(store, "NORTH")
    assert denied(store) == {"south"}
    assert sync_deny_list(store, parse_deny_list("south")) == set()


def test_deny_list_written_by_older_version_is_kept(store):
    (store / DENY_LIST_FILE).write_text("north  # left the trial")
    assert sync_deny_list(store, parse_deny_list("")) == {"north"}


def test_invalid_line_fails_first_sync_and_lifts_no_denial_later(store):
    with pytest.raises(UsageError, match="line 1: 'nörth'"):
        sync_deny_list(store, parse_deny_list("nörth"))
    assert not (store / DENY_LIST_FILE).exists()  # so everybody is denied
    sync_deny_list(store, parse_deny_list("north"))
    sync_deny_list(store, parse_deny_list("nörth\nsouth"))
    assert denied(store) == {"north", "south"}


def test_zero_length_deny_list_is_an_error_until_next_sync(store):
    sync_deny_list(store, parse_deny_list("north"))
    (store / DENY_LIST_FILE).write_bytes(b"")
    with pytest.raises(ValueError, match="it is empty"):
        denied(store)
    sync_deny_list(store, parse_deny_list("north"))
    assert denied(store) == {"north"}


def test_lift_denial_does_not_recreate_missing_deny_list(store):
    sync_deny_list(store, parse_deny_list("north"))
    sync_deny_list(store, parse_deny_list(""))
    (store / DENY_LIST_FILE).unlink()
    lift_denial(store, "north")
    assert not (store / DENY_LIST_FILE).exists()
