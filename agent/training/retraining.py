"""Trains and uploads another vector when the aggregator asks for one, if the hospital's settings allow it.

Such a retraining normally starts from a merged model. It may also start from the base model with a new seed (a
"top-up"). The aggregator asks for a top-up when it has too few new vectors to merge them without exposing a single
hospital's vector.

`Participant` calls `retrain` after a poll. The training and the upload are implemented in `finetune`.
"""

import hashlib
import logging
import shutil
from dataclasses import replace
from pathlib import Path

from agent.catalogue.roster import TRAINING_SPLITS
from agent.catalogue_file import read_history
from agent.consent.guard import ConsentGuard
from agent.consent.restarts import reset_restarts
from agent.evaluation.distance import require_near_base
from agent.runtime import Agent
from agent.state_folder import StateFolder
from agent.training.finetune import TrainingInputs, deliver, train_and_subtract
from agent.training.time_window import must_wait
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.erasure_request import read_erasures
from datavector.utils.paths import glob
from datavector.wire.poll_reply import RetrainingRequest
from datavector.wire.v1.exchange_pb2 import VectorInfo

logger = logging.getLogger(__name__)

START_WEIGHTS_FILE = "start.safetensors"


def retrain(
    agent: Agent, inputs: TrainingInputs, start: RetrainingRequest | None, announced: VectorInfo, guard: ConsentGuard
) -> str:
    """Fine-tune the model that `start` names and upload the resulting vector, if the settings allow it now.

    Also delete the files of earlier retrainings, because they may hold a model that has since been revoked.

    Args:
        inputs: the policy and base model that passed the preflight checks.
        start: the aggregator's request, or None if there is none. `start.version` names the merged model to start from,
            and is empty for the base model.
        announced: the metadata of the vector that the hospital trained from the base model. The new vector reports the
            same image counts, because a lower count would reveal the class of a patient who was excluded since.
        guard: checks the patients' consent, and provides the images that may be trained on.
    Returns:
        Why the retraining is skipped or postponed; "" if there is nothing to report.
    Raises:
        AlreadyWithdrawn: the hospital has withdrawn.
        EvaluationDeclined: the starting weights are too far from the base model.
        Interrupted: the agent is stopped, or `training.hours` have ended. The next call resumes.
        DataVectorError: the retraining has failed. The next call resumes too.
    """
    if start is None or not agent.settings.accepts_retraining:
        delete_retraining_files(agent)
        reset_restarts(agent.state)
        return ""
    # The folder's name is a hash, so that no text from the aggregator becomes a path.
    folder = agent.state.retrainings / hashlib.sha256(start.name.encode()).hexdigest()[:16]
    delete_retraining_files(agent, keep=folder)
    settings = agent.settings.training
    origin = describe_start(start)
    # A top-up from the base model has generation 0. Count it as 1, so that max_generation = 0 forbids it too.
    if max(start.generation, 1) > settings.max_generation:
        return (
            f"not retrained {origin}, which would be generation {start.generation}: "
            f"training.max_generation is {settings.max_generation}"
        )
    # Repeats are bounded too, since each can have nearly the same weights under fresh noise.
    if _count_recent_retrainings(agent, announced) >= settings.max_retrains_per_day + _is_repeat(agent, start):
        return f"retraining {origin} is postponed: training.max_retrains_per_day is {settings.max_retrains_per_day}"
    if must_wait(agent, f"retraining {origin}"):
        return ""
    permit = guard.permit(TRAINING_SPLITS, learns=True)
    logger.info("retraining %s, for generation %d", origin, start.generation)
    with guard.sending(agent.client, permit), guard.training(permit) as check_consent:
        inputs = replace(inputs, images=permit.images, check_consent=check_consent)
        _build_and_send(agent, inputs, start, announced, folder)
    delete_retraining_files(agent)
    return ""


def _build_and_send(
    agent: Agent, inputs: TrainingInputs, start: RetrainingRequest, announced: VectorInfo, folder: Path
) -> None:
    """Fetch and check the starting weights, if any, then fine-tune in `folder` and upload the vector."""
    files = StateFolder(folder)
    if start.version:
        weights = folder / START_WEIGHTS_FILE
        agent.client.fetch(start.weights, weights, weights_of=start.version)
        max_ratio = agent.settings.privacy.max_update_norm_ratio
        require_near_base(inputs.base, agent.state.tuned_weights, weights, max_ratio, merges=start.generation)
        inputs = replace(inputs, base=inputs.base.starting_from(weights))
    # After a patient is erased, the hospital withdraws its vectors, and may get the same request again. Add the number
    # of erasures to the seed, so that the new vector differs from the withdrawn one.
    seed = retraining_seed(agent.settings.training.seed, start.name) + len(read_erasures(agent.state.ledger))
    seed += read_history(agent.state).seed  # a top-up's request has the same name under every base model
    trained = train_and_subtract(agent, inputs, files, seed)
    info = VectorInfo(
        base_digest=inputs.base.digest,
        sha256=trained.sha256,
        size=files.vector.stat().st_size,
        sequence=1 + start.last_sequence,
        sample_count=announced.sample_count,
        class_counts=announced.class_counts,
        start=start.version,
        generation=start.generation,
        top_up_of=0 if start.version else announced.sequence,
        training=trained.training,
        sent_before=_is_repeat(agent, start),
    )
    deliver(agent, info, files.vector)


def describe_start(start: RetrainingRequest) -> str:
    return f"from {start.version}" if start.version else "from the base model, as the aggregator asks"


def retraining_seed(seed: int, name: str) -> int:
    """Derive a retraining's seed from the hospital's `seed` and the `name` of the aggregator's request.

    Two requests may start from identical weights. With the same seed, both would give the same vector, and the
    aggregator would reject the second as a duplicate.
    """
    return seed ^ int(hashlib.sha256(name.encode()).hexdigest()[:7], 16)


def _is_repeat(agent: Agent, start: RetrainingRequest) -> bool:
    """Whether the agent has already sent a vector for this request to retrain from a merged model.

    An aggregator that was restored from a backup may repeat a request. A request to replace the vector that was sent
    is not a repeat: its `start.label` is "<version>+<sequence number>", whereas the ledger holds only the version.
    """
    entries = agent.state.ledger.entries()
    return bool(start.version) and any(
        entry.what == EntryKind.VECTOR and entry.version == start.label for entry in entries
    )


def _count_recent_retrainings(agent: Agent, announced: VectorInfo) -> int:
    """Count the vectors sent in the last 24 hours, except `announced`, which did not come from a retraining."""
    return len({entry.sha256 for entry in agent.state.ledger.recent(EntryKind.VECTOR)} - {announced.sha256})


def delete_retraining_files(agent: Agent, keep: Path | None = None) -> None:
    """Delete the folders of all retrainings, except `keep`."""
    for folder in glob(agent.state.retrainings, "*"):
        if folder != keep:
            # A folder that cannot be deleted now is tried again at the next call.
            shutil.rmtree(folder, ignore_errors=True)
