"""Read the aggregator's reference set, and *warm-start* a base model on it: fit the shared head."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModelFolder, Input
from datavector.artifacts.reference_images import MIN_REFERENCE_IMAGES, ReferenceImages, save_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model
from datavector.data import DecodedImages, ImageDataset, ManifestOptions, check_decoded_images
from datavector.data.linked_patients import join_patients, restore_patients, without_leaks
from datavector.errors import DataError
from datavector.evaluation.classification import accuracy, balanced_accuracy
from datavector.evaluation.patient_counts import evaluate_logits
from datavector.head.shared import fit_shared_head
from datavector.labels import count_labels
from datavector.training.device import CPU
from datavector.training.inference import run_inference
from datavector.utils.console import ProgressCallback, format_count, print_line

HELD_OUT_FRACTION = 0.2
MAX_UNUSABLE = 0.05  # as `data.max_corrupt` is by default
OPTION_BY_SETTING = {
    "--set data.consent.": "--consent ",
    "data.consent": "--consent",
    "data.columns.": "--column ",
    "data.columns": "--column",
}


def read_labelled_images(source: Path, options: ManifestOptions) -> ImageDataset:
    """Index and check the labelled images of a folder or manifest.

    Args:
        options: How to interpret the labels. If it names classes, no others are allowed.

    Raises:
        DataError: There are too few images, they fail the data check, or an unread column may record refusals.
    """
    try:
        dataset = ImageDataset.read(source, options)
    except DataError as error:
        error.remedy = with_consent_option(error.remedy)
        raise
    if len(dataset) < MIN_REFERENCE_IMAGES:
        raise DataError(
            f"{source} has {len(dataset)} images",
            remedy=f"give {MIN_REFERENCE_IMAGES} or more, or none: the base model is then the pretrained "
            "backbone, and only the hospitals train it",
        )
    dataset.summary().raise_for_faults()
    return dataset


def with_consent_option(message: str) -> str:
    """Reword a message about a manifest for `base create`, which has options in place of the agent's settings."""
    for setting, option in OPTION_BY_SETTING.items():
        message = message.replace(setting, option)
    return message


def read_labelled_split(
    source: Path, options: ManifestOptions, input: Input, *, progress: ProgressCallback | None = None
) -> DecodedImages:
    """Read, decode and check the labelled images of a folder or manifest, and hold some out of the split "train"."""
    listed = replace(read_labelled_images(source, options), notes=()).identified(input)
    listed = without_leaks(listed, held_out=("val", "test"))
    for note in listed.notes:
        print_line(f"{source}: {note}")
    dataset = restore_patients(join_patients(listed).with_splits(validation=HELD_OUT_FRACTION, seed=0), listed)
    decoded = dataset.decode(input, max_corrupt=1, progress=progress)
    # All held-out images test the model, also those marked "val".
    records = [record if record.split == "train" else replace(record, split="test") for record in dataset]
    check_decoded_images(replace(dataset, records=records), [decoded], input, max_unusable=MAX_UNUSABLE)
    return decoded


def to_reference_set(decoded: DecodedImages) -> ReferenceImages:
    is_held_out = np.array([record.split != "train" for record in decoded.records])
    first_sample_of: dict[str | int, int] = {}  # a sample without a known patient is its own
    patients = np.array(
        [first_sample_of.setdefault(record.patient, index) for index, record in enumerate(decoded.records)]
    )
    images = decoded.images.permute(0, 2, 3, 1).numpy()
    case_sizes = np.array(decoded.case_sizes, dtype=np.int64)
    return ReferenceImages(images, decoded.labels.numpy(), is_held_out, case_sizes, patients)


def warm_start_base(
    base: BaseModelFolder, reference: ReferenceImages, output: Path, *, device: torch.device = CPU
) -> BaseModelFolder:
    """Write a copy of `base` with a fitted shared head, and with its reference set, into the folder `output`."""
    model = build_model(base)

    def compute_features(subset: ReferenceImages) -> FloatArray:
        images = torch.from_numpy(subset.images).permute(0, 3, 1, 2)
        return run_inference(model, base, images, device=device).features.numpy()

    train_set = reference.subset(np.flatnonzero(~reference.held_out))
    samples = format_count(len(train_set.labels), base.classes.unit)
    print_line(f"fitting the shared head on {samples}; {reference.held_out.sum()} are held out")
    head = fit_shared_head(
        base.classes, compute_features(train_set), train_set.labels, train_set.sizes.tolist(), base.head_seed
    )

    held_out = reference.subset(np.flatnonzero(reference.held_out))
    logits = head.sample_logits(compute_features(held_out), held_out.sizes.tolist())
    confusion = evaluate_logits(held_out.labels, logits).confusion
    summary = {
        "images": dict(zip(base.classes, count_labels(train_set.labels, len(base.classes)).tolist(), strict=True)),
        "held_out": {
            "images": len(held_out.labels),
            "accuracy": accuracy(confusion),
            "balanced_accuracy": balanced_accuracy(confusion),
        },
    }
    print_line(f"held-out accuracy {accuracy(confusion):.1%} (balanced accuracy {balanced_accuracy(confusion):.1%})")
    warm_started = base.with_weights(output, head.tensors(base), reference_summary=summary)
    save_reference(output, reference)
    return warm_started
