"""What this hospital's images were used for, and the decisions to withdraw that, and to take part again."""

from __future__ import annotations

from collections.abc import Callable

from agent.runtime import connect, open_agent
from agent.settings import AgentSettings
from agent.state_folder import AGENT, State
from agent.transport.disclosure_ledger import What
from agent.transport.privacy_budget import Budget
from datavector.artifacts.base_model import DIGEST
from datavector.errors import DataVectorError, Interrupted, UsageError, recreate
from datavector.utils.console import print_line
from datavector.utils.fs import claim_folder

WITHDRAW_SECONDS = 300  # long enough for an aggregator that is started anew; a person waits, and may run it again


def withdraw(
    settings: AgentSettings, *, base_digest: str, reason: str, confirm: Callable[[str], bool] = lambda _: True
) -> None:
    """Takes this hospital's vectors back, and prints which models are revoked by that.

    The decision is recorded before the aggregator is told. From then on nothing else leaves from this state folder,
    even if the aggregator cannot be reached.

    Args:
        base_digest: takes back only the vectors of this base model; empty for all.
        confirm: called with the consequences, in words. If it returns False, nothing is withdrawn.
    """
    state = State(settings.state)
    _require_decidable(state, base_digest)
    if not confirm(_consequences(settings, base_digest)):
        print_line("nothing was withdrawn")
        return
    state.ledger.decide(What.WITHDRAWAL, base_digest)
    nothing_leaves = f"nothing{f' for {base_digest}' if base_digest else ''} leaves from here any more"
    try:
        with open_agent(settings, patience_seconds=WITHDRAW_SECONDS) as agent:
            reply = agent.client.withdraw(base_digest, reason=reason)
    except DataVectorError as error:
        cure = "" if isinstance(error, Interrupted) else f"{error.remedy}; then "
        raise recreate(
            type(error).__name__,
            f"{error.message}; {nothing_leaves}, but the aggregator has NOT been told yet, or has not confirmed it",
            f"{cure}run `datavector withdraw` again, until it says what was withdrawn",
        ) from error
    print_line(f"withdrawn: {', '.join(reply.vectors) or 'nothing was there'}")
    none = "no model contained it"
    if Budget.find(state.ledger.entries()):  # a guest
        none += "; a site that is back at a version before 0.9.0 cannot tell, and revokes them once it is upgraded"
    print_line(f"revoked: {', '.join(reply.revoked_versions) or none}")
    if reply.revoked_versions:
        print_line("hospitals that have fetched one of these models are told at their next contact to stop using it")
    print_line(f"{nothing_leaves}; to take part again, run `datavector rejoin`")


def tell_uses(settings: AgentSettings) -> None:
    """Prints which vectors and models hold what this hospital's images have taught."""
    State(settings.state).demand()
    with connect(settings, patience_seconds=WITHDRAW_SECONDS) as client:
        reply = client.withdraw("", preview=True)
    print_line(
        f"this hospital's images have taught: {', '.join(reply.vectors) or 'nothing that the aggregation site has'}"
    )
    print_line(f"models that contain it, unless revoked: {', '.join(reply.revoked_versions) or 'none'}")
    print_line(
        "`datavector withdraw` takes all of that back; `datavector agent ledger` shows whatever left this hospital"
    )


def _consequences(settings: AgentSettings, base_digest: str) -> str:
    """The consequences of a withdrawal, in words. The aggregator is asked once, and withdraws nothing."""
    try:
        with connect(settings, patience_seconds=0) as client:
            reply = client.withdraw(base_digest, preview=True)
    except DataVectorError as error:
        return f"what this revokes is not known now: {error.message}"
    vectors, versions = ", ".join(reply.vectors), ", ".join(reply.revoked_versions)
    return f"this takes back for ever: {vectors or 'nothing is there'}\nand revokes: {versions or 'no model'}"


def rejoin(state: State, *, base_digest: str) -> None:
    """Lets the agent of a state folder send again after a withdrawal. What was withdrawn stays withdrawn.

    Args:
        base_digest: rejoins only for this base model; empty for all.
    """
    _require_decidable(state, base_digest)
    was_guest = Budget.find(state.ledger.entries()) is not None
    state.ledger.decide(What.REJOIN, base_digest)
    then = (
        "with visits.guarantee as a guest, whose next look costs another part of it; without the setting vectors leave"
        if was_guest
        else "vectors that were withdrawn are not taken: train with another seed or images"
    )
    print_line(f"this hospital takes part again{f' for {base_digest}' if base_digest else ''}; {then}")


def _require_decidable(state: State, base_digest: str) -> None:
    """Raises UsageError unless `state` is an agent's folder, and `base_digest` is a digest or empty.

    An empty folder becomes an agent's.
    """
    state.demand()
    if base_digest and not DIGEST.fullmatch(base_digest):
        raise UsageError(
            f"--base {base_digest} is no digest of a base model",
            remedy="give sha256: and 64 digits, as `datavector agent ledger --json` shows; leave --base out for all",
        )
    claim_folder(state.root, AGENT)
