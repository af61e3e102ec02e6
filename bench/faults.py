"""What a hospital that trained wrongly does to the first model, and which faults the site notices.

    python -m bench.faults ../shared/data --output RESULTS       # after bench.accuracy, whose honest vectors it reads

The hospital `west` of brain MRI makes one mistake at a time. The real job merges its vector with that of another
hospital, then with those of three. The figures are of test images.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from shutil import copyfile
from tempfile import TemporaryDirectory
from typing import Any

import torch

from aggregator.control.policy_state import PolicyState
from aggregator.job import build_version
from aggregator.resources.common import Metadata, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import Artifact, DataVector, VectorSpec, VectorStatus
from aggregator.store.files import Store
from bench.accuracy import BRAIN, VALIDATION, Study, divide, guard_arguments, scores, softmax
from datavector.artifacts.training_recipe import MAX_LEARNING_RATE
from datavector.artifacts.vector import write_vector
from datavector.data import DecodedImages, ImageDataset
from datavector.data.records import assign_splits
from datavector.training.train import train
from datavector.utils.fs import sha256_file

FAULTY = "west"
COMPANIES = (("east",), ("east", "north", "south"))  # who joins with it

Fault = Callable[[DecodedImages], DecodedImages]


def shuffled(images: DecodedImages) -> DecodedImages:
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    return replace(images, labels=images.labels[order])


FAULTS: Mapping[str, tuple[Fault, float]] = {  # what it does to the images, and by what it multiplies the learning rate
    "nothing": (lambda images: images, 1),
    "inverted images": (lambda images: replace(images, images=255 - images.images), 1),
    "each label is the next one's": (lambda images: replace(images, labels=(images.labels + 1) % 4), 1),
    "labels at random": (shuffled, 1),
    "10 times the learning rate": (lambda images: images, 10),
}


def main() -> None:
    chosen = guard_arguments(__doc__).parse_args()
    study = Study(chosen.data, chosen.output / "brain-0", BRAIN, 0, architecture=chosen.base, blocks=chosen.blocks)
    for name, (fault, times) in FAULTS.items():
        wrong = faulty_vector(study, chosen.data, name, fault, times)
        for others in COMPANIES:
            figures, named = released(study, {FAULTY: wrong, **{other: study.vector(other) for other in others}})
            print(
                f"{name}, with {len(others)} others: {' / '.join(f'{each:.3f}' for each in figures)}  {named}",
                flush=True,
            )


def faulty_vector(study: Study, data: Path, name: str, fault: Fault, times: float) -> Path:
    path = study.folder / f"{name}.faulty"
    if not path.is_file():
        _, hospitals, _, classes = divide(data, study.collection, study.seed)
        records, sets = assign_splits(hospitals[FAULTY], validation=VALIDATION, seed=study.seed), []
        for split in ("train", "val"):
            images = ImageDataset([each for each in records if each.split == split], classes).decode(study.base.input)
            sets.append(study.seen(fault(images), f"{name}.{split}"))
        settings = study.settings.model_copy(update={"learning_rate": times * study.settings.learning_rate})
        unlimited = replace(study.base, recipe=replace(study.base.recipe, max_learning_rate=MAX_LEARNING_RATE))
        result = train(unlimited, *sets, settings, study.folder / name)
        write_vector(path, study.base, result.tensors(study.base))
    return path


def released(study: Study, files: Mapping[str, Path]) -> tuple[tuple[float, float, float], dict[str, Any]]:
    """What the job makes of these vectors: the figures of its model, and the vectors that wait for a person."""
    with TemporaryDirectory() as folder:
        store = Store(Path(folder, "store"))
        base = store.import_base(study.base.path)
        vectors = tuple(put(store, hospital, file, base.digest) for hospital, file in files.items())
        policy = MergePolicy.parse({"metadata": {"name": "faults"}, "spec": {"baseModelRef": base.digest}})
        version = PolicyState(policy, base, vectors).desired_version
        store.write_version(version.name, version.dump())
        report = build_version(store, version.name)
        answers = study.answers(store.weights(version.name)).logits.numpy()
        return scores(softmax(answers), study.test.labels.numpy()), report["outliers"]


def put(store: Store, hospital: str, file: Path, base: str) -> DataVector:
    """Puts a vector into a store, as the receiver does."""
    digest = f"sha256:{sha256_file(file)}"
    blob = store.blob(hospital, digest)
    blob.parent.mkdir(parents=True)
    copyfile(file, blob)
    artifact = Artifact(digest=digest, size=blob.stat().st_size)
    spec = VectorSpec(hospital=hospital, base_model_ref=base, sequence=1, artifact=artifact, sample_count=100)
    return DataVector(metadata=Metadata(name=f"{hospital}-1"), spec=spec, status=VectorStatus(stored_at=utc_now()))


if __name__ == "__main__":
    main()
