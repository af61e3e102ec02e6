"""The record of an erasure, for the patient's file. `patient show` prints it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from agent.state_folder import StateFolder
from agent.transport.erasure_request import ErasureRequest, open_erasures
from agent.uploads import is_listed_by
from agent.withdrawal import own_model_files
from datavector.utils.clock import utc_now

if TYPE_CHECKING:
    from agent.patient.answer import Finding

OLDER_VERSIONS = "older versions with this hospital are revoked too, although the aggregator no longer lists them"
UNLISTED = "no request lists an upload that has the patient, so run `datavector patient erase` again"
WAITING = (
    "the uploads are withdrawn once the hospitals have trained a new model, or else at the deadline (the aggregator's "
    "status says who is missing)"
)
MAX_DELAY = timedelta(hours=1)  # an agent withdraws in its first round after the deadline
LEFT_TO_PEOPLE = (
    "your exports; saved reports and predictions; fetched or exported models; offline bundles and snapshots; results "
    "in a PACS (docs/erasure.md#what-still-holds-the-patient)"
)


@dataclass(frozen=True)
class ErasureRecord:
    """The dates of a request's steps; "" for one that has not happened, or whose date is not known.

    Attributes:
        excluded: when the agent or `patient erase` first found the patient out of the data.
        replaced: as in `ErasureRequest`.
        is_late: whether the withdrawal was still unconfirmed an hour after the deadline.
        missing: what keeps the erasure from being complete.
    """

    name: str
    is_complete: bool
    is_late: bool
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
        cls, request: ErasureRequest, finding: Finding, state: StateFolder, excluded: str, obstacles: Mapping[str, bool]
    ) -> ErasureRecord:
        """Work after the request counts only if it is known to hold the patient, who was out of the data by then.

        Args:
            obstacles: what else may be missing, each with whether it is.
        """
        holders = [upload for upload in finding.uploads if upload.uses or upload.time < request.requested]
        fits = [fit for fit in finding.personalised_models if fit.uses or fit.time < request.requested]
        listed = [sha256 for _, sha256 in request.vectors]
        own_vector = state.read_announcement().sha256
        is_own_vector_unknown = not own_vector and state.vector.exists()
        has_own_model = is_own_vector_unknown or own_vector in {*(upload.sha256 for upload in holders), *listed}
        own_files = own_model_files(state) if has_own_model else []
        is_confirmed = request.confirmed and all(upload.confirmed for upload in holders)
        is_refit_due = not state.last_fit.exists() and any(
            (state.personalised / name).is_dir() for name in request.models
        )
        conditions = {
            **obstacles,
            WAITING: not request.withdrawn,
            UNLISTED: has_unlisted_upload(finding, state),
            "the aggregator has not confirmed the withdrawal": not is_confirmed,
            f"the own model is not replaced; if no training follows, delete {', '.join(own_files)}": bool(own_files),
            "the personalised model is not replaced or deleted": is_refit_due or any(fit.is_stored for fit in fits),
        }
        missing = [text for text, is_true in conditions.items() if is_true]
        ended = datetime.fromisoformat(request.confirmed) if request.confirmed else utc_now()
        return cls(
            name=request.name,
            is_complete=not missing,
            is_late=ended > request.deadline + MAX_DELAY,
            excluded=min(excluded or request.requested, request.requested),
            requested=request.requested,
            deadline=f"{request.deadline:%Y-%m-%dT%H:%M:%SZ}",
            options=request.options,
            replaced=request.replaced if request.has_uploads else "",
            withdrawn=request.withdrawn if request.has_uploads else "",
            confirmed=request.confirmed if request.has_uploads else "",
            revoked=request.revoked,
            missing=missing,
        )

    def describe(self) -> Iterator[str]:
        yield f"Erasure {self.name}: {'complete' if self.is_complete else 'NOT finished'}"
        lines = {
            "Excluded": f"by {self.excluded}",
            "Requested": f"{self.requested}, with the deadline {self.deadline}" + ", which was MISSED" * self.is_late,
            "Options": " ".join(self.options),
            "Replacement sent": self.replaced,
            "Withdrawn": self.withdrawn,
            "Confirmed by the aggregator": self.confirmed,
            "Revoked": self.confirmed and f"{', '.join(self.revoked) or 'no listed version'}; {OLDER_VERSIONS}",
            "Still to come": "; ".join(self.missing),
            "Copies that are left to people": self.left_to_people,
        }
        yield from (f"  {title}: {text}" for title, text in lines.items() if text)


def has_unlisted_upload(finding: Finding, state: StateFolder) -> bool:
    """Whether an upload that is known to hold the patient is in force, and no request will withdraw it."""
    requests = open_erasures(state.ledger)
    holders = (upload for upload in finding.uploads if upload.uses and not upload.withdrawn)
    return not all(any(is_listed_by(request, upload) for request in requests) for upload in holders)
