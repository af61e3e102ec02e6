"""Free-text fields of the model card and report, which describe a model and the images behind it.

The aggregator's operator writes them in a policy, and each hospital in its `about.toml`.
"""

from pathlib import Path
from typing import Annotated

from pydantic import Field

from datavector.config import Section, load_settings

MAX_STATEMENT_CHARS = 500
Statement = Annotated[str, Field(max_length=MAX_STATEMENT_CHARS)]


class CardFields(Section):
    """The description of a model (in a policy) or of a hospital's images (in `about.toml`). "" means not stated."""

    purpose: Statement = Field(default="", description="What the model is for, and who uses it.")
    critical: Statement = Field(
        default="", description="The class that must not be overlooked, such as melanoma. Reports begin with it."
    )
    care: Statement = Field(default="", description="The step of the care pathway in which the model is used.")
    users: Statement = Field(default="", description="Who may use it, and with which training.")
    patients: Statement = Field(
        default="", description="Who the patients are: where they were seen, and how they were chosen."
    )
    period: Statement = Field(default="", description="When the images were taken.")
    devices: Statement = Field(default="", description="The devices that took the images.")
    labels: Statement = Field(default="", description="Who labelled the images, and the reference standard.")
    blinding: Statement = Field(
        default="", description="What the labellers knew of other findings and of a model's predictions."
    )
    # The stored key "site" stands for the aggregator's reference set: its own labelled images.
    site: Statement = Field(
        default="",
        description="The source and the labellers of the aggregator's reference set, which is also training data.",
    )
    inequalities: Statement = Field(default="", description="Known inequalities in health between groups of patients.")
    protocol: Statement = Field(default="", description="Where the study's protocol and its registration are.")
    size: Statement = Field(default="", description="How the study's sample size was chosen.")
    ethics: Statement = Field(default="", description="The ethics approval, or why none is needed.")
    funding: Statement = Field(default="", description="Funding sources and conflicts of interest.")
    contact: Statement = Field(default="", description="The contact for questions.")

    def stated(self) -> dict[str, str]:
        """Return the non-empty fields, each collapsed to one line."""
        return {name: " ".join(text.split()) for name, text in self if text.strip()}


# The fields that describe a hospital's images.
HOSPITAL_FIELDS = ("patients", "period", "devices", "labels", "blinding", "ethics", "contact")


def read_about(path: Path) -> CardFields:
    """Read an `about.toml`. The error for an unknown field suggests the closest one."""
    return load_settings(CardFields, path, {}, prefix="", environment={})
