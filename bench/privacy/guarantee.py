"""Audit the differential privacy of guests with the optimal attack, and compare its AUROC with the promised one.

    python -m bench.privacy.guarantee --draws 20000

The attacker knows all of a hospital's data except whether one patient is in it, and knows that patient, whose features
are as extreme as clipping allows. The likelihood ratio of the noisy statistics with and without the patient is then the
most powerful test (Neyman-Pearson). For the discrete Gaussian it is monotonic in their inner product with the patient's
contribution.
"""

from __future__ import annotations

import math

import numpy as np

from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.evaluation.bootstrap import auroc
from datavector.head.differential_privacy import mu_from_auroc
from datavector.head.private_statistics import COUNT_WEIGHT, FEATURE_WEIGHT, ClippingFrame, compute_noisy_statistics

PROMISED_AUROCS = (0.6, 0.7, 0.8, 0.9)
PATIENTS = 6
CLASSES = 2
DIMENSIONS = 2


def attack(promised: float, draws: int, *, looks: int = 1, noise: float = 1.0) -> tuple[float, float]:
    """Return the AUROC of the optimal attack, and its standard error.

    Args:
        promised: the AUROC that the privacy budget allows, for all queries together.
        draws: of the noise with the patient, and as many without.
        looks: the number of DP queries, as in the setting `privacy.dp_max_queries`.
        noise: a factor on the noise. Below 1, the hospital adds too little.
    """
    mu = mu_from_auroc(promised) / math.sqrt(looks) / noise
    random = np.random.default_rng(0)
    frame = ClippingFrame(np.zeros(DIMENSIONS), 1.0)
    patients = [str(number) for number in range(PATIENTS)]
    features = random.normal(size=(PATIENTS, DIMENSIONS)).astype(np.float32)
    labels = random.integers(CLASSES, size=PATIENTS)
    # The first patient is the target, whose features are clipped to a norm of 1.
    features[0] = (1e3, 0)
    labels[0] = 0
    contribution = np.zeros((CLASSES, 1 + DIMENSIONS))
    contribution[0, :2] = (COUNT_WEIGHT, FEATURE_WEIGHT)

    def score(*, has_target: bool) -> float:
        rows = slice(0 if has_target else 1, None)
        total = 0.0
        for _ in range(looks):
            noisy = compute_noisy_statistics(features[rows], labels[rows], patients[rows], frame, CLASSES, CLASSES, mu)
            total += float((np.insert(noisy.sums, 0, noisy.counts, axis=1) * contribution).sum())
        return total

    has_target = np.arange(2 * draws) < draws
    area = float(auroc(np.array([score(has_target=flag) for flag in has_target]), has_target)[0])
    return area, math.sqrt(area * (1 - area) / draws)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--draws", type=int, default=20_000)
    draws = parser.parse_args().draws
    rows = {}
    for promised in PROMISED_AUROCS:
        results = (attack(promised, draws), attack(promised, draws, looks=4), attack(promised, draws, noise=0.5))
        rows[f"Promised {promised}"] = [f"{area:.4f} ±{1.96 * error:.4f}" for area, error in results]
    print_table("AUROC of the optimal attack", ("One query", "Four queries", "Half the noise"), rows)


if __name__ == "__main__":
    main()
