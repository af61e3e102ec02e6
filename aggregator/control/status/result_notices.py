"""What a policy's status says about evaluation results that are left out or withdrawn."""

from __future__ import annotations

from collections.abc import Iterator

from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.version import RESULTS_WITHDRAWN, newest_served
from datavector.evaluation.contradictions import describe_contradiction, describe_left_out


def describe_results(state: PolicyState) -> Iterator[str]:
    """Yield a clause for each problem with the results of the served version, and of the newest."""
    served = newest_served(state.ready)
    for version in state.ready:
        base = state.bases.get(version.spec.base_model_ref)
        if base is None or version not in (served, state.version_to_evaluate):
            continue
        contradictions = state.contradictions.get(version.name, {})
        for hospital, classes in contradictions.items():
            reason = describe_contradiction(classes, base.classes.output_names)
            left_out = describe_left_out(classes, base.classes.output_names, is_multilabel=base.classes.is_multilabel)
            yield f"warning: the results of {hospital} on {version.name} {left_out}, as {reason} there"
        has_lost_results = contradictions or version.condition(RESULTS_WITHDRAWN).reason
        if version is served and has_lost_results and version.name not in state.versions_with_thresholds:
            yield f"warning: {version.name} has no thresholds, as too few results remain"
