"""Passes the training that the planner asks for on to the hospitals that connect.

The planner names the hospitals that must train, and candidates for top-ups. Of these, the first that connect are
asked, and only as many as the cohort needs.

Tests: tests/aggregator/receiver/test_generations.py.
"""

from datetime import datetime, timedelta
from typing import NamedTuple

from aggregator.receiver.polls import PolicyView
from aggregator.resources.update import TrainingRequest
from aggregator.resources.version import ModelVersion, Phase
from datavector.wire.poll_reply import start_label
from datavector.wire.v1.exchange_pb2 import Network

RESPONSE_TIMEOUT = timedelta(hours=1)  # a cohort counts on a top-up for this long, and then asks another hospital


class _TopUp(NamedTuple):
    """A top-up that a hospital was asked for, by the update's number and the hospital's last sequence."""

    update: int
    sequence: int
    expected_until: datetime


class TrainingRequests:
    """Chooses a polling hospital's training, and remembers until a restart who was asked for a top-up."""

    def __init__(self) -> None:
        self._top_ups: dict[tuple[str, str], _TopUp] = {}  # by policy and hospital

    def choose(self, hospital: str, view: PolicyView, now: datetime) -> tuple[Network, ModelVersion | None] | None:
        """Return the request for a hospital, without the weights' description, and the version to start from."""
        update, request = view.policy.status.update, view.policy.status.training
        if not (update and request and view.base and view.base.digest == update.base_model_ref):
            return None
        ready = {version.name: version for version in view.versions if version.status.phase is Phase.READY}
        if request.start and request.start not in ready:  # a withdrawal that the planner has yet to see
            return None
        sequence = view.last_sequence(hospital)
        is_asked = request.hospitals.get(hospital) == sequence
        if not is_asked and request.candidates.get(hospital) == sequence:
            is_asked = self._recruit(hospital, update.number, request, view, now)
        if not is_asked:
            return None
        message = Network(generation=request.generation, last_sequence=sequence)
        if not request.start:
            return message, None
        from_start = (vector.spec for vector in view.vectors if vector.spec.start == request.start)
        replaced_sequence = max((spec.sequence for spec in from_start if spec.hospital == hospital), default=0)
        message.version = start_label(request.start, replaced_sequence)
        return message, ready[request.start]

    def _recruit(self, hospital: str, update: int, request: TrainingRequest, view: PolicyView, now: datetime) -> bool:
        """Return whether the cohort needs this candidate, besides those that have delivered or are training."""

        def asked(name: str) -> _TopUp | None:
            top_up = self._top_ups.get((view.policy.name, name))
            return top_up if top_up and (top_up.update, top_up.sequence) == (update, request.candidates[name]) else None

        def is_counted_on(name: str) -> bool:
            top_up = asked(name)
            has_delivered = view.last_sequence(name) != request.candidates[name]
            return has_delivered or (top_up is not None and now < top_up.expected_until)

        is_needed = sum(is_counted_on(name) for name in request.candidates if name != hospital) < request.top_ups
        # An agent does not poll while it trains. One that polls again has postponed the top-up.
        has_postponed = asked(hospital) is not None
        if is_needed or has_postponed:
            expected_until = now if has_postponed else now + RESPONSE_TIMEOUT
            self._top_ups[view.policy.name, hospital] = _TopUp(update, request.candidates[hospital], expected_until)
        return is_needed
