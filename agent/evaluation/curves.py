"""A class's ROC curve and calibration plot, from a hospital's exact scores. `curves.html` draws them."""

from typing import NamedTuple

import numpy as np

from datavector.evaluation.roc import MIN_PATIENTS, Estimate, wilson_estimate
from datavector.evaluation.samples import Array, Mask

MAX_GROUPS = 10  # of a calibration plot


class Curves(NamedTuple):
    """The plots of one class or finding.

    Attributes:
        roc: the false positive rate and the sensitivity at each threshold, from (0, 0) to (1, 1).
        calibration: for groups of patients with similar scores, their mean score, and the share that has the class.
    """

    roc: list[tuple[float, float]]
    calibration: list[tuple[float, Estimate]]

    @classmethod
    def compute(cls, is_positive: Mask, scores: Array) -> Curves:
        """Compute both for patients of whom some have the class, and some do not."""
        values, ranks = np.unique(scores, return_inverse=True)
        false_positives, true_positives = (
            np.cumulative_sum(np.bincount(ranks[side], minlength=len(values))[::-1], include_initial=True) / side.sum()
            for side in (~is_positive, is_positive)
        )
        # The groups are about equally large, but equal scores stay in one.
        group_count = min(max(len(scores) // MIN_PATIENTS, 1), MAX_GROUPS)
        group_of_patient = np.sort(scores).searchsorted(scores) * group_count // len(scores)
        groups = [group_of_patient == group for group in np.unique(group_of_patient)]
        shares = [wilson_estimate(int(is_positive[group].sum()), int(group.sum())) for group in groups]
        return cls(
            [*zip(false_positives.tolist(), true_positives.tolist(), strict=True)],
            [(scores[group].mean(), share) for group, share in zip(groups, shares, strict=True)],
        )
