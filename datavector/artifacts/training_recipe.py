"""The training recipe of a base model: how hospitals fine-tune it, and how the aggregator merges their vectors.

`default_recipe` chooses it for a network, and the coordinator changes it with `RecipeOptions`.

The recipe is stored in `base.json` and covered by the base model's digest, so all hospitals get the same defaults. All
field names are keys of `base.json`. Do not rename them.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, TypedDict

from datavector.errors import UsageError

MAX_LEARNING_RATE = 1e-3  # above it, hospitals drift too far apart for their vectors to be merged
# The upper bound of `min_steps`. The aggregator writes the recipe, and must not be able to occupy a GPU indefinitely.
MIN_STEPS_LIMIT = 100_000
CNN_MIN_STEPS = 200  # without these, a ResNet-18 of small hospitals hardly learns
MAX_DATA_PASSES = 50  # Caps the effect of `min_steps`: more passes over a tiny dataset would only memorize it.
DEFAULT_BATCH_SIZE = 16
MAX_CASE_SLOTS = 4  # a case counts as at most this many images towards the batch size
MAX_NOISE = 0.5
TRAINED_HEAD_RATE_FACTOR = 6.0
CNN_EPOCHS = 5
CNN_LEARNING_RATE = 3e-4  # with ResNet-18, 1e-3 is no better


def count_steps(samples: int, batch_size: int, epochs: int, min_steps: int) -> int:
    """Count the optimiser steps of a training, for the trainer, the aggregator's screening and estimates of time.

    An epoch is one pass over the samples, without an incomplete last batch. All epochs are lengthened equally to reach
    `min_steps`, or `MAX_DATA_PASSES` passes if those are fewer steps.
    """
    steps_per_pass = max(1, samples // batch_size)
    capped_minimum = min(min_steps, MAX_DATA_PASSES * steps_per_pass)
    return epochs * max(steps_per_pass, math.ceil(capped_minimum / epochs))


class UnknownRecipe(ValueError):
    """A recipe has a field that only a later version of DataVector knows."""


class RecipeOptions(TypedDict, total=False):
    """The fields of `Recipe` that the coordinator chooses. None keeps the default.

    `augmentation` has some fields of `Augmentation`.
    """

    epochs: int | None
    learning_rate: float | None
    min_steps: int | None
    augmentation: Mapping[str, float] | None
    noise: float | None


@dataclass(frozen=True)
class Augmentation:
    """The ranges of random training augmentation. Flips are set by the base model's preprocessing setting `mirror`.

    Attributes:
        degrees: maximum rotation, in either direction.
        shift: maximum translation, as a fraction of the image's side.
        zoom, zoom_spread: the magnification is drawn from `zoom` ± `zoom_spread`.
        light: maximum relative change of brightness and of contrast.
    """

    degrees: float = 12
    shift: float = 0.04
    zoom: float = 1.1
    zoom_spread: float = 0.15
    light: float = 0.15

    def __post_init__(self) -> None:
        is_geometry_valid = (
            0 <= self.degrees <= 180 and 0 <= self.shift <= 0.5 and 0 <= self.zoom_spread < self.zoom <= 4
        )
        if not (is_geometry_valid and 0 <= self.light < 1):
            raise UsageError(
                f"{self} is out of range",
                remedy="keep degrees within 180, shift within 0.5, zoom_spread below zoom, and light below 1",
            )


@dataclass(frozen=True)
class Recipe:
    """How a base model is trained and merged. The defaults are DINOv2's; docs/benchmarks.md has the evidence.

    A hospital's settings may override `epochs` and `learning_rate`. A merge policy may override `method`.

    Attributes:
        epochs: passes over a hospital's training images.
        learning_rate: peak learning rate of the last block.
        method: name of the merge method.
        min_steps: minimum number of optimiser steps. At a small hospital, an epoch repeats the data to reach it.
        max_learning_rate: upper bound to which a hospital's own learning rate is clamped.
        layer_decay: layer-wise learning rate decay: the ratio of a block's rate to that of the next block.
        head_rate_factor: the head's learning rate, as a multiple of the last block's. With 0, the head is fixed.
        max_gradient_norm: gradients are clipped to this norm; 0 disables clipping.
        patch_dropout: fraction of each image's patches dropped in a training step (arXiv 2208.07220).
        augmentation: applied to training images.
        noise: on a vector, as a share of each matrix's root mean square; see `datavector.artifacts.vector_noise`.
        trains_on_validation: a hospital that has a test split holds out no validation split, and limits its test split
            to what the report needs.
    """

    epochs: int = 12  # more are more accurate, but a release then reveals more about who was a patient
    learning_rate: float = 5e-5
    method: str = "rescaled-mean"
    min_steps: int = 0  # 200 let an attack recognise a small hospital's patients far better, for little accuracy
    max_learning_rate: float = 1e-4
    layer_decay: float = 0.9
    head_rate_factor: float = 0.0
    max_gradient_norm: float = 1.0
    patch_dropout: float = 0.5
    augmentation: Augmentation = Augmentation()
    noise: float = 0.0
    trains_on_validation: bool = True

    def __post_init__(self) -> None:
        ranges = {
            "epochs": (self.epochs >= 1, "at least 1"),
            "learning_rate": (
                0 < self.learning_rate <= self.max_learning_rate <= MAX_LEARNING_RATE,
                f"more than 0, and at most {min(self.max_learning_rate, MAX_LEARNING_RATE):g}",
            ),
            "method": (isinstance(self.method, str), "the name of a merge method"),
            "min_steps": (
                isinstance(self.min_steps, int) and 0 <= self.min_steps <= MIN_STEPS_LIMIT,
                f"a number from 0 to {MIN_STEPS_LIMIT:,}",
            ),
            "layer_decay": (0 < self.layer_decay <= 1, "more than 0, and at most 1"),
            "head_rate_factor": (0 <= self.head_rate_factor <= 100, "a number from 0 to 100"),
            "max_gradient_norm": (self.max_gradient_norm >= 0, "at least 0"),
            "patch_dropout": (0 <= self.patch_dropout <= 0.9, "a share from 0 to 0.9"),
            "noise": (0 <= self.noise <= MAX_NOISE, f"a share from 0 to {MAX_NOISE}, such as 0.08 for 8%"),
        }
        for name, (is_valid, valid_range) in ranges.items():
            if not is_valid:
                raise UsageError(f"the recipe's {name} is {getattr(self, name)!r}", remedy=f"give {valid_range}")

    @classmethod
    def parse(cls, content: Mapping[str, Any]) -> Recipe:
        """Create a recipe from the `recipe` of `base.json`.

        Raises:
            UnknownRecipe: it has a field that this version does not know.
            TypeError, UsageError: a field is out of range.
        """
        augmentation = content.get("augmentation", {})
        unknown = {*content} - {*cls.__dataclass_fields__} | {*augmentation} - {*Augmentation.__dataclass_fields__}
        if unknown:
            raise UnknownRecipe(", ".join(sorted(unknown)))
        return cls(**{**content, "augmentation": Augmentation(**augmentation)})

    def with_options(self, options: RecipeOptions) -> Recipe:
        """Return a copy with the coordinator's choices. Keys that `RecipeOptions` lacks are ignored.

        Raises:
            UsageError: a value is out of range.
        """
        chosen: dict[str, Any] = {
            name: value
            for name, value in options.items()
            if name in RecipeOptions.__annotations__ and value is not None
        }
        ranges = asdict(self.augmentation)
        if unknown := sorted(chosen.get("augmentation", {}).keys() - ranges.keys()):
            raise UsageError(f"the augmentation has no {unknown[0]!r}", remedy=f"give one of {', '.join(ranges)}")
        chosen["augmentation"] = replace(self.augmentation, **chosen.get("augmentation", {}))
        rate_limit = min(max(self.max_learning_rate, chosen.get("learning_rate", 0)), MAX_LEARNING_RATE)
        return replace(self, **chosen, max_learning_rate=rate_limit)

    def describe(self, mirror: str) -> str:
        """Describe the training for a methods section, without the values that each hospital announces.

        Args:
            mirror: the flips that keep an image's label.
        """
        ranges = self.augmentation
        head = f"trained at {self.head_rate_factor:g} times the learning rate" if self.head_rate_factor else "fixed"
        clauses = (
            f"fine-tuning of all blocks from a shared head, which is {head}",
            "AdamW with warm-up and cosine decay",
            f"layer-wise decay {self.layer_decay:g}" if self.layer_decay != 1 else "",
            f"gradient norm clipped to {self.max_gradient_norm:g}" if self.max_gradient_norm else "",
            f"patch dropout {self.patch_dropout:g}" if self.patch_dropout else "",
            f"augmentation by rotation up to {ranges.degrees:g} degrees, shift up to {ranges.shift:.0%}, zoom "
            f"{ranges.zoom - ranges.zoom_spread:g} to {ranges.zoom + ranges.zoom_spread:g}, brightness and contrast up "
            f"to {ranges.light:.0%}, flips: {mirror}",
        )
        return "; ".join(filter(None, clauses))

    def expected_steps(self, samples: int, max_case_images: int = 1) -> int:
        """Estimate the optimiser steps of a hospital with this many training images or cases, and default settings."""
        batch_size = DEFAULT_BATCH_SIZE // min(max_case_images, MAX_CASE_SLOTS)
        return count_steps(samples, batch_size, self.epochs, self.min_steps)


DEFAULT_RECIPE = Recipe()


def default_recipe(*, has_attention: bool, has_batchnorm: bool, drops_patches: bool, any_orientation: bool) -> Recipe:
    """Return the recipe for a network, without its noise, which is measured.

    Args:
        has_attention: it is a transformer, whose head is fixed. A CNN would learn little against a fixed head.
        has_batchnorm: a CNN with BatchNorm needs a higher learning rate than a transformer or ConvNeXt.
        drops_patches: the network supports patch dropout.
        any_orientation: the images have no canonical orientation, as in dermoscopy, and may be rotated by any angle.
    """
    recipe = Recipe(augmentation=Augmentation(degrees=180)) if any_orientation else DEFAULT_RECIPE
    if not drops_patches:
        recipe = replace(recipe, patch_dropout=0.0)
    if not has_attention:
        recipe = replace(recipe, epochs=CNN_EPOCHS, head_rate_factor=TRAINED_HEAD_RATE_FACTOR, min_steps=CNN_MIN_STEPS)
    if has_batchnorm and not has_attention:
        recipe = replace(recipe, learning_rate=CNN_LEARNING_RATE, max_learning_rate=MAX_LEARNING_RATE)
    return recipe
