"""What `datavector status` says about models that make no decisions, or none on many of a hospital's images."""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, served_by_policy
from aggregator.store.files import Store
from datavector.errors import ArtifactError
from datavector.release.lineage import read_description
from datavector.release.missing_decisions import why_never_decides, why_no_decisions
from datavector.release.ood_threshold import describe_unmet_needs


def describe_missing_decisions(
    store: Store, policies: Iterable[MergePolicy], versions: Iterable[ModelVersion]
) -> Iterator[str]:
    """Yield a line for each policy whose clients get, or will get, only probabilities, and for each unmet need."""
    served = served_by_policy(versions)
    for policy in policies:
        version = served.get(policy.name)
        with suppress(ArtifactError, OSError):  # the policy's status reports missing files
            if reason := why_never_decides(store.base(policy.spec.base_model_ref)):
                yield f"warning: no model of {policy.name} makes decisions, as {reason}"
            elif version:
                description = read_description(store.release(version.name))
                if reason := why_no_decisions(description):
                    yield f"warning: {version.name} makes no decisions, as {reason}"
                yield from (f"warning: for {version.name}, {need}" for need in describe_unmet_needs(description))
