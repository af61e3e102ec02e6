"""Passes the requests of a policy's training plan on to the hospitals that connect, and recruits them for top-ups.

Only as many hospitals are asked for a top-up as the cohort needs, in the order in which they connect. Among agents that
are online together, the one that has trained least is asked.

Tests: tests/aggregator/control/planning/test_timing.py, tests/aggregator/receiver/test_generations.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.trainings import OpenCohort, TrainingRequest
from aggregator.resources.vector import last_sequence
from datavector.wire.poll_reply import start_label
from datavector.wire.v1.exchange_pb2 import Network

RESPONSE_TIMEOUT = timedelta(hours=1)  # a cohort counts on a requested vector for this long, and then asks for another
ONLINE_PERIOD = timedelta(minutes=3)  # an agent that has polled within this time is expected to poll again


class _Poll(NamedTuple):
    """A hospital's latest poll.

    Attributes:
        sequence: The highest sequence number of its vectors at that time.
        generation: Of the vector that it was asked for; None if it was asked for none.
        is_reliable: False once it has polled again without delivering. An agent does not poll while it trains, so it
            has postponed the request.
    """

    at: datetime
    sequence: int
    generation: int | None
    is_reliable: bool


class RetrainingCoordinator:
    """Issues training requests, and tracks in memory which hospitals are working on one."""

    def __init__(self) -> None:
        self._polls: defaultdict[str, dict[str, _Poll]] = defaultdict(dict)  # by policy, then by hospital

    def request_for(self, hospital: str, state: PolicyState, now: datetime) -> TrainingRequest | None:
        """Return the training that a polling hospital should run now, if any."""
        polls = self._polls[state.policy.name]
        sequences = {vector.spec.hospital: vector.spec.sequence for vector in state.admission.vectors.oldest_first}
        request = state.training_plan.requests(now).get(hospital)
        cohort = state.training_plan.open_cohort(now)
        if cohort:
            # A top-up goes before a training of a later generation, whose parent model it will change.
            is_free = request is None or request.generation > cohort.request.generation
            if is_free and _is_recruited(hospital, cohort, polls, sequences, now):
                request = cohort.request

        sequence = sequences.get(hospital, 0)
        # A hospital that was asked, and polls again without a new vector, is not counted on until it delivers one.
        previous = polls.get(hospital)
        is_reliable = True
        if previous and previous.sequence == sequence:
            is_reliable = previous.is_reliable and previous.generation is None
        polls[hospital] = _Poll(now, sequence, request.generation if request else None, is_reliable)
        return request


def _is_recruited(
    hospital: str, cohort: OpenCohort, polls: Mapping[str, _Poll], sequences: Mapping[str, int], now: datetime
) -> bool:
    """Whether a cohort needs this hospital, besides those that are training for it or are about to be asked."""
    if hospital not in cohort.candidates:
        return False
    expected_vectors = 0
    for other in (cohort.candidates - {hospital}) & polls.keys():
        poll = polls[other]
        if not poll.is_reliable or poll.sequence != sequences[other]:
            continue
        if poll.generation is None:
            expected_vectors += now - poll.at < ONLINE_PERIOD and poll.sequence < sequences[hospital]
        else:
            expected_vectors += now - poll.at < RESPONSE_TIMEOUT and poll.generation == cohort.request.generation
    return expected_vectors < cohort.missing


def to_message(request: TrainingRequest, hospital: str, state: PolicyState) -> Network:
    """Return a request as the protocol has it, without the description of the weights."""
    assert state.base  # noqa: S101  otherwise there are no requests
    message = Network(
        generation=request.generation, last_sequence=last_sequence(state.vectors, hospital, state.base.digest)
    )
    if request.start_version:
        replaced_sequence = state.training_plan.replaced_sequence(hospital, request.generation)
        message.version = start_label(request.start_version.name, replaced_sequence)
    return message
