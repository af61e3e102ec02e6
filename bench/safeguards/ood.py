"""A release's out-of-distribution detector: its two error rates, and what it reveals about the reference set.

    python -m bench.safeguards.ood DATA/skin-sites SIMULATION --foreign DATA/knee DATA/chest DATA/brain-mri

The network is that of the simulation's release, a DINOv2. Each draw takes the images on which each hospital finds its
need from its training images, and a reference set from the others, of all hospitals or of one. The hospitals' test
images should pass, and those of the foreign data sets should be refused. For the last two columns, one hospital has
that share of its images replaced by the foreign kind that is then tested.

With --leak, detectors are also fitted on random halves of the simulation's reference set, and an attacker tells that
half from the other. In the control, the halves are shuffled.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, cast

import numpy as np
import torch

from aggregator.store.files import Store
from bench.common.simulation import create_simulation_parser
from bench.common.tables import print_table
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model, load_weights
from datavector.data import ImageDataset, ImageRecord, ManifestOptions
from datavector.evaluation.bootstrap import auroc
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.ood import OodDetector, OodOptions, standardise_tokens
from datavector.release.graph.ood_self_test import draw_foreign_images, within_self_test
from datavector.release.lineage import read_description
from datavector.release.ood_threshold import PROVISIONAL, choose_threshold, find_need
from datavector.training.inference import run_inference

REFERENCE_IMAGES = (40, 128)
NEED_IMAGES = 40  # of each hospital
WRONG_SHARES = (0.1, 1.0)
FOREIGN_IMAGES = 500  # of each data set
DRAWS = 48
DETECTORS = 200  # that are attacked; as many more calibrate the attack


class Features(NamedTuple):
    """What a detector reads: for each hospital of its training and its test images, and for each foreign data set."""

    train: Sequence[FloatArray]
    test: Sequence[FloatArray]
    foreign: Sequence[FloatArray]
    synthetic: FloatArray


class Embedder:
    """Computes the features that a detector reads. It skips the blocks behind them."""

    def __init__(self, base: BaseModelFolder, weights: Path) -> None:
        self.base = base
        self.block = OodOptions.for_base(base, 0).block
        self.network = build_model(base)
        load_weights(self.network, base, weights)
        encoder = self.network.get_submodule("encoder")
        encoder.layers = cast(torch.nn.Sequential, encoder.layers)[: self.block + 1]

    def embed(self, images: torch.Tensor) -> FloatArray:
        tokens = run_inference(self.network, self.base, images, block=self.block).block_features
        assert tokens is not None
        return standardise_tokens(tokens.numpy())

    def embed_records(self, dataset: ImageDataset, records: Sequence[ImageRecord]) -> FloatArray:
        return self.embed(
            replace(dataset, records=records, classes=dataset.observed_classes).decode(self.base.input).images
        )

    def embed_split(self, data: Path, split: str) -> list[FloatArray]:
        """Embed one image of each patient of a split, by hospital."""
        dataset = ImageDataset.read(data / "manifest.csv", ManifestOptions(subgroup_columns=["hospital"]))
        by_hospital = dict[str, dict[object, ImageRecord]]()
        for record in dataset.subset(split):
            if name := record.subgroups.get("hospital"):
                by_hospital.setdefault(name, {}).setdefault(record.group or record.path, record)
        return [self.embed_records(dataset, [*by_hospital[name].values()]) for name in sorted(by_hospital)]

    def embed_sample(self, data: Path) -> FloatArray:
        dataset = ImageDataset.read(data / "manifest.csv", ManifestOptions())
        indices = sorted(np.random.default_rng(0).permutation(len(dataset))[:FOREIGN_IMAGES].tolist())
        return self.embed_records(dataset, [dataset.records[index] for index in indices])


def main() -> None:
    parser = create_simulation_parser(__doc__)
    parser.add_argument("--foreign", type=Path, nargs="+", required=True, help="other data sets' folders")
    parser.add_argument("--leak", action="store_true")
    arguments = parser.parse_args()
    work = arguments.simulation / "work"
    base = BaseModelFolder.load(work / "base")
    weights = Store(work / "store").weights(read_description(arguments.simulation / "release")["version"])
    embedder = Embedder(base, weights)
    features = Features(
        embedder.embed_split(arguments.data, "train"),
        embedder.embed_split(arguments.data, "test"),
        [*map(embedder.embed_sample, arguments.foreign)],
        embedder.embed(torch.from_numpy(draw_foreign_images(base.input)).permute(0, 3, 1, 2)),
    )
    print_error_rates(base, features)
    if arguments.leak:
        print_leak(base, weights)


def print_error_rates(base: BaseModelFolder, features: Features) -> None:
    rows = {}
    for size in REFERENCE_IMAGES:
        for source in ("all hospitals", "one"):
            draws = [*draw_error_rates(features, OodOptions.for_base(base, size), size, is_narrow=source == "one")]
            worst = [np.mean(column, axis=0).max() for column in zip(*draws, strict=True)]
            if worst:
                rows[f"{size} images of {source}"] = [f"{100 * share:.1f}" for share in worst]
    columns = ("Provisional: refused", "accepted", "Hospitals': refused", "accepted")
    heading = f"{base.input.size} px, in %: refused at the worst hospital, and accepted of the worst foreign kind"
    print_table(heading, (*columns, *(f"{share:.0%} wrong" for share in WRONG_SHARES)), rows)


def draw_error_rates(
    features: Features, options: OodOptions, size: int, *, is_narrow: bool
) -> Iterator[list[list[float]]]:
    """Yield the columns of each draw, with a share for each hospital or foreign kind."""
    random = np.random.default_rng(1)
    large = [index for index, train in enumerate(features.train) if len(train) >= size + NEED_IMAGES]
    for draw in range(DRAWS if large else 0):
        for_needs, spare = zip(
            *(np.split(random.permutation(train), [NEED_IMAGES]) for train in features.train), strict=True
        )
        pool = spare[large[draw % len(large)]] if is_narrow else np.concatenate(spare)
        detector = OodDetector.fit(random.permutation(pool)[:size], options, draw, foreign=features.synthetic)
        if detector:
            yield measure(within_self_test(detector, features.synthetic), features, for_needs, random)


def measure(
    detector: OodDetector, features: Features, for_needs: Sequence[FloatArray], random: np.random.Generator
) -> list[list[float]]:
    limits = detector.limits
    assert limits
    hospitals, test, foreign = (
        [*map(detector.distances, group)] for group in (for_needs, features.test, features.foreign)
    )

    def need(scores: FloatArray) -> float | None:
        return find_need(scores, np.arange(len(scores)), limits, ScoreNoise(int(random.integers(2**32))))

    needs = [*map(need, hospitals)]
    columns = []
    for threshold in (PROVISIONAL, choose_threshold(needs, limits)):
        columns.append([float(np.mean(scores >= threshold)) for scores in test])
        columns.append([float(np.mean(scores < threshold)) for scores in foreign])
    faulty = random.integers(len(hospitals))
    for share in WRONG_SHARES:
        wrong = round(share * len(hospitals[faulty]))
        accepted = []
        for scores in foreign:
            needs[faulty] = need(np.concatenate([random.choice(scores, wrong), hospitals[faulty][wrong:]]))
            accepted.append(float(np.mean(scores < choose_threshold(needs, limits))))
        columns.append(accepted)
    return columns


def print_leak(base: BaseModelFolder, weights: Path) -> None:
    reference = load_reference(base)
    if reference is None:
        raise SystemExit(f"{base.path} has no reference set")
    rows = {}
    for options in (OodOptions(), OodOptions.for_base(base, len(reference.images))):
        block = options.block
        areas = attack(extract_features(base, weights, reference.images, block), options)
        rows[f"block {block}" if block else "the head's inputs"] = [f"{area:.2f}" for area in areas]
    print_table(
        "Membership inference, AUROC", ("Distance", "Calibrated distance", "Mean", "Components", "Control"), rows
    )


def attack(features: FloatArray, options: OodOptions) -> list[float]:
    """Return the AUROCs of four attacks, and of the control. All but the first use the pool of candidates."""
    random = np.random.default_rng(0)
    is_member = random.permuted(np.tile(np.arange(len(features)) % 2 == 0, (2 * DETECTORS, 1)), axis=1)
    detectors = [*filter(None, (OodDetector.fit(features[mask], options, seed) for seed, mask in enumerate(is_member)))]
    if len(detectors) < len(is_member):
        raise SystemExit("half of the reference set is too small for a detector")
    closeness = -np.log([detector.distances(features) for detector in detectors])
    closeness -= closeness.mean(axis=1, keepdims=True)
    shadows, targets = np.split(closeness, 2)
    calibrated = (targets - shadows.mean(axis=0)) / shadows.std(axis=0)
    shifts = np.array([detector.mean for detector in detectors[DETECTORS:]]) - features.mean(axis=0)
    # Least squares for the candidates' weights. The ridge is the best one against the known noise.
    centred = features - features.mean(axis=0)
    ridge = (4 * options.mean_noise**2 + 1e-6) * centred.var(axis=0).sum()
    unmixing = np.linalg.solve(centred @ centred.T + ridge * np.eye(len(centred)), centred).T
    exact = np.linalg.pinv(centred, 1e-5)
    components = np.array([np.square(detector.components @ exact).sum(axis=0) for detector in detectors[DETECTORS:]])
    control = random.permuted(calibrated, axis=1)
    truth = is_member[DETECTORS:].ravel()
    return [
        float(auroc(scores.ravel(), truth)[0])
        for scores in (targets, calibrated, shifts @ unmixing, components, control)
    ]


if __name__ == "__main__":
    main()
