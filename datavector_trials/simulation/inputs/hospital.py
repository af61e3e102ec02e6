"""The images of a simulated hospital, split, decoded and checked as its agent would do it."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from agent.data.splits import all_for_testing, split_for_training
from agent.settings import AgentSettings
from agent.training.finetune import disclosable_counts
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import DecodedImages, ImageDataset, ImageRecord, check_decoded_images
from datavector.data.mapped_tensor import stack_on_disk
from datavector.utils.console import print_line, progress
from datavector_trials.simulation.inputs.partition import prefix_data_errors


@dataclass(frozen=True)
class Hospital:
    """The images on which a hospital trains, and what its agent tells the aggregator of them.

    Attributes:
        sample_count, class_counts: the numbers of training images, with small classes suppressed.
    """

    train: DecodedImages
    val: DecodedImages
    sample_count: int
    class_counts: Sequence[int]

    @classmethod
    def from_images(
        cls, train: DecodedImages, val: DecodedImages, base: BaseModelFolder, settings: AgentSettings
    ) -> Hospital:
        return cls(train, val, *disclosable_counts(train, base, settings.privacy.min_class_size))

    @classmethod
    def load(
        cls, name: str, records: Sequence[ImageRecord], base: BaseModelFolder, settings: AgentSettings, cache: Path
    ) -> Hospital:
        """Split and decode a hospital's images, and print what the agent's checks remark on them.

        A hospital that cannot train is checked as one that only evaluates.

        Args:
            cache: a folder for the decoded pixels.
        """
        data = settings.require_data()
        with prefix_data_errors(name):
            listed = ImageDataset(records, base.classes).identified(base.input)
            images = split_for_training(listed, data, settings.training.seed, base.recipe)
            summary = images.summary()
            print_line(" ".join((f"{name}: {summary}.", *map(str, summary.remarks))))
            train, val, test = (decode(name, images.subset(split), base, cache) for split in ("train", "val", "test"))
            can_train = images.can_train(settings.privacy.min_class_size)
            check(name, images if can_train else all_for_testing(images), [train, val, test], base, data.max_corrupt)
        return cls.from_images(train, val, base, settings)

    def can_train(self, base: BaseModelFolder, min_patients: int) -> bool:
        return ImageDataset(self.train.records, base.classes).can_train(min_patients)


def decode(owner: str, images: ImageDataset, base: BaseModelFolder, cache: Path) -> DecodedImages:
    """Decode images, without the corrupt ones. `check` decides whether those are too many."""
    with progress(f"{owner}: decoding images") as show:
        return images.decode(base.input, cache=cache, max_corrupt=1, progress=show)


def check(
    owner: str, images: ImageDataset, decoded: Sequence[DecodedImages], base: BaseModelFolder, max_corrupt: float
) -> None:
    """Raise DataError if `datavector check` would fail on the images, and print its remarks on their pixels."""
    with progress(f"{owner}: comparing images") as show:
        remarks = check_decoded_images(images, decoded, base.input, max_unusable=max_corrupt, progress=show)
    for remark in remarks:
        print_line(f"{owner}: {'left out: ' if remark.kind == 'unreadable' else ''}{remark}")


def concatenate(parts: Sequence[DecodedImages], scratch: Path | None = None) -> DecodedImages:
    """Join sets of decoded images, in their order. The pixels are in a temporary file in the folder `scratch`."""
    images = (image for part in parts for image in part.images.numpy())
    return DecodedImages(
        images=stack_on_disk(images, parts[0].images.shape[1:], scratch),
        labels=torch.cat([part.labels for part in parts]),
        records=tuple(record for part in parts for record in part.records),
        corrupt=(),
        case_sizes=tuple(size for part in parts for size in part.case_sizes),
    )
