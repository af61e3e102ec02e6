"""The scores of a hospital's images under a release's out-of-distribution detector, and its need that follows.

`datavector.release.ood_threshold` explains the need.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from agent.settings import PrivacySettings
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages
from datavector.evaluation.samples import number_patients
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.graph.ood import OodDetector
from datavector.release.ood_threshold import BEYOND_LIMITS, POSSIBLE_CAUSES, Limits, find_need, is_beyond, threshold_for
from datavector.training.inference import ModelOutputs

# A hospital that loses more than both is warned. Its need may have been cut, or it may have set no threshold.
MAX_REFUSED_SHARE = 0.05
MAX_REFUSED_IMAGES = 2


class CountingThreshold(NamedTuple):
    """The threshold within which a hospital counts its images in an evaluation.

    Attributes:
        need: what it reports; None for nothing.
        remark: for the hospital's own report.
    """

    threshold: float
    need: float | None = None
    remark: str = ""

    @classmethod
    def before_fixing(cls, need: float | None, limits: Limits) -> CountingThreshold:
        """Return that of a contributor. The release's will be at least as high."""
        if need is None:
            remark = "This hospital has too few held-out patients to set it, so this report uses the provisional one."
        elif is_beyond(need, limits):
            remark = "This hospital sets nothing, so this report uses the provisional one."
        else:
            remark = f"This report uses the one that this hospital sets: {need:.2f} times the provisional one."
        return cls(
            threshold_for(need, limits), need, f"The detector's threshold is fixed when the update ends. {remark}"
        )


def describe_misfit(is_far: NDArray[np.bool_], need: float | None, limits: Limits | None) -> str:
    """Return a clause on a hospital that the detector does not suit, or else "". `is_far` has a flag for each image."""
    if limits and is_beyond(need, limits):
        return BEYOND_LIMITS
    if is_far.sum() > max(MAX_REFUSED_IMAGES, MAX_REFUSED_SHARE * len(is_far)):
        return f"has {is_far.mean():.0%} of its held-out images beyond the detector's threshold: {POSSIBLE_CAUSES}"
    return ""


def score_images(detector: OodDetector, outputs: ModelOutputs) -> FloatArray:
    """Return each image's score at the provisional threshold."""
    features = outputs.features if outputs.block_features is None else outputs.block_features
    return detector.distances(detector.select(features.numpy()))


def hospital_need(
    scores: FloatArray, images: DecodedImages, limits: Limits, noise: ScoreNoise, settings: PrivacySettings
) -> float | None:
    """Return the need that a hospital may report, if any. `noise` has a key for each image or case."""
    patients = number_patients([record.patient_id for record in images.records])
    if len(set(patients)) < settings.min_class_size:
        return None
    samples = np.repeat(np.arange(len(images)), [len(record.image_refs) for record in images.records])
    noise = replace(noise, keys=[noise.keys[sample] for sample in samples.tolist()] if noise.keys else ())
    return find_need(scores, patients[samples], limits, noise)
