"""How often the reference set condemns an honest first vector, and how often it catches swapped labels.

    python -m bench.safeguards.screening DATA/skin-sites SIMULATION [--train HOSPITAL]

Each draw takes a reference set from the test images, of all hospitals or of one. The shared head has seen none of them.
A swap is imitated by exchanging two columns of an honest vector's logits. With --train, a hospital really trains with
its two commonest classes swapped. The last column counts the honest merges that would start a search for harmful
vectors. The model must be one of single images with one label.
"""

import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from aggregator.pipeline.harmful_vectors import is_significantly_worse
from aggregator.pipeline.swapped_labels import SwapTest
from bench.common.simulation import create_simulation_parser, open_simulation
from bench.common.tables import print_table
from bench.safeguards.merges import merged_weights
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.artifacts.reference_images import ReferenceImages
from datavector.artifacts.safetensors_io import FloatArray
from datavector.base_creation.warm_start import HELD_OUT_FRACTION
from datavector.evaluation.classification import balanced_accuracy
from datavector.evaluation.patient_counts import evaluate_logits
from datavector.head.adaptation import adapt_head
from datavector.head.linear import LinearHead
from datavector.head.shared import fit_shared_head
from datavector.merge import MergeInput, merge_vector_files
from datavector_trials.simulation.federation import Federation

REFERENCE_IMAGES = (40, 100, 200)
COLUMNS = ("Honest quarantined", "Commonest pair caught", "Judged pairs caught", "Honest merge suspected")


class Pool:
    """The test images, from which reference sets are drawn, as the base model and the first merge see them."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self.classes = federation.base.classes
        evaluator = federation.evaluator
        self.samples = evaluator.samples
        self.patients = np.unique(self.samples.patients, return_inverse=True)[1]
        merged = merged_weights(federation, 0)
        self.base_features, self.merged_features = (
            evaluator.outputs(weights, evaluator.test).features.numpy()
            for weights in (federation.base.path / BASE_WEIGHTS_FILE, merged)
        )
        with federation.base.open_weights(merged) as file:
            self.shared_head = LinearHead.read(file, federation.base)

    def logits(self, vector: Path) -> FloatArray:
        """Score the test images with the base model plus a vector."""
        with tempfile.TemporaryDirectory() as folder:
            merge_vector_files(self.federation.base, [MergeInput(vector)], "mean", {}, Path(folder, "weights"))
            return self.federation.evaluator.test_logits(Path(folder, "weights"))

    def draws(self, count: int) -> Iterator[tuple[str, NDArray[np.int64]]]:
        """Yield the name of a row, and the indices of a reference set."""
        random = np.random.default_rng(0)
        hospitals = [np.flatnonzero(self.samples.is_at(name)) for name in self.samples.hospital_names]
        for size in REFERENCE_IMAGES:
            large = [indices for indices in hospitals if size < len(indices) < len(self.patients)]
            for number in range(count):
                yield f"{size} images of all hospitals", random.permutation(len(self.patients))[:size]
                if large:
                    yield f"{size} images of one", random.permutation(large[number % len(large)])[:size]

    def swap_test(self, drawn: NDArray[np.int64], hospital: str) -> SwapTest | None:
        no_pixels = np.empty((len(drawn), 0), dtype=np.uint8)
        reference = ReferenceImages(no_pixels, self.samples.labels[drawn], drawn < 0, patients=self.patients[drawn])
        return SwapTest.plan(reference, self.classes, self.federation.hospitals[hospital].class_counts)

    def is_merge_suspected(self, drawn: NDArray[np.int64]) -> bool:
        held_out, train = np.split(drawn, [round(HELD_OUT_FRACTION * len(drawn))])
        labels = self.samples.labels
        base_head = fit_shared_head(self.classes, self.base_features[train], labels[train], (), seed=0)
        adapted = adapt_head(self.shared_head, self.merged_features[train], labels[train], ())
        baseline = evaluate_logits(labels[held_out], base_head.logits(self.base_features[held_out]))
        results = evaluate_logits(labels[held_out], adapted.logits(self.merged_features[held_out]))
        return is_significantly_worse(results, balanced_accuracy(baseline.confusion))


def swap_order(num_classes: int, pair: Sequence[int]) -> NDArray[np.int64]:
    order = np.arange(num_classes)
    order[[*pair]] = pair[::-1]
    return order


def commonest_swap(federation: Federation, hospital: str) -> NDArray[np.int64]:
    counts = federation.hospitals[hospital].class_counts
    return swap_order(len(counts), np.argsort(counts)[-2:].tolist())


def print_error_rates(pool: Pool, draws: int) -> None:
    federation = pool.federation
    logits = {name: pool.logits(vector) for name, vector in federation.vectors().items()}
    outcomes = defaultdict[str, list[list[bool]]](lambda: [[] for _ in COLUMNS])
    for row, drawn in pool.draws(draws):
        honest, commonest, judged, suspected = outcomes[row]
        suspected.append(pool.is_merge_suspected(drawn))
        for name, scores in logits.items():
            test = pool.swap_test(drawn, name)
            honest.append(bool(test and test.judge(scores[drawn])))
            commonest.append(bool(test and test.judge(scores[drawn][:, commonest_swap(federation, name)])))
            if test:
                orders = (swap_order(len(pool.classes), pair) for pair in test.pairs)
                judged.extend(bool(test.judge(scores[drawn][:, order])) for order in orders)
    print_table("Reference sets", COLUMNS, {row: [*map(format_rate, cells)] for row, cells in outcomes.items()})


def print_real_swap(pool: Pool, name: str, draws: int) -> None:
    federation = pool.federation
    hospital = federation.hospitals[name]
    order = commonest_swap(federation, name)
    mislabelled = replace(hospital.train, labels=torch.from_numpy(order)[hospital.train.labels])
    swapped = replace(
        federation, folder=federation.folder / "swapped", hospitals={name: replace(hospital, train=mislabelled)}
    )
    candidates = (pool.logits(swapped.train(name)), pool.logits(federation.train(name))[:, order])
    outcomes = defaultdict[str, list[list[bool]]](lambda: [[], []])
    for row, drawn in pool.draws(draws):
        test = pool.swap_test(drawn, name)
        for caught, logits in zip(outcomes[row], candidates, strict=True):
            caught.append(bool(test and test.judge(logits[drawn])))
    rows = {row: [*map(format_rate, cells)] for row, cells in outcomes.items()}
    print_table(f"The commonest pair of {name} is caught", ("Trained", "Imitated"), rows)


def format_rate(outcomes: list[bool]) -> str:
    return f"{np.mean(outcomes):.1%} of {len(outcomes)}" if outcomes else "none"


def main() -> None:
    parser = create_simulation_parser(__doc__)
    parser.add_argument("--draws", type=int, default=100)
    parser.add_argument("--train", metavar="HOSPITAL")
    arguments = parser.parse_args()
    pool = Pool(open_simulation(arguments.data, arguments.simulation))
    print_error_rates(pool, arguments.draws)
    if arguments.train:
        print_real_swap(pool, arguments.train, arguments.draws)


if __name__ == "__main__":
    main()
