"""Runs the preflight checks in order: first this machine, then the aggregator, the base model and the images.

`Participant` in `tasks` calls `prepare`. Next, `agent.training.finetune` trains on the resulting `TrainingInputs`.

Tests: tests/agent/training/test_preflight.py, tests/agent/participant/test_objections.py.
"""

import logging
from collections.abc import Callable
from functools import partial

from google.protobuf.json_format import MessageToDict

from agent.catalogue.roster_state import TrainingBegun
from agent.catalogue_file import read_history
from agent.consent.changed_settings import describe_changed_settings
from agent.consent.guard import ConsentGuard, log_warnings
from agent.consent.mounts import warn_of_network_mount
from agent.data.training_history import has_foreign_vector
from agent.patient.scheduling import follow_account
from agent.runtime import Agent, last_policy
from agent.settings import AgentSettings
from agent.training import preflight
from agent.training.finetune import TrainingInputs, load_images
from agent.training.image_choice import can_keep_roster, choose_images, keep_roster
from agent.training.time_window import unknown_zone
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import DataError, TryAgain, Unreachable
from datavector.utils.fs import write_json
from datavector.utils.paths import is_dir
from datavector.wire.v1.exchange_pb2 import PolicyInfo

logger = logging.getLogger(__name__)

FOREIGN_VECTOR = (
    "the aggregator has a vector of this hospital that this state folder has no record of; a new one replaces it, and "
    "results are marked as possibly overlapping training. Restore its backup, and run one agent per certificate"
)

DataCheck = Callable[[Agent, BaseModelFolder, PolicyInfo], tuple[TrainingInputs, str]]


def check_this_machine(settings: AgentSettings, report: preflight.CheckReporter) -> None:
    """Run the preflight checks that need no connection to the aggregator.

    The device is checked last, because that imports torch, which takes seconds.
    """
    if zone := unknown_zone():
        logger.warning("this machine knows no time zone %s (TZ), so training.hours are in UTC", zone)
    if settings.data:
        warn_of_network_mount(settings.data)
    checks = preflight.Preflight(report)
    checks.check("certificate", partial(preflight.check_certificate, settings))
    checks.check("state", partial(preflight.check_state, settings))
    checks.check("datasheet", partial(preflight.check_datasheet, settings))
    checks.raise_first_error()
    checks.check("device", partial(preflight.check_device, settings))
    checks.raise_first_error()


def prepare(
    agent: Agent,
    find_policy: Callable[[], tuple[PolicyInfo, str]],
    check_data: DataCheck,
    report: preflight.CheckReporter,
) -> TrainingInputs:
    """Run the preflight checks of the aggregator, the base model and the images, and return the inputs for training.

    Call `check_this_machine` first. This function downloads the base model if needed, and saves the merge policy in
    the state folder.

    Args:
        find_policy: returns the merge policy to join, and a line of text to report.
        check_data: chooses and checks the images; either `adopt_images` or `preview_images`.
        report: prints or logs the result of each check.
    """
    settings = agent.settings
    settings.require_known()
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
        follow_account(agent.state, agent.client.hospital, policy.account)
        checks.check("taking part", partial(preflight.check_consent, ledger, policy.base_digest))
    if policy is not None and checks.check("disk", partial(preflight.check_disk, settings, policy)):
        write_json(agent.state.policy, _storable_policy(policy))
        base = checks.check_and_get("base model", partial(preflight.check_base_model, settings, agent.client, policy))
    if policy is not None and base is not None:
        if has_foreign_vector(agent.state, policy):
            logger.warning(FOREIGN_VECTOR)
        inputs = checks.check_and_get("data", partial(check_images, base, policy))
    checks.raise_first_error()
    assert inputs is not None  # noqa: S101  a failed check has raised above
    log_warnings(inputs.images)
    return inputs


def _storable_policy(policy: PolicyInfo) -> dict[str, object]:
    """Convert the policy for `policy.json`, without the fields that soon go out of date."""
    transient = ("nextUpdate", "lastVector", "account")
    return {key: value for key, value in MessageToDict(policy).items() if key not in transient}


def preview_images(agent: Agent, base: BaseModelFolder, policy: PolicyInfo) -> tuple[TrainingInputs, str]:
    """Choose and check the images as `adopt_images` does, but do not save the choice."""
    review = ConsentGuard(agent.settings, base, agent.stop, policy.next_update.number).preview()
    choice = choose_images(agent.settings, base, policy, review)
    return choice.inputs, choice.summary


def adopt_images(agent: Agent, base: BaseModelFolder, policy: PolicyInfo, *, scans: bool) -> tuple[TrainingInputs, str]:
    """Check the patients' consent, and choose the images to train and evaluate on. Return them with a summary.

    The agent either keeps the images that it has used so far, or switches to the hospital's current images and draws
    up a new roster.

    Args:
        scans: whether the agent will look for new images again later. Normally, current images that fail their checks
            raise DataError. With `scans`, the agent instead warns and keeps the images used so far, if it still can.
    """
    settings = agent.settings
    guard = ConsentGuard(settings, base, agent.stop, policy.next_update.number)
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
    # A start that trains nothing decodes nothing.
    for split, count in choice.inputs.images.count_corrupt(base.input, agent.state.images).items():
        agent.metrics.corrupt_images.labels(split).set(count)
    return choice.inputs, choice.summary


def require_decodable(agent: Agent, inputs: TrainingInputs) -> None:
    """Raise DataError if the images fail `datavector check`. Call this before giving up a usable set for a new one."""
    load_images(agent, inputs, ())


def find_current_policy(agent: Agent) -> tuple[PolicyInfo, str]:
    """Fetch the merge policy from the aggregator, and return it with a line of text for the preflight output.

    If the aggregator is unreachable, return the policy that was saved at the last start, since training needs no
    connection. In two cases, keep trying to reach the aggregator instead:

    - No policy was saved.
    - The state folder was restored from a backup, so only the aggregator knows for sure which vector was sent last, and
      on how many images it was trained.
    """
    settings = agent.settings
    is_restored = read_history(agent.state).trained and not is_dir(agent.state.training)
    if is_restored:
        return preflight.check_aggregator(settings, agent.client)
    try:
        with agent.client.single_attempts():
            return preflight.check_aggregator(settings, agent.client)
    except (TryAgain, Unreachable) as error:
        cached = last_policy(settings)
        if cached is not None:
            return cached, f"{error.message}; continuing with the policy of the last start"
        return preflight.check_aggregator(settings, agent.client)
