"""The AUROC by its definition, to check the fast one."""

import numpy as np


def auroc_by_pairs(scores, is_positive):
    differences = scores[is_positive][:, None] - scores[~is_positive][None]
    return np.mean((differences > 0) + 0.5 * (differences == 0))
