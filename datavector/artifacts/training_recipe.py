"""The training recipe of a base model: how hospitals fine-tune it, and how the aggregator merges their vectors.

A new user gets `DEFAULT_RECIPE`, whose mode is `LOW_RANK_HEAD`. It is the recipe for DINOv2 with a reference set
(`datavector base create --images`), and one of at most 16 classes per image. The last section of this file makes that
choice, and the others:

    otherwise with DINOv2, as without a reference set    the same, with the mode FULL_RANK_HEAD
    a timm backbone                                      `timm_recipe`, with the mode FULL_RANK_HEAD
    --trainable-blocks                                   `LAST_BLOCKS_RECIPE`
    EfficientNet-Lite0 or a torchvision network          `CNN_RECIPE`

The recipe is stored in `base.json` and covered by the base model's digest, so all hospitals get the same defaults. All
field names are keys of `base.json`. Do not rename them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from datavector.errors import UsageError
from datavector.labels import Classes

MAX_LEARNING_RATE = 1e-3  # above it, hospitals drift too far apart for their vectors to be merged
# The upper bound of `min_steps`. The aggregator writes the recipe, and must not be able to occupy a GPU indefinitely.
MIN_STEPS_LIMIT = 100_000
MAX_DATA_PASSES = 50  # Caps the effect of `min_steps`: more passes over a tiny dataset would only memorize it.
DEFAULT_BATCH_SIZE = 16
MAX_CASE_SLOTS = 4  # a case counts as at most this many images towards the batch size
INITIAL_HEAD_DIMENSIONS = 16  # of `Mode.LOW_RANK_HEAD`
# A refit chooses a head's bias so that all logits are 0 at the mean feature vector, and then adds this fraction of the
# prior head's logits there. (The prior is the head that the fit is shrunk towards.) The reason is that the reference
# set may come from other cameras than the hospitals' images, and so have another mean.
BIAS_RETENTION = 0.5
# What `base.json` means by a field that it omits. Released base models depend on these values: never change them.
IMPLIED_FIELDS: Mapping[str, Any] = {
    "epochs": 8,
    "learning_rate": 3e-4,
    "method": "scaled-sum",
    "min_steps": 0,
    "max_learning_rate": 1e-3,
    "layer_decay": 1.0,
    "head_rate_factor": 1.0,
    "max_gradient_norm": 0.0,
    "patch_dropout": 0.0,
    "head_scale": 0.0,
    "head_ridge": 0.3,  # with two trained blocks, values from 0.1 to 3 score within 2 percentage points
    "trains_on_validation": False,
}
IMPLIED_AUGMENTATION = {"degrees": 10, "shift": 0.05, "zoom": 1.0, "zoom_spread": 0.05, "light": 0.1, "smooth": False}


def count_steps(samples: int, batch_size: int, epochs: int, min_steps: int) -> int:
    """Count the optimiser steps of a training, for the trainer, the aggregator's screening and estimates of time.

    An epoch is one pass over the samples, without an incomplete last batch. All epochs are lengthened equally to reach
    `min_steps`, or `MAX_DATA_PASSES` passes if those are fewer steps.
    """
    steps_per_pass = max(1, samples // batch_size)
    capped_minimum = min(min_steps, MAX_DATA_PASSES * steps_per_pass)
    return epochs * max(steps_per_pass, math.ceil(capped_minimum / epochs))


class UnknownRecipe(ValueError):
    """A recipe has a field or a mode that only a later version of DataVector knows."""


class Mode(StrEnum):
    """What hospitals train. Whatever depends on that branches on the mode's `Rules`, and on no hyperparameter."""

    LOW_RANK_HEAD = "low-rank-head"
    """Full fine-tuning, from a head that each hospital fits on its own images, in a few dimensions."""
    FULL_RANK_HEAD = "local-head"
    """The same in all dimensions."""
    TUNED_HEAD = "tuned-head"
    """Full fine-tuning, of the base model's head too. Only multi-label and case-level models of format 8 have it."""
    LAST_BLOCKS = "last-blocks"
    """DINOv2's last blocks and the head, on cached activations of the frozen blocks."""
    CNN = "cnn"
    """Every tensor of a torchvision network, including its BatchNorm statistics."""


@dataclass(frozen=True)
class Rules:
    """What follows from a mode. The defaults are today's rules. They are never stored, so no digest covers them.

    Attributes:
        is_full_fine_tuning: all blocks of DINOv2 or of a timm backbone are trained.
        has_ridge_head: training starts from a scaled ridge head, which is no part of the merged vector.
        has_low_rank_head: that head is fitted in `INITIAL_HEAD_DIMENSIONS`, so that a vector reveals less about images.
        fine_tunes_at_warm_start: `base create` fine-tunes on the reference set unasked, instead of only fitting a head.
        warm_start_head_passes: fits of that head. Only case-level heads change after the first.
        batches_by_case_size: small cases take fewer slots of a batch than large ones.
        recomputes_large_batches: a batch of cases with many images is trained with activation checkpointing.
        case_level_passes: fits of a case-level provisional head, each of which pools a case's images by the previous
            head. Without a merged head as its prior, a second pass can invert it; see `LinearHead.fit`.
        case_level_ridge: replaces `Recipe.head_ridge` for a case-level model. Without a ridge head, 3 gains 4 points of
            balanced accuracy. After training from one, it would cost 3 points of AUROC.
        bias_retention: see `BIAS_RETENTION`. It is 0 if all blocks are fine-tuned: the merge then moves the mean
            feature vector, which makes the merged head's biases wrong.
        tolerates_sampling_error: the screening of feature statistics allows for a hospital's sampling error.
        averages_with_discriminant: a single-label final head is the average of a ridge classifier and LDA.
        waits_for_final_head: a version with a provisional head does not replace a final one of the same base model.
    """

    is_full_fine_tuning: bool = True
    has_ridge_head: bool = True
    has_low_rank_head: bool = True
    fine_tunes_at_warm_start: bool = False
    warm_start_head_passes: int = 1
    batches_by_case_size: bool = True
    recomputes_large_batches: bool = True
    case_level_passes: int = 1
    case_level_ridge: float | None = None
    bias_retention: float = 0.0
    tolerates_sampling_error: bool = True
    averages_with_discriminant: bool = True
    waits_for_final_head: bool = True


# The older modes keep these rules, so that their base models give the same weights as ever.
_WITHOUT_RIDGE_HEAD = Rules(
    has_ridge_head=False,
    has_low_rank_head=False,
    fine_tunes_at_warm_start=True,
    warm_start_head_passes=4,
    batches_by_case_size=False,
    recomputes_large_batches=False,
    case_level_passes=2,
    case_level_ridge=3.0,
    tolerates_sampling_error=False,
    averages_with_discriminant=False,
    waits_for_final_head=False,
)
RULES = {
    Mode.LOW_RANK_HEAD: Rules(),
    Mode.FULL_RANK_HEAD: Rules(has_low_rank_head=False),
    Mode.TUNED_HEAD: _WITHOUT_RIDGE_HEAD,
    Mode.LAST_BLOCKS: replace(_WITHOUT_RIDGE_HEAD, is_full_fine_tuning=False, bias_retention=BIAS_RETENTION),
    Mode.CNN: replace(_WITHOUT_RIDGE_HEAD, is_full_fine_tuning=False),
}


@dataclass(frozen=True)
class Augmentation:
    """The ranges of random training augmentation. Flips are set by the base model's preprocessing setting `mirror`.

    Attributes:
        degrees: maximum rotation, in either direction.
        shift: maximum translation, as a fraction of the image's side.
        zoom, zoom_spread: the magnification is drawn from `zoom` ± `zoom_spread`.
        light: maximum relative change of brightness and of contrast.
        smooth: use bilinear interpolation and reflection padding, instead of nearest neighbour and black padding.
    """

    degrees: float = 12
    shift: float = 0.04
    zoom: float = 1.1
    zoom_spread: float = 0.15
    light: float = 0.15
    smooth: bool = True

    def __post_init__(self) -> None:
        is_geometry_valid = (
            0 <= self.degrees <= 180 and 0 <= self.shift <= 0.5 and 0 <= self.zoom_spread < self.zoom <= 4
        )
        if not (is_geometry_valid and 0 <= self.light < 1):
            raise UsageError(f"{self} is out of range", remedy="give a milder augmentation")


@dataclass(frozen=True)
class Recipe:
    """How a base model is trained and merged. The defaults are today's recipe; docs/benchmarks.md has the evidence.

    A hospital's settings may override `epochs` and `learning_rate`. A merge policy may override `method`.

    Attributes:
        epochs: passes over a hospital's training images.
        learning_rate: peak learning rate of the last block.
        method: name of the merge method.
        min_steps: minimum number of optimiser steps. At a small hospital, an epoch repeats the data to reach it.
        max_learning_rate: upper bound to which a hospital's own learning rate is clamped.
        layer_decay: layer-wise learning rate decay: the ratio of a block's rate to that of the next block.
        head_rate_factor: the head's learning rate, as a multiple of the last block's.
        max_gradient_norm: gradients are clipped to this norm; 0 disables clipping.
        patch_dropout: fraction of each image's patches dropped in a training step (arXiv 2208.07220).
        head_scale: factor on the ridge head that training starts from. An unscaled head is overconfident, and
            fine-tuning from it degrades the backbone's features.
        head_ridge: ridge strength of the released head, in units of the mean feature variance.
        augmentation: applied to training images, except when training on cached activations.
        mode: what hospitals train.
        trains_on_validation: a hospital that has a test split holds out no validation split, and limits its test split
            to what the report needs.
    """

    epochs: int = 12  # more are more accurate, but a release then reveals more about who was a patient
    learning_rate: float = 5e-5
    method: str = "rescaled-mean"
    min_steps: int = 200
    max_learning_rate: float = 1e-4
    layer_decay: float = 0.9
    head_rate_factor: float = 6.0
    max_gradient_norm: float = 1.0
    patch_dropout: float = 0.5
    head_scale: float = 0.25
    head_ridge: float = 0.01
    augmentation: Augmentation = Augmentation()
    mode: Mode = Mode.LOW_RANK_HEAD
    trains_on_validation: bool = True

    def __post_init__(self) -> None:
        is_valid_by_field = {
            "epochs": self.epochs >= 1,
            "learning_rate": 0 < self.learning_rate <= self.max_learning_rate,
            "method": isinstance(self.method, str),
            "min_steps": isinstance(self.min_steps, int) and 0 <= self.min_steps <= MIN_STEPS_LIMIT,
            "max_learning_rate": self.max_learning_rate <= MAX_LEARNING_RATE,
            "layer_decay": 0 < self.layer_decay <= 1,
            "head_rate_factor": 0 < self.head_rate_factor <= 100,
            "max_gradient_norm": self.max_gradient_norm >= 0,
            "patch_dropout": 0 <= self.patch_dropout <= 0.9,
            "head_scale": 0 <= self.head_scale <= 1,
            "head_ridge": 0 < self.head_ridge <= 1000,
        }
        for name, is_valid in is_valid_by_field.items():
            if not is_valid:
                raise UsageError(f"the recipe's {name} is {getattr(self, name)!r}", remedy="give a value in its range")

    @property
    def rules(self) -> Rules:
        return RULES[self.mode]

    @classmethod
    def parse(cls, content: Mapping[str, Any]) -> Recipe:
        """Create a recipe from the `recipe` of `base.json`. Omitted fields are those of `IMPLIED_FIELDS`.

        Raises:
            UnknownRecipe: it has a field or a mode that this version does not know.
            TypeError, UsageError: a field is out of range.
        """
        augmentation = content.get("augmentation", {})
        unknown = {*content} - {*cls.__dataclass_fields__} | {*augmentation} - {*Augmentation.__dataclass_fields__}
        if content["mode"] not in [*Mode]:
            unknown.add(f"the mode {content['mode']}")
        if unknown:
            raise UnknownRecipe(", ".join(sorted(unknown)))
        ranges = Augmentation(**{**IMPLIED_AUGMENTATION, **augmentation})
        return cls(**{**IMPLIED_FIELDS, **content, "augmentation": ranges, "mode": Mode(content["mode"])})

    def describe(self, mirror: str) -> str:
        """Describe the training for a methods section. `mirror` names the flips that keep an image's label."""
        layers = "the last blocks and the head" if self.mode is Mode.LAST_BLOCKS else "all blocks and the head"
        ranges = self.augmentation
        augmentation = (
            f"augmentation by rotation up to {ranges.degrees:g} degrees, shift up to {ranges.shift:.0%}, zoom "
            f"{ranges.zoom - ranges.zoom_spread:g} to {ranges.zoom + ranges.zoom_spread:g}, brightness and contrast up "
            f"to {ranges.light:.0%}, flips: {mirror}"
        )
        if self.rules.has_ridge_head:
            layers += ", which starts as a ridge classifier"
        if self.rules.has_low_rank_head:
            layers += f" on {INITIAL_HEAD_DIMENSIONS} principal components"
        clauses = (
            f"fine-tuning of {layers}",
            f"{self.epochs} epochs" + (f", and at least {self.min_steps} steps" if self.min_steps else ""),
            f"AdamW with warm-up and cosine decay, peak learning rate {self.learning_rate:g}",
            f"{self.head_rate_factor:g} times that for the head" if self.head_rate_factor != 1 else "",
            f"layer-wise decay {self.layer_decay:g}" if self.layer_decay != 1 else "",
            f"gradient norm clipped to {self.max_gradient_norm:g}" if self.max_gradient_norm else "",
            f"patch dropout {self.patch_dropout:g}" if self.patch_dropout else "",
            "no augmentation" if self.mode is Mode.LAST_BLOCKS else augmentation,
        )
        return "; ".join(filter(None, clauses))

    def expected_steps(self, samples: int, max_case_images: int = 1) -> int:
        """Estimate the optimiser steps of a hospital with this many training images or cases, and default settings."""
        batch_size = DEFAULT_BATCH_SIZE // min(max_case_images, MAX_CASE_SLOTS)
        return count_steps(samples, batch_size, self.epochs, self.min_steps)


# --- The recipe of a new base model ------------------------------------------------------------------------------
# `create_base` calls `builtin_recipe` or `timm_recipe`. If there is a reference set, `warm_start_base` then calls
# `with_reference_set`, which has the last word on the mode.

DEFAULT_RECIPE = Recipe()
CNN_RECIPE = Recipe.parse({"mode": Mode.CNN})  # for torchvision's networks: exactly `IMPLIED_FIELDS`
# Recipes for training only the last blocks of a vision transformer.
LAST_BLOCKS_RECIPE = replace(CNN_RECIPE, learning_rate=2e-4, method="mean", mode=Mode.LAST_BLOCKS)
# For cases (sets of images with one label). Pooling lets only a few images of a case drive its loss, which makes
# training unstable at the higher learning rate.
LAST_BLOCKS_CASE_LEVEL_RECIPE = replace(LAST_BLOCKS_RECIPE, learning_rate=5e-5)

TIMM_EPOCHS = 5  # longer training is measured only with DINOv2
# For timm's CNNs. With ResNet-18, 1e-3 is no better, and a ridge strength of 0.01 costs 2 to 4 points.
CNN_LEARNING_RATE = 3e-4
CNN_HEAD_RIDGE = 0.1


def builtin_recipe(classes: Classes, *, is_dinov2: bool, trains_last_blocks: bool, any_orientation: bool) -> Recipe:
    """Return the recipe for DINOv2, EfficientNet-Lite0 or a torchvision network."""
    if not is_dinov2:
        return CNN_RECIPE
    if trains_last_blocks:
        return LAST_BLOCKS_CASE_LEVEL_RECIPE if classes.is_case_level else LAST_BLOCKS_RECIPE
    return full_fine_tuning_recipe(any_orientation=any_orientation)


def with_reference_set(recipe: Recipe, classes: Classes, *, has_local_layers: bool, is_timm: bool) -> Recipe:
    """Return the recipe with the mode `LOW_RANK_HEAD`, if the base model suits it.

    Args:
        has_local_layers: the reference set can stand in for hospitals' heads; see `BaseModelFolder`.
    """
    is_measured = not (is_timm or classes.is_multilabel or classes.is_case_level)  # the mode is measured on no others
    can_separate_classes = len(classes) <= INITIAL_HEAD_DIMENSIONS
    if has_local_layers and is_measured and can_separate_classes:
        return replace(recipe, mode=Mode.LOW_RANK_HEAD)
    return recipe


def full_fine_tuning_recipe(*, any_orientation: bool) -> Recipe:
    """Return today's recipe as it is without a reference set; `with_reference_set` may change its mode.

    Args:
        any_orientation: the images have no canonical orientation, as in dermoscopy, and may be rotated by any angle.
    """
    augmentation = Augmentation(degrees=180) if any_orientation else Augmentation()
    return replace(DEFAULT_RECIPE, augmentation=augmentation, mode=Mode.FULL_RANK_HEAD)


def timm_recipe(*, is_batchnorm_cnn: bool, is_plain_vit: bool, any_orientation: bool) -> Recipe:
    """Return the recipe for a timm backbone: a shorter full fine-tuning, with a higher learning rate for CNNs.

    Args:
        is_batchnorm_cnn: the backbone has BatchNorm and no attention. ConvNeXt is trained like a transformer.
        is_plain_vit: the backbone supports patch dropout.
        any_orientation: the images may be rotated by any angle.
    """
    recipe = replace(full_fine_tuning_recipe(any_orientation=any_orientation), epochs=TIMM_EPOCHS)
    if is_batchnorm_cnn:
        recipe = replace(
            recipe, learning_rate=CNN_LEARNING_RATE, max_learning_rate=MAX_LEARNING_RATE, head_ridge=CNN_HEAD_RIDGE
        )
    if not is_plain_vit:
        recipe = replace(recipe, patch_dropout=0.0)
    return recipe
