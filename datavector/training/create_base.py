"""`datavector base create`: makes a base model of a pretrained network, and teaches it with labelled images."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Unpack

from datavector.artifacts.base_model import BASE_3, BASE_4, BASE_5, BASE_6, BASE_7, DESCRIPTION, BaseModel
from datavector.backbones.factory import Network, build, create_base
from datavector.data import Table, means_nothing
from datavector.errors import UsageError
from datavector.labels import LABEL_SEPARATOR, Classes, multilabel_classes
from datavector.release.export import OPSET, write_graph
from datavector.training.settings import TrainSettings
from datavector.training.warm_start import read_labelled, read_lesson, teach, teaching_settings
from datavector.utils.console import format_count, print_line, progress
from datavector.utils.fs import read_text


def create(
    output: Path,
    *,
    classes: Path | None = None,
    images: Path | None = None,
    table: Table = Table(),  # noqa: B008  it never changes
    seed: int = 0,
    epochs: int | None = None,
    opset: int = OPSET,
    **network: Unpack[Network],
) -> BaseModel:
    """Makes a base model in the folder `output`. If it is interrupted, the same call resumes from the last epoch.

    Args:
        classes: text file with one class a line; by default the labels of the images, sorted.
        images: folder or table of labelled images. A copy stays at the site, beside the base model.
        table: the meaning of the images' labels, and whether each image has several. Then the classes are findings.
        epochs: of training on the images; by default as `teaching_settings` says.
        seed, network: as for `create_base`.
    """
    output = output.resolve()
    there = output / DESCRIPTION
    text = there.read_text(encoding="utf-8", errors="replace") if there.is_file() else BASE_6
    if not any(known in text for known in (BASE_7, BASE_6, BASE_5, BASE_4, BASE_3)):
        raise UsageError(f"{output} holds an older base model, or a damaged one", remedy="give another folder")
    folder = output.with_name(f".{output.name}.teaching")
    table = replace(table, classes=_classes(classes, images, table))
    base = create_base(output if images is None else folder / "untaught", classes=table.classes, seed=seed, **network)
    if images is not None:
        base = _taught(base, images, table, output, folder, teaching_settings(base, epochs, seed))
    write_graph(base, build(base), opset=opset)
    shutil.rmtree(folder, ignore_errors=True)
    return base


def _taught(
    untaught: BaseModel, images: Path, table: Table, output: Path, folder: Path, settings: TrainSettings | None
) -> BaseModel:
    with progress("decoding images") as show:
        lesson = read_lesson(images, table, untaught.input, progress=show)
    taught = format_count(len(lesson.teaching), untaught.classes.unit)
    print_line(f"teaching the base model with {taught}; {len(lesson.held_out)} are held out")

    with progress("teaching") as show:
        base = teach(untaught, lesson, output, settings=settings, folder=folder / "training", on_step=show)
    found = base.taught["held_out"]
    print_line(
        f"it recognises {found['accuracy']:.1%} of those held out (balanced accuracy {found['balanced_accuracy']:.1%})"
    )
    return base


def _classes(file: Path | None, images: Path | None, table: Table) -> Classes:
    """The classes of the file, or else the labels of the images. Checks both before anything is written."""
    classes = Classes(
        read_classes(file) if file is not None else (),
        is_multilabel=table.classes.is_multilabel,
        pictures=table.classes.pictures,
    )
    if classes and classes.is_multilabel:
        if wrong := [each for each in classes if means_nothing(each) or LABEL_SEPARATOR in each]:
            raise UsageError(
                f"{file} names {wrong[0]!r}, which is no finding of its own",
                remedy="give one finding a line; an image without any needs none",
            )
        classes = multilabel_classes(classes, pictures=classes.pictures)
    if images is not None:
        labelled = read_labelled(images, replace(table, classes=classes))
        return classes or labelled.present
    if not classes:
        raise UsageError(
            "there is nothing to tell apart", remedy="give --images with labelled images, or --classes with a file"
        )
    return classes


def read_classes(file: Path) -> tuple[str, ...]:
    """The classes in a text file with one a line."""
    try:
        classes = tuple(line.strip() for line in read_text(file).splitlines() if line.strip())
    except (OSError, ValueError) as error:
        raise UsageError(f"{file} cannot be read ({error})", remedy="give a text file with one class a line") from error
    if not classes:
        raise UsageError(f"{file} names no class", remedy="give a text file with one class a line")
    return classes
