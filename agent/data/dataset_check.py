"""`datavector check`: opens every image of a hospital, reports all problems, and estimates the cost of training.

It needs no certificate and no network, so a hospital can start with it. The checks are in `datavector.data.checks`.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Unpack

from rich.table import Table

from agent.data.splits import all_for_testing, split_for_training, take_inventory
from agent.settings import Data
from agent.state_folder import StateFolder
from datavector.artifacts.base_model import DEFAULT_INPUT_PIXELS, BaseModelFolder, InputOptions
from datavector.data import CheckResult, DataSummary, ImageDataset, check_dataset, is_image_folder
from datavector.data.checks.csv_report import require_writable_report_path, write_csv_report
from datavector.data.checks.html_report import write_html_report
from datavector.data.checks.shareable_summary import build_shareable_summary, require_summary_options
from datavector.data.image_identity import ANY_INPUT, KnownFiles
from datavector.data.index.class_list import read_classes
from datavector.errors import GpuBusy
from datavector.labels import Classes, multilabel_classes
from datavector.training.settings import TrainSettings
from datavector.utils.console import wide_console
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
    trains: bool = True,
    is_for_agent: bool = False,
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
        state: the agent's state folder. Its catalogue leaves patients out, and keeps their splits.
        min_patients: the fewest patients that a class needs to be trained on (`privacy.min_class_size`).
        trains: False if the hospital only evaluates. All its images are then test images.
        is_for_agent: whether the settings are an agent's. The images then need patient IDs.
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
    input_spec = base_model.input if base_model else replace(ANY_INPUT, size=DEFAULT_INPUT_PIXELS, **preprocessing)
    recipe = base_model.recipe if base_model else None
    files = KnownFiles.load(state.known_files, read_only=True) if state else KnownFiles()

    def split(images: ImageDataset) -> ImageDataset:
        catalogue = None
        if state:
            export, images, _ = take_inventory(images, input_spec, state, data.folder, files)
            catalogue = export.catalogue
        if not trains:
            return all_for_testing(images)
        return split_for_training(images.identified(input_spec, files), data, training.seed, recipe, state, catalogue)

    result = check_dataset(
        data.path,
        replace(data.manifest_options(effective_classes), digest_files=partial(files.digest_files, input=input_spec)),
        input_spec,
        split=split,
        max_unusable=data.max_corrupt,
        min_patients=min_patients,
        trains=trains,
        is_for_agent=is_for_agent,
    )
    print_results(result)
    if result.summary and not effective_classes:
        print(result.summary.classes.describe())
    estimates_cost = trains and result.verdict != "failed" and (page or not summary_file)
    if result.summary and result.decode_report and estimates_cost:
        from agent.data.training_cost import estimate_training_cost  # imports torch, which takes seconds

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
    """Print the dataset summary and the problems, the most severe first."""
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
