"""The cohort rule: each merge holds at least `together` *new* vectors, of different hospitals.

A vector is new if no earlier merge has held it. Whoever adds and subtracts models then always keeps a whole cohort:
that of the newest model in the combination. So no combination is one hospital's vectors. Merging exactly the same
vectors again is allowed, since it adds nothing to combine. But a version that an erasure revokes needs a successor with
another name, and so with new vectors.

Earlier merges are those of every policy, also if they were revoked or deleted, because copies may survive.
"""

from collections.abc import Collection

from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.version import ModelVersion, VersionInput


def with_new_vector(state: PolicyState, added: Collection[VersionInput]) -> set[str]:
    """Return the hospitals whose vector in `added` is new."""
    names = {entry.data_vector for entry in added}
    # Two merges that run together could each seem to be the earlier one. The order of their policies' names decides.
    running = (version.added_vectors for version in state.preceding_versions if version.added_vectors.keys() != names)
    held = set[str]().union(*state.released.values(), *running)
    new = (entry for entry in added if entry.data_vector not in held and entry.digest not in state.presumed_merged)
    return {entry.hospital for entry in new}


def missing_from_cohort(state: PolicyState, merge: ModelVersion | None) -> int:
    """Return how many new vectors a merge lacks. None stands for a merge without any vector."""
    if merge is None or state.leads_to_erased(merge):
        return state.cohort_size
    if is_repetition(state, merge) or (state.cohort_size == 1 and not merge.spec.start):
        return 0
    return max(state.cohort_size - len(with_new_vector(state, merge.added_inputs)), 0)


def is_repetition(state: PolicyState, merge: ModelVersion) -> bool:
    """Whether an earlier merge has added exactly the same vectors to the same model, and may be built again."""
    if state.leads_to_erased(merge):
        return False
    if merge.spec.start:
        return merge.spec.backbone_id in state.released
    return merge.added_vectors in state.released.values()
