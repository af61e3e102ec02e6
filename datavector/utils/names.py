"""Names of a hospital's files: how they are compared, and their ids for logs and messages.

Messages have ids because file names often hold patients' names. So may labels, where each patient has a folder.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable
from difflib import SequenceMatcher
from pathlib import Path
from unicodedata import normalize

NO_VALUE = (  # words that stand for an empty cell, and a spreadsheet's errors
    "nan", "na", "n/a", "<na>", "null", "none", "-", "?",
    "#n/a", "#nv", "#ref!", "#name?", "#value!", "#div/0!", "#num!", "#null!", "#bezug!", "#wert!", "#zahl!",
)  # fmt: skip

_MASKS = "mask|seg|segmentation|gt"  # words that call a file the mask of another one
MASK = re.compile(rf"(.+?)[ _-]?(?:{_MASKS})(?:_?\d+)?", re.IGNORECASE)  # of the picture with the rest of the name
MASK_VOLUME = re.compile(  # in a name without its extension: the whole name, or its last word
    rf"(?:.*[ _.-])?(?:{_MASKS}|masks|msk|dseg|labels?|labelmap|rois?|annotations?)(?:[ _-]?\d+)?", re.IGNORECASE
)

SIMILAR = 0.7  # share of letters that two spellings have in common
_told, _logged = False, False


def plain(name: str) -> str:
    """A name without capitals and without the several ways to write an accent."""
    return name.lower() if name.isascii() else normalize("NFC", normalize("NFC", name).casefold())


def alike(name: str, blanks: str = r"\s_-") -> str:
    """A name in the form that all ways to write it share: as `plain`, and with one blank for any blanks.

    Args:
        blanks: the characters that count as such. In a label, a hyphen may have a meaning: `HER2-`.
    """
    return re.sub(f"[{blanks}]+", " ", plain(name)).strip()


def key(number: str) -> str:
    """What different ways to write a patient's number or name share: capitals, blanks, points, zeros at the begin."""
    text = re.sub(r"[^\w.]|_", "", re.sub(r"(?<=\d)[., '](?=\d{3}(\D|$))", "", plain(number)))
    return re.sub(r"\.0+$", "", text).lstrip("0")


def tell_names() -> None:
    """Makes `called` return paths from now on, for people at the hospital who asked for them."""
    global _told
    _told = True


def log_no_names() -> None:
    """Makes `may_tell` keep back from now on what may be a patient's name, as messages reach a log."""
    global _logged
    _logged = True


def may_tell(label: str, classes: Iterable[str]) -> bool:
    """False if a message reaches a log, and this label may be a patient's folder.

    Labels that resemble a class are none, and hardly ever words in small letters.
    """
    return not _logged or (label.isalpha() and label.islower()) or any(resembles(label, name) for name in classes)


def resembles(label: str, name: str) -> bool:
    """True for other spellings of a class (naevus), abbreviations (MEL) and longer names (melanoma in situ)."""
    label, name = alike(label), alike(name)
    rest = iter(name)
    short = label[:1] == name[:1] and all(letter in rest for letter in label)
    letters = SequenceMatcher(None, label, name)
    # The lengths alone rule out most names, in no time: a label may be a whole report.
    return short or name in label or (letters.real_quick_ratio() > SIMILAR and letters.ratio() > SIMILAR)


def called(path: Path) -> str:
    """A short id of a path, such as "image 3f2a9c1b", or the path after `tell_names`."""
    return str(path) if _told else short_id(path)


def short_id(path: Path) -> str:
    """A short id of a path, such as "image 3f2a9c1b"; the same in every run."""
    return f"image {hashlib.sha256(os.fsencode(path.absolute())).hexdigest()[:8]}"
