"""The agent's main loop: preflight checks, base model download, fine-tuning, upload, evaluation visits.

Modules that need torchvision are imported after the preflight checks: the import takes seconds, and would delay errors.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from google.protobuf.json_format import MessageToDict

from agent.data.splits import is_evaluation_only
from agent.data.training_history import TrainingHistory, has_foreign_vector
from agent.downloads.releases import delete_local_heads, fetched_releases, log_revoked
from agent.identity import Identity, record_hospital
from agent.runtime import (
    Agent,
    connect,
    exit_on_signal,
    last_policy,
    lock_state_folder,
    open_agent,
    policy_name,
    require_connection,
)
from agent.settings import AgentSettings
from agent.state_folder import StateFolder, read_stored
from agent.training import preflight
from agent.training.finetune import TrainingInputs, contribute, is_share_outage, load_images, report_progress
from agent.training.gpu_wait import retry_while_gpu_busy
from agent.training.image_watch import ImageWatch
from agent.training.limits import describe_limits
from agent.training.retraining import TRANSIENT_ERRORS, delete_retraining_files, retrain
from agent.training.time_window import is_within_hours, unknown_zone
from agent.transport.client import Client
from agent.transport.privacy_budget import PrivacyBudget
from agent.transport.withdrawal_replay import DAY, HOUR
from datavector.card_fields import read_about
from datavector.data import describe_training_minimum
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    CertificateError,
    DataError,
    DiskFull,
    Interrupted,
    ReleaseError,
    TryAgain,
    Unreachable,
    UsageError,
)
from datavector.release.inference.prevalence import Prevalence
from datavector.utils.console import print_line
from datavector.utils.fs import write_json
from datavector.utils.log import configure_logging
from datavector.utils.names import redact_labels
from datavector.utils.prometheus import serve_metrics
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import AgentLimits, PolicyInfo, VectorInfo

if TYPE_CHECKING:
    from agent.evaluation.evaluation_visit import Visitor
    from agent.evaluation.private_visit import GuestVisitor

logger = logging.getLogger(__name__)

RETRY_SECONDS = 60.0  # after a failed poll
AWAITING_COHORT = (
    "this hospital's vector is at the aggregator and waits for a cohort: it enters a model once other hospitals have "
    "sent something new"
)
FOREIGN_VECTOR = (
    "the aggregator has a vector of this hospital that this state folder has no record of; a new one replaces it, and "
    "results are marked as possibly overlapping training. Restore its backup, and run one agent per certificate"
)
RETRYABLE_ERRORS = (ArtifactError, *TRANSIENT_ERRORS)  # a later poll may succeed, or return another release


def run(settings: AgentSettings, *, once: bool, trains: bool = True) -> None:
    """Fine-tune, upload the vector, and evaluate each new release until stopped.

    The agent starts over when the policy gets another base model, or when it finds new images. After a withdrawal it
    stands by: it waits for `datavector rejoin`.

    Args:
        once: return after the first poll, and raise AlreadyWithdrawn instead of standing by.
        trains: if False, only evaluate releases. Unless the settings make the hospital a guest or evaluation-only, it
            must have trained a vector before.
    """
    configure_logging(settings.log_format, settings.log_level)
    redact_labels()
    exit_on_signal(exit_code=1 if once else 0)
    if not once:
        require_connection(settings, "with `offline_dir` the agent needs --once")
    try:
        _check_this_machine(settings, preflight.log_check)
        with lock_state_folder(StateFolder(settings.state)), open_agent(settings) as agent:
            withdrawn = threading.Event()  # once set, the readiness probe passes: standing by is no failure
            if settings.metrics_port:
                serve_metrics(
                    agent.metrics.registry,
                    settings.metrics_port,
                    is_ready=lambda: agent.prepared or withdrawn.is_set(),
                )
            with connect(settings, patience_seconds=0) as single_try_client:
                _repeat_withdrawals(agent, single_try_client)
            while True:
                had_images = agent.prepared
                try:
                    _participate(agent, once=once, trains=trains)
                except DataError as error:  # at the first start, it is a mistake that somebody waits to see
                    if once or not (had_images or (agent.prepared and is_share_outage(error))):
                        raise
                    logger.warning("waiting for the images: %s", error)
                    _wait(agent, RETRY_SECONDS)
                except CertificateError as error:  # the certificate may have expired since the start
                    if once or not agent.prepared:
                        raise
                    logger.error("waiting for another certificate: %s", error)
                    await_certificate(agent)
                except AlreadyWithdrawn as error:
                    delete_retraining_files(agent)
                    if once:
                        raise
                    logger.warning("idle after withdrawal: %s", error)
                    withdrawn.set()
                    agent.withdrawal_replay.schedule_now()  # the aggregator may not have received the withdrawal
                    stand_by(agent)
                if once:
                    return
    except Interrupted as stopped:
        if once:
            raise
        logger.info("%s; %s", stopped.message, stopped.remedy)  # a signal is the normal end of a daemon


def _participate(agent: Agent, *, once: bool, trains: bool) -> None:
    """Prepare, train if this hospital does, and poll until the policy's base model or the images change."""
    inputs = _prepare(agent, partial(_find_policy, agent), preflight.log_check)
    agent.prepared = True
    if agent.settings.privacy.as_guest:
        logger.debug("guest mode: answering DP queries only")
        poll_releases(agent, inputs, VectorInfo(), once=once, trains=False)
        return
    trains = trains and agent.settings.training.enabled
    min_patients = agent.settings.privacy.min_class_size
    agent.can_train = inputs.images.can_train(min_patients)
    if is_evaluation_only(agent.settings):
        logger.debug("training is disabled and no vector exists: evaluating releases only")
        vector_info = VectorInfo()
    elif not agent.can_train:
        shortage = describe_training_minimum(inputs.base.classes, min_patients)
        logger.warning("this hospital cannot train, as %s: it evaluates releases, and uploads no vector", shortage)
        vector_info = VectorInfo()
    elif trains:
        vector_info = contribute(agent, inputs)
    else:
        announcement = read_stored(agent.state.announcement, VectorInfo())
        if announcement is None or announcement.base_digest != inputs.base.digest:
            logger.warning("releases are not evaluated before this hospital has trained: run `datavector agent --once`")
            return
        vector_info = announcement
    poll_releases(agent, inputs, vector_info, once=once, trains=trains)


def await_certificate(agent: Agent) -> None:
    """Block until the aggregator accepts the hospital's certificate again, normally after a renewal."""
    while True:
        _wait(agent, RETRY_SECONDS)
        with suppress(CertificateError, *RETRYABLE_ERRORS):
            agent.client.describe()
            return


def stand_by(agent: Agent) -> None:
    """Block until the ledger records a new decision, such as a rejoin, but at most for a day.

    Meanwhile the agent only replays its withdrawals and polls for revocations of the releases that it has fetched.
    """
    ledger = agent.state.ledger
    deadline = time.monotonic() + DAY
    decisions = ledger.decisions()
    while time.monotonic() < deadline and ledger.decisions() == decisions:
        try:
            poll_aggregator(agent, policy_name(agent.settings))
            agent.status.clear("poll")
        except RETRYABLE_ERRORS as error:
            agent.status.update("poll", f"the aggregator could not be asked what is revoked: {error}", logging.WARNING)
        _repeat_withdrawals(agent, agent.client)
        _wait(agent, RETRY_SECONDS)


def _repeat_withdrawals(agent: Agent, client: Client) -> None:
    """Send earlier withdrawals again if that is due, as the aggregator may have lost them. Log a changed outcome."""
    try:
        if agent.withdrawal_replay.replay_if_due(client):
            agent.status.update("withdrawal", "the aggregator has confirmed this hospital's withdrawal")
    except RETRYABLE_ERRORS as error:
        message = f"the aggregator did not accept this hospital's withdrawal, which will be sent again: {error}"
        agent.status.update("withdrawal", message, logging.WARNING)


def run_preflight(settings: AgentSettings) -> None:
    """Run and print all preflight checks. The aggregator's check fails at the first failed connection attempt."""
    redact_labels()
    _check_this_machine(settings, preflight.print_check)
    with open_agent(settings, patience_seconds=0) as agent:
        _prepare(agent, partial(preflight.check_aggregator, settings, agent.client), preflight.print_check)
    print_line("ready")


# --- The steps ------------------------------------------------------------------------------------------------


def _check_this_machine(settings: AgentSettings, report: preflight.CheckReporter) -> None:
    """Run the checks that need no aggregator. The device comes last: its check imports torch, which takes seconds."""
    if zone := unknown_zone():
        logger.warning("this machine knows no time zone %s (TZ), so training.hours are in UTC", zone)
    checks = preflight.Preflight(report)
    checks.check("certificate", partial(preflight.check_certificate, settings))
    checks.check("state", partial(preflight.check_state, settings))
    checks.check("about", partial(preflight.check_about, settings))
    checks.raise_first_error()
    checks.check("device", partial(preflight.check_device, settings))
    checks.raise_first_error()


def _prepare(
    agent: Agent, find_policy: Callable[[], tuple[PolicyInfo, str]], report: preflight.CheckReporter
) -> TrainingInputs:
    """Run the remaining checks, download the base model, and index the images.

    Also save the policy and the hospital's class counts in the state folder.

    Args:
        find_policy: returns the policy to take part in, and the text of its check line.
        report: prints or logs a check line.
    """
    settings = agent.settings
    ledger = agent.state.ledger
    checks = preflight.Preflight(report)
    base = None
    inputs = None
    policy = checks.check_and_get("aggregator", find_policy)
    if policy is not None:
        checks.check("consent", partial(preflight.check_consent, ledger, policy.base_digest))
        if settings.privacy.as_guest or preflight.was_guest(ledger, policy):
            checks.check("guarantee", partial(preflight.check_guarantee, settings.privacy, ledger, policy))
    if policy is not None and checks.check("disk", partial(preflight.check_disk, settings, policy)):
        # Older agents reject these two keys, which would be out of date at the next start anyway.
        stored = {key: value for key, value in MessageToDict(policy).items() if key not in ("nextUpdate", "lastVector")}
        write_json(agent.state.policy, stored)
        base = checks.check_and_get("base model", partial(preflight.check_base_model, settings, agent.client, policy))
    if policy is not None and base is not None:
        if has_foreign_vector(agent.state, policy):
            logger.warning(FOREIGN_VECTOR)
        inputs = checks.check_and_get("data", partial(preflight.check_data, settings, base, policy))
    checks.raise_first_error()
    assert inputs is not None  # noqa: S101  otherwise a check has failed
    base = inputs.base
    counts = Prevalence.count(inputs.images.records, base.classes, agent.client.hospital, base.digest)
    counts.write(agent.state.frequencies)
    return inputs


def poll_releases(agent: Agent, inputs: TrainingInputs, vector: VectorInfo, *, once: bool, trains: bool = True) -> None:
    """Poll the aggregator, evaluate each new release, and retrain when the aggregator asks for it.

    Returns when the policy gets another base model, or there are new images to train on. Revocations are reported even
    if visits are disabled.

    Args:
        inputs: the policy, base model and images that passed the preflight checks.
        vector: the announcement of this hospital's vector; empty for a guest or an evaluation-only hospital.
        once: return after the first poll.
        trains: if False, never train.
    """
    settings = agent.settings
    if not settings.evaluation.enabled:
        logger.info("releases are not evaluated: evaluation.enabled is false")
    record_hospital(agent.state, agent.client.hospital)
    visitor = _create_visitor(agent, inputs, vector)
    base_checked_at = time.monotonic()
    watches = settings.require_data().watch
    watch = ImageWatch(watches, inputs.policy.next_update, time.monotonic(), inputs.has_waiting_images)

    def ask() -> PollReply:
        limits = describe_limits(settings, inputs.base.digest, vector, agent.retraining_failure)
        return poll_aggregator(agent, inputs.policy.name, limits, watch.read_for if trains else None)

    while True:
        outcome = "none"
        try:
            poll = ask()
            _repeat_withdrawals(agent, agent.client)
            pause: float = poll.poll_seconds
            agent.state.ledger.require_consent(inputs.base.digest)
            agent.status.update("cohort", AWAITING_COHORT if poll.awaits_cohort else "")
            if time.monotonic() > base_checked_at + HOUR:
                base_checked_at = time.monotonic()
                if _has_other_base(agent, inputs.policy):
                    logger.info("policy %s has another base model now", inputs.policy.name)
                    return
            watch.observe(poll.next_update)
            if trains and not once and _finds_new_images(agent, inputs, watch):
                return
            outcome, skip_reason = _evaluate(agent, visitor, poll)
            if trains and agent.can_train:
                skip_reason = retrain(agent, inputs, poll.retraining, vector) or skip_reason
            agent.status.update("poll", skip_reason, logging.WARNING)
            if once and agent.retraining_failure:
                ask()  # tells the aggregator
            if once and not skip_reason and not (poll.version and settings.evaluation.enabled):
                logger.info(visitor.IDLE_MESSAGE)
            if settings.export_local_head and vector.sha256 and inputs.base.head:
                _fit_missing_local_heads(agent, inputs)
        except AlreadyWithdrawn:
            raise
        except RETRYABLE_ERRORS as error:
            agent.status.update("poll", f"the newest release could not be evaluated: {error}", logging.WARNING)
            pause = RETRY_SECONDS
            outcome = "failed"
        except DataError as error:
            if once or not is_share_outage(error):
                raise
            agent.status.update("poll", f"waiting for the images: {error}", logging.WARNING)
            pause = RETRY_SECONDS
            outcome = "failed"
        finally:
            agent.state.visit_weights.unlink(missing_ok=True)
        agent.metrics.visits.labels(outcome).inc()
        if once:
            return
        logger.debug("poll outcome: %s; next poll in %g s", outcome, pause)
        _wait(agent, pause)


def _evaluate(agent: Agent, visitor: Visitor | GuestVisitor, poll: PollReply) -> tuple[str, str]:
    """Evaluate the release that a poll offers. Return the outcome for the metrics, and why it is skipped, if it is."""
    if not (poll.version and agent.settings.evaluation.enabled):
        return "none", ""
    if poll.version in Identity.read(agent.state).former_evaluations:
        return "none", f"{poll.version} was evaluated under this hospital's earlier name"
    if skip_reason := visitor.skip_reason(poll):
        return "none", skip_reason
    visit = partial(visitor.visit, poll, agent.state.visit)
    summary = retry_while_gpu_busy(agent, f"the evaluation of {poll.version}", visit)
    logger.info("evaluation of %s: %s", poll.version, summary)
    return "done", ""


def _finds_new_images(agent: Agent, inputs: TrainingInputs, watch: ImageWatch) -> bool:
    """Read the images again if that is due, and return whether they have changed and pass the data check."""
    if not (watch.is_due(time.monotonic()) and is_within_hours(agent.settings.training.hours)):
        return False
    try:
        current, _ = preflight.check_data(agent.settings, inputs.base, PolicyInfo())
    except (DataError, DiskFull, UsageError) as error:
        logger.warning("going on without new images: %s", error)
    else:
        if current.images.records != inputs.images.records:
            logger.info("the images have changed")
            return True
    watch.record_unchanged(time.monotonic())
    return False


def _fit_missing_local_heads(agent: Agent, inputs: TrainingInputs) -> None:
    from agent.evaluation.local_heads import LocalHeads

    heads = LocalHeads(agent.state, inputs.base)
    for version, release in fetched_releases(agent.state).items():
        try:
            if version not in agent.revoked:
                heads.fit_if_missing(release, lambda: load_images(agent, inputs, ("train",))[0])
        except (ReleaseError, OSError) as error:  # it may just have been replaced
            agent.status.update(version, f"{version} gets no local head: {error}", logging.WARNING)


def _create_visitor(agent: Agent, inputs: TrainingInputs, vector_info: VectorInfo) -> Visitor | GuestVisitor:
    """Create the object that evaluates releases. For a guest, also record its privacy budget in the ledger."""
    from agent.evaluation.evaluation_visit import Visitor
    from agent.evaluation.local_heads import LocalHeads
    from agent.evaluation.private_visit import GuestVisitor
    from datavector.training.device import choose_device
    from datavector.training.precision import feature_dtype

    settings = agent.settings
    device = choose_device(settings.training.device)
    if settings.privacy.as_guest:
        budget = PrivacyBudget(settings.privacy.dp_max_auroc, settings.privacy.dp_max_queries)
        budget.record(agent.state.ledger)
        return GuestVisitor(
            budget=budget,
            client=agent.client,
            ledger=agent.state.ledger,
            base=inputs.base,
            load_images=lambda: load_images(agent, inputs, ("train",))[0],
            report_progress=partial(report_progress, agent),
            device=device,
        )
    # A hospital that has trained since has noted this in its history.
    has_lost_history = not vector_info.sha256 and inputs.policy.HasField("last_vector")
    return Visitor(
        settings=settings.privacy,
        max_per_day=settings.evaluation.max_per_day,
        client=agent.client,
        ledger=agent.state.ledger,
        base=inputs.base,
        vector=agent.state.vector if vector_info.sha256 else None,
        announced=vector_info.class_counts or [0] * len(inputs.base.classes),  # older agents sent no class counts
        load_images=lambda split: load_images(agent, inputs, (split,))[0],
        held_out="test" if len(inputs.images.subset("test")) else "val",
        records=inputs.images.records,
        has_complete_history=TrainingHistory.read(agent.state).whole and not has_lost_history,
        page=agent.state.page,
        device=device,
        about=read_about(settings.datasheet).stated() if settings.datasheet else {},
        feature_dtype=feature_dtype(device, inputs.base, settings.training.precision),
        local_heads=LocalHeads(agent.state, inputs.base) if inputs.base.head and vector_info.sha256 else None,
    )


def poll_aggregator(
    agent: Agent, policy: str, limits: AgentLimits | None = None, images_read_for: int | None = None
) -> PollReply:
    """Poll the aggregator once, and return its reply, which names the release to evaluate if there is a new one.

    Also log newly revoked releases, record the vectors that the aggregator has withdrawn, and schedule a replay of
    withdrawals that the aggregator lacks, as it may after a restore from backup.
    """
    fetched = fetched_releases(agent.state)
    settings = agent.settings
    agent.status.update("certificate", agent.client.expiry_warning(), logging.WARNING)
    trains = settings.accepts_retraining and agent.can_train
    versions = {*fetched}
    # Older aggregators take a poll that names versions without `trains` for `release fetch`, which confirms no restore.
    # In offline bundles, further versions could crowd out the fetched ones.
    if trains and not settings.offline_dir:
        versions |= agent.state.local_head_versions()
    message = agent.client.begin_visit(
        policy,
        sorted(versions),
        as_guest=settings.privacy.as_guest,
        trains=trains,
        repeats_withdrawals=not settings.offline_dir,
        limits=None if settings.offline_dir else limits,
        images_read_for=None if settings.offline_dir else images_read_for,
    )
    poll = PollReply.from_message(message)
    agent.metrics.last_poll.set_to_current_time()
    logger.debug("release to evaluate: %s; revoked: %s", poll.version or "none", ", ".join(poll.revoked) or "none")
    delete_local_heads(agent.state, set(poll.revoked) - agent.revoked)
    revoked_releases = fetched.keys() & poll.revoked
    if revoked_releases != agent.revoked:
        agent.revoked = revoked_releases
        agent.metrics.revoked_releases.set(len(revoked_releases))
        log_revoked(sorted(revoked_releases), fetched)
    ledger = agent.client.ledger
    if ledger and poll.withdrawn_vectors is not None:
        for sha256 in ledger.record_aggregator_withdrawals(poll.withdrawn_vectors):
            logger.warning("the aggregator has withdrawn vector %s of this hospital", sha256[:16])
        unconfirmed = set(ledger.vectors(withdrawn=True)) - poll.withdrawn_vectors
        agent.withdrawal_replay.update(is_missing=bool(unconfirmed - Identity.read(agent.state).former_vectors))
    return poll


def _has_other_base(agent: Agent, policy: PolicyInfo) -> bool:
    """Whether the policy now has another base model. False if the policy is gone, or has no base model."""
    policies = {current.name: current.base_digest for current in agent.client.describe().policies}
    return policies.get(policy.name, policy.base_digest) not in ("", policy.base_digest)


def _wait(agent: Agent, seconds: float) -> None:
    """Free the GPU's memory and sleep. Raise Interrupted if the agent is stopped meanwhile."""
    from datavector.training.device import release_gpu_memory

    release_gpu_memory()
    if agent.stop.wait(seconds):
        raise Interrupted("stopped while waiting for a newer release", remedy="start it again to go on")


def _find_policy(agent: Agent) -> tuple[PolicyInfo, str]:
    """Return the aggregator's policy, and the text of its check line.

    If the aggregator is unreachable, fall back on the policy of the last start, since training needs no connection.
    A guest waits instead: it needs the aggregator's record of earlier DP queries. So does a restored state folder,
    which needs the size of its last vector.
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
