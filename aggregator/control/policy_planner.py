"""The next actions for one policy: a pure function of its objects and the time.

Planning again, as after a crash, gives the same objects, since names are deterministic. The caller carries the actions
out, and plans again until only waiting is left.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

from aggregator.control.actions import Action, CreateVersion, Evaluate, RunJob, Save, WakeAt
from aggregator.control.debounce import credible, due
from aggregator.control.job_runner import ATTEMPTS, Failure
from aggregator.control.policy_state import World
from aggregator.control.release_gate import held_back, provisional, silences
from aggregator.control.status import quarantined
from aggregator.resources.version import (
    JOB_FAILED,
    SERVED,
    Evaluation,
    HeadReport,
    ModelVersion,
    Phase,
    newest_served,
)

RETRY_AFTER = timedelta(seconds=30)  # after a job's failure that may pass by itself


def plan(world: World, now: datetime) -> list[Action]:
    """The next actions for one policy, in the order in which they must be carried out.

    First comes the news of jobs, then the version that the policy wants, then the work on the versions that there are.
    A site that has come back does nothing of that before hospitals have repeated their withdrawals.
    """
    if now < world.hears_until:
        return [WakeAt(world.hears_until)]
    if news := _news_of_jobs(world, now):
        return news
    newer = _next_version(world, now)
    if newer and not isinstance(newer[0], WakeAt):
        return newer
    made = [action for version in world.pending for action in _make(version, world, now)]
    judged = _note_evaluations(world) or _judge(world, now)  # what a trial shows counts once it is noted
    return [*newer, *made, *judged, *_end_oldest(world, now)]


def abandon(versions: Iterable[ModelVersion], now: datetime) -> list[Action]:
    """Ends the unfinished versions of a policy that is gone."""
    unfinished = (version for version in versions if version.status.phase is Phase.PENDING)
    return [superseded(version, "its policy is gone", now) for version in unfinished]


def evaluation_of(release: Mapping[str, Any]) -> Evaluation:
    """The evaluation in a release, as the version's status has it."""
    found = {
        "site": _score(release["site"]),
        "hospitals": {name: _score(told) for name, told in release["hospitals"].items()},
        "all": _score(release["all"]),
    }
    return Evaluation.model_validate(found, extra="ignore")


def _score(told: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """The score of a place. Fewer than two classes have no balanced accuracy, so the accuracy stands for it."""
    if told is None or told["balancedAccuracy"] is not None:
        return told
    return {**told, "balancedAccuracy": told["accuracy"], "balancedMargin": told["margin"]}


# --- News of jobs -----------------------------------------------------------------------------------------------


def _news_of_jobs(world: World, now: datetime) -> list[Action]:
    """Writes failures and troubles of jobs into the Pending versions that do not have them yet."""
    news = []
    for version in world.pending:
        said, retry_at = version.status.message, version.status.retry_at
        failure = world.failures.get(version.name)
        reason, message = world.troubles.get(version.name, (Phase.PENDING.value, ""))
        if failure and (retry_at is None or retry_at <= failure.at):
            news.append(job_failed(version, failure))
        elif message and message != said:
            news.append(version.with_message(reason, message, now=now))
        elif said and not message and version.name in world.running and retry_at is None:  # the trouble has passed
            news.append(version.with_message(reason, "", now=now))
    return [Save(version) for version in news]


def job_failed(version: ModelVersion, failure: Failure) -> ModelVersion:
    """A version after its job failed: Failed, or Pending until the next try."""
    attempts = version.status.attempts + (0 if failure.passing else failure.tries)
    if attempts >= ATTEMPTS:
        return version.with_phase(Phase.FAILED, now=failure.at, message=failure.message)
    retry_at = failure.at + (RETRY_AFTER if failure.passing else timedelta(seconds=2.0**attempts))
    changes = {"attempts": attempts, "retry_at": retry_at}
    return version.with_message(JOB_FAILED, failure.message, now=failure.at, **changes)


# --- The version that the policy wants --------------------------------------------------------------------------


def _next_version(world: World, now: datetime) -> list[Action]:
    """Creates the wanted version once it is due, or takes it up again, and ends the other unfinished ones.

    A version that is being made without trouble is finished first, which takes seconds. So there is always a model,
    however often hospitals send.
    """
    policy = world.policy.spec
    if world.refused or policy.suspend or len(world.hospitals) < policy.trigger.min_hospitals:
        return []
    wanted, known = world.wanted, world.made
    if known is not None and known.status.phase is not Phase.SUPERSEDED:
        return [*_overtake(known, world, now), *_serve(known, world, now)]
    if any(version.name in world.reports or not version.status.message for version in world.pending):
        return []
    time = due(world, now)
    if time is not None and now < time:
        return [WakeAt(time)]
    start: Action = CreateVersion(wanted) if known is None else Save(_anew(known, now))
    return [*_overtake(wanted, world, now), start]


def _anew(version: ModelVersion, now: datetime) -> ModelVersion:
    """A superseded version that is to be made again. Its files are gone, so its status says nothing of them."""
    return version.with_phase(
        Phase.PENDING, now=now, head=None, evaluation=None, weights_sha256="", release_digest="", ready_at=None
    )


def _overtake(wanted: ModelVersion, world: World, now: datetime) -> list[Action]:
    """Supersedes the other unfinished versions. One with a report is finished, but for its status."""
    others = (each for each in world.pending if each.name != wanted.name and each.name not in world.reports)
    return [superseded(version, f"overtaken by {wanted.name}", now) for version in others]


def _serve(wanted: ModelVersion, world: World, now: datetime) -> list[Action]:
    """Makes a Ready version the newest one, which clients get: an older version, if a policy was changed back."""
    ready = {version.name: version.status.ready_at for version in world.ready}
    own = ready.pop(wanted.name, None)
    latest = max((ready_at for ready_at in ready.values() if ready_at), default=None)
    if own is None or latest is None or own > latest:
        return []
    ready_at = max(now, latest + timedelta(microseconds=1))
    again = wanted.with_phase(Phase.READY, now=now, message=wanted.status.message, ready_at=ready_at)
    return [Save(_hold_if_worse(again, world, now))]


def _hold_if_worse(newest: ModelVersion, world: World, now: datetime) -> ModelVersion:
    """The version that has just become the newest Ready one; at the gate if clients are better off without it."""
    why = _worse_for_clients(newest, world)
    return newest.at_gate(why, now=now) if why and not newest.condition(SERVED).reason else newest


def _worse_for_clients(version: ModelVersion, world: World) -> str:
    """The reason why clients keep the served version, with or without a gate; empty if there is none."""
    served = newest_served(world.ready)
    has_provisional_head = provisional(version, served, world.base) if world.base else ""
    return has_provisional_head or silences(version, served, world.alarming)


# --- The versions there are -------------------------------------------------------------------------------------


def _make(version: ModelVersion, world: World, now: datetime) -> list[Action]:
    """Runs a version's job, or takes over what the job reported."""
    if world.base and version.spec.base_model_ref != world.base.digest:
        return [superseded(version, "the policy has another base model now", now)]
    if (report := world.reports.get(version.name)) is None:
        return _run(version, world, now)
    if outliers := _quarantine(report["outliers"], world, now):
        names = ", ".join(outlier.resource.name for outlier in outliers)
        return [*outliers, superseded(version, f"{names} is out of line with the others and waits for a person", now)]
    if "failure" in report:  # a person had accepted the vectors that are out of line, and still no release can be made
        return [Save(version.with_phase(Phase.FAILED, now=now, message=report["failure"]))]
    if not world.keeps_company(version):
        return [superseded(version, "with another policy's new model it would give a hospital away", now)]
    changes = {
        "head": HeadReport.model_validate(report["head"]),
        "evaluation": evaluation_of(report["evaluation"]),
        "weights_sha256": report["weights_sha256"],
    }
    note = changes["head"].note if version.spec.visits else ""  # whose sums were left out, and why
    made = version.with_phase(Phase.READY, now=now, message=note, ready_at=now, **changes)
    if world.policy.spec.gate is None:
        return [Save(_hold_if_worse(made, world, now))]
    return [Save(made.at_gate("nobody has tried it yet", now=now))]


def _run(version: ModelVersion, world: World, now: datetime) -> list[Action]:
    if version.name in world.running:
        return []
    retry_at = version.status.retry_at
    if retry_at and now < credible(retry_at, now):
        return [WakeAt(retry_at)]
    return [RunJob(version.name)]


def _quarantine(outliers: Mapping[str, str], world: World, now: datetime) -> list[Save]:
    """Quarantines the vectors that a merge found to be out of line, except those that a person has accepted.

    Args:
        outliers: the reasons, by vector.
    """
    return [
        Save(quarantined(vector, outliers[vector.name], now))
        for vector in world.vectors
        if vector.name in outliers and not vector.accepted
    ]


def _note_evaluations(world: World) -> list[Action]:
    """Takes up the evaluations that hospitals have made of Ready versions since the last time."""
    noted = {each.name: each.status.evaluation.hospitals if each.status.evaluation else {} for each in world.ready}
    return [Evaluate(name) for name, known in noted.items() if world.evaluations.get(name, frozenset()) - known.keys()]


def _judge(world: World, now: datetime) -> list[Action]:
    """Serves the versions that nothing holds back any more, and notes why the others wait."""
    if world.base is None:
        return []
    gate, served, judged = world.policy.spec.gate, newest_served(world.ready), list[Action]()
    for version in world.at_gate:
        why, by = "", ""
        if gate and gate.approved == version.name:
            by = gate.approved_by or "a person"
        else:
            why = held_back(version, served, gate, world.base.classes, world.trials) if gate else ""
            why = why or _worse_for_clients(version, world)
        said = version.condition(SERVED)
        if said.reason and said.message != why:
            judged.append(Save(version.at_gate(why, now=now, by=by), told=bool(why)))
    return judged


def _end_oldest(world: World, now: datetime) -> list[Action]:
    """Ends Ready versions over the history limit.

    The served one stays, the approved one, and networks from which others start.
    """
    newest_first = sorted(world.ready, key=lambda each: (each.status.ready_at or now, each.name), reverse=True)
    limit = world.policy.spec.history_limit
    starts = {each.name: each.spec.start for each in newest_first}
    needed = {world.start.name if world.start else None, *(each.spec.start for each in newest_first[:limit])}
    for start in sorted(filter(None, needed)):
        while (start := starts.get(start) or "") and len(needed) <= limit:  # one of them may outlive a withdrawal
            needed.add(start)
    served = newest_served(world.ready)
    needed |= {served.name if served else None, world.policy.approved}
    over = [version for version in newest_first[limit:] if version.name not in needed]
    return [superseded(version, "older than historyLimit", now) for version in over]


def superseded(version: ModelVersion, message: str, now: datetime) -> Save:
    return Save(version.with_phase(Phase.SUPERSEDED, now=now, message=message))
