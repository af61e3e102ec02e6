"""Noise on patients' scores before they are counted in histograms, whose narrow bins would otherwise single them out.

Within each true class, a score's logit x becomes

    mean + sqrt(1 - share²) (x - mean) + share std e,

where e is Gaussian noise with a sample mean of 0 and a sample variance of 1. This keeps the mean of the class's logits,
and on average their variance, so AUROCs, thresholds and their intervals hardly move. Plain noise would lower every
AUROC. It is not differential privacy.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

NOISE_SHARE = 0.4  # The smallest that keeps an attack on 20 held-out patients below an AUROC of 0.70.
MAX_LOGIT = 16.0  # The outermost bins begin within this range, so more extreme scores would only inflate the noise.


@dataclass(frozen=True)
class ScoreNoise:
    """The noise of one hospital's evaluation results.

    Attributes:
        seed: a secret. With it, a key has the same noise in each evaluation, so none averages it out.
        share: the standard deviation of the noise, as a fraction of that of the class's logits.
        keys: what identifies each sample, as numbers below 2⁶³; by default its position.
    """

    seed: int
    share: float = NOISE_SHARE
    keys: Sequence[int] = ()

    def for_patients(self, samples: NDArray[np.int64], patients: NDArray[np.int64]) -> ScoreNoise:
        """Give each patient the least key of that patient's samples. The two arrays list pairs of indices."""
        keys = np.full(patients.max(initial=-1) + 1, np.iinfo(np.int64).max)
        np.minimum.at(keys, patients, np.array(self.keys)[samples] if self.keys else samples)
        return replace(self, keys=keys.tolist())

    def apply(
        self, probabilities: NDArray[np.float64], groups: NDArray[np.int64], softmax_size: int
    ) -> NDArray[np.float64]:
        """Return noisy scores. Those of a group depend on no other group, and a patient's need not sum to 1.

        Args:
            probabilities: shape (patients, classes).
            groups: a non-negative index for each patient, such as the true class.
            softmax_size: the number of classes that share one softmax.
        """
        with np.errstate(divide="ignore"):
            logits = np.clip(np.log(probabilities) - np.log1p(-probabilities), -MAX_LOGIT, MAX_LOGIT)
        keys = np.array(self.keys or range(len(groups)))
        for group in np.unique(groups).tolist():
            values = logits[groups == group]
            if len(set(keys[groups == group])) > 1:
                mean = values.mean(axis=0)
                noise = self._draw(keys[groups == group], values.shape, softmax_size) * values.std(axis=0)
                logits[groups == group] = mean + np.sqrt(1 - self.share**2) * (values - mean) + self.share * noise
        return np.asarray(1 / (1 + np.exp(-logits)))

    def _draw(self, keys: NDArray[np.int64], shape: tuple[int, ...], softmax_size: int) -> NDArray[np.float64]:
        draws = [np.random.default_rng([self.seed, key]).standard_normal(shape[1]) for key in keys.tolist()]
        noise = np.reshape(draws, (-1, softmax_size))
        # The two scores of a pair mirror each other. With independent noise, the attacker could average them.
        noise = (noise - noise.mean(axis=1, keepdims=True)).reshape(shape)
        return np.asarray((noise - noise.mean(axis=0)) / noise.std(axis=0))
