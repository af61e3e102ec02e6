"""Protobuf conversion of a differentially private (DP) query and its answer.

The aggregator sends a guest a frame: the centre and the L2 radius (`length`) for clipping its features, after their
projection to fewer dimensions. The guest returns noisy per-class counts and feature sums, as fixed-point integers.
"""

from __future__ import annotations

import numpy as np

from datavector.errors import ProtocolError
from datavector.head.differential_privacy import FIXED_POINT_SCALE
from datavector.head.private_statistics import ClippingFrame, NoisyStatistics
from datavector.wire.evaluation_reports import MAX_IMAGES
from datavector.wire.v1 import exchange_pb2

# In fixed-point units; bounds every value and the noise's standard deviation.
MAX_MAGNITUDE = MAX_IMAGES * FIXED_POINT_SCALE


def to_frame_message(frame: ClippingFrame) -> exchange_pb2.Frame:
    return exchange_pb2.Frame(centre=frame.centre.tolist(), length=frame.radius)


def from_frame_message(message: exchange_pb2.Frame, dimensions: int) -> ClippingFrame:
    """Parse and validate the feature centre and clipping radius for a projection with this many dimensions."""
    values = np.array([message.length, *message.centre])
    if not (0 < len(message.centre) == dimensions and np.isfinite(values).all() and message.length > 0):
        raise ProtocolError(
            "the aggregator sent no valid feature normalisation for the DP query", remedy="ask the aggregator's team"
        )
    return ClippingFrame(values[1:], message.length)


def to_guest_message(sums: NoisyStatistics) -> exchange_pb2.GuestSums:
    return exchange_pb2.GuestSums(counts=sums.counts.tolist(), sums=sums.sums.ravel().tolist(), noise=sums.noise)


def from_guest_message(message: exchange_pb2.GuestSums, num_classes: int, dimensions: int) -> NoisyStatistics:
    """Parse and validate a guest's noisy class counts and feature sums."""
    has_expected_shape = len(message.counts) == num_classes and len(message.sums) == num_classes * dimensions
    magnitude = max(abs(value) for value in (*message.counts, *message.sums, message.noise))
    if not has_expected_shape or message.noise <= 0 or magnitude > MAX_MAGNITUDE:
        raise ProtocolError(
            "the feature statistics of this guest have other classes or projection dimensions than requested, "
            "or implausible values",
            remedy="use a matching version",
        )
    return NoisyStatistics(
        np.array(message.counts), np.array(message.sums).reshape(num_classes, dimensions), message.noise
    )
