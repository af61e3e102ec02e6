"""The *local layers*, which a hospital withholds if the aggregator can do without them: head, and DINOv2's last block.

A head that is fitted on a few hundred images holds their class means in all feature dimensions, and so reveals who was
a patient. So does the last block: the gradients of its output layers are combinations of the head's rows, which the
singular vectors of their change give back.

Where `BaseModelFolder.has_local_layers`, a vector therefore has placeholders for these tensors, which no image
influences. The trained ones are saved in a file beside the vector, and only complete the hospital's own model.

"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray, Layout, TensorFile, write_tensors
from datavector.artifacts.vector import open_vector
from datavector.utils.console import format_list

DINOV2_BLOCK = re.compile(r"encoder\.layers\.encoder_layer_(\d+)\.")
DINOV2_FINAL_NORM = "encoder.ln."
UNKNOWN_CLASS_SCALE = 0.1


def local_layers_path(vector: Path) -> Path:
    """Return the file of the layers that were kept out of a vector."""
    return vector.with_suffix(".local.safetensors")


def withhold_local_layers(vector: Path, base: BaseModelFolder, tuned: dict[str, FloatArray]) -> dict[str, FloatArray]:
    """Save the local layers beside `vector`, and return the weights for `write_vector`, with placeholders for them."""
    if not base.has_local_layers:
        return tuned
    layout = _local_layout(base)
    write_tensors(local_layers_path(vector), layout, (tuned[spec.name] for spec in layout.tensors), mode=0o600)
    return tuned | _placeholders(base)


def read_local_layers(vector: Path, base: BaseModelFolder) -> dict[str, FloatArray]:
    """Read the trained tensors that were kept out of a vector, by name; none if the vector is complete."""
    path = local_layers_path(vector)
    if not (base.has_local_layers and path.is_file()):
        return {}
    with base.open_start_weights() as start, open_vector(vector, base) as delta:
        for name, placeholder in _placeholders(base).items():
            if not np.array_equal(delta.read(name), placeholder - start.read(name)):
                return {}  # an older version has replaced the vector
    with TensorFile(path, _local_layout(base)) as file:
        return {spec.name: file.read(spec.name) for spec in file.layout.tensors}


def unmerged_layers(base: BaseModelFolder, vectors: Sequence[Path]) -> dict[str, FloatArray]:
    """Return the start weights of the backbone's local layers if a vector leaves them out, and otherwise no tensors.

    Merged, these layers would be those of the older agents alone, and perhaps of a single one, whom no cohort hides.
    """
    if not base.has_local_layers:
        return {}
    names = [spec.name for spec in _local_layout(base).tensors if spec.name not in base.head_tensors]
    for vector in vectors:
        with open_vector(vector, base) as delta, base.open_start_weights() as start:
            if not any(delta.read(name).any() for name in names):
                return {name: start.read(name) for name in names}
    return {}


def _fill_unknown_classes(rows: FloatArray, is_known: NDArray[np.bool_]) -> FloatArray:
    """Give the classes that the reference set lacks a faint copy of a known class's row of a head's weight or bias.

    Their rows would be zero, and every version of DataVector rejects a release with a logit that is constant. The known
    logits sum to zero, so the copy is never the highest.
    """
    filled = rows.copy()
    filled[~is_known] = np.float32(UNKNOWN_CLASS_SCALE) * rows[is_known][0]
    return filled


def describe_head_disclosure(base: BaseModelFolder) -> str:
    """Say for users whether the vectors of a base model contain the hospitals' heads, and what that reveals."""
    if base.has_local_layers and base.timm is None:
        warning = "each hospital's head and last block stay at the hospital, but other layers can reveal a patient"
    elif base.has_local_layers:
        warning = "each hospital's head stays at the hospital, but its last layers can reveal who was a patient"
    else:
        warning = "each vector includes its hospital's head, which can reveal who was a patient"
        if base.recipe.rules.has_ridge_head:
            warning += ", at a small hospital almost with certainty, unless the base model has a reference set"
            if counts := base.reference_summary.get("images"):
                warning += f" that also has {format_list([name for name in base.classes if not counts.get(name)])}"
    return f"warning: {warning} (see docs/privacy.md#membership-inference)"


def _placeholders(base: BaseModelFolder) -> dict[str, FloatArray]:
    """Return the local layers as they were before training, and the base model's head, scaled as a hospital's would be.

    Unscaled, the head could be far longer than those that older agents upload, and the vector would be quarantined.
    """
    with base.open_start_weights() as start:
        tensors = {spec.name: start.read(spec.name) for spec in _local_layout(base).tensors}
    is_known = np.array([base.reference_summary["images"].get(name, 0) > 0 for name in base.classes])
    for name in base.head_tensors:
        tensors[name] = np.float32(base.recipe.head_scale) * _fill_unknown_classes(tensors[name], is_known)
    return tensors


def _local_layout(base: BaseModelFolder) -> Layout:
    """Select the head, and a built-in DINOv2's last block and final norm. timm's networks may need theirs."""
    tensors = base.trainable_layout.tensors
    blocks = {int(match[1]): match[0] for spec in tensors if (match := DINOV2_BLOCK.match(spec.name))}
    prefixes = (f"{base.head}.", *((blocks[max(blocks)], DINOV2_FINAL_NORM) if blocks else ()))
    return Layout(tuple(spec for spec in tensors if spec.name.startswith(prefixes)))
