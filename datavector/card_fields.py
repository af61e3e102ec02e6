"""`about.toml`: what only people know of a model or of a hospital's images. It is printed in each report and card."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import Field

from datavector.config import Section, load_settings

LONGEST = 500  # characters of an answer
Statement = Annotated[str, Field(max_length=LONGEST)]


class About(Section):
    """What people say of a model (in a policy) or of a hospital's images (in `about.toml`). "" is not stated."""

    purpose: Statement = Field(default="", description="What the model is for, and who uses it.")
    critical: Statement = Field(
        default="", description="The class that must not be overlooked, such as melanoma. Reports begin with it."
    )
    care: Statement = Field(default="", description="The step of care in which it is used.")
    users: Statement = Field(default="", description="Who may use it, and with which training.")
    patients: Statement = Field(
        default="", description="Who the patients are: where they were seen, and how they were chosen."
    )
    period: Statement = Field(default="", description="When the images were taken.")
    devices: Statement = Field(default="", description="The devices that took the images.")
    labels: Statement = Field(default="", description="Who labelled the images, and by which standard.")
    blinding: Statement = Field(
        default="", description="What those who labelled the images knew of other findings, and of a model's answers."
    )
    site: Statement = Field(
        default="",
        description="Whose the aggregation site's own images are, and who labelled them: they teach the model, too.",
    )
    inequalities: Statement = Field(default="", description="Known inequalities in health between groups of patients.")
    protocol: Statement = Field(default="", description="Where the study's protocol and its registration are.")
    ethics: Statement = Field(default="", description="The ethics approval, or why none is needed.")
    funding: Statement = Field(default="", description="Who paid for it, and conflicts of interest.")
    contact: Statement = Field(default="", description="Whom to ask.")

    def stated(self) -> dict[str, str]:
        """The answers that are given, each on one line."""
        return {name: " ".join(text.split()) for name, text in self if text.strip()}


# The questions about a hospital's images.
OF_HOSPITAL = ("patients", "period", "devices", "labels", "blinding", "ethics", "contact")


def read_about(path: Path) -> About:
    """Reads an `about.toml`. The error for an unknown question names the nearest one."""
    return load_settings(About, path, {}, prefix="", environment={})
