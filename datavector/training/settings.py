"""Fine-tuning hyperparameters. The agent's settings extend them, so this module must not import torch."""

from typing import Literal

from pydantic import Field

from datavector.artifacts.training_recipe import DEFAULT_BATCH_SIZE, MAX_CASE_SLOTS, MAX_LEARNING_RATE, Recipe
from datavector.config import Section
from datavector.head.case_pooling import CaseSizes

DeviceName = Literal["auto", "cpu", "cuda", "mps"]
Precision = Literal["auto", "float32", "bfloat16", "float16"]


class TrainSettings(Section):
    """Hyperparameters for fine-tuning a base model: `TrainSettings(epochs=3, device="cpu")`."""

    epochs: int = Field(
        default=0,
        ge=0,
        description="Passes over the training images. 0 follows the base model's recipe, with its minimum of steps.",
    )
    batch_size: int = Field(
        default=DEFAULT_BATCH_SIZE,
        ge=2,
        description="Images per step, summed over all GPUs. A case counts as at most four images.",
    )
    learning_rate: float = Field(
        default=0,
        ge=0,
        le=MAX_LEARNING_RATE,
        description="Peak learning rate of AdamW. 0 follows the base model's recipe. At most 0.001, or the recipe's "
        "lower limit: a higher rate gives vectors that merge badly.",
    )
    weight_decay: float = Field(
        default=0.01, ge=0, description="Weight decay of AdamW. Not applied to biases and normalization layers."
    )
    seed: int = Field(default=0, ge=0, description="Seed for the data order, augmentation and validation split.")
    device: DeviceName = Field(
        default="auto",
        description="Device for training and evaluation. auto uses a GPU if PyTorch supports it, otherwise the CPU. "
        "cuda requires an NVIDIA GPU, and mps Apple silicon.",
    )
    precision: Precision = Field(
        default="auto",
        description="Floating-point type of training. auto is the device's fastest. Use float32 for a network that "
        "overflows in float16. A change starts a new training.",
    )
    processes: int = Field(
        default=0,
        ge=0,
        description="Number of data-parallel training processes. 0 uses one on the CPU, or one GPU per 16 images of "
        "the batch.",
    )

    def with_case_batch_size(self, case_sizes: CaseSizes) -> TrainSettings:
        """Return a copy whose `batch_size` counts cases instead of images, if there are cases."""
        if not case_sizes:
            return self
        slots = min(MAX_CASE_SLOTS, round(sum(case_sizes) / len(case_sizes)))
        return self.model_copy(update={"batch_size": max(2, self.batch_size // slots)})

    def with_recipe_defaults(self, recipe: Recipe) -> TrainSettings:
        """Return a copy with the recipe's epochs and learning rate in place of 0, and the rate capped at its limit."""
        learning_rate = min(self.learning_rate or recipe.learning_rate, recipe.max_learning_rate)
        return self.model_copy(update={"epochs": self.epochs or recipe.epochs, "learning_rate": learning_rate})

    def min_steps(self, recipe: Recipe) -> int:
        """Return the recipe's minimum number of optimizer steps, or 0 if `epochs` is set explicitly."""
        return 0 if self.epochs else recipe.min_steps


class RoundSettings(TrainSettings):
    """Hyperparameters for one round of a longer run, as in FedAvg. The trainer runs the round as a single epoch.

    The rounds share one learning-rate schedule and one order of batches.

    Attributes:
        round_index: 0-based.
    """

    epochs: int = Field(default=1, ge=1, le=1)
    round_index: int = Field(ge=0)
    rounds: int = Field(ge=1)
    steps_per_round: int = Field(ge=1)
