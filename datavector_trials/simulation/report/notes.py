"""Notes on a simulation's input: missing or small classes, leaked images, and a release that will not decide."""

from collections import Counter
from collections.abc import Iterator

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.data.checks.pixels import compute_signatures, concatenate_signatures
from datavector.data.checks.similarity import MIN_DUPLICATE_CORRELATION, MIN_SIMILAR_CORRELATION
from datavector.evaluation.roc import MIN_PATIENTS
from datavector.labels import known_labels
from datavector.release.missing_decisions import forecast_missing_decisions
from datavector.utils.console import format_list
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.deal import patient_id

FEW_PATIENTS = 10


def notes_on_test_set(federation: Federation) -> list[str]:
    return [*_notes_on_classes(federation), *_notes_on_hospitals(federation), *_notes_on_copies(federation)]


def forecast_decisions(base: BaseModelFolder) -> str:
    """Say before any training if the simulation's release will make no decisions; "" if it will make some."""
    if warning := forecast_missing_decisions(base, "--reference-images"):
        return f"warning: {warning}"
    reference = load_reference(base)
    assert reference is not None  # noqa: S101  or there would be no detector
    _, labels = known_labels(reference.labels[reference.held_out])
    positives = np.bincount(labels, minlength=len(base.classes)).reshape(-1, base.classes.softmax_size)
    negatives = positives.sum(axis=1, keepdims=True) - positives
    if np.minimum(positives, negatives).max() >= MIN_PATIENTS:
        return ""
    return (
        "note: the simulated release will make no decisions, as the reference set is too small to choose thresholds "
        "on; a real consortium gets them from its hospitals' evaluations"
    )


def _notes_on_hospitals(federation: Federation) -> Iterator[str]:
    samples = federation.evaluator.samples
    unnamed = samples.hospitals.count("")
    if unnamed and samples.hospital_names:
        yield f"{unnamed} of the {len(samples.labels)} test images name no hospital, and count only in pooled figures"
    if outsiders := [name for name in samples.hospital_names if name not in federation.hospitals]:
        yield f"no model is trained alone or personalised for the test images of {format_list(outsiders)}"


def _notes_on_classes(federation: Federation) -> Iterator[str]:
    classes = federation.base.classes
    pairs = {(label, patient_id(record)) for record in federation.evaluator.test.records for label in record.labels}
    patients = Counter(label for label, _ in pairs)
    unit = "finding" if classes.is_multilabel else "class"
    for name in classes:
        if not patients[name]:
            yield f"the test set has no image of {name!r}, so this {unit} has no score"
    small = [f"{name!r} ({patients[name]})" for name in classes if 0 < patients[name] < FEW_PATIENTS]
    if small:
        yield (
            f"the test set has fewer than {FEW_PATIENTS} patients of {format_list(small, limit=len(small))}, which "
            "makes balanced accuracy and AUROC uncertain"
        )


def _notes_on_copies(federation: Federation) -> Iterator[str]:
    """Compare the test images with the hospitals' and the aggregator's, as `datavector check` compares images."""
    hospitals = [*federation.hospitals.values(), *federation.untrained.values()]
    test = federation.evaluator.test.images.numpy()
    parts = [test, *(part.images.numpy() for hospital in hospitals for part in (hospital.train, hospital.val))]
    reference = load_reference(federation.base)
    if reference is not None:
        parts.append(reference.images.transpose(0, 3, 1, 2))
    signatures = concatenate_signatures([compute_signatures(images) for images in parts])

    is_copy = np.isin(signatures.digests[: len(test)], signatures.digests[len(test) :])
    if is_copy.any():
        yield f"{is_copy.sum()} of the {len(test)} test images have the same pixels as a training image"
    training = np.arange(len(test), len(signatures.digests))
    _, correlations = signatures.nearest(np.flatnonzero(~is_copy), training)
    # In cases, normal slices of different patients look alike.
    threshold = MIN_DUPLICATE_CORRELATION if federation.base.classes.is_case_level else MIN_SIMILAR_CORRELATION
    near_copies = np.count_nonzero(correlations >= threshold)
    if near_copies:
        yield (
            f"{near_copies} of the {len(test)} test images look nearly like a training image; if they are copies, or "
            "of the same patients, all figures are too high"
        )
