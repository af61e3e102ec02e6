"""Normalisation of file names, labels and patient IDs, and their redaction in messages.

File names often contain patient names, so messages show a short hash instead. Labels may contain them too, if a
hospital has one folder per patient.
"""

import hashlib
import os
import re
from collections.abc import Iterable
from difflib import SequenceMatcher
from functools import lru_cache
from pathlib import Path
from unicodedata import normalize

MISSING_VALUES = (  # spellings of an empty cell, and error values of English and German spreadsheets
    "nan", "na", "n/a", "<na>", "null", "none", "-", "?",
    "#n/a", "#nv", "#ref!", "#name?", "#value!", "#div/0!", "#num!", "#null!", "#bezug!", "#wert!", "#zahl!",
)  # fmt: skip

_MASK_SUFFIXES = "mask|seg|segmentation|gt"  # suffixes that mark a segmentation mask
# Matches the stem of a mask, such as scan7_mask_2. Group 1 is the stem of the image that it belongs to: scan7.
MASK_FILE_PATTERN = re.compile(rf"(.+?)[ _-]?(?:{_MASK_SUFFIXES})(?:_?\d+)?", re.IGNORECASE)
MASK_VOLUME_PATTERN = re.compile(  # matches a stem that is, or ends in, a word for a mask
    rf"(?:.*[ _.-])?(?:{_MASK_SUFFIXES}|masks|msk|dseg|labels?|labelmap|rois?|annotations?)(?:[ _-]?\d+)?",
    re.IGNORECASE,
)

SIMILARITY_THRESHOLD = 0.7  # difflib ratio above which two names count as spellings of one word

# Process-wide switches; see `show_file_paths` and `redact_labels`.
_paths_are_shown = False
_labels_are_redacted = False


def fold_case(name: str) -> str:
    """Fold case and normalise Unicode, so that composed and decomposed accents compare equal."""
    return name.lower() if name.isascii() else normalize("NFC", normalize("NFC", name).casefold())


def normalize_name(name: str) -> str:
    """Fold case and Unicode, and collapse each run of spaces, underscores and hyphens into one space."""
    return re.sub(r"[\s_-]+", " ", fold_case(name)).strip()


@lru_cache(maxsize=1 << 12)
def normalize_label(label: str) -> str:
    """Return what all spellings of a label have in common. Every comparison of labels uses this.

    Letter case, spaces, underscores, hyphens within words, and a number's format are ignored: `1,0` and `01` are `1`.
    Other punctuation counts, as in `HER2-`, and `1.10` may be another code than `1.1`.
    """
    text = re.sub(r"[\s_]+(?:-+[\s_]+(?=\w))?|(?<=\w)-(?=\w)", " ", fold_case(normalize("NFKC", label))).strip()
    number = re.fullmatch(r"(-?)([0-9]{1,30})(?:[.,]([0-9]+))?", text)
    if not number:
        return text
    sign, whole, decimals = number.groups("")
    return f"{sign}{int(whole)}.{decimals}" if decimals.strip("0") else f"{sign}{int(whole)}"


def without_zero_decimals(cell: str) -> str:
    """Undo what pandas and spreadsheets do to a whole number: `7.0` and `7,00` become `7`. `7.000` may be 7000."""
    number = cell.endswith("0") and re.fullmatch(r"(-?[0-9]+)[.,]00?", cell)
    return number[1] if number else cell


def normalize_patient_id(patient_id: str) -> str:
    """Normalise a patient ID or name: " 001,234.0" becomes "1234".

    Letter case, spaces, thousands separators, leading zeros, a final ".0" and punctuation other than dots are dropped.
    """
    text = re.sub(r"(?<=\d)[., '](?=\d{3}(\D|$))", "", fold_case(patient_id))  # thousands separators
    text = re.sub(r"[^\w.]|_", "", text)
    return re.sub(r"\.0+$", "", text).lstrip("0")


def show_file_paths() -> None:
    """Make `display_name` return real paths from now on, for hospital staff who asked for them."""
    global _paths_are_shown
    _paths_are_shown = True


def are_file_paths_shown() -> bool:
    return _paths_are_shown


def redact_labels() -> None:
    """Make `may_show_label` hide possible patient names from now on, because messages go to a log."""
    global _labels_are_redacted
    _labels_are_redacted = True


def are_labels_redacted() -> bool:
    return _labels_are_redacted


def may_show_label(label: str, classes: Iterable[str]) -> bool:
    """Return whether a message may contain `label`, which could be the name of a patient's folder.

    After `redact_labels`, only labels that resemble a class or are a single lower-case word are shown.
    """
    if not _labels_are_redacted:
        return True
    is_lower_case_word = label.isalpha() and label.islower()
    return is_lower_case_word or any(resembles(label, name) for name in classes)


def resembles(label: str, name: str) -> bool:
    """Return whether `label` is a variant of a class name: respelt, abbreviated or extended.

    For example, "naevus" resembles "nevus", and both "MEL" and "melanoma in situ" resemble "melanoma".
    """
    label = normalize_name(label)
    name = normalize_name(name)
    remaining_letters = iter(name)  # `in` consumes the iterator, which makes this a subsequence test
    is_abbreviation = label[:1] == name[:1] and all(letter in remaining_letters for letter in label)
    if is_abbreviation or name in label:
        return True
    matcher = SequenceMatcher(None, label, name)
    # `real_quick_ratio` compares only lengths, which cheaply rules out a long free-text label.
    return matcher.real_quick_ratio() > SIMILARITY_THRESHOLD and matcher.ratio() > SIMILARITY_THRESHOLD


def display_name(path: Path) -> str:
    """Name a file in a message: by its short ID, or by its path after `show_file_paths`."""
    return str(path) if _paths_are_shown else short_id(path)


def short_id(path: Path) -> str:
    """Return a short, unsalted hash of the absolute path, such as "image 3f2a9c1b"."""
    return f"image {hashlib.sha256(os.fsencode(path.absolute())).hexdigest()[:8]}"


def spell_as(label: str, labels: Iterable[str]) -> str:
    """Return the one of `labels` that a typed label stands for, or else the typed label."""
    return next((known for known in labels if label and normalize_label(known) == normalize_label(label)), label)
