"""Each hospital's personalised model on its own test patients, with the scores that its agent would choose."""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, PatientEvaluation, evaluate_logits
from datavector.personalisation.choice import Choice, HeldOut, find_trained_classes
from datavector.release.graph.ensemble import holds_two_networks
from datavector.release.lineage import read_description
from datavector.release.pooled_results import add_hospital_results, evaluate_reference_set
from datavector_trials.simulation.federation import Federation, Generation


def personalised_logits(federation: Federation, generation: Generation) -> FloatArray:
    """Return the test logits. Where an agent would serve the release's scores, they are the release's."""
    evaluator = federation.evaluator
    classes = federation.base.classes
    release = generation.release
    description = read_description(release)
    logits = evaluator.test_logits(generation.weights)
    if classes.is_case_level or not holds_two_networks(release, federation.base):
        return logits
    tests = {}
    for name, hospital in federation.hospitals.items():
        is_home = evaluator.samples.is_at(name)
        if not (indices := np.flatnonzero(is_home).tolist()):
            continue
        samples = evaluator.samples.subset(is_home)
        images = evaluator.test_images_at(name)
        tests[name] = HeldOut(
            classes,
            samples.labels,
            samples.patients,
            logits[indices],
            evaluator.outputs(federation.own_model(name), images).logits.numpy(),
            find_trained_classes(classes, hospital.class_counts),
            # The scores depend only on whether there is a detector.
            release_abstains=np.zeros(len(indices), dtype=np.bool_) if description.get("hasOodDetector") else None,
            suppressed=description.get("untrained", ()),
        )
    for name, test in with_pooled_thresholds(tests).items():
        if not test.why_unusable():
            logits[evaluator.samples.is_at(name)] = Choice.fit(test).logits(test)
    return logits


def with_pooled_thresholds(tests: Mapping[str, HeldOut]) -> dict[str, HeldOut]:
    """Give the release the thresholds that it would have once these hospitals have evaluated it."""
    thresholds = pool_thresholds(tests)
    return {name: replace(test, release_thresholds=thresholds) for name, test in tests.items()}


def pool_thresholds(tests: Mapping[str, HeldOut]) -> dict[str, dict[str, float]]:
    """Choose the release's thresholds as the aggregator does, but without the agents' noise or a reference set."""
    results = {
        name: PatientEvaluation(
            evaluate_logits(
                test.labels,
                test.release_logits,
                test.patients,
                min_patients=MIN_CLASS_PATIENTS,
                is_ood=test.release_abstains,
            )
        )
        for name, test in tests.items()
    }
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset(results))
    labels = next(iter(tests.values())).classes.output_names
    return {
        label: {name: point["threshold"] for name, point in class_results["points"].items()}
        for label, class_results in zip(labels, evaluation["byClass"], strict=True)
    }
