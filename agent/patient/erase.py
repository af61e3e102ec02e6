"""`datavector patient erase`: excludes patients, and asks the aggregator to withdraw the uploads that may hold them.

Tests: tests/agent/participant/test_erasure.py, tests/histories/test_erasures.py.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress

from agent.catalogue_file import locked_catalogue, write_catalogue
from agent.consent.deletion import delete_reports, delete_trainings
from agent.identity import RENAMING_GUIDE, has_other_name
from agent.patient.answer import PatientLookup
from agent.patient.consequences import describe_consequences
from agent.patient.erasure_record import describe_other_date
from agent.patient.plan import Order, Plan
from agent.patient.scheduling import catch_up, send_withdrawals
from agent.releases.revocation import end_models
from agent.runtime import connect, open_agent
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.erasure_request import UNKNOWN_ID, ErasureRequest, read_erasures
from agent.withdrawal import WITHDRAW_RETRY_SECONDS
from datavector.errors import DataError, DataVectorError, Refused
from datavector.utils.console import format_list, print_line
from datavector.utils.disk_reserve import with_reserve
from datavector.wire.v1.exchange_pb2 import Account

SEE_RECORD = "`datavector patient show` prints the record, and says when the erasure is complete"


def erase_patients(settings: AgentSettings, order: Order, is_confirmed: Callable[[str], bool]) -> None:
    """Record an erasure and send it, or shorten the deadline of one that is open.

    Args:
        is_confirmed: called with the consequences. If it returns False, nothing is recorded.
    Raises:
        DataVectorError: the patients are excluded, but an ID is unknown, or the aggregator has not confirmed.
    """
    state = StateFolder(settings.state)
    state.require_exists()
    settings.require_data()
    # 1. Say what the erasure would cost, and ask whether to go on.
    account = _ask_for_account(settings, state)
    plan = Plan(PatientLookup(settings), order, account)
    if not is_confirmed("\n".join(describe_consequences(settings, plan))):
        print_line("nothing was recorded")
        return
    # 2. Record it, the exclusions first. A running agent may have sent more while the person was reading.
    with locked_catalogue(state):
        plan = Plan(PatientLookup(settings), order, account)
        listing = plan.lookup.listing
        if listing.stored:  # a lost catalogue holds up no withdrawal, and keeps the agent from all images
            with_reserve(state.root, lambda: write_catalogue(state, plan.lookup.catalogue))
        for request in plan.requests:
            if request.models:
                state.last_fit.unlink(missing_ok=True)
            request.record(state.ledger)
    # The agent's next consent check deletes its copies of the patients' images. That check needs readable data, so
    # without them, delete the copies of all images now.
    if listing.error:
        shutil.rmtree(state.images, ignore_errors=True)
        delete_reports(state)
        delete_trainings(state)
    # 3. Send it.
    failure = _send(settings, state, {request.name for request in plan.requests})
    if plan.unseen:
        if failure:
            print_line(f"warning: {failure.message}")
        raise _unseen_error(plan)
    if failure:
        raise failure
    print_line(SEE_RECORD)


def _ask_for_account(settings: AgentSettings, state: StateFolder) -> Account:
    """Return the aggregator's account, or an empty one if it cannot be asked now.

    Raises:
        Refused: the uploads were sent under another name.
    """
    hospital = ""
    account = Account()
    with suppress(DataVectorError), connect(settings, patience_seconds=0) as client:
        hospital = client.hospital
        account = catch_up(settings, client)
    if hospital and has_other_name(state, hospital, state.ledger.active_results()):
        raise Refused(
            "some uploads were sent under another name of this hospital",
            remedy=f"use the certificate with that name; see {RENAMING_GUIDE}",
        )
    return account


def _send(settings: AgentSettings, state: StateFolder, names: set[str]) -> DataVectorError | None:
    """Send the requests, and print each one's state. Return the error if the aggregator has not confirmed them."""

    def requests() -> list[ErasureRequest]:
        return [request for request in read_erasures(state.ledger) if request.name in names]

    end_models(state)
    for request in requests():
        print_line(f"{request} is recorded, with the deadline {request.deadline:%Y-%m-%d %H:%M}Z")
    try:
        with open_agent(settings, patience_seconds=WITHDRAW_RETRY_SECONDS) as agent:
            send_withdrawals(agent)
    except DataVectorError as error:
        return DataVectorError(
            f"the patients are excluded, but the aggregator has NOT confirmed the request yet: {error.message}",
            remedy=f"{error.remedy}; the agent repeats the request, and {SEE_RECORD}",
        )
    for request in requests():
        if not request.has_uploads:
            print_line(f"{request}: the aggregator has confirmed it, and has nothing to withdraw")
        elif request.confirmed:
            print_line(f"{request}: its uploads are withdrawn; revoked: {', '.join(request.revoked) or 'no model'}")
        else:
            print_line(
                f"{request}: the aggregator has confirmed it, and keeps the deadline{describe_other_date(request)}"
            )
    return None


def _unseen_error(plan: Plan) -> DataError:
    """The IDs are not printed, as this output may be kept with the ledger."""
    count = len(plan.order.patients)
    numbers = [str(number) for number in plan.unseen]
    subject = f"the ID of patient {format_list(numbers)} of {count}" if count > 1 else "this ID"
    answer = plan.answers[plan.unseen[0] - 1]
    similar = ", only another spelling of it" if answer.other_spellings else ""
    remedy = "check its spelling. If the patient had another ID, erase that one; or add --image FILE for each image"
    if answer.doubts:
        remedy += f". If you cannot, {UNKNOWN_ID} withdraws all uploads, because {answer.doubts[0]}"
    message = f"the agent has never seen {subject} beside an image{similar}: it is excluded from now on, but NOT erased"
    return DataError(message, remedy=remedy)
