"""What is known of one patient ID."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from agent.uploads import Upload


@dataclass(frozen=True)
class Image:
    """An image that the data name now; `file` is "" if it does not exist. The agent may use it if it `is_admitted`."""

    file: str
    frame: int
    is_admitted: bool
    status: str


@dataclass(frozen=True)
class Fit:
    """A personalised model, with `uses` as in `Upload`. If the fit gave no model, it has the name of its release."""

    name: str
    time: str
    is_stored: bool
    uses: Sequence[str] = ()


@dataclass(frozen=True)
class Finding:
    """The images of one ID, what any was used for, and the uploads and personalised models that may hold them."""

    images: list[Image]
    uses: list[str]
    uploads: list[Upload]
    personalised_models: list[Fit]
