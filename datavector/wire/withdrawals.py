"""A hospital's withdrawals and rejoins, as both its ledger and the aggregator's store record them.

Each `datavector withdraw` has a name. It *stands* until a rejoin names it, and meanwhile the aggregator takes no vector
and no results in its scope. The records only grow, and have no order. So the two sides can exchange them any number of
times, and neither a restore nor a late offline bundle lifts a withdrawal.

Tests: tests/aggregator/receiver/test_withdrawals.py.
"""

import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from datavector.artifacts.base_model import DIGEST_PATTERN
from datavector.errors import ProtocolError
from datavector.utils.clock import utc_now
from datavector.wire.v1.exchange_pb2 import Account, WithdrawalName, WithdrawRequest

EARLIER = "earlier"  # the name of a hospital's withdrawals from before 0.24.0, which had none
MAX_VECTORS_PER_WITHDRAWAL = 10_000  # a request lists the newest ones, so that it always fits into a message
_NAME_PATTERN = re.compile(r"[a-z0-9-]{1,40}")


class Decision(NamedTuple):
    """A withdrawal or a rejoin: the withdrawal's name, and as its scope a base model's digest, or "" for all."""

    name: str
    base: str

    def covers(self, base: str) -> bool:
        return self.base in ("", base)

    def overlaps(self, scope: str) -> bool:
        return not scope or self.covers(scope)


@dataclass(frozen=True)
class WithdrawalRecords:
    withdrawals: frozenset[Decision] = frozenset()
    rejoins: frozenset[Decision] = frozenset()

    @classmethod
    def from_message(cls, message: Account | WithdrawRequest) -> WithdrawalRecords:
        """Raises ProtocolError for an invalid name or scope: both become parts of file names."""
        return cls(_parse(message.withdrawals), _parse(message.rejoins))

    def add_to[Message: (Account, WithdrawRequest)](self, message: Message) -> Message:
        message.withdrawals.extend(_to_messages(self.withdrawals))
        message.rejoins.extend(_to_messages(self.rejoins))
        return message

    def standing(self, base: str) -> set[Decision]:
        """Return the withdrawals that stand for the base model with this digest."""
        lifted = {rejoin.name for rejoin in self.rejoins if rejoin.covers(base)}
        return {decision for decision in self.withdrawals if decision.covers(base) and decision.name not in lifted}

    def __or__(self, other: WithdrawalRecords) -> WithdrawalRecords:
        return WithdrawalRecords(self.withdrawals | other.withdrawals, self.rejoins | other.rejoins)

    def __sub__(self, other: WithdrawalRecords) -> WithdrawalRecords:
        return WithdrawalRecords(self.withdrawals - other.withdrawals, self.rejoins - other.rejoins)

    def __len__(self) -> int:
        return len(self.withdrawals) + len(self.rejoins)


def new_withdrawal_name() -> str:
    return f"{utc_now():%Y-%m-%d}-{secrets.token_hex(4)}"


def _parse(messages: Iterable[WithdrawalName]) -> frozenset[Decision]:
    decisions = frozenset(Decision(message.name, message.base_digest) for message in messages)
    for name, base in decisions:
        if not _NAME_PATTERN.fullmatch(name) or (base and not DIGEST_PATTERN.fullmatch(base)):
            raise ProtocolError("a withdrawal has an invalid name or base model", remedy="use a matching version")
    return decisions


def _to_messages(decisions: Iterable[Decision]) -> list[WithdrawalName]:
    return [WithdrawalName(name=name, base_digest=base) for name, base in sorted(decisions)]
