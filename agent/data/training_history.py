"""Compares the catalogue's history of trainings with the ledger and with the aggregator's account."""

from agent.catalogue.tables import History
from agent.catalogue_file import read_history
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from datavector.utils.paths import is_file
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo


def after_training(
    history: History, state: StateFolder, policy: PolicyInfo, vector: VectorInfo, previous: str
) -> History:
    """Return the history with a new first vector. It is no longer whole if it has missed a training on other images.

    Args:
        previous: SHA-256 of the vector that the agent had before; "" if it had none.
    """
    if previous not in ("", history.trained, history.replaced):
        # That training was not recorded. If all earlier vectors have this one's size, assume the same images.
        announcements = state.ledger.announcements(vector.base_digest)
        has_same_size = all(int(earlier.get("sampleCount", 0)) == vector.sample_count for earlier in announcements)
        history = history._replace(delivered=previous, whole=history.whole and has_same_size)
    # Another installation of this hospital's agent may have trained on unknown patients.
    repeats_only_vector = (policy.last_vector.sha256, policy.last_vector.sequence) == (vector.sha256, 1)
    if has_foreign_vector(state, policy) and not repeats_only_vector:
        history = history._replace(whole=False)
    return history._replace(trained=vector.sha256, replaced=history.replaced if previous == vector.sha256 else previous)


def delivered_vectors(state: StateFolder) -> set[str]:
    """Return the SHA-256 of each vector whose arrival the aggregator has confirmed."""
    entries = state.ledger.entries()
    sent = {entry.sha256 for entry in entries if (entry.what, entry.state) == (EntryKind.VECTOR, "sent")}
    # If the reply to an upload was lost, the upload log has no "sent" entry. `History.delivered` covers that.
    return {*sent, read_history(state).delivered} - {""}


def has_ever_delivered(state: StateFolder) -> bool:
    """Whether the aggregator has confirmed a vector or an evaluation report of this hospital, withdrawn or not."""
    has_reported = any((entry.what, entry.state) == (EntryKind.EVALUATION, "sent") for entry in state.ledger.entries())
    return has_reported or bool(delivered_vectors(state))


def has_complete_history(state: StateFolder, policy: PolicyInfo, vector: VectorInfo) -> bool:
    """Whether the training history lists every patient that this hospital has ever trained on.

    `vector` is the metadata of this agent's vector. It is empty if the agent uploads none.
    """
    # With a vector of its own, `after_training` has already looked for unrecorded ones, and has set `whole`.
    is_lost = not vector.sha256 and policy.HasField("last_vector")
    return read_history(state).whole and not is_lost


def names_last_vector(policy: PolicyInfo) -> bool:
    """Whether `policy.last_vector` is reliable. The copy in `policy.json` lacks that field, and `next_update` too."""
    return policy.HasField("next_update")


def has_foreign_vector(state: StateFolder, policy: PolicyInfo) -> bool:
    """Whether the aggregator has a vector from this hospital that this agent has no record of."""
    trained = read_history(state).trained
    if not names_last_vector(policy):
        return bool(policy.last_sequence) and not (trained or is_file(state.announcement))
    if not policy.HasField("last_vector"):
        return False
    was_sent = (policy.base_digest, policy.last_vector.sha256) in state.ledger.vectors()
    return trained != policy.last_vector.sha256 and not (was_sent and (trained or is_file(state.announcement)))
