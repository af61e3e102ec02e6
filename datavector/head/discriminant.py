"""The mean of a ridge classifier and linear discriminant analysis (LDA), from the same feature statistics.

Regression on one-hot targets masks a class that lies between two others, such as a middle grade (Hastie et al., The
Elements of Statistical Learning, section 4.2). LDA does not, but suffers more where the classes' covariances differ.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from datavector.head.linear import LinearHead
from datavector.head.ridge import TINY, FeatureStatistics, class_means, logit_variance, within_covariance

SHRINKAGE = 0.1  # the weight of the covariance's isotropic part


def average_with_discriminant(ridge: LinearHead, statistics: FeatureStatistics) -> LinearHead:
    """Average a single-label head with LDA for equally frequent classes. Classes without samples keep their rows.

    LDA's logits are first scaled to the variance of the ridge head's: for well separated classes, they have no bound.
    """
    observed = statistics.counts > 0
    means = class_means(statistics)[observed]
    centroid = means.mean(axis=0)
    centred_means = means - centroid
    within = within_covariance(statistics)
    isotropic = np.trace(within) / len(within) * np.eye(len(within))
    weight = centred_means @ np.linalg.pinv((1 - SHRINKAGE) * within + SHRINKAGE * isotropic, hermitian=True)
    centroid_logits = -0.5 * (weight * centred_means).sum(axis=1)
    bias = centroid_logits - centroid_logits.mean() - weight @ centroid

    covariance = within + centred_means.T @ centred_means / len(means)
    ridge_variance = logit_variance(ridge.weight[observed].astype(np.float64), covariance)
    variance = logit_variance(weight, covariance)
    if not (np.trace(within) > 0 and min(ridge_variance, variance) > TINY):
        return ridge
    scale = np.sqrt(ridge_variance / variance)
    head = replace(ridge, weight=ridge.weight.copy(), bias=ridge.bias.copy())
    head.weight[observed] = (ridge.weight[observed] + scale * weight) / 2
    head.bias[observed] = (ridge.bias[observed] + scale * bias) / 2
    return head
