"""What stands in the way of a served model's successor. A hospital is told before it confirms an erasure.

An obstacle names no other hospital.
"""

from collections.abc import Iterator, Mapping

from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import AgentStatus
from datavector.utils.console import format_count
from datavector.wire.v1.exchange_pb2 import WithdrawRequest


def find_obstacles(
    policy: MergePolicy,
    served: ModelVersion,
    agents: Mapping[str, AgentStatus],
    hospital: str,
    preview: WithdrawRequest,
) -> Iterator[str]:
    """Yield each reason why the model that a hospital's erasure revokes may get no successor."""
    spec = policy.spec
    training = set(policy.status.top_up_hospitals)
    contributors = training.union(served.hospitals)
    cohort_size = policy.status.cohort_size
    listed = {f"sha256:{vector.sha256}" for vector in preview.sent}
    if any(source.digest in listed for source in served.sources):
        cohort_size = 0 if cohort_size == 1 else cohort_size  # without cohorts, the remaining vectors suffice
        if preview.sends_replacement:
            training.add(hospital)
        else:
            training.discard(hospital)
            contributors.discard(hospital)
    if len(training) < cohort_size:
        yield f"a merge needs new vectors of {format_count(cohort_size, 'hospital')}, and too few accept top-ups"
    if len(contributors) < spec.trigger.min_hospitals:
        yield f"a merge needs {format_count(spec.trigger.min_hospitals, 'hospital')}, and too few remain"

    evaluating = {name for name, agent in agents.items() if not agent.evaluation_refusal}
    is_evaluated = bool(served.status.evaluation and served.status.evaluation.hospitals)
    lacks_thresholds = is_evaluated and evaluating.isdisjoint(contributors)
    lacks_results = spec.gate and spec.gate.demands and len(evaluating) < spec.gate.min_hospitals
    if lacks_thresholds or lacks_results:
        yield "too few hospitals evaluate models"

    if spec.gate and not spec.gate.demands:
        yield "a new model needs the coordinator's approval"
    if spec.suspend or policy.condition("Stalled").status == "True":
        yield "the policy is suspended or invalid"
