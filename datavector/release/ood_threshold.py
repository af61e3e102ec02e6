"""How hospitals set the threshold of a release's out-of-distribution detector.

Only hospitals know how far their images lie from the reference set. So each contributor reports its *need*, the
threshold at which it loses 3% of its images, and the highest need becomes the threshold when the update ends. Until
then, the detector has a *provisional* threshold, which is guessed from the reference set. All thresholds here are
multiples of that one.

Tests: tests/datavector/release/test_ood_threshold.py. bench/README.md has the error rates.
"""

import math
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.schema import HospitalMetrics, ReleaseInfo

PROVISIONAL = 1.0
ACCEPTED_SHARE = 0.97
MIN_PATIENTS = 20
STEP = 0.02  # a need is rounded up to a multiple of this
NOISE = 0.02  # the standard deviation of the logarithm of the factor on a patient's scores
# Two guards against images of the wrong kind. A few of them raise a hospital's highest scores, but hardly its median,
# so a need exceeds the provisional threshold only up to this multiple of the median. With 1.3, a hospital lost 6%.
MAX_NEED_PER_MEDIAN = 1.4
# Many of them raise the median. A hospital whose median image is refused at the provisional threshold sets nothing.
MAX_MEDIAN = PROVISIONAL
POSSIBLE_CAUSES = "it may list images of another kind, or have a device that the reference set lacks"
BEYOND_LIMITS = f"has images too far from the reference set, and sets no threshold for the detector: {POSSIBLE_CAUSES}"

Limits = tuple[float, float]
"""The lowest and the highest threshold that hospitals may set."""


def find_need(scores: FloatArray, patients: NDArray[np.int64], limits: Limits, noise: ScoreNoise) -> float | None:
    """Return a hospital's need; None if it has too few patients. Any need above the limits is reported alike.

    Args:
        scores: of its held-out images, at the provisional threshold; shape (images,).
        patients: a number for each image, counted from 0. All patients weigh the same.
        noise: with a key for each image.
    """
    images = np.bincount(patients)
    if len(images) < MIN_PATIENTS or not np.isfinite(scores).all():
        return None
    keys = noise.for_patients(np.arange(len(scores)), patients).keys
    # The last number makes the noise independent of that on the classes' scores.
    factors = np.array([np.random.default_rng([noise.seed, key, 1]).lognormal(sigma=NOISE) for key in keys])
    share = min(ACCEPTED_SHARE * (1 + 1 / len(images)), 1)  # so that it holds for new patients, as in conformal sets
    median, need = np.quantile(
        scores * factors[patients], [0.5, share], weights=1 / images[patients], method="inverted_cdf"
    ).tolist()
    need = min(need, max(PROVISIONAL, MAX_NEED_PER_MEDIAN * median))
    lowest, highest = limits
    if median >= MAX_MEDIAN or need > highest:
        return round(highest + STEP, 2)
    return round(min(max(STEP * math.ceil(need / STEP), lowest), highest), 2)


def is_beyond(need: float | None, limits: Limits) -> bool:
    """Whether a hospital needs a higher threshold than it may set."""
    return need is not None and need > limits[1]


def threshold_for(need: float | None, limits: Limits) -> float:
    """Return the threshold that a hospital sets, or else the provisional one."""
    return PROVISIONAL if need is None or is_beyond(need, limits) else max(need, limits[0])


def choose_threshold(needs: Iterable[float | None], limits: Limits) -> float:
    """Return a release's threshold, from the need of each contributor; None for one that has reported none."""
    return max((threshold_for(need, limits) for need in needs), default=PROVISIONAL)


def fix_threshold(description: ReleaseInfo, contributors: Iterable[str]) -> None:
    """Enter the threshold into the description of a release whose update ends, unless it stays the provisional one."""
    if limits := description.get("oodLimits"):
        hospitals = description["evaluation"]["hospitals"]
        threshold = choose_threshold((_plausible_need(hospitals.get(name)) for name in contributors), limits)
        if threshold != PROVISIONAL:
            description["evaluation"]["oodThreshold"] = threshold


def _plausible_need(results: HospitalMetrics | None) -> float | None:
    """Return a hospital's need, unless its results are left out of all thresholds."""
    if results is None or (results.get("contradicted") and not results.get("leftOutByFinding")):
        return None
    return results.get("oodNeed")


def threshold_of(description: ReleaseInfo) -> float:
    return (description["evaluation"] or {}).get("oodThreshold", PROVISIONAL)  # null in the oldest releases


def describe_unmet_needs(description: ReleaseInfo) -> list[str]:
    """Return a clause for each hospital that needs a higher threshold than it may set."""
    limits = description.get("oodLimits")
    if not limits:
        return []
    hospitals = description["evaluation"]["hospitals"]
    return [f"{name} {BEYOND_LIMITS}" for name in hospitals if is_beyond(hospitals[name].get("oodNeed"), limits)]


def describe_threshold(description: ReleaseInfo) -> str:
    """Say how the threshold came about, and within which one hospitals have counted; "" if they do not set it."""
    if "oodLimits" not in description:
        return ""
    if description.get("interim", True):
        origin = "The detector's threshold is provisional, and the contributors set it when the update ends."
    elif (threshold := threshold_of(description)) == PROVISIONAL:
        origin = "The detector has kept its provisional threshold, which comes from the reference set."
    else:
        origin = f"The contributors have set the detector's threshold to {threshold:.2f} times the provisional one."
    counting = (
        "Results that arrive before it is fixed use the threshold that their hospital asks for, or else the "
        "provisional one. So the model may refuse fewer images than are reported here."
    )
    has_results = bool(description["evaluation"]["hospitals"])
    return " ".join([origin, *[counting] * has_results, *(f"{need}." for need in describe_unmet_needs(description))])
