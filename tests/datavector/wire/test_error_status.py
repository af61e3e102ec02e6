"""Errors that cross the wire."""

from __future__ import annotations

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

KINDS = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, DataVectorError)]


def test_every_error_arrives_as_itself():
    for kind in KINDS:
        sent = kind.__new__(kind)
        DataVectorError.__init__(sent, "ein Grund: café", remedy="do this")
        arrived = error_from_status(status_code(sent), str(sent), error_trailers(sent))
        assert (type(arrived), arrived.message, arrived.remedy) == (kind, "ein Grund: café", "do this")


def test_an_error_with_arguments_of_its_own_arrives_as_itself():
    sent = WrongHospital(certificate="north", claimed="south")
    arrived = error_from_status(status_code(sent), "", error_trailers(sent))
    assert str(arrived) == str(sent)


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (grpc.StatusCode.UNAVAILABLE, Unreachable),
        (grpc.StatusCode.CANCELLED, Unreachable),
        (grpc.StatusCode.UNKNOWN, Unreachable),
        (grpc.StatusCode.INTERNAL, Unreachable),
        (grpc.StatusCode.UNAUTHENTICATED, CertificateError),
        (grpc.StatusCode.UNIMPLEMENTED, OtherVersion),
        (grpc.StatusCode.OUT_OF_RANGE, Refused),
    ],
)
def test_an_error_of_something_in_between_is_judged_by_its_code(code, kind):
    assert type(error_from_status(code, "no route", None)) is kind


def test_an_unknown_class_is_judged_by_its_code():
    newer = error_trailers(ArtifactError("m", remedy="r"))
    renamed = (("datavector-error", "NotInventedYet"), *newer[1:])
    assert isinstance(error_from_status(grpc.StatusCode.UNAVAILABLE, "x", renamed), Unreachable)
