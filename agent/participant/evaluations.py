"""The task that evaluates a released model on the hospital's images.

Modules that need torchvision are imported inside the functions. That import takes seconds, and at the top of the module
it would delay the agent's error messages at start-up.
"""

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from agent.catalogue.roster import ALL_SPLITS
from agent.consent.guard import ConsentGuard
from agent.data.training_history import has_complete_history
from agent.identity import Identity
from agent.participant.phases import Participating
from agent.runtime import Agent
from agent.settings import DEFAULT_MAX_GENERATION
from agent.state_folder import announced_counts
from agent.training.finetune import TrainingInputs, load_images
from datavector.release.card_fields import read_about
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import VectorInfo

if TYPE_CHECKING:
    from agent.evaluation.evaluator import ReleaseEvaluator

logger = logging.getLogger(__name__)


def evaluate_release(agent: Agent, phase: Participating, poll: PollReply, guard: ConsentGuard) -> bool:
    """Evaluate the release that the aggregator has offered in `poll`, and send the report.

    Return True if the request was handled, even by declining it. Return False if there is nothing to evaluate, or if
    the evaluation is skipped for now.
    """
    if not (poll.version and agent.settings.evaluation.enabled):
        return False
    if _must_skip(agent, create_evaluator(agent, phase.inputs, phase.vector), poll):
        return False
    permit = guard.permit(ALL_SPLITS)
    evaluator = create_evaluator(agent, replace(phase.inputs, images=permit.images), phase.vector)
    with guard.sending(agent.client, permit, phase.vector.sha256):
        logger.info("evaluation of %s: %s", poll.version, evaluator.evaluate(poll))
    return True


def _must_skip(agent: Agent, evaluator: ReleaseEvaluator, poll: PollReply) -> bool:
    """Whether to skip the offered release for now, for example because the daily limit of evaluations is reached.

    The reason is logged once, and not again at every poll.
    """
    if poll.version in Identity.read(agent.state).former_evaluations:
        reason = f"{poll.version} was evaluated under this hospital's earlier name"
    else:
        reason = evaluator.skip_reason(poll)
    agent.status.update("evaluation", reason, logging.WARNING)
    return bool(reason)


def create_evaluator(agent: Agent, inputs: TrainingInputs, vector_info: VectorInfo) -> ReleaseEvaluator:
    """Create the object that evaluates releases on the images of `inputs`."""
    from agent.evaluation.evaluator import ReleaseEvaluator
    from datavector.training.device import choose_device

    settings = agent.settings
    return ReleaseEvaluator(
        settings=settings.privacy,
        max_per_day=settings.evaluation.max_per_day,
        client=agent.client,
        state=agent.state,
        base=inputs.base,
        own_model=agent.state.find_own_model(inputs.base, vector_info),
        own_vector=vector_info.sha256,
        max_merges=1 + max(settings.training.max_generation, DEFAULT_MAX_GENERATION),
        announced=announced_counts(vector_info, inputs.base.classes),
        load_images=lambda split: load_images(agent, inputs, (split,))[0],
        held_out="test" if len(inputs.images.subset("test")) else "val",
        records=inputs.images.records,
        has_complete_history=has_complete_history(agent.state, inputs.policy, vector_info),
        device=choose_device(settings.training.device),
        about=read_about(settings.datasheet).stated() if settings.datasheet else {},
    )
