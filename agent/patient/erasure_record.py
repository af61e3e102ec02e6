"""The record of an erasure, for the patient's file. `patient show` prints it."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from agent.patient.finding import Finding
from agent.state_folder import StateFolder
from agent.transport.erasure_request import ErasureRequest
from agent.uploads import Upload, is_listed_by
from agent.withdrawal import own_model_files
from datavector.utils.clock import utc_now
from datavector.utils.paths import exists, is_dir

OLDER_VERSIONS = "any older version with these uploads is revoked too, even if the aggregator no longer lists it"
UNLISTED = "no request lists an upload that has the patient, so run `datavector patient erase` again"
UNSENT = "the aggregator has NOT confirmed the request, so run the agent"
WAITING = (
    "the aggregator withdraws the uploads once it serves a model without them and the hospitals have had time to "
    "switch, or else at the deadline{}. Its status says who is missing, and the agent hears of it at its next "
    "connection"
)
MAX_DELAY = timedelta(hours=1)
LEFT_TO_PEOPLE = (
    "your exports; saved reports and predictions; fetched or exported models; offline bundles and snapshots; results "
    "in a PACS (docs/erasure.md#4-delete-the-remaining-copies)"
)


@dataclass(frozen=True)
class ErasureRecord:
    """The dates of a request's steps; "" for one that has not happened, or whose date is not known.

    Attributes:
        excluded: the request's date, or an earlier one at which the agent found the patient out of the data.
        is_late: whether the withdrawal came, or is still unconfirmed, over an hour after the deadline.
        missing: what keeps the erasure from being complete.
    """

    name: str
    is_complete: bool
    is_late: bool
    excluded: str
    requested: str
    deadline: str
    options: list[str]
    received: str
    replaced: str
    withdrawn: str
    confirmed: str
    revoked: list[str]
    missing: list[str]
    left_to_people: str = LEFT_TO_PEOPLE

    @classmethod
    def of(
        cls, request: ErasureRequest, finding: Finding, state: StateFolder, absent: str, obstacles: Mapping[str, bool]
    ) -> ErasureRecord:
        """Work after the request counts only if it is known to hold the patient, who was excluded by then.

        Args:
            absent: when the agent first missed the patient in the data, or "".
            obstacles: what else may be missing, each with whether it is.
        """
        holders = [upload for upload in finding.uploads if upload.uses or upload.time < request.requested]
        fits = [fit for fit in finding.personalised_models if fit.uses or fit.time < request.requested]
        listed = [sha256 for _, sha256 in request.vectors]
        own_vector = state.read_announcement().sha256
        is_own_vector_unknown = not own_vector and exists(state.vector)
        has_own_model = is_own_vector_unknown or own_vector in {*(upload.sha256 for upload in holders), *listed}
        own_files = own_model_files(state) if has_own_model else []
        is_received = bool(request.received or request.confirmed)
        is_refit_due = not exists(state.last_fit) and any(is_dir(state.personalised / name) for name in request.models)
        conditions = {
            **obstacles,
            UNSENT: not is_received,
            WAITING.format(describe_other_date(request)): is_received and not request.confirmed,
            "the aggregator has not confirmed an earlier withdrawal": any(
                upload.withdrawn and not (upload.confirmed or is_listed_by(request, upload)) for upload in holders
            ),
            f"the own model is not replaced; if no training follows, delete {', '.join(own_files)}": bool(own_files),
            "the personalised model is not replaced or deleted": is_refit_due or any(fit.is_stored for fit in fits),
        }
        missing = [text for text, is_true in conditions.items() if is_true]
        ended = datetime.fromisoformat(request.withdrawn) if request.confirmed else utc_now()
        # An aggregator that has the request keeps the deadline, even if the agent has not heard of that yet.
        is_kept = bool(request.received and not request.confirmed) or not request.has_uploads
        return cls(
            name=request.name,
            is_complete=not missing,
            is_late=ended > request.deadline + MAX_DELAY and not is_kept,
            excluded=min(absent or request.requested, request.requested),
            requested=request.requested,
            deadline=f"{request.deadline:%Y-%m-%dT%H:%M:%SZ}",
            options=sorted(request.options),
            received=request.received,
            replaced=request.replaced,
            withdrawn=request.withdrawn if request.has_uploads else "",
            confirmed=request.confirmed if request.has_uploads else "",
            revoked=request.revoked,
            missing=missing,
        )

    def describe(self) -> Iterator[str]:
        yield f"Erasure {self.name}: {'complete' if self.is_complete else 'NOT finished'}"
        yield from (f"  Still to come: {step}" for step in self.missing)
        lines = {
            "Excluded": f"by {self.excluded}",
            "Requested": f"{self.requested}, with the deadline {self.deadline}" + ", which was MISSED" * self.is_late,
            "Options": " ".join(self.options),
            "Received by the aggregator": self.received,
            "Replacement sent": self.replaced,
            "Withdrawn": self.withdrawn,
            "Confirmed by the aggregator": self.confirmed,
            "Revoked": f"{', '.join(self.revoked)}; {OLDER_VERSIONS}" * bool(self.revoked),
            "Copies that are left to people": self.left_to_people,
        }
        yield from (f"  {title}: {text}" for title, text in lines.items() if text)


def describe_other_date(request: ErasureRequest) -> str:
    """Return the aggregator's date, to follow the word "deadline", if it is later than this hospital's."""
    if request.agreed <= request.deadline + MAX_DELAY:
        return ""
    return f" {request.agreed:%Y-%m-%d %H:%M}Z, which counts from the request's arrival, by the aggregator's clock"


def unlisted_uploads(uploads: Sequence[Upload], requests: Sequence[ErasureRequest]) -> list[Upload]:
    """Return those of these uploads that are in force, and that none of the requests will withdraw."""
    pending = [request for request in requests if not request.withdrawn]
    in_force = (upload for upload in uploads if not upload.withdrawn)
    return [upload for upload in in_force if not any(is_listed_by(request, upload) for request in pending)]
