"""Fits a personalised model from a release folder, the hospital's own network and its images."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages
from datavector.evaluation.samples import number_patients
from datavector.head.case_pooling import flag_ood_cases, pool_logits
from datavector.personalisation.choice import Choice, HeldOut, Mask, find_trained_classes
from datavector.personalisation.detector import DetectorSource, choose_images, cross_fitted_distances, local_options
from datavector.release.graph.ensemble import Ensemble, Output
from datavector.release.graph.ood import OodDetector
from datavector.release.graph.ood_self_test import draw_foreign_images, has_passed, run_self_test
from datavector.release.lineage import read_description, thresholds

RunEnsemble = Callable[[Ensemble, NDArray[np.uint8], Sequence[Output]], dict[Output, FloatArray]]
"""`Ensemble.run`, perhaps with a cache and a progress bar."""


class OwnModel(NamedTuple):
    """A hospital's own model: the file of its weights, and its first vector's SHA-256 and announced images by class."""

    weights: Path
    sha256: str
    class_counts: Sequence[int]


@dataclass(frozen=True, eq=False)
class PersonalisedModel:
    """A fitted model, with the outputs on which it was chosen.

    Attributes:
        detector: None if the release's stays.
    """

    ensemble: Ensemble
    own_model: OwnModel | None
    test: HeldOut
    choice: Choice
    detector: OodDetector | None
    detector_source: DetectorSource

    def describe_detector(self) -> str:
        if self.detector:
            return self.detector_source
        if self.test.release_abstains is None:
            return f"none, as the release has none, and {self.detector_source}"
        return f"the release's, as {self.detector_source}"


def fit_personalised_model(
    release: Path,
    base: BaseModelFolder,
    own_model: OwnModel | None,
    training: DecodedImages,
    test: DecodedImages,
    run: RunEnsemble = Ensemble.run,
) -> PersonalisedModel:
    """Run the networks, and fit the model. It may be used only if its `test.why_unusable()` is empty.

    Args:
        training: the images for the detector. If there are none, it is fitted on `test`.
    """
    description = read_description(release)
    classes = base.classes
    ensemble = Ensemble(release, base, own_model.weights if own_model else None, local_options(base).block)
    outputs = run(ensemble, test.images.numpy(), ensemble.outputs)
    detector, source, distances = _fit_detector(ensemble, training, test, outputs.get(Output.FEATURES), run)

    def pool(image_logits: FloatArray) -> FloatArray:
        return pool_logits(image_logits, test.case_sizes, is_multilabel=classes.is_multilabel)

    def abstains(scores: FloatArray | None) -> Mask | None:
        if scores is None:
            return None
        logits = outputs[Output.RELEASE_LOGITS]
        return flag_ood_cases(scores.ravel() >= 1, logits, test.case_sizes, is_multilabel=classes.is_multilabel)

    held_out = HeldOut(
        classes,
        test.labels.numpy(),
        [record.patient_id for record in test.records],
        pool(outputs[Output.RELEASE_LOGITS]),
        pool(outputs[Output.OWN_LOGITS]) if Output.OWN_LOGITS in outputs else None,
        find_trained_classes(classes, own_model.class_counts if own_model else ()),
        thresholds(description),
        release_abstains=abstains(outputs.get(Output.OOD_SCORE)),
        local_abstains=abstains(distances),
        suppressed=description.get("untrained", ()),
    )
    choice = Choice.fit(held_out)
    if detector and not choice.has_local_detector:
        detector, source = None, DetectorSource.ABSTAINS_TOO_OFTEN
    return PersonalisedModel(ensemble, own_model, held_out, choice, detector, source)


def _fit_detector(
    ensemble: Ensemble, training: DecodedImages, test: DecodedImages, test_features: FloatArray | None, run: RunEnsemble
) -> tuple[OodDetector | None, DetectorSource, FloatArray | None]:
    """Return the detector, where it is from, and the distances of the test images as of images that it has not seen."""
    images = training if len(training) else test
    chosen = choose_images(images.records)
    if not chosen or test_features is None:
        return None, DetectorSource.FEW_IMAGES, None
    foreign = draw_foreign_images(ensemble.base.input).transpose(0, 3, 1, 2)
    pixels = np.concatenate([images.images.numpy()[chosen], foreign])
    features, foreign_features = np.split(run(ensemble, pixels, [Output.FEATURES])[Output.FEATURES], [len(chosen)])
    patients = number_patients([record.patient_id for record in images.records])
    patients = np.repeat(patients, [len(record.image_refs) for record in images.records])
    options = local_options(ensemble.base)
    detector = OodDetector.fit(features, options, patients=patients[chosen])
    if detector is None or not has_passed(run_self_test(detector, foreign_features)):
        return None, DetectorSource.FAILED, None
    if images is test:
        return detector, DetectorSource.LOCAL, cross_fitted_distances(test_features, patients, chosen, options)
    return detector, DetectorSource.LOCAL, detector.distances(test_features)
