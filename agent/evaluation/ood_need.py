"""The scores of a hospital's images under a release's out-of-distribution detector, and its need that follows.

`datavector.release.ood_threshold` explains the need.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from agent.settings import PrivacySettings
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages
from datavector.evaluation.samples import number_patients
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.graph.ood import OodDetector
from datavector.release.ood_threshold import BEYOND_LIMITS, Limits, find_need, is_beyond, threshold_for
from datavector.training.inference import ModelOutputs

MAX_REFUSED_SHARE = 0.05  # above it, a hospital is told that the threshold which it may set is too low for it


class CountingThreshold(NamedTuple):
    """The threshold within which a hospital counts its images in an evaluation.

    Attributes:
        need: what it reports; None for nothing.
        remark: for the hospital's own report.
        is_too_low: whether the hospital would need a higher threshold than it may set.
    """

    threshold: float
    need: float | None = None
    remark: str = ""
    is_too_low: bool = False

    @classmethod
    def before_fixing(cls, need: float | None, limits: Limits, scores: FloatArray) -> CountingThreshold:
        """Return that of a contributor with these scores. The release's will be at least as high."""
        threshold = threshold_for(need, limits)
        if need is None:
            remark = "This hospital has too few held-out patients to set it, so the provisional one counts here."
        elif is_beyond(need, limits):
            remark = "This hospital sets nothing, so the provisional one counts here."
        else:
            remark = f"The one that this hospital asks for counts here: {need:.2f} times the provisional one."
        refuses_many = bool(np.mean(scores >= threshold) > MAX_REFUSED_SHARE)  # as if the need was cut
        is_too_low = need is not None and (is_beyond(need, limits) or refuses_many)
        remark += f" This hospital {BEYOND_LIMITS}." * is_too_low
        return cls(threshold, need, f"The detector's threshold is fixed when the update ends. {remark}", is_too_low)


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
