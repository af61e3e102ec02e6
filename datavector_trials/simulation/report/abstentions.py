"""The test images on which a simulation's release abstains, because they are out of distribution."""

from collections import Counter
from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray


class Abstentions(NamedTuple):
    """On how many of a hospital's test images or cases the release abstains. The fields are keys of `results.json`.

    The hospital "" has the images that name none.
    """

    hospital: str
    refused: int
    images: int

    @property
    def is_majority(self) -> bool:
        return 2 * self.refused > self.images

    def __str__(self) -> str:
        return f"{self.refused:,} of {self.images:,}"


def count_abstentions(hospitals: Sequence[str], is_ood: NDArray[np.bool_]) -> list[Abstentions]:
    """Count by hospital, the largest share first. Both arguments have an entry for each test image."""
    abstained = Counter(compress(hospitals, is_ood))
    counts = [Abstentions(name, abstained[name], images) for name, images in Counter(hospitals).items()]
    return sorted(counts, key=lambda entry: (-entry.refused / entry.images, entry.hospital))
