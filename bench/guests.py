"""What a guest adds: each hospital in turn sends no vector, only differentially private feature statistics.

    python -m bench.guests DATA --output RESULTS small-brain-0 small-skin-0 --blocks 2

The other hospitals make the model as usual. The rows are means over all guests, and over some draws of the noise.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from unittest.mock import patch

import numpy as np

from agent.training.private_visit import compute_private_statistics
from aggregator.pipeline.head_refit import fit_head
from aggregator.pipeline.reference_set import ReferenceSet
from bench.runs import create_runs_parser, create_variant, open_runs, without_visits
from bench.tables import print_table
from datavector.data import DecodedImages
from datavector.differential_privacy import mu_from_auroc
from datavector.head.private_statistics import GuestStatistics
from datavector.head.ridge import FeatureStatistics
from datavector.simulation.deal import patient_id
from datavector.simulation.federation import Federation
from datavector.simulation.metrics import Array, metrics
from datavector.simulation.results import METRIC_TITLES

NOISE_DRAWS = 5
BUDGETS = ((0.7, 1), (0.7, 4), (0.6, 1), (0.6, 4))  # the promised AUROC, and the number of queries that share it


def main() -> None:
    for run in open_runs(create_runs_parser(__doc__).parse_args()):
        results: dict[str, list[Array]] = {}
        for guest in run.federation.hospitals:
            for model, values in evaluate_guest(run.federation, guest):
                results.setdefault(model, []).append(values)
        rows = {model: [f"{mean:.3f}" for mean in np.mean(values, axis=0)] for model, values in results.items()}
        print_table(run.name, METRIC_TITLES.values(), rows)


def evaluate_guest(federation: Federation, guest: str) -> Iterator[tuple[str, Array]]:
    """Yield the metrics of the other hospitals' model, with heads that are fitted without and with the guest."""
    base = federation.base
    members = {name: hospital for name, hospital in federation.hospitals.items() if name != guest}
    variant = without_visits(create_variant(federation, f"guest {guest}", members))
    vectors = variant.vectors()
    generation = variant.release(vectors)
    weights = generation.provisional_weights
    projection = generation.store.load_projection(generation.provisional.spec.backbone_id)
    if projection is None or not len(projection):
        raise SystemExit(f"without {guest}, the hospitals have too few images for feature statistics")
    reference_set = ReferenceSet.load(base, weights)
    test = federation.evaluator.test
    test_features = federation.evaluator.outputs(weights, test).features.numpy()

    def evaluate(statistics: Mapping[str, FeatureStatistics], guests: GuestStatistics) -> Array:
        head = fit_head(base, weights, [], [], statistics, projection, guests).head
        logits = test_features @ head[f"{base.head}.weight"].T + head[f"{base.head}.bias"]
        return np.asarray(metrics(logits, test.labels.numpy())[0])

    all_statistics = {}
    for name, hospital in federation.hospitals.items():
        statistics = federation.statistics(hospital, weights, projection)
        if statistics is not None:
            all_statistics[name] = statistics
    member_statistics = {name: statistics for name, statistics in all_statistics.items() if name != guest}

    with patch.object(ReferenceSet, "load", return_value=reference_set):  # embeds the reference set only once
        yield "Without the guest", evaluate(member_statistics, GuestStatistics())
        yield "With its statistics, without noise", evaluate(all_statistics, GuestStatistics())
        frame = fit_head(base, weights, [], [], {}, projection).frame
        assert frame
        images = _with_patient_ids(federation.hospitals[guest].train)
        outputs = federation.evaluator.outputs(weights, images)
        features = outputs.features.numpy() @ projection[: len(frame.centre)].T
        for promised, queries in BUDGETS:
            mu = mu_from_auroc(promised) / np.sqrt(queries)
            draws = []
            for _ in range(NOISE_DRAWS):
                noisy = compute_private_statistics(features, outputs.image_logits.numpy(), images, frame, base, mu)
                draws.append(evaluate(member_statistics, GuestStatistics(frame, {guest: noisy})))
            yield f"Promised AUROC {promised}, query 1 of {queries}", np.mean(draws, axis=0)


def _with_patient_ids(images: DecodedImages) -> DecodedImages:
    """Make every image without a patient a patient of its own."""
    return replace(images, records=tuple(replace(record, group=patient_id(record)) for record in images.records))


if __name__ == "__main__":
    main()
