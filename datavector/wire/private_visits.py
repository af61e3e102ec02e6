"""What a guest is told, and what it sends, as messages. Incoming ones must be of the right shape."""

from __future__ import annotations

import numpy as np

from datavector.differential_privacy import STEPS
from datavector.errors import ProtocolError
from datavector.head.private_statistics import Frame, GuestSums
from datavector.wire.evaluation_visits import MOST_IMAGES
from datavector.wire.v1 import exchange_pb2

LARGEST = MOST_IMAGES * STEPS  # of a number, and of the noise in it


def to_frame_message(frame: Frame) -> exchange_pb2.Frame:
    return exchange_pb2.Frame(centre=frame.centre.tolist(), length=frame.length)


def from_frame_message(message: exchange_pb2.Frame, directions: int) -> Frame:
    """The frame in a message, for so many directions."""
    values = np.array([message.length, *message.centre])
    if not (0 < len(message.centre) == directions and np.isfinite(values).all() and message.length > 0):
        raise ProtocolError("the aggregation site does not say how to sum features", remedy="ask the aggregation site")
    return Frame(values[1:], message.length)


def to_guest_message(sums: GuestSums) -> exchange_pb2.GuestSums:
    return exchange_pb2.GuestSums(counts=sums.counts.tolist(), sums=sums.sums.ravel().tolist(), noise=sums.noise)


def from_guest_message(message: exchange_pb2.GuestSums, classes: int, directions: int) -> GuestSums:
    """The sums in a message, for so many classes and directions."""
    sound = (len(message.counts), len(message.sums)) == (classes, classes * directions) and message.noise > 0
    if not sound or max(map(abs, (*message.counts, *message.sums, message.noise))) > LARGEST:
        raise ProtocolError(
            "the sums of this guest are of other classes or directions than was asked for, or of no patients",
            remedy="use a matching version",
        )
    return GuestSums(np.array(message.counts), np.array(message.sums).reshape(classes, directions), message.noise)
