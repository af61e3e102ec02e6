"""Attacks the guarantee of guests with the best test there is, and compares its AUROC with what was promised.

    python -m bench.guarantee --draws 20000

Of a hospital somebody knows everything but whether one patient is there. He knows the patient, too, whose features are
as far out as can be. The likelihood ratio of the sums with and without the patient is then the best of all tests
(Neyman and Pearson). For the discrete Gaussian its order is that of the product with the patient's own values.
"""

from __future__ import annotations

import argparse
import math

import numpy as np
from numpy.typing import NDArray

from bench.accuracy import area
from datavector.differential_privacy import mu_from_auroc
from datavector.head.private_statistics import COUNT_WEIGHT, FEATURE_WEIGHT, ClippingFrame, compute_noisy_statistics

PROMISED = (0.6, 0.7, 0.8, 0.9)
PATIENTS, CLASSES, DIRECTIONS = 6, 2, 2


def attack(promised: float, draws: int, *, looks: int = 1, noise: float = 1.0) -> tuple[float, float]:
    """The AUROC of the best test on so many hospitals with the patient and as many without, and its standard error.

    Args:
        promised: the AUROC that the guarantee allows, for all looks together.
        noise: below 1, the hospital adds too little.
    """
    distance = mu_from_auroc(promised) / math.sqrt(looks) / noise
    random, frame = np.random.default_rng(0), ClippingFrame(np.zeros(DIRECTIONS), 1.0)
    features, labels = random.normal(size=(PATIENTS, DIRECTIONS)), random.integers(CLASSES, size=PATIENTS)
    features[0], labels[0] = (1e3, 0), 0  # the patient, who is cut to a length of 1
    own = np.zeros((CLASSES, 1 + DIRECTIONS))
    own[0, :2] = COUNT_WEIGHT, FEATURE_WEIGHT

    def evidence(*, there: bool) -> float:
        kept = slice(0 if there else 1, None)
        names, total = [str(number) for number in range(PATIENTS)][kept], 0.0
        for _ in range(looks):
            sums = compute_noisy_statistics(features[kept], labels[kept], names, frame, CLASSES, CLASSES, distance)
            total += float((np.insert(sums.sums, 0, sums.counts, axis=1) * own).sum())
        return total

    found: NDArray[np.float64] = np.array([evidence(there=number < draws) for number in range(2 * draws)])
    reached = area(found, np.arange(2 * draws) < draws)
    return reached, math.sqrt(reached * (1 - reached) / draws)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--draws", type=int, default=20_000)
    draws = parser.parse_args().draws
    print(f"{'promised':>8} {'one look':>16} {'four looks':>16} {'noise halved':>16}")
    for promised in PROMISED:
        found = attack(promised, draws), attack(promised, draws, looks=4), attack(promised, draws, noise=0.5)
        cells = (f"{reached:.4f} ±{1.96 * error:.4f}" for reached, error in found)
        print(f"{promised:>8} " + " ".join(f"{cell:>16}" for cell in cells))


if __name__ == "__main__":
    main()
