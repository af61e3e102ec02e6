"""Runs the preflight checks in order: first this machine, then the aggregator, the base model and the images.

`Participant` in `tasks` calls `prepare`. Next, `agent.training.finetune` trains on the resulting `TrainingInputs`.

Tests: tests/agent/training/test_preflight.py, tests/agent/participant/test_objections.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from agent.compat.peers import storable_policy
from agent.consent.changed_settings import describe_changed_settings
from agent.consent.guard import ConsentGuard, log_warnings
from agent.consent.mounts import warn_of_network_mount
from agent.consent.roster import TRAINING_SPLITS
from agent.consent.roster_state import TrainingBegun
from agent.data.patient_record import record_lost_uploads
from agent.data.training_history import has_ever_delivered, has_foreign_vector
from agent.runtime import Agent, connect, last_policy
from agent.settings import AgentSettings
from agent.training import preflight
from agent.training.finetune import TrainingInputs, load_images
from agent.training.image_choice import can_keep_roster, choose_images, keep_roster
from agent.training.time_window import unknown_zone
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import DataError, TryAgain, Unreachable
from datavector.inference.prevalence import Prevalence
from datavector.utils.fs import write_json
from datavector.wire.v1.exchange_pb2 import PolicyInfo

logger = logging.getLogger(__name__)

FOREIGN_VECTOR = (
    "the aggregator has a vector of this hospital that this state folder has no record of; a new one replaces it, and "
    "results are marked as possibly overlapping training. Restore its backup, and run one agent per certificate"
)

DataCheck = Callable[[Agent, BaseModelFolder, PolicyInfo], tuple[TrainingInputs, str]]


def check_this_machine(settings: AgentSettings, report: preflight.CheckReporter) -> None:
    """Run the checks that need no aggregator. The device comes last: its check imports torch, which takes seconds."""
    if zone := unknown_zone():
        logger.warning("this machine knows no time zone %s (TZ), so training.hours are in UTC", zone)
    if settings.data:
        warn_of_network_mount(settings.data)
    checks = preflight.Preflight(report)
    checks.check("certificate", partial(preflight.check_certificate, settings))
    checks.check("state", partial(preflight.check_state, settings))
    checks.check("datasheet", partial(preflight.check_about, settings))
    checks.raise_first_error()
    checks.check("device", partial(preflight.check_device, settings))
    checks.raise_first_error()


def prepare(
    agent: Agent,
    find_policy: Callable[[], tuple[PolicyInfo, str]],
    check_data: DataCheck,
    report: preflight.CheckReporter,
) -> TrainingInputs:
    """Run the checks that follow `check_this_machine`, download the base model, and index the images.

    Also save the policy and the hospital's class counts in the state folder.

    Args:
        find_policy: returns the policy to take part in, and the text of its check line.
        check_data: chooses and checks the images. `adopt_images` also saves the choice in the state folder, while
            `preview_images` does not.
        report: prints or logs a check line.
    """
    settings = agent.settings
    ledger = agent.state.ledger
    checks = preflight.Preflight(report)

    def check_images(base: BaseModelFolder, policy: PolicyInfo) -> tuple[TrainingInputs, str]:
        if change := describe_changed_settings(settings, base.classes):
            checks.check("settings", lambda: change)
        inputs, summary = check_data(agent, base, policy)
        checks.check("patients", lambda: inputs.images.consent)
        return inputs, summary

    base = None
    inputs = None
    policy = checks.check_and_get("aggregator", find_policy)
    if policy is not None:
        checks.check("consent", partial(preflight.check_consent, ledger, policy.base_digest))
        if settings.privacy.as_guest or preflight.was_guest(ledger, policy):
            checks.check("guarantee", partial(preflight.check_guarantee, settings.privacy, ledger, policy))
    if policy is not None and checks.check("disk", partial(preflight.check_disk, settings, policy)):
        write_json(agent.state.policy, storable_policy(policy))
        base = checks.check_and_get("base model", partial(preflight.check_base_model, settings, agent.client, policy))
    if policy is not None and base is not None:
        if has_foreign_vector(agent.state, policy):
            logger.warning(FOREIGN_VECTOR)
        inputs = checks.check_and_get("data", partial(check_images, base, policy))
    checks.raise_first_error()
    assert inputs is not None  # noqa: S101  a failed check has raised above
    log_warnings(inputs.images)
    base = inputs.base
    counts = Prevalence.count(inputs.images.records, base.classes, agent.client.hospital, base.digest)
    counts.write(agent.state.frequencies)
    return inputs


def preview_images(agent: Agent, base: BaseModelFolder, policy: PolicyInfo) -> tuple[TrainingInputs, str]:
    """Choose and check the images as `adopt_images` does, but do not save the choice."""
    review = ConsentGuard(agent.settings, base, agent.stop, policy.next_update.number).preview()
    choice = choose_images(agent.settings, base, policy, review)
    return choice.inputs, choice.summary


def adopt_images(agent: Agent, base: BaseModelFolder, policy: PolicyInfo, *, scans: bool) -> tuple[TrainingInputs, str]:
    """Check consent, and choose the images to work with.

    The roster is the saved list of the images in use. Write a new roster if the old one is not kept.

    Args:
        scans: whether the agent will look for new images again later. If so, unusable new images cause only a warning,
            provided that the old roster can still be used.
    """
    settings = agent.settings
    guard = ConsentGuard(settings, base, agent.stop, policy.next_update.number)
    state = agent.state
    # The agent records which uploads used which patient. If the state folder was restored from a backup, that record
    # may lack uploads, so mark it as incomplete. There are two signs of a restore:
    # (a) The aggregator has a vector of this hospital that the folder does not know.
    # (b) The hospital has delivered evaluation results but no vector, and its saved list of images (the roster) is
    # missing. This sign is needed because (a) cannot reveal lost evaluation results.
    is_restored_evaluator = not state.roster.exists() and not state.ledger.vectors() and has_ever_delivered(state)
    if is_restored_evaluator or has_foreign_vector(state, policy):
        record_lost_uploads(state)
    review = guard.check()
    can_fall_back = can_keep_roster(settings, base, policy, review)
    try:
        choice = choose_images(settings, base, policy, review)
        if choice.new_roster and can_fall_back:
            require_decodable(agent, choice.inputs)
    except DataError as error:
        if not (scans and can_fall_back):
            raise
        choice = keep_roster(settings, base, policy, review, until="later")
        logger.warning("going on without new images: %s", error)
    if choice.new_roster:
        reason = review.why_unusable(settings.privacy.min_class_size)
        if reason and isinstance(review.roster.state, TrainingBegun):
            logger.warning("the training starts from the beginning, because %s", reason)
        guard.draw_up_roster(review, choice.new_roster, choice.inputs.images)
    return choice.inputs, choice.summary


def require_decodable(agent: Agent, inputs: TrainingInputs) -> None:
    """Decode all images, and raise DataError if too many are damaged.

    Call this before switching to a new set of images, so that the agent does not give up a usable set for a damaged
    one.
    """
    for splits in (TRAINING_SPLITS, ("test",)):
        load_images(agent, inputs, splits)


def find_current_policy(agent: Agent) -> tuple[PolicyInfo, str]:
    """Return the aggregator's policy, and the text of its line in the preflight output.

    If the aggregator is unreachable, use the policy that was saved at the last start, since training needs no
    connection. The agent waits for the aggregator instead if no policy was saved, and in two more cases:

    - It is a guest (in differential privacy mode). It needs the aggregator's record of the privacy budget spent.
    - Its state folder was restored from a backup. It needs the image counts of its last vector from the aggregator.
    """
    settings = agent.settings
    is_restored = agent.state.training_history.is_file() and not agent.state.training.is_dir()
    if settings.privacy.as_guest or is_restored:
        return preflight.check_aggregator(settings, agent.client)
    try:
        with connect(settings, patience_seconds=0) as single_try_client:
            return preflight.check_aggregator(settings, single_try_client)
    except (TryAgain, Unreachable) as error:
        cached = last_policy(settings)
        if cached is not None:
            return cached, f"{error.message}; continuing with the policy of the last start"
        return preflight.check_aggregator(settings, agent.client)
