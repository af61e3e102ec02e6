"""`datavector patient erase`: checks a request, and records it in the ledger. `agent.erasures` then carries it out."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from agent.data.patient_record import PatientRecord
from agent.erasures import begin_withdrawal, confirm
from agent.identity import Identity, find_unlisted
from agent.patient.answer import Answer, PatientLookup, Verdict
from agent.runtime import connect, open_agent, policy_name
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.erasure_request import ErasureRequest, open_erasures
from agent.uploads import list_uploads
from agent.withdrawal import WITHDRAW_RETRY_SECONDS
from datavector.artifacts.vector import vector_name
from datavector.errors import DataError, DataVectorError, NotReady, Refused, UsageError
from datavector.utils.console import format_count, print_line
from datavector.wire.poll_reply import PollReply

OTHER_PERSON = "--other-spelling-is-another-person"
UNKNOWN_ID = "--accept-unknown-id"
USE_WITHDRAW = "use `datavector withdraw`, which withdraws everything; see docs/erasure.md#withdraw"
SEE_RECORD = "`datavector patient show` prints the record, and says when the erasure is complete"


@dataclass(frozen=True)
class Order:
    """What a person asks for.

    Attributes:
        patients: the IDs. They are never printed here, as this output may be kept with the ledger.
        within: the time to the deadline.
        options: those of OTHER_PERSON and UNKNOWN_ID that are given.
    """

    patients: Sequence[str]
    within: timedelta
    options: Sequence[str] = ()


def erase_patients(settings: AgentSettings, order: Order, is_confirmed: Callable[[str], bool]) -> None:
    """Record an erasure, or shorten the deadline of one that is open. Withdraw at once if no time is given.

    Args:
        is_confirmed: called with the consequences. If it returns False, nothing is recorded.
    """
    state = StateFolder(settings.state)
    settings.require_data()
    # 1. The patients must be known, and out of the data.
    lookup = PatientLookup(settings)
    if lookup.read_error:
        raise lookup.read_error
    answers = [lookup.answer(patient) for patient in order.patients]
    for number, answer in enumerate(answers, 1):
        subject = f"patient {number} of {len(answers)}" if len(answers) > 1 else "this patient"
        _require_excluded(lookup, answer, subject, order.options)
    # 2. List the uploads, unless open requests have done so.
    deadline = (datetime.now(UTC) + order.within).replace(microsecond=0)
    digests = {digest for patient in order.patients for digest in lookup.digests(patient)}
    requests = [request for request in open_erasures(state.ledger) if not digests.isdisjoint(request.patients)]
    is_repeat = digests <= {digest for request in requests for digest in request.patients}
    if not is_repeat:
        requests.append(ErasureRequest(name=secrets.token_hex(4), deadline=deadline, patients=sorted(digests)))
        if any(not upload.withdrawn for answer in answers for upload in answer.patient.uploads):
            _list_uploads(requests[-1], state)
    for request in requests:
        request.deadline = min(request.deadline, deadline)
        request.options = [*order.options]
    has_uploads = any(request.vectors or request.results for request in requests)
    if has_uploads and order.within and not _can_replace(settings, state):
        raise UsageError(
            "a guest, an offline hospital or one that does not train cannot have its uploads replaced first",
            remedy="give --within 0",
        )
    # 3. Ask the aggregator what that would cost, and the person whether to go on.
    needs_refit = any(fit.is_stored for answer in answers for fit in answer.patient.personalised_models)
    consequences = [*_describe_consequences(settings, state, requests[-1], is_immediate=not order.within)]
    consequences += ["The agent fits the personalised model again."] * needs_refit
    if not is_confirmed("\n".join(consequences)):
        print_line("nothing was recorded")
        return
    # 4. Record it.
    if not state.patients.is_file():  # the digests need its key
        PatientRecord(key=lookup.key).write(state)
    if needs_refit:
        state.last_fit.unlink(missing_ok=True)
    for request in requests:
        request.record(state.ledger)
        if order.within and (request.vectors or request.results):
            print_line(f"{request} is recorded, with the deadline {request.deadline:%Y-%m-%d %H:%M}Z")
        else:
            _withdraw_now(settings, request)
    print_line(f"keep the agent running, or run it at least as often as before; {SEE_RECORD}")


def _require_excluded(lookup: PatientLookup, answer: Answer, subject: str, options: Sequence[str]) -> None:
    if count := lookup.count_admitted(answer.id):
        raise DataError(
            f"the data still admit {format_count(count, 'image')} of {subject}, under this ID or another",
            remedy="exclude the patient first: docs/erasure.md#exclude-a-patient",
        )
    is_spelling_left = any(image.is_admitted for other in answer.other_spellings for image in other.images)
    if is_spelling_left and OTHER_PERSON not in options:
        raise DataError(
            f"the data still admit images under another spelling of the ID of {subject}",
            remedy=f"see them with `datavector patient show`; exclude them too, or give {OTHER_PERSON}",
        )
    if answer.verdict is Verdict.NEVER_SEEN:
        raise DataError(f"the agent has never seen the ID of {subject}", remedy="check its spelling")
    if not answer.is_seen and UNKNOWN_ID not in options:
        raise DataError(
            f"the agent cannot tell whether it has seen the ID of {subject}, because {answer.doubts[0]}",
            remedy=f"check the ID, and that the patient's images are out of the data; then give {UNKNOWN_ID}",
        )


def _list_uploads(request: ErasureRequest, state: StateFolder) -> None:
    ledger = state.ledger
    request.vectors = sorted(ledger.active_vectors())
    request.results = ledger.active_results()
    request.sequences = {base: ledger.last_sequence(base) for base, _ in request.vectors}


def _can_replace(settings: AgentSettings, state: StateFolder) -> bool:
    trains = settings.training.enabled and not settings.privacy.as_guest
    has_vector = any(upload.kind == "vector" and not upload.withdrawn for upload in list_uploads(state))
    return trains and has_vector and not settings.offline_dir


def _describe_consequences(
    settings: AgentSettings, state: StateFolder, request: ErasureRequest, *, is_immediate: bool
) -> Iterator[str]:
    """Raise Refused if the ledger's list would leave an upload in force."""
    revoked: Sequence[str] = []
    served = []
    if settings.offline_dir:  # an answer would take another trip
        yield "The aggregator cannot be asked what it has, or what this revokes."
    else:
        with connect(settings, patience_seconds=0) as client:
            revoked = _preview(client, settings, state)
            for policy in client.describe().policies:
                with suppress(NotReady):
                    served.append((client.describe_release(policy.name).version, policy.base_digest))
    if not (request.vectors or request.results):
        yield "No upload that is in force may hold the patient, so nothing is withdrawn."
        return
    hospital = Identity.read(state).hospital
    listed = [vector_name(hospital, *vector) for vector in request.vectors]
    listed += [f"the evaluation results of {format_count(len(request.results), 'version')}"] * bool(request.results)
    when = "now" if is_immediate else f"once nobody needs them, and by {request.deadline:%Y-%m-%d %H:%M}Z at the latest"
    yield f"This permanently withdraws, {when}: {', '.join(listed)}"
    if revoked:
        yield f"That revokes: {', '.join(revoked)}"
    own_base = state.read_announcement().base_digest
    for version, base in served:
        if version in revoked and is_immediate:
            yield f"All hospitals lose the served model {version} now; see docs/erasure.md#what-an-erasure-costs"
        elif version in revoked and base == own_base:
            yield f"The agent trains again, so that a new model replaces the served one, {version}, before that."
        elif version in revoked:
            yield f"This agent CANNOT replace the served model {version}, as it trains another base model."


def _preview(client: Client, settings: AgentSettings, state: StateFolder) -> Sequence[str]:
    """Return the versions that have this hospital's vectors. Raise Refused unless both sides list the same uploads."""
    ledger = state.ledger
    reply = client.withdraw("", preview=True)
    if find_unlisted(state, client.hospital, reply.vectors):
        raise Refused("some uploads were sent under another name of this hospital", remedy=USE_WITHDRAW)
    unknown = {*reply.vectors} - {vector_name(client.hospital, *vector) for vector in ledger.vectors()}
    if unknown:  # the preview names withdrawn vectors too
        withdrawn = PollReply.from_message(client.poll(policy_name(settings), trains=False)).withdrawn_vectors
        unknown -= {vector_name(client.hospital, *vector) for vector in withdrawn or ()}
    unknown |= {*reply.results} - {*ledger.active_results(), *ledger.withdrawn_results()}
    if unknown:
        message = f"the aggregator has uploads that the ledger lacks, as after a restore: {', '.join(sorted(unknown))}"
        raise Refused(message, remedy=USE_WITHDRAW)
    return reply.revoked_versions


def _withdraw_now(settings: AgentSettings, request: ErasureRequest) -> None:
    begin_withdrawal(StateFolder(settings.state), request)
    if not (request.vectors or request.results):
        print_line(f"{request} is recorded, and withdraws nothing")
        return
    try:
        with open_agent(settings, patience_seconds=WITHDRAW_RETRY_SECONDS) as agent:
            reply = agent.client.replay_withdrawals()
    except DataVectorError as error:
        raise DataVectorError(
            f"{request} is recorded, but the aggregator has NOT confirmed it yet: {error.message}",
            remedy=f"{error.remedy}; the agent repeats the withdrawal, and {SEE_RECORD}",
        ) from error
    assert reply  # noqa: S101  the request has listed something
    if obstacle := confirm(agent, request, reply):
        raise DataVectorError(obstacle, remedy=USE_WITHDRAW)
    print_line(f"{request}: its uploads are withdrawn; revoked: {', '.join(reply.revoked_versions) or 'no model'}")
