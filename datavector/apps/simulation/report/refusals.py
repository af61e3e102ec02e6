"""The test images that a simulation's release refuses as out of distribution."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray


class Refusals(NamedTuple):
    """How many of a hospital's test images or cases are refused. The hospital "" has those that name none."""

    hospital: str
    refused: int
    images: int

    @property
    def is_majority(self) -> bool:
        return 2 * self.refused > self.images

    def __str__(self) -> str:
        return f"{self.refused:,} of {self.images:,}"


def count_refusals(hospitals: Sequence[str], is_ood: NDArray[np.bool_]) -> list[Refusals]:
    """Count by hospital, the largest share first. Both arguments have an entry for each test image."""
    refused = Counter(compress(hospitals, is_ood))
    counts = [Refusals(name, refused[name], images) for name, images in Counter(hospitals).items()]
    return sorted(counts, key=lambda entry: (-entry.refused / entry.images, entry.hospital))
