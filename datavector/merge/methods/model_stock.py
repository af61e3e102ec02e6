"""Model Stock: the mean, drawn towards the base the more, the less the vectors agree (arXiv 2403.19522, section 4)."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from datavector.merge.registry import Scale, method
from datavector.merge.vector_set import Block, Cohort, DoubleArray, cosines, sum_rows


def ratios_of(cohort: Cohort) -> Mapping[str, float]:
    """The share of the mean that is taken of each tensor: N cos / (1 + (N - 1) cos).

    N is the number of vectors, and cos the mean cosine between two of them. If it is negative, the share is 0.
    """
    return {name: _ratio(gram) for name, gram in cohort.grams.items()}


def _ratio(gram: DoubleArray) -> float:
    hospitals = len(gram)
    if hospitals == 1:
        return 1.0
    cosine = max(0.0, float(cosines(gram)[np.triu_indices(hospitals, 1)].mean()))
    return hospitals * cosine / (1 + (hospitals - 1) * cosine)


@method("model-stock", prepare=ratios_of)
def model_stock(block: Block, ratios: Mapping[str, float], *, scale: Scale = 1.0) -> DoubleArray:
    return scale * ratios[block.tensor] / len(block.rows) * sum_rows(block.rows)
