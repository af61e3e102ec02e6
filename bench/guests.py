"""What a guest brings: each hospital in turn sends no vector, and nothing but sums with a guarantee.

    python -m bench.guests ../shared/data --output RESULTS       # after bench.accuracy, whose vectors it reads

The other hospitals make the model as ever. The rows are means over all guests and seeds, and over some draws of noise.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from unittest.mock import patch

import numpy as np
from numpy.typing import NDArray

from agent.training.private_visit import compute_private_statistics
from aggregator.pipeline.head_refit import fit_head
from aggregator.pipeline.reference_set import ReferenceSet
from bench.accuracy import COLLECTIONS, Study, arguments, scores, softmax
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages
from datavector.differential_privacy import mu_from_auroc
from datavector.head.private_statistics import GuestStatistics
from datavector.head.ridge import FeatureStatistics
from datavector.merge import MergeInput, merge_vectors
from datavector.merge.apply_vector import replace_tensors
from datavector.merge.batchnorm import pool_batchnorm_statistics
from datavector.training.inference import run_inference

DRAWS = 5
LOOKS = 4  # for which a guarantee suffices by default
SETS = ("brain", "skin")


def main() -> None:
    chosen = arguments(__doc__).parse_args()
    for name in SETS:
        rows = defaultdict[str, list[NDArray[np.float64]]](list)
        for seed in range(COLLECTIONS[name].seeds):
            folder = chosen.output / f"{name}-{seed}"
            if (folder / "base").is_dir():
                study = Study(chosen.data, folder, COLLECTIONS[name], seed, architecture=chosen.base)
                for guest in study.training:
                    for row, reached in models(study, guest):
                        rows[row].append(reached)
        print(f"\n{name:<36}{'accuracy':>10}{'balanced':>10}{'AUROC':>10}")
        for row, found in rows.items():
            print(f"{row:<36}" + "".join(f"{value:>10.3f}" for value in np.mean(found, axis=0)), flush=True)


def models(study: Study, guest: str) -> Iterator[tuple[str, NDArray[np.float64]]]:
    """What the models reach that the others make without the guest, and with what it sends."""
    base, weights = study.base, study.folder / "merged-with-guest"
    others = [name for name in study.training if name != guest]
    vectors, told = [study.vector(name) for name in others], dict(zip(study.training, study.told_counts(), strict=True))
    inputs, statistics = [MergeInput(path, str(path)) for path in vectors], pool_batchnorm_statistics(base, vectors)
    merge_vectors(base, inputs, base.recipe.method, {}, weights, batchnorm_statistics=statistics)
    first = fit_head(base, weights, vectors, [told[name] for name in others], {})
    replace_tensors(weights, base, first.head)
    every, site, network = study.visits(weights, first.projection), ReferenceSet.load(base, weights), build_model(base)
    load_weights(network, base, weights)
    tests, own = (run_inference(network, base, images) for images in (study.test.images, study.training[guest].images))

    def reached(visits: Mapping[str, FeatureStatistics], guests: GuestStatistics) -> NDArray[np.float64]:
        with patch.object(ReferenceSet, "load", return_value=site):  # it is the same each time
            head = fit_head(base, weights, vectors, [], visits, first.projection, guests).head
        logits = tests.features.numpy() @ head[f"{base.head}.weight"].T + head[f"{base.head}.bias"]
        return np.array(scores(softmax(logits), study.test.labels.numpy()))

    sums = {name: each for name, each in every.items() if name != guest}
    yield "without the guest", reached(sums, GuestStatistics())
    yield "with its sums as a hospital", reached(every, GuestStatistics())
    assert first.frame
    images = _with_patients(study.training[guest])
    features = own.features.numpy() @ first.projection[: len(first.frame.centre)].T
    for promised, looks in ((0.7, 1), (0.7, LOOKS), (0.6, 1), (0.6, LOOKS)):
        distance, found = mu_from_auroc(promised) / np.sqrt(looks), []
        for _ in range(DRAWS):
            told_by_guest = compute_private_statistics(
                features, own.image_logits.numpy(), images, first.frame, base, distance
            )
            found.append(reached(sums, GuestStatistics(first.frame, {guest: told_by_guest})))
        yield f"guaranteed {promised}, look 1 of {looks}", np.mean(found, axis=0)


def _with_patients(images: DecodedImages) -> DecodedImages:
    """The images, of which each has a patient of its own where nobody knows whose they are."""
    records = (replace(each, group=each.group or str(place)) for place, each in enumerate(images.records))
    return replace(images, records=tuple(records))


if __name__ == "__main__":
    main()
