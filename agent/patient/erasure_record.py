"""The record of an erasure, for the patient's file. `patient show` prints it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from agent.state_folder import StateFolder
from agent.transport.erasure_request import ErasureRequest
from agent.uploads import list_uploads
from agent.withdrawal import own_model_files

if TYPE_CHECKING:
    from agent.patient.answer import Finding

OLDER_VERSIONS = "so is every older version with this hospital, although the aggregator no longer lists it"
LEFT_TO_PEOPLE = (
    "your exports; saved reports and predictions; fetched or exported models; offline bundles and snapshots; results "
    "in a PACS (docs/erasure.md#what-still-holds-the-patient)"
)


@dataclass(frozen=True)
class ErasureRecord:
    """The dates of a request's steps; "" for one that has not happened, or whose date is not known.

    Attributes:
        excluded: when the agent first found the patient out of the data.
        replaced: when it announced the first vector after the request.
        missing: what keeps the erasure from being complete.
    """

    name: str
    is_complete: bool
    excluded: str
    requested: str
    deadline: str
    options: list[str]
    replaced: str
    withdrawn: str
    confirmed: str
    revoked: list[str]
    missing: list[str]
    left_to_people: str = LEFT_TO_PEOPLE

    @classmethod
    def of(
        cls, request: ErasureRequest, finding: Finding, state: StateFolder, excluded: str, *, is_exclusion_due: bool
    ) -> ErasureRecord:
        """Work after the request counts only if it is known to hold the patient, who was out of the data by then.

        Args:
            is_exclusion_due: the state folder may still have images that the data no longer admit.
        """
        holders = [upload for upload in finding.uploads if upload.uses or upload.time < request.requested]
        fits = [fit for fit in finding.personalised_models if fit.uses or fit.time < request.requested]
        has_own_model = state.read_announcement().sha256 in {upload.sha256 for upload in holders}
        own_files = own_model_files(state) if has_own_model else []
        conditions = {
            "the data admit the patient again": any(image.is_admitted for image in finding.images),
            "the agent has yet to erase its copies of the images": is_exclusion_due,
            "uploads with the patient are not withdrawn": any(not upload.withdrawn for upload in holders),
            "the aggregator has not confirmed the withdrawal": not request.confirmed,
            f"the own model is not replaced or deleted: {', '.join(own_files)}": bool(own_files),
            "the personalised model is not replaced or deleted": any(fit.is_stored for fit in fits),
        }
        missing = [text for text, is_true in conditions.items() if is_true]
        vectors = [upload for upload in list_uploads(state) if upload.kind == "vector"] if request.vectors else []
        return cls(
            name=request.name,
            is_complete=not missing,
            excluded=excluded,
            requested=request.requested,
            deadline=f"{request.deadline:%Y-%m-%dT%H:%M:%SZ}",
            options=request.options,
            replaced=next((upload.time for upload in vectors if upload.time > request.requested), ""),
            withdrawn=request.withdrawn if request.vectors or request.results else "",
            confirmed=request.confirmed if request.vectors or request.results else "",
            revoked=request.revoked,
            missing=missing,
        )

    def describe(self) -> Iterator[str]:
        yield f"Erasure {self.name}: {'complete' if self.is_complete else 'NOT finished'}"
        lines = {
            "Excluded": self.excluded or "by the time of the request",
            "Requested": f"{self.requested}, with the deadline {self.deadline}",
            "Options": " ".join(self.options),
            "Replacement sent": self.replaced,
            "Withdrawn": self.withdrawn,
            "Confirmed by the aggregator": self.confirmed,
            "Revoked": self.revoked and f"{', '.join(self.revoked)}; {OLDER_VERSIONS}",
            "Still to come": "; ".join(self.missing),
            "Copies that are left to people": self.left_to_people,
        }
        yield from (f"  {title}: {text}" for title, text in lines.items() if text)
