"""The ledger as a list of uploads, each with its withdrawal. `lineage` and `patient show` print it."""

from collections.abc import Sequence
from dataclasses import dataclass

from agent.identity import Identity
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import Entry, EntryKind
from agent.transport.erasure_request import ErasureRequest, read_erasures
from datavector.artifacts.vector import vector_name


@dataclass
class Upload:
    """A vector or a report that may have reached the aggregator.

    Attributes:
        name: the aggregator's name for a vector or a guest's report; otherwise a description.
        time, withdrawn, confirmed: of its first attempt, its withdrawal, and the aggregator's word on that; or "".
        uses: in an answer for a patient, what it has read that patient for; empty if that is not known.
    """

    name: str
    kind: str
    base: str
    sha256: str
    time: str
    withdrawn: str = ""
    confirmed: str = ""
    uses: Sequence[str] = ()

    @property
    def version(self) -> str:
        """The version that a report is about; "" for other uploads."""
        return self.name.removeprefix("of ") if self.kind == "evaluation" else ""


def list_uploads(state: StateFolder, hospital: str = "") -> list[Upload]:
    """Return the uploads that were computed from images, oldest first. `hospital` defaults to the recorded name."""
    identity = Identity.read(state)
    hospital = hospital or identity.hospital
    uploads = dict[str, Upload]()
    requests = dict[str, list[Upload]]()  # by the SHA-256 of each withdrawal: what it covers
    erasures = {erasure.name: erasure for erasure in read_erasures(state.ledger)}
    for entry in state.ledger.entries():
        kind, sha256 = _identify(entry)
        # Results may be sent again after a rejoin. The aggregator rejects anything else that was withdrawn.
        if kind and (sha256 not in uploads or (kind == "evaluation" and uploads[sha256].withdrawn)):
            has_name = hospital and (entry.base, sha256) not in identity.former_vectors
            name = vector_name(hospital, entry.base, sha256) if has_name else sha256[:16]
            name = f"of {entry.version}" if kind == "evaluation" else name
            uploads[sha256] = Upload(name, kind, entry.base, sha256, entry.time)
        elif entry.what == EntryKind.AGGREGATOR_WITHDRAWAL and (upload := uploads.get(entry.sha256)):
            upload.withdrawn = upload.confirmed = entry.time
        elif entry.what in (EntryKind.WITHDRAWAL, EntryKind.WITHDRAWAL_REPLAY):
            is_replay = entry.what == EntryKind.WITHDRAWAL_REPLAY
            covered = [upload for upload in uploads.values() if entry.base in ("", upload.base)]
            for upload in () if is_replay else covered:
                upload.withdrawn = upload.withdrawn or entry.time
            if entry.state == "sending":
                requests[entry.sha256] = [upload for upload in covered if upload.withdrawn]
            for upload in requests.get(entry.sha256, ()) if entry.state == "sent" else ():
                # A withdrawal under another name succeeds too, but withdraws no vector. No agent runs under that name.
                if is_replay or upload.kind == "evaluation" or (upload.base, upload.sha256) in identity.withdrawn:
                    upload.confirmed = upload.confirmed or entry.time
        elif entry.what == EntryKind.ERASURE_WITHDRAWAL and (
            erasure := erasures.get((entry.payload or {}).get("name", ""))
        ):
            for upload in uploads.values():
                if is_listed_by(erasure, upload):
                    upload.withdrawn = upload.withdrawn or entry.time
                    upload.confirmed = upload.confirmed or erasure.confirmed
    return [*uploads.values()]


def is_listed_by(erasure: ErasureRequest, upload: Upload) -> bool:
    return (upload.base, upload.sha256) in erasure.vectors or upload.version in erasure.results


def _identify(entry: Entry) -> tuple[str, str]:
    """Return the kind and the SHA-256 of the upload that an entry begins; empty texts if it begins none."""
    if entry.what == EntryKind.ANNOUNCEMENT and entry.payload:
        return "vector", entry.payload["sha256"]
    if entry.what == EntryKind.VECTOR and entry.sha256:
        return "vector", entry.sha256
    if entry.is_guest_report:
        return "guest statistics", entry.sha256
    if (entry.what, entry.state) == (EntryKind.EVALUATION, "sending") and "refusal" not in (entry.payload or ()):
        return "evaluation", entry.sha256
    return "", ""


def describe_withdrawal(upload: Upload) -> str:
    if not upload.withdrawn:
        return "not withdrawn"
    return f"withdrawn on {upload.withdrawn}" + ("" if upload.confirmed else ", which the aggregator has NOT confirmed")
