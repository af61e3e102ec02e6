"""Each hospital's personalised model on its own test patients, with the agent's choice of scores cross-validated."""

from __future__ import annotations

from dataclasses import replace

from datavector.artifacts.safetensors_io import FloatArray
from datavector.personalisation.choice import HeldOut, find_trained_classes
from datavector.personalisation.cross_validation import CrossValidation
from datavector.release.graph.ensemble import holds_two_networks
from datavector.release.lineage import has_provisional_head, read_description
from datavector.simulation.federation import Federation, Generation


def personalised_logits(federation: Federation, generation: Generation) -> FloatArray:
    """Return the test logits. Where an agent would serve the release's scores, they are the release's."""
    evaluator = federation.evaluator
    classes = federation.base.classes
    release = generation.store.release(generation.final.name)
    description = read_description(release)
    logits = evaluator.test_logits(generation.weights)
    if classes.is_case_level or has_provisional_head(description) or not holds_two_networks(release, federation.base):
        return logits
    for name, hospital in federation.hospitals.items():
        if not (indices := evaluator.test_indices(name)):
            continue
        samples = evaluator.samples.subset(indices)
        images = replace(evaluator.test, images=evaluator.test.images[indices])
        own_logits = evaluator.outputs(federation.local_model(federation.vector_path(name)), images).logits.numpy()
        is_trained = find_trained_classes(classes, hospital.class_counts, description.get("untrained", ()))
        test = HeldOut(classes, samples.labels, samples.patients, logits[indices], own_logits, is_trained)
        if not test.why_unusable():
            logits[indices] = CrossValidation.run(test).logits
    return logits
