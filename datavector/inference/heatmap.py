"""Heat maps by occlusion sensitivity: which regions of an image a class's score depends on (arXiv 1311.2901)."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import ResizeMode
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DisplayImage
from datavector.errors import UsageError
from datavector.inference.predict import Batch, Model
from datavector.inference.result_types import Classified
from datavector.release import IMAGE_PROBABILITIES

GRID_SIZE = 6  # cells per side
WINDOW_SIZE = 2  # cells per side that are covered together: a single one would be too small to hide a lesion
WINDOWS = [*product(range(GRID_SIZE - WINDOW_SIZE + 1), repeat=2)]  # the row and column of each one's first cell
MIN_DROP = 0.05  # if no window lowers the logit by this much, nothing is highlighted
BATCH_SIZE = 8
# Red, green, blue and opacity at equal steps of heat. Blue and yellow differ from skin, stains and grey images.
COLOURS = np.array([(0, 60, 255, 0), (0, 60, 255, 40), (0, 200, 255, 100), (60, 255, 60, 125), (255, 255, 0, 150)])


class Heatmap(NamedTuple):
    """How much each cell of the network's square input supports a class.

    Attributes:
        cells: from 0 to 1, shape (GRID_SIZE, GRID_SIZE). All 0 if the score depends on no single region.
    """

    cells: FloatArray

    @classmethod
    def from_probabilities(cls, probabilities: NDArray[Any], index: int, *, is_multilabel: bool) -> Heatmap:
        """Compute the map of a class from the predictions for `occlude`'s images, shape (images, labels).

        It uses logits, because the probability of a confident prediction hardly moves.
        """
        if is_multilabel:
            positive = probabilities[:, index]
            logits = np.log(positive + 1e-30) - np.log(np.maximum(1 - positive, np.finfo(np.float32).epsneg))
        else:
            log_probabilities = np.log(probabilities + 1e-30)
            logits = log_probabilities[:, index] - log_probabilities.mean(axis=1)
        drops = np.maximum(logits[0] - logits[1:], 0)
        if drops.max() < MIN_DROP:
            return cls(np.zeros((GRID_SIZE, GRID_SIZE), dtype=np.float32))
        masks = _window_masks(GRID_SIZE)
        # Fewer windows cover a cell at the border. A mean would make its noise the peak, and a sum would hide it.
        heat = np.tensordot(drops, masks, axes=1) / np.sqrt(masks.sum(axis=0))
        return cls((heat / heat.max()).astype(np.float32))

    def resize(self, size: tuple[int, int], mode: ResizeMode = "stretch") -> FloatArray:
        """Return the heat of each pixel of an image of this width and height, which `mode` has made square."""
        width, height = size
        side = max(size) if mode == "pad" else min(size)
        heat = Image.fromarray(self.cells).resize(size if mode == "stretch" else (side, side), Image.Resampling.BICUBIC)
        left, top = (heat.width - width) // 2, (heat.height - height) // 2
        return np.asarray(heat.crop((left, top, left + width, top + height)))

    def overlay(self, image: Image.Image, mode: ResizeMode = "stretch") -> Image.Image:
        """Return the image with the heat in colour. Regions without heat stay as they are."""
        levels = np.rint(255 * self.resize(image.size, mode).clip(0, 1)).astype(np.uint8)
        steps = np.linspace(0, 255, len(COLOURS))
        palette = np.stack([np.interp(range(256), steps, channel) for channel in COLOURS.T], axis=1).astype(np.uint8)
        return Image.alpha_composite(image.convert("RGBA"), Image.fromarray(palette[levels])).convert("RGB")


def occlude(square: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a network input, shape (3, size, size), followed by a copy with each window in the median colour."""
    fill = np.median(square, axis=(1, 2), keepdims=True).astype(np.float32)
    occluded = square + _window_masks(square.shape[1])[:, None] * (fill - square)
    return np.concatenate([square[None], np.rint(occluded).astype(np.uint8)])


def _window_masks(size: int) -> FloatArray:
    """Return each window's opacity, shape (windows, size, size). Its edge is soft: a sharp one looks like a finding."""
    masks = np.zeros((len(WINDOWS), GRID_SIZE, GRID_SIZE), dtype=np.float32)
    for mask, (row, column) in zip(masks, WINDOWS, strict=True):
        mask[row : row + WINDOW_SIZE, column : column + WINDOW_SIZE] = 1
    return np.array([Image.fromarray(mask).resize((size, size), Image.Resampling.BILINEAR) for mask in masks])


def occluded_batches(model: Model, square: NDArray[np.uint8]) -> Iterator[Batch]:
    """Yield `occlude`'s images as inputs of a release."""
    images = occlude(square)
    batch_size = min(BATCH_SIZE, model.max_images) if model.classes.is_case_level else BATCH_SIZE
    for start in range(0, len(images), batch_size):
        yield model.batch_from_pixels(images[start : start + batch_size])


def heatmap_from_outputs(model: Model, outputs: Sequence[Mapping[str, FloatArray]], index: int) -> Heatmap:
    """Compute the map of a class from a release's outputs for `occluded_batches`."""
    name = IMAGE_PROBABILITIES if model.classes.is_case_level else "probabilities"
    probabilities = np.concatenate([batch[name] for batch in outputs])
    return Heatmap.from_probabilities(probabilities, index, is_multilabel=model.is_multilabel)


def compute_heatmap(model: Model, square: NDArray[np.uint8], index: int) -> Heatmap:
    return heatmap_from_outputs(model, [model.run(*batch) for batch in occluded_batches(model, square)], index)


def require_label(model: Model, label: str) -> None:
    """Raise UsageError if a class is chosen that the model lacks."""
    if label and label not in model.labels:
        raise UsageError(f"the model has no class {label!r}", remedy=f"give one of {', '.join(model.labels)}")


def explained_label(model: Model, result: Classified) -> str:
    """Return the class that a result is about: a positive one, the critical one first, or else the most probable."""
    positives = [entry["label"] for entry in result["classes"] if entry["decision"] == "positive"]
    if model.critical in positives:
        return model.critical
    return positives[0] if positives else result["classes"][0]["label"]


class Explanation(NamedTuple):
    """An image under a heat map. The title names the class; `source`, which can name a patient, is only logged."""

    image: Image.Image
    title: str
    source: str = ""


def draw_heatmap(model: Model, result: Classified, label: str = "") -> Explanation:
    """Draw a class's map, by default that of `explained_label`, on a local file's image or a case's key image."""
    label = label or explained_label(model, result)
    entry = next(entry for entry in result["classes"] if entry["label"] == label)
    file, frame = result["file"], 0
    if "key_image" in entry:
        source = result["images"][entry["key_image"]["index"]]
        file, frame = source["file"], source.get("frame", 0)
    image = DisplayImage.read(Path(file), frame, model.input)
    heatmap = compute_heatmap(model, image.square, model.labels.index(label))
    overlay = heatmap.overlay(image.original, model.input.fit)
    return Explanation(overlay, f"heat map for {label}", f"{file}, frame {frame}" if frame else file)
