"""What `patient erase` says before it asks whether to go on."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta

from agent.identity import Identity
from agent.patient.plan import Plan
from agent.runtime import connect
from agent.settings import AgentSettings
from agent.withdrawal import describe_lost_models, newly_revoked
from datavector.artifacts.vector import vector_name
from datavector.errors import DataVectorError
from datavector.utils.console import format_count
from datavector.utils.log import printable

REFIT = "The agent fits the personalised model again, or else deletes it at the deadline, but not within a day."
KEEPS_VECTOR = "This hospital's newest vector does not hold them."
NO_NEW_MODEL = "A NEW MODEL MAY NOT COME: {}. Ask the coordinator first, or all clients may lose the model."
NO_PREVIEW = (
    "The aggregator cannot be asked now which models that revokes, and whether a new one can come. "
    "It counts the days from when it gets the request."
)


def describe_consequences(settings: AgentSettings, plan: Plan) -> Iterator[str]:
    patients = format_count(len(plan.order.patients), "patient")
    yield f"This excludes {patients} with {format_count(plan.image_count, 'image')}, whatever later exports say."
    named = set[str]().union(*map(plan.lookup.digests, plan.order.patients))
    if others := sorted(person.name for person in plan.people if person.id and person.id not in named):
        yield printable(f"These IDs have one of the images or a similar spelling, and go too: {', '.join(others)}")
    if any(answer.is_passed_on for answer in plan.answers):
        yield "An ID was erased before, but is SOMEBODY ELSE'S by now. This erases its new holder."
    if error := plan.lookup.listing.error:
        yield f"The data cannot be read, so this goes by the agent's records: {error.message}"
    yield from _describe_withdrawal(settings, plan)
    if any(request.models for request in plan.requests):
        yield REFIT


def _describe_withdrawal(settings: AgentSettings, plan: Plan) -> Iterator[str]:
    requests = [request for request in plan.requests if not request.confirmed]
    vectors = sorted(set[tuple[str, str]]().union(*(request.vectors for request in requests)))
    results = sorted(set[str]().union(*(request.results for request in requests)))
    if not (vectors or results):
        yield "No upload that is in force is known to hold them, so nothing is withdrawn."
        return
    hospital = Identity.read(plan.lookup.state).hospital
    listed = [vector_name(hospital, *vector) for vector in vectors]
    listed += [f"the evaluation results of {format_count(len(results), 'version')}"] * bool(results)
    deadline = max(request.deadline for request in requests)
    is_immediate = plan.order.within == timedelta()
    hindrance = _find_hindrance(settings, plan)
    announced = plan.lookup.state.read_announcement()
    keeps_vector = bool(announced.sha256) and (announced.base_digest, announced.sha256) not in vectors
    preview = None
    if not settings.offline_dir:  # a question would take another trip
        with suppress(DataVectorError), connect(settings, patience_seconds=0) as client:
            preview = client.preview_erasure(vectors, results, sends_replacement=keeps_vector or not hindrance)
    needs_no_model = preview is not None and not (vectors or preview.revoked_versions)
    wait = f"once no model with them is in use, but by {deadline:%Y-%m-%d %H:%M}Z"
    yield f"This permanently withdraws, {'now' if is_immediate or needs_no_model else wait}: {', '.join(listed)}"
    if preview is None:
        yield NO_PREVIEW
    else:
        yield f"That revokes: {', '.join(newly_revoked(preview)) or 'no model'}"
        if is_immediate:
            yield from describe_lost_models(preview)
    base = plan.lookup.listing.base
    if base and base.is_retired and not needs_no_model:
        yield "No model replaces the served one until the policy has left its retired base model."
        return
    outlook = preview.outlook if preview and preview.HasField("outlook") else None
    is_promised = outlook is not None and not outlook.obstacles
    if vectors and not (keeps_vector or hindrance):
        yield "The agent trains again without them" + ", and the consortium builds a new model" * is_promised + "."
    else:
        if vectors:
            yield KEEPS_VECTOR if keeps_vector else f"No replacement will come from this hospital, as {hindrance}."
        if is_promised:
            yield "The consortium builds a new model."
    if outlook and outlook.obstacles:
        yield NO_NEW_MODEL.format("; ".join(outlook.obstacles))


def _find_hindrance(settings: AgentSettings, plan: Plan) -> str:
    """Return why this hospital cannot train again, to follow the word "as"; empty if it can."""
    listing = plan.lookup.listing
    if not settings.training.enabled:
        return "training.enabled is false"
    if listing.error:
        return "long as its data cannot be read"
    return "" if listing.can_train(settings, plan.people) else "too few images remain to train on"
