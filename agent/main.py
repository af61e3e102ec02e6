"""The commands `agent` and `agent --preflight`, as `agent.commands` calls them.

Next, `agent.participant.loop` runs the tasks. `Participant._contribute` lists the steps from images to upload.
"""

import logging
from contextlib import suppress
from functools import partial

from agent.consent.mounts import remember_mounts
from agent.migrations import migrate
from agent.participant import Loop, Participant
from agent.participant.preparation import check_this_machine, prepare, preview_images
from agent.patient.scheduling import keep_deadlines, repeat_withdrawals, unconfirmed_deadline
from agent.releases.revocation import check_held_models, end_models, held_versions
from agent.runtime import exit_on_signal, lock_state_folder, open_agent, require_connection
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.training import preflight
from agent.training.limits import describe_base_obstacle, lacks_noise
from agent.transport.erasure_request import read_erasures
from datavector.errors import DataVectorError, Interrupted, UsageError
from datavector.utils.console import print_line
from datavector.utils.log import configure_logging
from datavector.utils.names import redact_labels
from datavector.utils.prometheus import serve_metrics

logger = logging.getLogger(__name__)


def run(settings: AgentSettings, *, once: bool) -> None:
    """Fine-tune, upload the vector, and evaluate each new release until stopped.

    The agent starts over when the policy gets another base model, or when it finds new images. After a withdrawal it
    stands by: it waits for `datavector rejoin`.

    Args:
        once: return after the first poll. Raise the error of a task that has failed, and AlreadyWithdrawn.
    """
    configure_logging(settings.log_format, settings.log_level)
    remember_mounts()
    redact_labels()
    exit_on_signal(exit_code=1 if once else 0)
    has_started = False
    try:
        if not once:
            require_connection(settings, "with `offline_dir` the agent needs --once")
        check_this_machine(settings, preflight.log_check)
        with lock_state_folder(StateFolder(settings.state)), open_agent(settings) as agent:
            if not settings.unknown_setting:  # the agent will stop, so keep the folder fit for a rollback
                migrate(agent.state)
            loop = Loop(Participant(agent, scans=not once), once=once)
            agent.metrics.erasure_deadline.set_function(
                partial(unconfirmed_deadline, StateFolder(settings.state).ledger)
            )
            if settings.metrics_port:
                serve_metrics(agent.metrics.registry, settings.metrics_port, is_ready=loop.is_ready)
            with agent.client.single_attempts():
                repeat_withdrawals(agent)
            has_started = True
            loop.run()
    except Interrupted as stopped:
        if once:
            raise
        logger.info("%s; %s", stopped.message, stopped.remedy)  # a signal is the normal end of a daemon
    except DataVectorError:
        if not has_started:
            _check_models_without_starting(settings)
        raise


def _check_models_without_starting(settings: AgentSettings) -> None:
    """An agent that cannot start, as without its GPU, must still end revoked models, and send erasures."""
    state = StateFolder(settings.state)
    with suppress(DataVectorError, OSError):
        end_models(state)  # a withdrawal needs no valid certificate
        if held_versions(state) or read_erasures(state.ledger):
            with lock_state_folder(state), open_agent(settings) as agent:
                keep_deadlines(agent)
                check_held_models(agent)


def run_preflight(settings: AgentSettings) -> None:
    """Run and print all preflight checks. The aggregator's check fails at the first failed connection attempt."""
    settings.require_known()
    redact_labels()
    check_this_machine(settings, preflight.print_check)
    with open_agent(settings, patience_seconds=0) as agent:
        find_policy = partial(preflight.check_aggregator, settings, agent.client)
        base = prepare(agent, find_policy, preview_images, preflight.print_check).base
    if settings.training.enabled and lacks_noise(settings, base):
        raise UsageError("the agent would not train", remedy=describe_base_obstacle(settings, base))
    print_line("ready")
