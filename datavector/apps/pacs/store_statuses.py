"""The meaning of the status with which a PACS answers a C-STORE (PS3.4, B.2.3; PS3.7, annex C)."""

from enum import Enum, auto
from typing import NamedTuple

SUCCESS = 0x0000
OUT_OF_RESOURCES = 0xA700
WARNINGS = (0x0001, 0x0107, 0x0116)  # stored, with a warning; so is every status 0xB000 to 0xBFFF
PROCESSING_FAILURE = 0x0110
DUPLICATE_INSTANCE = 0x0111
RESOURCE_LIMITATION = 0x0213
# The PACS dcm4chee uses these "out of resources" codes for permanent failures, such as A772: a rejection note names an
# unknown instance.
DCM4CHEE_FAILURES = range(0xA770, 0xA780)


class Outcome(Enum):
    """The result of trying to store an object."""

    STORED = auto()
    BUSY = auto()  # out of resources: worth a retry
    FAILED = auto()  # no response, or a failure that does not say whether it will last
    REJECTED = auto()  # a retry would not help


class Response(NamedTuple):
    """The outcome for one object, with its reason for messages, such as "status A900"."""

    outcome: Outcome
    reason: str = ""


def classify(status: int | None) -> Response:
    """Interpret a C-STORE status; None stands for an abort or a timeout."""
    if status is None:
        return Response(Outcome.FAILED, "no response")
    if status in (SUCCESS, DUPLICATE_INSTANCE, *WARNINGS) or status >> 12 == 0xB:
        outcome = Outcome.STORED
    elif status == RESOURCE_LIMITATION or (status & 0xFF00 == OUT_OF_RESOURCES and status not in DCM4CHEE_FAILURES):
        outcome = Outcome.BUSY
    elif status == PROCESSING_FAILURE:
        outcome = Outcome.FAILED
    else:
        outcome = Outcome.REJECTED
    return Response(outcome, f"status {status:04X}")
