"""Model Stock: the mean, shrunk towards the base model where the vectors disagree (arXiv 2403.19522, section 4)."""

from collections.abc import Mapping

import numpy as np

from datavector.merge.registry import NO_EXPOSURE, Scale, method
from datavector.merge.vector_set import Block, DoubleArray, VectorSet, cosine_matrix, sum_rows


def interpolation_ratios(vectors: VectorSet) -> Mapping[str, float]:
    """Compute the paper's ratio t = N cos / (1 + (N - 1) cos) for each tensor, by name.

    N is the number of vectors, and cos their mean pairwise cosine similarity. If that is negative, t is 0.
    """
    return {tensor.name: _interpolation_ratio(vectors.gram_of([tensor])) for tensor in vectors.tensors}


def _interpolation_ratio(gram: DoubleArray) -> float:
    num_vectors = len(gram)
    if num_vectors == 1:
        return 1.0
    pairwise_cosines = cosine_matrix(gram)[np.triu_indices(num_vectors, 1)]
    cosine = max(0.0, float(pairwise_cosines.mean()))
    return num_vectors * cosine / (1 + (num_vectors - 1) * cosine)


@method("model-stock", prepare=interpolation_ratios, exposure=NO_EXPOSURE)
def model_stock(block: Block, ratios: Mapping[str, float], *, scale: Scale = 1.0) -> DoubleArray:
    return scale * ratios[block.tensor] / len(block.rows) * sum_rows(block.rows)
