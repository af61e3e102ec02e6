"""The options with which the coordinator sets the training recipe, in `base create`, `base upgrade` and `simulate`."""

from typing import TYPE_CHECKING, Annotated

import typer

from datavector.commands.groups import parse_assignments
from datavector.errors import UsageError

if TYPE_CHECKING:
    from datavector.artifacts.training_recipe import RecipeOptions

EpochsOption = Annotated[
    int | None,
    typer.Option(min=1, help="Passes over a hospital's images in each training. Default: 5 for a CNN, otherwise 12."),
]
LearningRateOption = Annotated[
    float | None,
    typer.Option(help="Peak learning rate, at most 0.001. Default: 0.0003 for CNNs with BatchNorm, otherwise 0.00005."),
]
MinStepsOption = Annotated[
    int | None,
    typer.Option(
        help="Steps for which a small hospital repeats its images, up to 50 times. More steps leak more. "
        "Default: 200 for a CNN, otherwise 0."
    ),
]
AugmentOption = Annotated[
    str,
    typer.Option(
        metavar="NAME=NUMBER,...",
        help="Ranges of the augmentation: degrees, shift, zoom, zoom_spread and light, such as degrees=0,light=0.",
    ),
]
NoiseOption = Annotated[
    float | None,
    typer.Option(
        help="Noise on the vectors, as a share of each matrix's root mean square, such as 0.08. Default: what the "
        "network tolerates."
    ),
]


def recipe_options(
    epochs: int | None, learning_rate: float | None, min_steps: int | None, augment: str, noise: float | None
) -> RecipeOptions:
    """Collect the options' values."""
    assignments = parse_assignments(augment.split(",") if augment else [], "--augment")
    try:
        augmentation = {name.strip(): float(value) for name, value in assignments.items()}
    except ValueError as error:
        raise UsageError(f"--augment is {augment!r}", remedy="give numbers, as in degrees=0,light=0.1") from error
    return {
        "epochs": epochs,
        "learning_rate": learning_rate,
        "min_steps": min_steps,
        "augmentation": augmentation or None,
        "noise": noise,
    }
