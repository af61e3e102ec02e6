"""Iso-C: sum the vectors, then flatten the singular value spectrum of each weight matrix (arXiv 2502.04959, section 4).

The paper sets all singular values to their mean. Here they are set to their root mean square, which preserves the
Frobenius norm of the sum and suits data vectors better. Other tensors (biases, normalization parameters, depthwise
kernels) are only summed.
"""

import numpy as np

from datavector.merge.registry import NO_EXPOSURE, Scale, method
from datavector.merge.vector_set import DoubleArray, WholeTensor

MIN_RELATIVE_EIGENVALUE = 1e-12  # Eigenvalues below this fraction of the largest are rounding errors.


@method("iso-c", whole=True, exposure=NO_EXPOSURE, tolerates_noise=False)
def iso_c(tensor: WholeTensor, *, scale: Scale = 1.0) -> DoubleArray:
    total = tensor.sum()
    is_matrix = total.ndim >= 2 and min(total.shape[:2]) >= 2  # (outputs, inputs): a depthwise kernel has one input.
    if is_matrix:
        total = equalize_singular_values(total.reshape(len(total), -1)).reshape(total.shape)
    return scale * total


def equalize_singular_values(matrix: DoubleArray) -> DoubleArray:
    """Map M = U S Vᵀ to rms(S) U Vᵀ, over the non-zero singular values.

    The polar factor U Vᵀ is computed as (M Mᵀ)^(-1/2) M, with M transposed if that makes M Mᵀ smaller.
    """
    if matrix.shape[0] > matrix.shape[1]:
        return equalize_singular_values(matrix.T).T
    max_magnitude = max(matrix.max(initial=0.0), -matrix.min(initial=0.0))
    if max_magnitude == 0:
        return matrix
    normalized = matrix / max_magnitude  # So that squaring neither overflows nor underflows.
    eigenvalues, eigenvectors = np.linalg.eigh(normalized @ normalized.T)  # Ascending squared singular values.
    is_nonzero = eigenvalues > MIN_RELATIVE_EIGENVALUE * eigenvalues[-1]
    eigenvalues = eigenvalues[is_nonzero]
    eigenvectors = eigenvectors[:, is_nonzero]
    result: DoubleArray = (eigenvectors / np.sqrt(eigenvalues)) @ eigenvectors.T @ normalized
    result *= np.sqrt(eigenvalues.sum() / len(eigenvalues)) * max_magnitude
    return result
