"""Multiple-instance pooling of the logits of a case's images.

The model scores each image. A case's logit is the log-mean-exp of its images' logits z_1..z_n,

    pooled = log(mean(exp(r * z_i))) / r,    with r = SHARPNESS.

This is a smooth maximum, so the few slices that show a finding dominate. Multi-label models pool the log-odds of each
finding: the logit of its positive class minus that of its negative class.

The images of all cases are stored consecutively, and a `CaseSizes` gives the number of images in each case.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

FloatArray = NDArray[np.float32]

SHARPNESS = 4.0  # Near 0, pooling is the mean over the images; towards infinity, their maximum.

CaseSizes = Sequence[int]
"""The number of images in each case, at least 1. Empty if every image has its own label."""

DecisionRule = Callable[[FloatArray], tuple[Sequence[int], object]]
"""Maps a case's logits to the predicted class indices and to any other decisions, such as the thresholds reached."""


def pool_logits(logits: FloatArray, case_sizes: CaseSizes, *, is_multilabel: bool) -> FloatArray:
    """Pool image logits `(num_images, num_classes)` into case logits `(num_cases, num_classes)`.

    If `case_sizes` is empty, return the image logits unchanged.
    """
    if not len(case_sizes):
        return logits
    cases = _split_cases(_poolable_logits(logits, is_multilabel=is_multilabel), case_sizes)
    return np.stack([_log_mean_exp(case) for case in cases]).astype(logits.dtype)


def mean_of_cases(features: FloatArray, case_sizes: CaseSizes) -> FloatArray:
    """Average the images' features `(num_images, num_features)` over each case."""
    return np.stack([case.mean(axis=0) for case in _split_cases(features, case_sizes)])


def pooling_weights(logits: FloatArray, case_sizes: CaseSizes, *, is_multilabel: bool) -> FloatArray:
    """Compute each image's weight in its case's logits: softmax(r * z) over the images of the case.

    Returns:
        `(num_images, num_classes)`. Within a case, the weights of each class sum to 1.
    """
    weights = []
    for case in _split_cases(_poolable_logits(logits, is_multilabel=is_multilabel), case_sizes):
        exponentials = _stable_exp(case)
        weights.append(exponentials / exponentials.sum(axis=0))
    return np.concatenate(weights).astype(logits.dtype)


def pool_without_images(case_logits: FloatArray, weights: FloatArray, is_excluded: NDArray[np.bool_]) -> FloatArray:
    """Compute the logits that a case would have without some of its images.

    Args:
        case_logits: Pooled over all images, `(num_classes,)`.
        weights: Pooling weights of the case's images, `(num_images, num_classes)`.
        is_excluded: `(num_images,)`. At least one image must remain.
    """
    is_included = ~is_excluded
    # The mean of exp(r * z) over the remaining images, divided by its mean over all images.
    ratio = weights[is_included].sum(axis=0, dtype=np.float64) / is_included.mean()
    correction = np.log(np.maximum(ratio, np.finfo(np.float64).tiny)) / SHARPNESS
    return np.asarray(case_logits + correction).astype(case_logits.dtype)


def is_case_ood(
    is_image_ood: NDArray[np.bool_], case_logits: FloatArray, weights: FloatArray, decide: DecisionRule
) -> bool:
    """Return whether a case's prediction must not be used because of out-of-distribution (OOD) images.

    That holds if at least half of the images are OOD, if an OOD image has the highest pooling weight for a predicted
    class, or if the decision would change without the OOD images.

    Args:
        is_image_ood: `(num_images,)`.
        case_logits: Pooled over all images, `(num_classes,)`.
        weights: Pooling weights of the case's images, `(num_images, num_classes)`.
        decide: Computes the decision from case logits. It is called with and without the OOD images.
    """
    if not is_image_ood.any():
        return False
    if 2 * is_image_ood.sum() >= len(is_image_ood):
        return True
    decision = decide(case_logits)
    predicted_classes, _ = decision
    if any(is_image_ood[weights[:, class_index].argmax()] for class_index in predicted_classes):
        return True
    return decide(pool_without_images(case_logits, weights, is_image_ood)) != decision


def flag_ood_cases(
    is_image_ood: NDArray[np.bool_], logits: FloatArray, case_sizes: CaseSizes, *, is_multilabel: bool
) -> NDArray[np.bool_]:
    """Apply `is_case_ood` to every case. The decision is the predicted labels; per-class thresholds are ignored.

    Args:
        is_image_ood: Whether each image is out of distribution, `(num_images,)`.
        logits: `(num_images, num_classes)`.

    Returns:
        `(num_cases,)`, or `is_image_ood` itself if `case_sizes` is empty.
    """
    if not len(case_sizes):
        return is_image_ood
    if is_multilabel:
        logits = logits[:, 1::2] - logits[:, ::2]  # One column of log-odds per finding.

    def predict_labels(case_logits: FloatArray) -> tuple[Sequence[int], object]:
        if is_multilabel:
            return np.flatnonzero(case_logits > 0).tolist(), None
        return [int(case_logits.argmax())], None

    flags = []
    cases = zip(_split_cases(is_image_ood, case_sizes), _split_cases(logits, case_sizes), strict=True)
    for image_flags, image_logits in cases:
        single_case = (len(image_logits),)
        case_logits = pool_logits(image_logits, single_case, is_multilabel=False)[0]
        weights = pooling_weights(image_logits, single_case, is_multilabel=False)
        flags.append(is_case_ood(image_flags, case_logits, weights, predict_labels))
    return np.array(flags)


def find_decisive_images(logits: FloatArray, case_sizes: CaseSizes, *, is_multilabel: bool) -> NDArray[np.int64]:
    """Find the image with the highest pooling weight for each case and class.

    Returns:
        Row indices into `logits`, `(num_cases, num_classes)`.
    """
    scores = _poolable_logits(logits, is_multilabel=is_multilabel)
    if is_multilabel:  # The most suspicious image also decides that a finding is absent.
        scores = np.repeat(scores[:, 1::2], 2, axis=1)
    indices_in_case = np.stack([case.argmax(axis=0) for case in _split_cases(scores, case_sizes)])
    case_starts = np.cumsum(case_sizes) - np.asarray(case_sizes)
    return np.asarray(indices_in_case + case_starts[:, None])


def _split_cases(rows: NDArray[Any], case_sizes: CaseSizes) -> list[NDArray[Any]]:
    return np.split(rows, np.cumsum(case_sizes)[:-1])


def _poolable_logits(logits: FloatArray, *, is_multilabel: bool) -> NDArray[np.float64]:
    """Convert to float64, and turn each multi-label pair into (0, log-odds), which is comparable between images."""
    values = logits.astype(np.float64)
    if is_multilabel:
        return values - np.repeat(values[:, ::2], 2, axis=1)
    return values


def _log_mean_exp(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.asarray(logits.max(axis=0) + np.log(_stable_exp(logits).mean(axis=0)) / SHARPNESS)


def _stable_exp(logits: NDArray[np.float64]) -> NDArray[np.float64]:
    """Compute exp(r * (z - max z)), which cannot overflow."""
    return np.asarray(np.exp(SHARPNESS * (logits - logits.max(axis=0))))
