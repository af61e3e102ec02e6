"""The one rule for who is one patient: in consent, erasure, splits and class sizes.

An ID has *keys*, and two IDs are one patient if they share a key. So `7`, `007` and `7.0` are one, as are `P-007` and
`p7`, or `12_L`, `12_R` and `12`. A placeholder such as `unknown` is no ID.

Tests: tests/datavector/data/test_patient_identity.py.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from sys import intern
from unicodedata import normalize

from datavector.utils.names import fold_case, normalize_patient_id, without_zero_decimals

PLACEHOLDER_PATIENT_ID = re.compile(  # what anonymisers and clerks write in place of an ID
    r"(?:anonym[a-z]*|anon|(?:anonym[a-z]* )?patient|patient ?id|de-?identified|unknown|unnamed|no ?name|none|null|nil|"
    r"n/?a|removed|redacted|deleted|hidden|masked|blank|test|dummy|default|[0x*_.?-]{2,})",
    re.IGNORECASE,
)
NUMBER = re.compile(r"-?\d+(?:\.\d+)?")
MAX_EXPORTS = 5  # an image that more patients share is a blank or a placeholder, and nobody's copy
NUMBER_OR_WORD = re.compile(r"\d+|[^\W\d_]+")
# After a digit or a separator, so that `Paul` keeps its `l`.
FINAL_SIDE = re.compile(r"(?:(?<=\d)|(?<=[^\W_])[\W_]+)(?:l|r|left|right|lt|rt|li|re|links|rechts|od|os)\W*$")


def hash_identifier(text: str) -> str:
    """Return the truncated, unsalted SHA-256 of an identifier; "" for an empty one.

    This keeps the identifier out of messages, but does not anonymize it: short IDs can be found by trying all values.
    """
    content = text.strip().encode(errors="surrogateescape")  # a folder's name need not be UTF-8
    return intern(hashlib.sha256(content).hexdigest()[:16]) if content else ""


def id_in_table(cell: str) -> str:
    """Return a cell's patient ID, or "" for a placeholder. A table may count its patients from `000`."""
    return "" if PLACEHOLDER_PATIENT_ID.fullmatch(cell) and not NUMBER.fullmatch(cell) else cell


def id_keys(patient_id: str, *, joins: bool = True) -> frozenset[str]:
    """Return an ID's keys, which are hashes. An empty ID has none.

    One key ignores separators, and another each number's leading zeros. A single key that ignored both would take
    `1-011` for `11-01`. An ID that ends in a side also has the keys of the rest.

    Args:
        joins: `data.join_similar_ids`. If False, the only key is that of the ID as it is written.
    """
    if not patient_id:
        return frozenset()
    text = normalize("NFKC", patient_id)
    if not joins:
        return frozenset({hash_identifier(text)})
    spellings = set[str]()
    for variant in {fold_case(text), FINAL_SIDE.sub("", fold_case(text))}:
        unpadded = " ".join(part.lstrip("0") or "0" for part in NUMBER_OR_WORD.findall(variant))
        spellings |= {normalize_patient_id(variant), unpadded}
    return frozenset(hash_identifier(spelling or "0") for spelling in spellings)


def indexed_forms(patient_id: str) -> set[str]:
    """Return what the index makes of a typed ID, if it is in a manifest, a folder's name or a DICOM header."""
    return {patient_id, normalize("NFKC", without_zero_decimals(patient_id)), hash_identifier(patient_id)}


def connect(links: Iterable[Collection[str]]) -> dict[str, str]:
    """Map each linked ID to the lowest one that a chain of links reaches. An ID that is linked to no other is omitted.

    Args:
        links: each holds IDs of one patient.
    """
    partners = defaultdict[str, set[str]](set)
    for ids in links:
        first = min(ids, default="")
        for patient_id in ids if len(ids) > 1 else ():
            partners[first].add(patient_id)
            partners[patient_id].add(first)
    lowest_ids = dict[str, str]()
    for lowest in sorted(partners):
        pending = [lowest]
        while pending:
            patient_id = pending.pop()
            if patient_id not in lowest_ids:
                lowest_ids[patient_id] = lowest
                pending += partners[patient_id]
    return lowest_ids
