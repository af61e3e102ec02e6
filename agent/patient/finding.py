"""What is known of one patient ID."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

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

    def before(self, time: str) -> Finding:
        """Return this without the later uploads and personalised models."""
        uploads = [upload for upload in self.uploads if upload.time < time]
        fits = [fit for fit in self.personalised_models if fit.time < time]
        return replace(self, uploads=uploads, personalised_models=fits)
