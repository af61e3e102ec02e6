"""Conversion of errors to and from gRPC status codes and trailers."""

import grpc
import pytest

from datavector import errors
from datavector.errors import (
    ArtifactError,
    CertificateError,
    DataVectorError,
    OtherVersion,
    Refused,
    Unreachable,
    WrongHospital,
)
from datavector.wire.error_status import error_from_status, error_trailers, status_code

ERROR_CLASSES = [
    error_class
    for error_class in vars(errors).values()
    if isinstance(error_class, type) and issubclass(error_class, DataVectorError)
]


def test_every_error_class_round_trips_through_grpc_status():
    for error_class in ERROR_CLASSES:
        sent = error_class.__new__(error_class)
        DataVectorError.__init__(sent, "ein Grund: café", remedy="do this")
        received = error_from_status(status_code(sent), str(sent), error_trailers(sent))
        assert (type(received), received.message, received.remedy) == (error_class, "ein Grund: café", "do this")


def test_error_with_custom_constructor_round_trips_through_grpc_status():
    sent = WrongHospital(certificate="north", claimed="south")
    received = error_from_status(status_code(sent), "", error_trailers(sent))
    assert str(received) == str(sent)


@pytest.mark.parametrize(
    ("code", "error_class"),
    [
        (grpc.StatusCode.UNAVAILABLE, Unreachable),
        (grpc.StatusCode.CANCELLED, Unreachable),
        (grpc.StatusCode.UNKNOWN, Unreachable),
        (grpc.StatusCode.INTERNAL, Unreachable),
        (grpc.StatusCode.UNAUTHENTICATED, CertificateError),
        (grpc.StatusCode.UNIMPLEMENTED, OtherVersion),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, errors.MessageTooLarge),
        (grpc.StatusCode.OUT_OF_RANGE, Refused),
    ],
)
def test_grpc_status_without_trailers_maps_to_error_class_by_code(code, error_class):
    assert type(error_from_status(code, "no route", None)) is error_class


def test_unknown_error_class_falls_back_to_grpc_status_code():
    trailers = error_trailers(ArtifactError("m", remedy="r"))
    unknown_trailers = (("datavector-error", "NotInventedYet"), *trailers[1:])
    assert isinstance(error_from_status(grpc.StatusCode.UNAVAILABLE, "x", unknown_trailers), Unreachable)
