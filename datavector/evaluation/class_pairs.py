"""The pairs of classes that no hospital has together, and that the AUROC within hospitals therefore never ranks."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike

from datavector.utils.console import format_list

MAX_LISTED_PAIRS = 10

ClassPair = tuple[str, str]


def find_unranked_pairs(classes: Sequence[str], patients: ArrayLike) -> list[ClassPair]:
    """Return the pairs of a single-label model's classes that both have patients, but never at one hospital.

    Args:
        patients: shape (hospitals, classes).
    """
    is_present = np.reshape(patients, (-1, len(classes))) > 0
    occurs = is_present.any(axis=0)
    is_unranked = np.outer(occurs, occurs) & ~(is_present.T @ is_present)
    return [(classes[first], classes[second]) for first, second in np.argwhere(np.triu(is_unranked)).tolist()]


def describe_unranked_pairs(pairs: Sequence[ClassPair]) -> str:
    """Return the end of a sentence whose subject is the AUROC within hospitals."""
    names = format_list([f"{first} against {second}" for first, second in pairs], MAX_LISTED_PAIRS)
    return f"does not test {names}, as no hospital has results for both"
