"""`datavector base create`: a base model from a pretrained network and a reference set, with its ONNX graph."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Unpack

from datavector.artifacts.base_formats import FIRST_FORMAT, READABLE_FORMATS
from datavector.artifacts.base_model import BASE_DESCRIPTION_FILE, BaseModelFolder
from datavector.backbones.factory import build_model
from datavector.base_creation.create_base import NetworkOptions, create_base
from datavector.base_creation.trace_base_model import OPSET, write_graph
from datavector.base_creation.warm_start import (
    read_labelled_images,
    read_labelled_split,
    to_reference_set,
    warm_start_base,
    with_consent_option,
)
from datavector.data import ManifestOptions, is_no_finding_label
from datavector.data.index.class_list import read_classes
from datavector.errors import UsageError
from datavector.labels import LABEL_SEPARATOR, Classes, multilabel_classes
from datavector.training.device import choose_device
from datavector.training.settings import DeviceName
from datavector.utils.console import print_line, progress
from datavector.utils.paths import is_file


def create_and_warm_start(
    output: Path,
    *,
    classes: Path | None = None,
    images: Path | None = None,
    manifest_options: ManifestOptions = ManifestOptions(),  # noqa: B008  it is immutable
    seed: int = 0,
    opset: int = OPSET,
    device: DeviceName = "auto",
    **network_options: Unpack[NetworkOptions],
) -> BaseModelFolder:
    """Create a base model and its ONNX graph in the folder `output`.

    Args:
        classes: text file with one class per line. Default: the sorted labels of the images.
        images: folder or manifest of labelled images. They become the reference set, which stays at the aggregator.
        manifest_options: how to interpret the images' labels, including whether they are multi-label or case-level.
        seed: seed of the head's random rows, and of random weights.
        opset: ONNX operator set of the graph.
        device: runs the network on the images.
        network_options: architecture, pretrained weights, preprocessing and recipe; see `create_base`.
    """
    output = output.resolve()
    _require_overwritable(output)
    chosen_device = choose_device(device)
    manifest_options = replace(manifest_options, classes=_resolve_classes(classes, images, manifest_options))
    if images is None:
        base = create_base(output, classes=manifest_options.classes, seed=seed, **network_options)
    else:
        with work_folder(output) as folder:
            initial = create_base(Path(folder), classes=manifest_options.classes, seed=seed, **network_options)
            with progress("decoding images") as on_progress:
                decoded = read_labelled_split(images, manifest_options, initial.input, progress=on_progress)
            base = warm_start_base(initial, to_reference_set(decoded), output, device=chosen_device)
    write_graph(base, build_model(base), opset=opset)
    return base


def work_folder(output: Path) -> TemporaryDirectory[str]:
    """Create a temporary folder on the disk of `output`, since the system's may be too small for a network."""
    output.parent.mkdir(parents=True, exist_ok=True)
    return TemporaryDirectory(prefix=f".{output.name}.", dir=output.parent)


def _require_overwritable(output: Path) -> None:
    """Reject a folder whose `base.json` is damaged, unknown, or of the first format, which had no `graph.onnx`.

    Any other finished base model passes this check. Callers detect one by its `graph.onnx`.
    """
    description = output / BASE_DESCRIPTION_FILE
    if not is_file(description):
        return
    text = description.read_text(encoding="utf-8", errors="replace")
    if not any(f'"{name}"' in text for name in READABLE_FORMATS if name != FIRST_FORMAT):
        raise UsageError(f"{output} holds an older base model, or a damaged one", remedy="give another folder")


def _resolve_classes(file: Path | None, images: Path | None, options: ManifestOptions) -> Classes:
    """Return the classes in `file`, or else the labels of the images. Both are validated before anything is written."""
    classes = Classes(
        read_classes(file) if file is not None else (),
        is_multilabel=options.classes.is_multilabel,
        max_images=options.classes.max_images,
    )
    if classes and classes.is_multilabel:
        invalid = [name for name in classes if is_no_finding_label(name) or LABEL_SEPARATOR in name]
        if invalid:
            raise UsageError(
                f"{file} names {invalid[0]!r}, which is not a single finding",
                remedy="give one finding per line; images without findings need no class",
            )
        classes = multilabel_classes(classes, max_images=classes.max_images)
    if images is not None:
        dataset = read_labelled_images(images, replace(options, classes=classes))
        for note in (*(dataset.consent.splitlines() if options.consent else ()), *dataset.notes):
            print_line(f"{images}: {with_consent_option(note)}")
        if not classes:
            print_line(dataset.observed_classes.describe())
        return classes or dataset.observed_classes
    if not classes:
        raise UsageError("no classes are given", remedy="give --images with labelled images, or --classes with a file")
    return classes
