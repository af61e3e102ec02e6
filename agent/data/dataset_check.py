"""`datavector check`: opens every image of a hospital, reports all problems, and estimates the cost of training.

It needs no certificate and no network, so a hospital can start with it. The checks are in `datavector.data.checks`.
"""

from __future__ import annotations

import resource
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import ceil
from pathlib import Path
from time import monotonic
from typing import Unpack

import torch
from rich.table import Table

from agent.data.splits import split_for_training
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import BaseModelFolder, Input, InputOptions
from datavector.backbones.dinov2 import DEFAULT_INPUT_PIXELS
from datavector.backbones.factory import IMAGENET_MEAN, IMAGENET_STD
from datavector.base_creation.create_base import create_base
from datavector.base_creation.pretrained import RANDOM_WEIGHTS
from datavector.data import CheckResult, DataSummary, ImageDataset, ImageRecord, check_dataset, is_image_folder
from datavector.data.checks.csv_report import require_writable_report_path, write_csv_report
from datavector.data.checks.html_report import write_html_report
from datavector.data.checks.shareable_summary import build_shareable_summary, require_summary_options
from datavector.data.image_identity import KnownFiles
from datavector.data.index.class_list import read_classes
from datavector.errors import GpuBusy
from datavector.labels import Classes, encode_labels, multilabel_classes
from datavector.training.activation_cache import count_batches
from datavector.training.cpu_time import LONG_SECONDS, faster_options
from datavector.training.device import choose_device
from datavector.training.disk_usage import activation_cache_bytes, estimate_state_bytes, retraining_bytes
from datavector.training.head_init import Probe
from datavector.training.inference import inference_batch_size
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.console import format_duration, progress, wide_console
from datavector.utils.fs import atomic_write


def run_check(
    data: Data,
    training: TrainSettings,
    *,
    classes: Path | None = None,
    base: Path | None = None,
    is_multilabel: bool = False,
    max_images: int = 1,
    page: Path | None = None,
    table: Path | None = None,
    summary_file: Path | None = None,
    state: StateFolder | None = None,
    min_patients: int = 1,
    **preprocessing: Unpack[InputOptions],
) -> CheckResult:
    """Check the images, print the results, and optionally write the HTML and CSV reports.

    Args:
        classes: a text file with one class per line. If neither this nor `base` is given, any label is accepted.
        base: folder of the base model, which overrides `classes`, `is_multilabel`, `max_images` and `preprocessing`.
        is_multilabel: whether an image can have several labels.
        max_images: the most images in a case (several images that are labelled together); 1 if there are no cases.
        page: the HTML report to write.
        table: the CSV report to write.
        summary_file: where to save a summary that the hospital can send to the consortium's coordinator. The summary is
            printed too. If this is given without `page`, the cost of training is not estimated.
        state: the agent's state folder. Its training history keeps earlier training patients out of the test split.
        min_patients: the fewest patients that a class needs to be trained on (`privacy.min_class_size`).
        preprocessing: how to read the pixels: their type, and the intensities that map to black and white.
    """
    base_model = BaseModelFolder.load(base) if base else None
    class_names = read_classes(classes) if classes else ()
    listed_classes = (
        multilabel_classes(class_names, max_images=max_images)
        if is_multilabel
        else Classes(class_names, max_images=max_images)
    )
    effective_classes = base_model.classes if base_model else listed_classes
    if table:
        require_writable_report_path(table, data.path, effective_classes)
    if summary_file:
        require_summary_options(summary_file, effective_classes)
    input_spec = (
        base_model.input if base_model else Input(DEFAULT_INPUT_PIXELS, IMAGENET_MEAN, IMAGENET_STD, **preprocessing)
    )
    recipe = base_model.recipe if base_model else None
    files = KnownFiles.load(state.known_files, read_only=True) if state else KnownFiles()

    def split(images: ImageDataset) -> ImageDataset:
        return split_for_training(images.identified(input_spec, files), data, training.seed, recipe, state)

    result = check_dataset(
        data.path,
        replace(data.manifest_options(effective_classes), digest_files=partial(files.digest_files, input=input_spec)),
        input_spec,
        split=split,
        max_unusable=data.max_corrupt,
        min_patients=min_patients,
    )
    print_results(result)
    if result.summary and not effective_classes:
        print(result.summary.classes.describe())
    if result.summary and result.decode_report and result.verdict != "failed" and (page or not summary_file):
        readable = ImageDataset(result.decode_report.cases or result.decode_report.records, result.summary.classes)
        try:
            result = replace(result, costs=estimate_training_cost(readable, base_model, training, **preprocessing))
            condition = "" if readable.can_train(min_patients) else "with enough images of each class, "
            print(f"{condition}training here takes {result.costs}")
        except GpuBusy as error:  # a busy GPU is no fault of the images, so the check does not fail
            print(f"the time of training is not estimated: {error}")
    if page:
        write_html_report(page, result, input_spec)
        print(f"{page}: shows images of patients, and is for this hospital alone")
    if table:
        _write_table(table, result, data.path, effective_classes)
    if summary_file and result.decode_report:
        summary = build_shareable_summary(result.decode_report, effective_classes, input_spec, min_patients)
        if result.verdict == "failed":
            summary = replace(summary, notes=[*summary.notes, "The check has FAILED, so patients may be missing here."])
        with atomic_write(summary_file) as file:
            file.write(f"{summary}\n".encode())
        print(f"\n{summary}\n")
        print(f"{summary_file}: holds this summary; send the coordinator only that file, not the other lines")
    print(result.verdict)
    return result


def _write_table(table: Path, result: CheckResult, source: Path, classes: Classes) -> None:
    has_manifest = not is_image_folder(source)
    # If the manifest could not be read, write no table. It would list every file in the folder, including those of
    # patients who refused consent.
    if has_manifest and not result.records:
        print(f"{table} is not written, because the manifest cannot be read")
        return
    write_csv_report(table, result, source, classes)
    caution = "; it lacks your own columns, such as one for consent" if has_manifest else ""
    print(f"{table}: names files, and is for this hospital alone{caution}")


def print_results(result: CheckResult) -> None:
    """Print the dataset summary and the problems, the most severe first. A "fault" prevents training."""
    if result.summary:
        print(result.summary)
        if result.summary.classes.is_multilabel:
            print_finding_counts(result.summary)
        print(result.consent)
    for severity in ("fault", "warning", "note"):
        for remark in result.remarks:
            if remark.severity == severity:
                print(f"{severity:<8} {remark.kind}: {remark}")


def print_finding_counts(summary: DataSummary) -> None:
    """Print the numbers of positive, negative and unknown labels, per finding and split."""
    title = f"{summary.unit.capitalize()}s with a finding / without it / where it is unknown"
    table = Table("finding", *summary.splits, "patients with it", title=title)
    for finding in summary.classes.output_names:
        cells = [" / ".join(f"{count:,}" for count in counts) for counts in summary.finding_counts(finding).values()]
        table.add_row(
            finding, *cells, f"{summary.patients_per_class.get(finding, 0):,}" if summary.patients else "unknown"
        )
    wide_console().print(table)


def estimate_training_cost(
    images: ImageDataset, base: BaseModelFolder | None, training: TrainSettings, **preprocessing: Unpack[InputOptions]
) -> str:
    """Train for a few steps, and extrapolate the time, memory and disk space of a full training on this machine.

    Without a base model, the default backbone is measured. It gets random weights, because the weights do not affect
    the speed.
    """
    train_set = images.subset("train")
    device = choose_device(training.device)
    step_times: list[float] = []
    with tempfile.TemporaryDirectory() as folder, progress("measuring a few steps"):
        model = base or create_base(
            Path(folder, "base"), classes=images.classes, weights=RANDOM_WEIGHTS, **preprocessing
        )
        min_steps = training.min_steps(model.recipe)
        training = training.with_recipe_defaults(model.recipe)
        # Take two batches of images, so that the trial run can measure the time between two steps.
        records = _sample_records(train_set.records, 2 * max(training.batch_size, inference_batch_size(device)))
        if model.classes.is_multilabel:
            # Time a multi-label model as if it were single-label, so that each image needs only one label.
            model = replace(model, classes=Classes(model.classes, is_multilabel=False))
        # Labels do not affect the step time. Alternate between two classes, so that each has enough images to be
        # trained on.
        records = [replace(record, labels=(model.classes[index % 2],)) for index, record in enumerate(records)]
        sample = ImageDataset(records, model.classes).decode(model.input, max_corrupt=1)
        two_epochs = training.model_copy(update={"epochs": 2, "processes": 1})
        result = train(
            model, sample, None, two_epochs, Path(folder, "training"), on_step=lambda *_: step_times.append(monotonic())
        )
    image_count = len(images.image_refs)
    case_sizes = [len(record.image_refs) for record in train_set] if model.classes.is_case_level else []
    schedule = BatchSchedule(len(train_set), training.with_case_batch_size(model.recipe, case_sizes), min_steps)
    passes = schedule.total_steps / schedule.steps_per_pass
    seconds = passes * len(train_set.image_refs) / result.history[-1].images_per_second
    # Add the time of the forward-only batches. If a training has any, it runs them first, so the gap between the trial
    # run's first two `step_times` is the duration of one such batch.
    seconds += _count_forward_batches(model, images, training.epochs, device) * (step_times[1] - step_times[0])
    # Peak memory of this process. ru_maxrss is in bytes on macOS, and in KiB on Linux.
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    disk = estimate_state_bytes(
        model.layout.size, image_count, model.input.size, trainable_bytes=model.trainable_layout.size
    )
    disk += activation_cache_bytes(model, image_count) + retraining_bytes(model)
    advice = f"; {faster_options(model)}" if device.type == "cpu" and seconds >= LONG_SECONDS else ""
    return (
        f"{format_duration(seconds)} for {passes:.0f} passes of {model.architecture} at {model.input.size} pixels "
        f"(a few steps were measured), {memory / 2**30:.1f} GiB of memory and {disk / 2**30:.1f} GiB of disk{advice}"
    )


def _count_forward_batches(base: BaseModelFolder, images: ImageDataset, epochs: int, device: torch.device) -> int:
    """Count the batches of a training that need only a forward pass, for the estimate of the training time.

    If the base model caches its frozen layers' outputs, count the batches that fill the cache. Without that cache, a
    head that is fitted by ridge regression needs batches for the fit and for each validation. Other models need none.
    """
    if base.caches_activations:
        return count_batches(len(images.image_refs), device)
    if not base.recipe.rules.has_ridge_head:
        return 0
    records = images.subset("train").records
    labels = encode_labels([record.labels for record in records], images.classes)
    probe = Probe.draw(labels, [len(record.image_refs) for record in records])
    return count_batches(len(probe.image_indices) + (epochs + 1) * len(images.subset("val").image_refs), device)


def _sample_records(records: Sequence[ImageRecord], image_count: int) -> Sequence[ImageRecord]:
    """Pick records with about `image_count` images in total, for a short run that measures the training speed.

    If records hold several images each (cases), pick at least two records. Take those with the most images, because
    they determine peak memory.
    """
    if not any(record.extra_images for record in records):
        return records[:image_count]
    largest_first = sorted(records, key=lambda record: -len(record.extra_images))
    max_case_size = 1 + len(largest_first[0].extra_images)
    return largest_first[: max(2, ceil(image_count / max_case_size))]
