"""The settings of a fine-tuning. A hospital's own settings extend them, and are read without torch."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from datavector.artifacts.training_recipe import DEFAULT_BATCH_SIZE, MAX_LEARNING_RATE, Recipe
from datavector.config import Section

IMAGES_A_CASE = 4  # images that count as much as a case in the size of a step


class TrainSettings(Section):
    """The fine-tuning of a base model: `TrainSettings(epochs=3, device="cpu")`."""

    epochs: int = Field(
        default=0,
        ge=0,
        description="Passes over the training images; 0 is as many as the base model says, and more at a hospital too "
        "small for its minimum number of steps.",
    )
    batch_size: int = Field(
        default=DEFAULT_BATCH_SIZE, ge=2, description="Images a step, over all GPUs together; a quarter as many cases."
    )
    learning_rate: float = Field(
        default=0,
        ge=0,
        le=MAX_LEARNING_RATE,
        description="Peak learning rate of AdamW; 0 is the one that the base model says. Above 0.001 vectors no longer "
        "add up, so more is refused. A base model may have a lower limit, to which the rate is lowered.",
    )
    weight_decay: float = Field(default=0.01, ge=0, description="Weight decay; norms and biases have none.")
    seed: int = Field(default=0, ge=0, description="Seed of data order, augmentation and the validation split.")
    workers: int = Field(default=0, ge=0, description="Has no effect any more: images need no processes of their own.")
    device: Literal["auto", "cpu", "cuda"] = Field(
        default="auto",
        description="Where to train: auto takes a GPU, else the CPU; cuda demands a GPU.",
    )
    processes: int = Field(
        default=0, ge=0, description="Training processes; 0 is one, or one GPU for each 16 images of a step."
    )

    def of_cases(self) -> TrainSettings:
        """These settings, where a step has cases instead of images."""
        return self.model_copy(update={"batch_size": max(2, self.batch_size // IMAGES_A_CASE)})

    def complete(self, recipe: Recipe) -> TrainSettings:
        """These settings with the recipe's epochs and learning rate where they are 0, and within its rate limit."""
        learning_rate = min(self.learning_rate or recipe.learning_rate, recipe.max_learning_rate)
        return self.model_copy(update={"epochs": self.epochs or recipe.epochs, "learning_rate": learning_rate})

    def min_steps(self, recipe: Recipe) -> int:
        """The recipe's minimum number of steps; 0 if these settings fix the number of passes."""
        return 0 if self.epochs else recipe.min_steps
