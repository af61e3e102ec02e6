"""Fits a version's out-of-distribution detector, and keeps it only if it passes its self-test."""

import hashlib
from pathlib import Path
from typing import NamedTuple

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.ood import OodDetector, OodOptions
from datavector.release.graph.ood_self_test import draw_foreign_images, has_passed, run_self_test, within_self_test
from datavector.release.schema import OodTest


class CheckedDetector(NamedTuple):
    """A detector, or None if it has failed its test; and that test, or None if no detector could be fitted."""

    detector: OodDetector | None = None
    test: OodTest | None = None


def fit_and_check_detector(
    base: BaseModelFolder, weights: Path, head_inputs: FloatArray | None = None
) -> CheckedDetector:
    """Fit the detector of merged weights. `head_inputs` are those of the reference set, if already computed."""
    reference = load_reference(base)
    if reference is None:
        return CheckedDetector()
    options = OodOptions.for_base(base, len(set(reference.patients)))
    foreign = draw_foreign_images(base.input)
    known = None if options.block else head_inputs
    images = np.concatenate([foreign, reference.images]) if known is None else foreign
    features = extract_features(base, weights, images, options.block)
    secret_seed = int.from_bytes(hashlib.sha256(np.ascontiguousarray(reference.images).data).digest())
    foreign_features, reference_features = np.split(features, [len(foreign)])
    patients = np.repeat(reference.patients, reference.sizes if len(reference.sizes) else 1)
    detector = OodDetector.fit(
        reference_features if known is None else known, options, secret_seed, patients, foreign_features
    )
    if detector is None:
        return CheckedDetector()
    test = run_self_test(detector, foreign_features)
    return CheckedDetector(within_self_test(detector, foreign_features) if has_passed(test) else None, test)
