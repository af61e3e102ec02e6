"""When the version that a policy wants is to be made: once nothing new has come for a while, or at once."""

from __future__ import annotations

from bisect import bisect_right
from datetime import datetime, timedelta

from aggregator.control.policy_state import World
from aggregator.resources.common import LONG_AGO
from aggregator.resources.version import Phase

_SKEW = timedelta(minutes=5)  # between the clocks that write times


def due(world: World, now: datetime) -> datetime | None:
    """The time at which the wanted version is to be made; None for at once.

    New vectors wait until none has arrived for quietPeriodSeconds, but at most maxWaitSeconds after the first came and
    there were enough hospitals. New visits wait likewise. If nothing new has arrived, as after a withdrawal or a change
    of the policy, the version is made at once. After a withdrawal that left no version, it does not wait for new
    vectors either. A site that has come back first hears which vectors were withdrawn since.
    """
    time = _due(world, now)
    return max(time or now, world.hears_until) if now < world.hears_until else time


def _due(world: World, now: datetime) -> datetime | None:
    trigger, arrivals = world.policy.spec.trigger, len(world.arrivals)
    quiet, longest = (timedelta(seconds=each) for each in (trigger.quiet_period_seconds, trigger.max_wait_seconds))
    phases = {version.status.phase for version in world.versions}
    bereft = phases.isdisjoint((Phase.READY, Phase.PENDING)) and phases != {Phase.FAILED}
    if bereft and len(world.hospitals) - arrivals >= trigger.min_hospitals:
        return None
    if arrivals:
        # The longest wait begins once there is company: whoever waited for that does not cut it short for others.
        first = _credible_at(world.arrivals_since, min(world.company_size, arrivals) - 1, now)
        enough = first if world.start else _credible_at(world.hospitals_since, trigger.min_hospitals - 1, now)
        return min(_credible_at(world.arrived, arrivals - 1, now) + quiet, max(first, enough) + longest)
    merged = {each.digest for version in world.versions for each in (*version.spec.visits, *version.spec.guests)}
    body = world.wanted.spec.body
    visits = (*world.usable_visits(body).values(), *world.usable_guests(body).values())
    times = [credible(visit.at, now) for visit in visits if visit.digest not in merged]
    return min(max(times) + quiet, min(times) + longest) if times else None


def credible(time: datetime, now: datetime) -> datetime:
    """The time; the distant past if it is in the future, since a wrong clock wrote it and nobody should wait for it."""
    return time if time <= now + _SKEW else LONG_AGO


def _credible_at(times: list[datetime], index: int, now: datetime) -> datetime:
    """`sorted(credible(time, now) for time in times)[index]`, fast: the times are sorted already."""
    ahead = len(times) - bisect_right(times, now + _SKEW)
    return LONG_AGO if index < ahead else times[index - ahead]
