"""What `patient erase` says before it asks whether to go on."""

from collections.abc import Iterator
from contextlib import suppress

from agent.identity import Identity
from agent.patient.plan import Plan
from agent.runtime import connect
from agent.settings import AgentSettings
from agent.withdrawal import describe_lost_models
from datavector.artifacts.vector import vector_name
from datavector.errors import DataVectorError
from datavector.utils.console import format_count
from datavector.utils.log import printable

REFIT = "The agent fits the personalised model again, or else deletes it at the deadline, but not within a day."
NO_REPLACEMENT = "No replacement will come from this hospital, as {}. The others must build a model without it."


def describe_consequences(settings: AgentSettings, plan: Plan) -> Iterator[str]:
    patients = format_count(len(plan.order.patients), "patient")
    yield f"This excludes {patients} with {format_count(plan.image_count, 'image')}, whatever later exports say."
    named = set[str]().union(*map(plan.lookup.digests, plan.order.patients))
    if others := sorted(person.records[0].group for person in plan.people if person.id and person.id not in named):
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
    is_immediate = not (plan.order.within and vectors)
    when = "now" if is_immediate else f"once no model with them is in use, but by {deadline:%Y-%m-%d %H:%M}Z"
    yield f"This permanently withdraws, {when}: {', '.join(listed)}"
    preview = None
    if not settings.offline_dir:  # a question would take another trip
        with suppress(DataVectorError), connect(settings, patience_seconds=0) as client:
            preview = client.preview_erasure(vectors, results)
    if preview is None:
        yield "That revokes all models with these vectors, and may cost thresholds. The aggregator cannot be asked now."
    else:
        yield f"That revokes: {', '.join(preview.revoked_versions) or 'no model'}"
        for version in preview.lose_thresholds:
            yield f"The served model {version} loses thresholds, and makes no decisions for those classes."
        if is_immediate:
            yield from describe_lost_models(preview)
    if vectors:
        yield _describe_replacement(settings, plan, vectors)


def _describe_replacement(settings: AgentSettings, plan: Plan, vectors: list[tuple[str, str]]) -> str:
    listing = plan.lookup.listing
    announced = plan.lookup.state.read_announcement()
    erased = {record for person in plan.people for record in person.records}
    erased.update(image.record for image in listing.images if not image.is_admitted)
    if listing.base and listing.base.is_retired:
        return "No model replaces the served one until the policy has left its retired base model."
    if not settings.training.enabled:
        return NO_REPLACEMENT.format("training.enabled is false")
    if listing.error:
        return NO_REPLACEMENT.format("long as its data cannot be read")
    if not listing.can_train(settings, erased):
        return NO_REPLACEMENT.format("too few images remain to train on")
    if announced.sha256 and (announced.base_digest, announced.sha256) not in vectors:
        return "This hospital's newest vector does not hold them."
    return "The agent trains again without them, and the consortium builds a new model."
