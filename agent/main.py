"""A hospital's main job, from top to bottom: preflight, base model, training, vector, upload, visits.

Modules that need torchvision are imported after the preflight. The import takes seconds, and faults are shown first.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from google.protobuf.json_format import MessageToDict

from agent.downloads.releases import held_releases, tell_revoked
from agent.evaluation.splits import only_tries
from agent.evaluation.training_history import Taught
from agent.runtime import (
    Agent,
    connect,
    last_policy,
    only_agent,
    open_agent,
    policy_name,
    require_connection,
    stop_by_signal,
)
from agent.settings import AgentSettings
from agent.state_folder import State, read_stored
from agent.training import preflight
from agent.training.finetune import Ready, advance, contribute, load_images
from agent.training.retraining import PASSING, forget_networks, train_on
from agent.training.time_window import unknown_zone
from agent.transport.client import Client
from agent.transport.privacy_budget import Budget
from agent.transport.withdrawal_replay import DAY, HOUR
from datavector.card_fields import read_about
from datavector.errors import (
    AlreadyWithdrawn,
    ArtifactError,
    CertificateError,
    Interrupted,
    TryAgain,
    Unreachable,
)
from datavector.release.prevalence import Frequencies
from datavector.utils.console import print_line
from datavector.utils.fs import write_json
from datavector.utils.log import configure_logging
from datavector.utils.names import log_no_names
from datavector.utils.prometheus import serve_metrics
from datavector.wire.v1.exchange_pb2 import BeginVisitReply, PolicyInfo, VectorInfo

if TYPE_CHECKING:
    from agent.training.evaluation_visit import Visitor
    from agent.training.private_visit import Guest

RETRY_SECONDS = 60.0  # after a look that failed
ALONE = (
    "this hospital's vector is at the site, and waits for company: it enters a model once other hospitals have sent "
    "something new"
)
LATER = (ArtifactError, *PASSING)  # errors after which the site is asked again: it may show something else by then


def run(settings: AgentSettings, *, once: bool, trains: bool = True) -> None:
    """Trains, delivers the vector, and looks at the newest release, then at each newer one until stopped.

    The agent starts over when the policy gets another base model. After a withdrawal it stands by.

    Args:
        once: leaves after the first look, and after a withdrawal with an error. The next run trains only if something
            has changed, and looks again.
        trains: if False, only looks at releases. The hospital must have sent a vector before.
    """
    configure_logging(settings.log_format, settings.log_level)
    log_no_names()
    stop_by_signal(exit_code=1 if once else 0)
    if not once:
        require_connection(settings, "with `post` the agent needs --once")
    try:
        _check_this_machine(settings)
        with only_agent(State(settings.state)), open_agent(settings) as agent:
            withdrawn = threading.Event()  # an agent that stands by works as intended, so it is ready, too
            if settings.metrics_port:
                registry, port = agent.metrics.registry, settings.metrics_port
                serve_metrics(registry, port, is_ready=lambda: agent.prepared or withdrawn.is_set())
            with connect(settings, patience_seconds=0) as impatient:
                _repeat_withdrawals(agent, impatient)
            while True:
                try:
                    _take_part(agent, once=once, trains=trains)
                except CertificateError as error:  # it may have ended since the start
                    if once or not agent.prepared:
                        raise
                    print_line(f"waiting for another certificate: {error}")
                    await_certificate(agent)
                except AlreadyWithdrawn as error:
                    forget_networks(agent)
                    if once:
                        raise
                    print_line(f"standing by: {error}")
                    withdrawn.set()
                    agent.reminder.hurry()  # the aggregator may not have heard of it
                    stand_by(agent)
                if once:
                    return
    except Interrupted as stopped:
        if once:
            raise
        print_line(f"{stopped.message}; {stopped.remedy}")  # an orderly end of what otherwise has none


def _take_part(agent: Agent, *, once: bool, trains: bool) -> None:
    ready = _prepare(agent, partial(_policy, agent))
    agent.prepared = True
    if agent.settings.visits.as_guest:
        come_by(agent, ready, VectorInfo(), once=once, trains=False)
        return
    trains = trains and agent.settings.training.enabled
    if trains:
        vector = contribute(agent, ready)
    elif only_tries(agent.settings):
        vector = VectorInfo()
    else:
        sent = read_stored(agent.state.announcement, VectorInfo())
        if sent is None or sent.base_digest != ready.base.digest:
            print_line("releases are not looked at before this hospital has trained: run `datavector agent --once`")
            return
        vector = sent
    come_by(agent, ready, vector, once=once, trains=trains)


def await_certificate(agent: Agent) -> None:
    """Waits until the site accepts this hospital's certificate, as once its files were renewed."""
    while True:
        _wait(agent, RETRY_SECONDS)
        with suppress(CertificateError, *LATER):
            agent.client.describe()
            return


def stand_by(agent: Agent) -> None:
    """Waits until the ledger has a new decision, such as to rejoin, but at most a day.

    Meanwhile only earlier withdrawals are sent again. The site still tells which fetched releases are revoked.
    """
    ledger, until = agent.state.ledger, time.monotonic() + DAY
    decisions = ledger.decisions()
    while time.monotonic() < until and ledger.decisions() == decisions:
        try:
            newest_release(agent, policy_name(agent.settings))
            agent.say_once("")
        except LATER as error:
            agent.say_once(f"the aggregation site could not be asked what is revoked: {error}")
        _repeat_withdrawals(agent, agent.client)
        _wait(agent, RETRY_SECONDS)


def _repeat_withdrawals(agent: Agent, client: Client) -> None:
    """Repeats earlier withdrawals, if that is due. Prints whether the site has confirmed them, when that changes."""
    sentence = ""
    try:
        if agent.reminder.remind(client):
            sentence = "the aggregation site has confirmed this hospital's withdrawal"
    except LATER as error:
        sentence = f"the aggregation site did not take this hospital's withdrawal now, and is told again: {error}"
    if sentence:
        agent.say_once(sentence, "withdrawal")


def check(settings: AgentSettings) -> None:
    """Checks everything and starts nothing. An aggregator that does not answer at once fails its check."""
    log_no_names()
    _check_this_machine(settings)
    with open_agent(settings, patience_seconds=0) as agent:
        _prepare(agent, partial(preflight.aggregator, settings, agent.client))
    print_line("ready")


# --- The steps ------------------------------------------------------------------------------------------------


def _check_this_machine(settings: AgentSettings) -> None:
    """Runs the checks that need no aggregator. The device comes last: its check imports torch, which takes seconds."""
    if zone := unknown_zone():
        print_line(f"warning: this machine knows no time zone {zone} (TZ), so training.hours are in UTC")
    checks = preflight.Preflight(print_line)
    checks.check("certificate", partial(preflight.certificate, settings))
    checks.check("state", partial(preflight.state, settings))
    checks.check("about", partial(preflight.about, settings))
    checks.demand()
    checks.check("device", partial(preflight.device, settings))
    checks.demand()


def _prepare(agent: Agent, ask: Callable[[], tuple[PolicyInfo, str]]) -> Ready:
    """Runs the other checks, fetches the base model, and reads the list of images.

    Args:
        ask: finds the policy to take part in, and a sentence about it.
    """
    settings, checks = agent.settings, preflight.Preflight(print_line)
    policy, base, images = checks.find("aggregator", ask), None, None
    if policy is not None:
        checks.check("consent", partial(preflight.consent, agent.state.ledger, policy.base_digest))
        if settings.visits.as_guest or preflight.was_guest(agent.state.ledger, policy):
            checks.check("guarantee", partial(preflight.guarantee, settings.visits, agent.state.ledger, policy))
    if policy is not None and checks.check("disk", partial(preflight.disk, settings, policy)):
        write_json(agent.state.policy, MessageToDict(policy))
        base = checks.find("base model", partial(preflight.base_model, settings, agent.client, policy))
    if base is not None:
        images = checks.find("data", partial(preflight.data, settings, base))
    checks.demand()
    assert policy is not None  # noqa: S101  else demand() would have raised
    assert base is not None  # noqa: S101
    assert images is not None  # noqa: S101
    Frequencies.count(images.records, base.classes, agent.client.hospital, base.digest).write(agent.state.frequencies)
    return Ready(policy, base, images)


def come_by(agent: Agent, ready: Ready, vector: VectorInfo, *, once: bool, trains: bool = True) -> None:
    """Looks at each new release, and trains on if the site has a network for that, until SIGTERM.

    Returns when the policy has another base model. The site also tells which of this hospital's fetched releases are
    revoked, even if visits are off.

    Args:
        vector: this hospital's vector, as it was announced; an empty one if it only tries releases, or is a guest.
        once: returns after the first look.
        trains: if False, only looks.
    """
    settings, ledger = agent.settings, agent.state.ledger
    if not settings.visits.enabled:
        print_line("releases are not looked at: visits.enabled is false")
    visitor = _visitor(agent, ready, vector)
    asked_at = time.monotonic()
    while True:
        outcome = "none"
        try:
            begun = newest_release(agent, ready.policy.name)
            _repeat_withdrawals(agent, agent.client)
            pause: float = begun.poll_seconds
            ledger.require_consent(ready.base.digest)
            agent.say_once(ALONE if begun.alone else "", "company")
            if time.monotonic() > asked_at + HOUR:
                asked_at = time.monotonic()
                if _has_other_base(agent, ready.policy):
                    print_line(f"policy {ready.policy.name} has another base model now")
                    return
            reason = ""
            if not begun.version or not settings.visits.enabled:
                reason = visitor.NOTHING if once else ""
            elif not (reason := visitor.waits(begun)):
                print_line(f"looking at {begun.version}: {visitor.look(begun, agent.state.visit)}")
                outcome = "done"
            if trains:
                networks = [getattr(begun, each) for each in ("network", "anew") if begun.HasField(each)]
                reason = train_on(agent, ready, networks[0] if networks else None, vector) or reason
            agent.say_once(reason)
        except AlreadyWithdrawn:
            raise
        except LATER as error:  # nobody waits for it: the next look may do better
            agent.say_once(f"the newest release could not be looked at: {error}")
            pause, outcome = RETRY_SECONDS, "failed"
        agent.metrics.visits.labels(outcome).inc()
        if once:
            return
        _wait(agent, pause)


def _visitor(agent: Agent, ready: Ready, vector: VectorInfo) -> Visitor | Guest:
    from agent.training.evaluation_visit import Visitor
    from agent.training.private_visit import Guest
    from datavector.training.device import choose_device

    settings, device = agent.settings, choose_device(agent.settings.training.device)
    if settings.visits.as_guest:
        budget = Budget(settings.visits.guarantee, settings.visits.most_looks)
        budget.note(agent.state.ledger)
        return Guest(
            budget=budget,
            client=agent.client,
            ledger=agent.state.ledger,
            base=ready.base,
            load_images=lambda: load_images(agent, ready, ("train",))[0],
            advance=partial(advance, agent),
            device=device,
        )
    return Visitor(
        settings=settings.visits,
        client=agent.client,
        ledger=agent.state.ledger,
        base=ready.base,
        vector=agent.state.vector if vector.sha256 else None,
        announced=vector.class_counts or [0] * len(ready.base.classes),  # old agents told of no class
        load_images=lambda split: load_images(agent, ready, (split,))[0],
        held_out="test" if len(ready.images.part("test")) else "val",
        records=ready.images.records,
        remembered=Taught.read(agent.state).whole,
        page=agent.state.page,
        device=device,
        about=read_about(settings.about).stated() if settings.about else {},
    )


def newest_release(agent: Agent, policy: str) -> BeginVisitReply:
    """The release to look at, if there is a new one. Other news from the site is handled here.

    Revoked releases that this hospital has fetched are printed when they change. Vectors that the site has taken back
    are recorded in the ledger. If the site does not know all earlier withdrawals, they are repeated soon: it may have
    been restored from an older copy.
    """
    held = held_releases(agent.state)
    settings = agent.settings
    agent.say_once(agent.client.ending(), "certificate")
    begun = agent.client.begin_visit(policy, held, as_guest=settings.visits.as_guest, trains=settings.trains_on)
    agent.metrics.looked.set_to_current_time()
    if set(begun.revoked) != agent.revoked:
        agent.revoked = set(begun.revoked)
        agent.metrics.revoked_releases.set(len(agent.revoked))
        tell_revoked(begun.revoked, held)
    ledger = agent.client.ledger
    if ledger and begun.HasField("withdrawn"):
        there = {(each.base_digest, each.sha256) for each in begun.withdrawn.vectors}
        for sha256 in ledger.note_site(there):
            print_line(f"the aggregation site has taken back vector {sha256[:16]} of this hospital")
        agent.reminder.compare(lacking=bool(set(ledger.vectors(withdrawn=True)) - there))
    return begun


def _has_other_base(agent: Agent, policy: PolicyInfo) -> bool:
    policies = {each.name: each.base_digest for each in agent.client.describe().policies}
    return policies.get(policy.name, policy.base_digest) not in ("", policy.base_digest)


def _wait(agent: Agent, seconds: float) -> None:
    from datavector.training.device import give_back_memory

    give_back_memory()
    if agent.stop.wait(seconds):
        raise Interrupted("stopped while waiting for a newer release", remedy="start it again to go on")


def _policy(agent: Agent) -> tuple[PolicyInfo, str]:
    """The aggregator's policy, and a sentence about it.

    While the aggregator cannot be reached, the policy at the last start is used, as training needs no aggregator. A
    guest waits: the site must say which looks there were.
    """
    settings = agent.settings
    if settings.visits.as_guest:
        return preflight.aggregator(settings, agent.client)
    try:
        with connect(settings, patience_seconds=0) as impatient:
            return preflight.aggregator(settings, impatient)
    except (TryAgain, Unreachable) as error:
        if (last := last_policy(settings)) is not None:
            return last, f"{error.message}; going on with the policy that it had last"
        return preflight.aggregator(settings, agent.client)
