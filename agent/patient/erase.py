"""`datavector patient erase`: checks a request, and records it in the ledger. `agent.erasures` then carries it out.

Tests: tests/agent/participant/test_erasure.py, tests/agent/histories/test_erasure_histories.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from agent.data.patient_record import Gap, PatientRecord
from agent.erasures import begin_withdrawal, confirm
from agent.identity import Identity, find_unlisted, has_results_of_former_name
from agent.patient.answer import SPELLING_USED, Answer, Finding, PatientLookup, Verdict
from agent.patient.erasure_record import has_unlisted_upload
from agent.runtime import connect, open_agent, policy_name
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.erasure_request import ErasureRequest, unconfirmed_erasures
from agent.uploads import list_uploads
from agent.withdrawal import WITHDRAW_RETRY_SECONDS, describe_lost_models
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import vector_name
from datavector.errors import DataError, DataVectorError, NotReady, Refused, UsageError
from datavector.utils.clock import utc_now
from datavector.utils.console import format_count, print_line
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import WithdrawReply

OTHER_PERSON = "--another-person"
UNKNOWN_ID = "--accept-unknown-id"
USE_WITHDRAW = "use `datavector withdraw`, which withdraws everything; see docs/withdrawal.md#withdraw"
REFIT = "The agent fits the personalised model again, or else deletes it at the deadline, but not within a day."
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
    # 2. Find the unfinished requests for them, and make a new one unless those cover everything.
    deadline = (utc_now() + order.within).replace(microsecond=0)
    digests = {digest for patient in order.patients for digest in lookup.digests(patient)}
    requests = [request for request in unconfirmed_erasures(state.ledger) if not digests.isdisjoint(request.patients)]
    new_request = ErasureRequest(name=secrets.token_hex(4), deadline=deadline, patients=sorted(digests))
    has_new_patient = not digests <= {digest for request in requests for digest in request.patients}
    if has_new_patient or any(has_unlisted_upload(answer.patient, state) for answer in answers):
        requests.append(new_request)
        findings = [finding for answer in answers for finding in _findings(answer, order.options)]
        fits = (fit for finding in findings for fit in finding.personalised_models)
        new_request.models = [fit.name for fit in fits if fit.is_stored]
        is_unknown = any(_is_unknown(answer, order.options) for answer in answers)
        if is_unknown or any(not upload.withdrawn for finding in findings for upload in finding.uploads):
            _list_uploads(new_request, state)
    for request in requests:
        request.deadline = min(request.deadline, deadline)
        request.options = [*order.options]
    if order.within and any(not request.withdrawn and request.has_uploads for request in requests):
        _require_replaceable(settings, state)
    # 3. Ask the aggregator what that would cost, and the person whether to go on.
    consequences = [*_describe_consequences(settings, state, requests, is_immediate=not order.within)]
    consequences += [REFIT] * bool(new_request.models)
    if not is_confirmed("\n".join(consequences)):
        print_line("nothing was recorded")
        return
    # 4. Record it. A running agent may have sent more while the person was reading.
    if new_request.has_uploads:
        _list_uploads(new_request, state)
    if PatientRecord.read(state).key != lookup.key:  # the file is missing or damaged, and the digests need its key
        PatientRecord(key=lookup.key).write(state)
    if new_request.models:
        state.last_fit.unlink(missing_ok=True)
    for request in requests:
        request.record(state.ledger)
        if not request.has_uploads:
            print_line(f"{request} is recorded, and withdraws nothing")
        elif order.within:
            print_line(f"{request} is recorded, with the deadline {request.deadline:%Y-%m-%d %H:%M}Z")
    if due := [request for request in requests if request.has_uploads and not order.within]:
        _withdraw_now(settings, due)
    print_line(f"keep the agent running, or run it at least as often as before; {SEE_RECORD}")


def _findings(answer: Answer, options: Sequence[str]) -> list[Finding]:
    """Another spelling of the ID counts as the same patient, unless a person has said otherwise."""
    return [answer.patient, *(() if OTHER_PERSON in options else answer.other_spellings)]


def _is_unknown(answer: Answer, options: Sequence[str]) -> bool:
    """Whether the patient may be in uploads that the answer does not name."""
    return answer.verdict is Verdict.UNKNOWN and not (OTHER_PERSON in options and answer.doubts == [SPELLING_USED])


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
    if not answer.is_seen and answer.doubts in ([], [SPELLING_USED]):
        similar = ", but has seen another spelling" * bool(answer.other_spellings)
        raise DataError(f"the agent has never seen the ID of {subject}{similar}", remedy="spell it as the data did")
    if not answer.is_seen and UNKNOWN_ID not in options:
        raise DataError(
            f"the agent cannot tell whether it has seen the ID of {subject}, because {answer.doubts[0]}",
            remedy=f"check the ID, and that the patient's images are out of the data; then give {UNKNOWN_ID}",
        )


def _list_uploads(request: ErasureRequest, state: StateFolder) -> None:
    ledger = state.ledger
    request.vectors = sorted(ledger.active_vectors())
    reports = (upload for upload in list_uploads(state) if upload.kind == "evaluation" and not upload.withdrawn)
    request.results = sorted({report.name.removeprefix("of ") for report in reports})  # some have only statistics
    request.sequences = {base: ledger.last_sequence(base) for base, _ in request.vectors}


def _require_replaceable(settings: AgentSettings, state: StateFolder) -> None:
    has_vector = any(upload.kind == "vector" and not upload.withdrawn for upload in list_uploads(state))
    if settings.offline_dir or not (settings.training.enabled and has_vector):
        raise UsageError(
            "an offline hospital or one that does not train cannot have its uploads replaced first",
            remedy="give --within 0",
        )


def _describe_consequences(
    settings: AgentSettings, state: StateFolder, requests: Sequence[ErasureRequest], *, is_immediate: bool
) -> Iterator[str]:
    """Raise Refused if the ledger's list would leave an upload in force."""
    vectors = sorted({vector for request in requests for vector in request.vectors})
    results = {version for request in requests for version in request.results}
    preview = WithdrawReply()
    served = []
    # Offline, a question takes another trip. Only a ledger that is known to have lost uploads is worth that.
    if not settings.offline_dir or Gap.LOST_UPLOADS in PatientRecord.read(state).gaps:
        with connect(settings, patience_seconds=0) as client:
            _require_same_uploads(client, settings, state)
            if vectors and not settings.offline_dir:
                preview = client.preview_erasure(vectors)
                for policy in client.describe().policies:
                    with suppress(NotReady):
                        served.append((client.describe_release(policy.name).version, policy.base_digest))
    if not (vectors or results):
        yield "No upload that is in force may hold the patient, so nothing is withdrawn."
        return
    hospital = Identity.read(state).hospital
    listed = [vector_name(hospital, *vector) for vector in vectors]
    listed += [f"the evaluation results of {format_count(len(results), 'version')}"] * bool(results)
    deadline = max(request.deadline for request in requests)
    when = "now" if is_immediate else f"once a new model has replaced them, but by {deadline:%Y-%m-%d %H:%M}Z"
    yield f"This permanently withdraws, {when}: {', '.join(listed)}"
    if revoked := preview.revoked_versions:
        yield f"That revokes: {', '.join(revoked)}"
    if is_immediate:
        yield from describe_lost_models(preview)
    if settings.offline_dir:
        yield "That revokes all models with them, and all hospitals lose the served one if it is among these."
    own_base = state.read_announcement().base_digest
    for version, base in served:
        if version in revoked and is_immediate:
            yield f"All hospitals lose the served model {version} now; see docs/withdrawal.md#what-a-withdrawal-costs"
        elif version in revoked and base == own_base and BaseModelFolder.load_description(state.base(base)).is_retired:
            yield f"No model replaces the served one, {version}, until the policy has left its retired base model."
        elif version in revoked and base == own_base:
            yield f"The agent trains again, so that a new model replaces the served one, {version}, before that."
        elif version in revoked:
            yield f"This agent CANNOT replace the served model {version}, as it trains another base model."


def _require_same_uploads(client: Client, settings: AgentSettings, state: StateFolder) -> None:
    """Raise Refused unless the ledger has all that the aggregator has, under this hospital's present name."""
    ledger = state.ledger
    reply = client.withdraw("", preview=True)
    has_former_results = has_results_of_former_name(state, client.hospital, ledger.active_results())
    if has_former_results or find_unlisted(state, client.hospital, reply.vectors):
        raise Refused("some uploads were sent under another name of this hospital", remedy=USE_WITHDRAW)
    unknown = {*reply.vectors} - {vector_name(client.hospital, *vector) for vector in ledger.vectors()}
    if unknown and not settings.offline_dir:  # the preview names withdrawn vectors too
        # A poll that names no version would count as the agent's.
        poll = PollReply.from_message(client.poll(policy_name(settings), ["none"], trains=False))
        unknown -= {vector_name(client.hospital, *vector) for vector in poll.withdrawn_vectors or ()}
    unknown |= {*reply.results} - {*ledger.active_results(), *ledger.withdrawn_results()}
    if unknown:
        message = f"the aggregator has uploads that the ledger lacks, as after a restore: {', '.join(sorted(unknown))}"
        raise Refused(message, remedy=USE_WITHDRAW)


def _withdraw_now(settings: AgentSettings, requests: Sequence[ErasureRequest]) -> None:
    for request in requests:
        begin_withdrawal(StateFolder(settings.state), request)
    subject = " and ".join(map(str, requests))
    try:
        with open_agent(settings, patience_seconds=WITHDRAW_RETRY_SECONDS) as agent:
            reply = agent.client.replay_withdrawals()
    except DataVectorError as error:
        raise DataVectorError(
            f"{subject} is recorded, but the aggregator has NOT confirmed it yet: {error.message}",
            remedy=f"{error.remedy}; the agent repeats the withdrawal, and {SEE_RECORD}",
        ) from error
    assert reply  # noqa: S101  the requests have listed something
    for request in requests:
        if obstacle := confirm(agent, request, reply):
            raise DataVectorError(obstacle, remedy=SEE_RECORD)
    print_line(f"{subject}: its uploads are withdrawn; revoked: {', '.join(reply.revoked_versions) or 'no model'}")
