"""The commands `lineage`, `withdraw` and `rejoin`: a hospital's control over its contributions.

Tests: tests/agent/test_runtime.py, tests/integration/test_lifecycle.py.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from agent.identity import RENAMING_GUIDE, Identity, SentVector, find_unlisted, record_withdrawn
from agent.migrations import delete_old_heads
from agent.patient.scheduling import catch_up, erasure_messages, follow_account, own_bases, send_withdrawals
from agent.releases.revocation import end_models
from agent.runtime import connect, open_agent, policy_name
from agent.settings import AgentSettings
from agent.state_folder import AGENT, UNCLAIMED_FILES, StateFolder
from agent.transport.disclosure_ledger import EntryKind, Ledger
from agent.uploads import describe_withdrawal, list_uploads
from datavector.artifacts.base_model import DIGEST_PATTERN
from datavector.errors import DataVectorError, DiskFull, Interrupted, UnreadableData, UsageError, rebuild_error
from datavector.utils.console import format_count, format_list, print_line
from datavector.utils.fs import claim_folder, is_empty_folder
from datavector.utils.paths import exists
from datavector.wire.poll_reply import vector_keys
from datavector.wire.v1.exchange_pb2 import WithdrawReply
from datavector.wire.withdrawals import new_withdrawal_name

WITHDRAW_RETRY_SECONDS = 300  # long enough for an aggregator restart, short enough for a waiting person
COST_TO_OTHERS = (
    "the other hospitals may have to train again; see docs/consent-and-withdrawal.md#what-a-withdrawal-costs"
)


def withdraw(
    settings: AgentSettings, *, base_digest: str, reason: str, confirm: Callable[[str], bool] = lambda _: True
) -> None:
    """Withdraw this hospital's vectors, and print which models that revokes.

    The decision is written to the ledger first. From then on the agent sends nothing but withdrawals, even if the
    aggregator is unreachable.

    Args:
        base_digest: withdraw only the vectors of this base model; empty for all.
        confirm: called with a description of the consequences. If it returns False, nothing is withdrawn.
    """
    state = StateFolder(settings.state)
    _validate_arguments(state, base_digest)
    if not confirm(_describe_consequences(settings, base_digest)):
        print_line("nothing was withdrawn")
        return
    name = new_withdrawal_name()
    state.ledger.decide(EntryKind.WITHDRAWAL, base_digest, {"name": name})
    end_models(state)
    delete_old_heads(state)  # the agent may never start again
    scope = f" for {base_digest}" if base_digest else ""
    nothing_leaves = f"nothing{scope} leaves from here any more"
    try:
        with open_agent(settings, patience_seconds=WITHDRAW_RETRY_SECONDS) as agent:
            reply = agent.client.withdraw(base_digest, reason=reason, erasures=erasure_messages(state.ledger))
    except DataVectorError as error:
        first_step = "" if isinstance(error, Interrupted) else f"{error.remedy}; then "
        raise rebuild_error(
            type(error).__name__,
            f"{error.message}; {nothing_leaves}, but the aggregator has NOT been told yet, or has not confirmed it",
            f"{first_step}run `datavector withdraw` again, until it says what was withdrawn",
        ) from error
    _record_forgotten_uploads(state.ledger, name, base_digest, reply)
    end_models(state, reply.revoked_versions)
    unlisted = find_unlisted(state, agent.client.hospital, reply.vectors, base_digest)
    with suppress(DiskFull):  # only a later change of name needs this record
        record_withdrawn(state, agent.client.hospital, reply.vectors)
    if unlisted:
        if reply.vectors:
            print_line(f"withdrawn: {', '.join(reply.vectors)}; revoked: {', '.join(reply.revoked_versions) or 'none'}")
        raise _other_name_error(state, agent.client.hospital, unlisted)
    follow_account(state, agent.client.hospital, reply.account)
    print_line(f"withdrawn: {_describe_uploads(reply) or 'nothing was there'}")
    revoked = newly_revoked(reply)
    none = "the models that contained it were revoked before" if reply.already_revoked else "no model contained it"
    print_line(f"revoked: {', '.join(revoked) or none}")
    if revoked:
        print_line("hospitals that have fetched one of these models are told at their next contact to stop using it")
    print_line(f"{nothing_leaves}; to take part again, run `datavector rejoin`")
    files = own_model_files(state)
    if files and base_digest in ("", state.read_announcement().base_digest):
        print_line(f"these still hold this hospital's own model; unless you rejoin, delete them: {', '.join(files)}")


def _record_forgotten_uploads(ledger: Ledger, name: str, base_digest: str, reply: WithdrawReply) -> None:
    """Add what the aggregator withdrew and a restored ledger lacks, so that the agent repeats all of the withdrawal."""
    # A repetition speaks for each base model that it names, and another agent may work for the others.
    bases = {base for base in own_bases(ledger, reply.account) if base_digest in ("", base)}
    vectors = {vector for vector in vector_keys(reply.withdrawn) if vector[0] in bases}
    vectors.difference_update(ledger.vectors(withdrawn=True))
    results = set(reply.results).difference(ledger.withdrawn_results())
    if vectors or results:
        payload = {"name": name, "vectors": sorted(vectors), "results": sorted(results)}
        ledger.decide(EntryKind.WITHDRAWAL, base_digest, payload)


def own_model_files(state: StateFolder) -> list[str]:
    """Return the files and folders that hold the hospital's own model."""
    paths = (state.vector, state.training, state.retrainings)
    return [str(path) for path in paths if exists(path) and not is_empty_folder(path)]


def print_uses(settings: AgentSettings) -> None:
    """Print the vectors and models to which this hospital's images have contributed, and what is withdrawn."""
    state = StateFolder(settings.state)
    state.require_exists()
    with connect(settings, patience_seconds=WITHDRAW_RETRY_SECONDS) as client:
        reply = client.withdraw("", preview=True)
        if unlisted := find_unlisted(state, client.hospital, reply.vectors):
            raise _other_name_error(state, client.hospital, unlisted)
        uploads = list_uploads(state, client.hospital)
        versions = reply.revoked_versions
        if settings.offline_dir or not versions:  # a poll would need another trip, or count as the agent's
            revoked = versions if uploads and all(upload.confirmed for upload in uploads) else []
        else:
            revoked = client.poll(policy_name(settings), versions, trains=False).revoked
    ended = {upload.name for upload in uploads if upload.confirmed}
    reply.vectors[:] = [name for name in reply.vectors if name not in ended]
    in_force = _describe_uploads(reply)
    print_line(f"this hospital's images have contributed to: {in_force or 'nothing that the aggregator has'}")
    models = [version for version in versions if version not in revoked]
    print_line(f"models that contain it, unless revoked: {', '.join(models) or 'none'}")
    for upload in uploads:
        if upload.withdrawn:
            print_line(f"{upload.kind} {upload.name}: {describe_withdrawal(upload)}")
    if revoked:
        print_line(f"revoked: {', '.join(revoked)}")
    advice = "`datavector withdraw` withdraws what is in force; " if in_force else ""
    print_line(f"{advice}`datavector agent ledger` shows everything that was sent")


def _describe_uploads(reply: WithdrawReply) -> str:
    """Name the vectors; or the evaluated versions, for a hospital that has only evaluated."""
    if reply.vectors or not reply.results:
        return ", ".join(reply.vectors)
    return f"the evaluation results of {', '.join(reply.results)}"


def _other_name_error(state: StateFolder, hospital: str, unlisted: Collection[SentVector]) -> DataVectorError:
    digests = format_list(sorted(sha256[:16] for _, sha256 in unlisted))
    recorded = Identity.read(state).hospital
    earlier = "the name that sent them" if recorded in ("", hospital) else repr(recorded)
    return DataVectorError(
        f"the aggregator does not count these uploads as {hospital}'s, so they are NOT withdrawn, and models with them "
        f"may still be served: {digests}",
        remedy=f"run this again with a certificate for {earlier}; see {RENAMING_GUIDE}",
    )


def _describe_consequences(settings: AgentSettings, base_digest: str) -> str:
    """Describe what a withdrawal would revoke, from a single preview call to the aggregator."""
    try:
        with connect(settings, patience_seconds=0) as client:
            reply = client.withdraw(base_digest, preview=True)
    except DataVectorError as error:
        return f"what this revokes is not known now: {error.message}"
    vectors = _describe_uploads(reply) or "nothing is there"
    versions = ", ".join(newly_revoked(reply)) or "no model"
    costs = [*describe_lost_models(reply), COST_TO_OTHERS] if newly_revoked(reply) else []
    return "\n".join([f"this permanently withdraws: {vectors}", f"and revokes: {versions}", *costs])


def newly_revoked(reply: WithdrawReply) -> list[str]:
    return [version for version in reply.revoked_versions if version not in reply.already_revoked]


def describe_lost_models(preview: WithdrawReply) -> Iterator[str]:
    """Yield a line for each policy that a withdrawal would leave without a model."""
    for lost in preview.lost_models:
        hospitals = format_count(lost.cohort_size, "hospital has", "hospitals have")
        shortage = "; too few accept top-ups, so it may stay without one" if lost.lacks_top_ups else ""
        yield f"policy {lost.policy} will have no model until {hospitals} trained again{shortage}"


def rejoin(settings: AgentSettings, *, base_digest: str) -> None:
    """Allow the agent to send again after a withdrawal, or as a former guest. Withdrawn vectors stay withdrawn.

    The decision is recorded even if the aggregator cannot be reached. It then lifts only the ledger's own withdrawals.

    Args:
        base_digest: rejoin only for this base model; empty for all.
    """
    state = StateFolder(settings.state)
    _validate_arguments(state, base_digest)
    try:
        was_guest = state.ledger.is_former_guest()
    except UnreadableData:  # a person decides anew, which makes the ledger readable
        state.ledger.decide(EntryKind.REJOIN, base_digest)
        was_guest = False
    if was_guest and base_digest:
        raise UsageError("a former guest rejoins for all base models", remedy="leave out --base")
    obstacle = _record_rejoin(settings, base_digest)
    if was_guest:
        advice = "it will send vectors and evaluation results, which have no formal privacy guarantee"
    else:
        advice = "withdrawn vectors are not accepted again: train with another seed or other images"
    scope = f" for {base_digest}" if base_digest else ""
    print_line(f"this hospital takes part again{scope}; {advice}")
    if obstacle:
        print_line(
            f"the aggregator has not confirmed it ({obstacle}), so the agent will tell it; if the agent then reports "
            "a withdrawal that this state folder lacked, run this again"
        )


def _record_rejoin(settings: AgentSettings, base_digest: str) -> str:
    """Ask for the withdrawals that the ledger lacks, rejoin, and tell the aggregator. Return why that failed, or ""."""
    state = StateFolder(settings.state)
    is_recorded = False

    def record() -> None:
        end_models(state)  # in case `withdraw` was interrupted
        state.ledger.decide(EntryKind.REJOIN, base_digest)

    try:
        with open_agent(settings, patience_seconds=0) as agent:
            account = catch_up(settings, agent.client)
            record()
            is_recorded = True
            send_withdrawals(agent)
    except DataVectorError as error:
        if not is_recorded:
            record()
        return error.message
    return "" if account.base_digests else "it has not described this hospital's policy"


def _validate_arguments(state: StateFolder, base_digest: str) -> None:
    """Raise UsageError unless `state` is an agent's folder and `base_digest` is a digest or empty.

    An empty folder is claimed for the agent.
    """
    state.require_exists()
    if base_digest and not DIGEST_PATTERN.fullmatch(base_digest):
        raise UsageError(
            f"--base {base_digest} is no digest of a base model",
            remedy="give sha256: and 64 digits, as `datavector agent ledger --json` shows; leave --base out for all",
        )
    claim_folder(state.root, AGENT, allowed=UNCLAIMED_FILES)
