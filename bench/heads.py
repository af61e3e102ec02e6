"""The final head beside plain ridge regression, on the same backbones and from the same feature statistics.

    python -m bench.heads DATA --output RESULTS knee-0 skin-0 --size 70

The head was chosen on the held-out patients of these runs. `--test` takes the test set instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import patch

from aggregator.pipeline.head_refit import MergedModel
from bench.runs import create_runs_parser, open_runs
from bench.tables import print_table
from datavector.artifacts.base_model import BaseModel
from datavector.head.linear import LinearHead
from datavector.head.private_statistics import GuestStatistics
from datavector.head.ridge import FeatureStatistics, pool_statistics
from datavector.simulation.deal import patient_id
from datavector.simulation.experiment import Experiment
from datavector.simulation.federation import Generation
from datavector.simulation.metrics import METRICS, bootstrap
from datavector.simulation.results import format_difference, format_estimate


def solve_ridge(
    _model: MergedModel, prior: LinearHead, participants: Sequence[FeatureStatistics], penalty: float
) -> LinearHead:
    return prior.refit(pool_statistics(participants), penalty=penalty)


def fit_heads(base: BaseModel, generation: Generation) -> tuple[LinearHead, LinearHead]:
    """Return the product's final head, and the one of plain ridge regression."""
    store = generation.store
    body = generation.final.spec.backbone_id
    projection = store.load_projection(body)
    assert projection is not None
    statistics = {name: store.load_feature_statistics(body, name) for name in store.visits(body)}
    model = MergedModel.load(base, generation.provisional_weights)
    inputs = (*model.fit_provisional_head(), projection, statistics, GuestStatistics())
    with patch.object(MergedModel, "solve_final_head", solve_ridge):
        ridge, _ = model.fit_final_head(*inputs)
    return model.fit_final_head(*inputs)[0], ridge


def main() -> None:
    parser = create_runs_parser(__doc__)
    parser.add_argument("--test", action="store_true")
    parser.add_argument("--generations", type=int, nargs="+", default=[0, 1])
    arguments = parser.parse_args()
    for run in open_runs(arguments):
        evaluator = run.federation.evaluator
        experiment = Experiment(run.federation)
        images = evaluator.test if arguments.test else run.validation_images()
        patients = [*map(patient_id, images.records)]
        rows = {}
        for generation in map(experiment.generation, arguments.generations):
            features = evaluator.outputs(generation.weights, images).features.numpy()
            heads = fit_heads(evaluator.base, generation)
            final, ridge = (bootstrap(head.logits(features), images.labels.numpy(), patients) for head in heads)
            title = f"Generation {generation.number}"
            rows[f"{title}, ridge"] = [format_estimate(ridge.estimate(metric)) for metric in METRICS]
            rows[f"{title}, gain"] = [format_difference((final - ridge).estimate(metric)) for metric in METRICS]
        print_table(f"{run.name}: {len(images)} images", [*METRICS], rows)


if __name__ == "__main__":
    main()
