"""Errors on the wire: a DataVectorError as gRPC status and trailing metadata, and back.

The status code and `details` (message and remedy) are for every client. Three trailers let DataVector's own agent
raise the same class with the same message and remedy.
"""

from __future__ import annotations

from collections.abc import Iterable

import grpc

from datavector import errors
from datavector.errors import (
    CertificateError,
    DataVectorError,
    Denied,
    OtherVersion,
    Refused,
    TryAgain,
    Unreachable,
    recreate,
)
from datavector.utils.log import printable
from datavector.wire.v1.exchange_pb2 import Refusal

MOST = 1000  # characters: gRPC carries 8 KiB of metadata
KIND, MESSAGE, REMEDY = "datavector-error", "datavector-message-bin", "datavector-remedy-bin"

_WITHOUT_TRAILERS: dict[grpc.StatusCode, type[DataVectorError]] = {
    grpc.StatusCode.UNAVAILABLE: Unreachable,
    grpc.StatusCode.DEADLINE_EXCEEDED: Unreachable,
    # The aggregator's own faults come with trailers: without them, these are a connection's or a proxy's.
    grpc.StatusCode.CANCELLED: Unreachable,
    grpc.StatusCode.UNKNOWN: Unreachable,
    grpc.StatusCode.INTERNAL: Unreachable,
    grpc.StatusCode.ABORTED: TryAgain,
    grpc.StatusCode.RESOURCE_EXHAUSTED: TryAgain,
    grpc.StatusCode.UNAUTHENTICATED: CertificateError,
    grpc.StatusCode.PERMISSION_DENIED: Denied,
    grpc.StatusCode.UNIMPLEMENTED: OtherVersion,
}


def status_code(error: DataVectorError) -> grpc.StatusCode:
    return grpc.StatusCode[error.status]


def trailers(error: DataVectorError) -> tuple[tuple[str, str | bytes], ...]:
    """Trailing metadata that carries an error's class, message and remedy."""
    return (
        (KIND, type(error).__name__),
        (MESSAGE, error.message[:MOST].encode()),
        (REMEDY, error.remedy[:MOST].encode()),
    )


def refusal_of(metadata: Iterable[tuple[str, str | bytes]]) -> Refusal:
    """An error's trailers as a message."""
    found = {name: _text(value) for name, value in metadata}
    return Refusal(kind=found[KIND], message=found[MESSAGE], remedy=found[REMEDY])


def read_refusal(refusal: Refusal) -> DataVectorError:
    told = (KIND, refusal.kind), (MESSAGE, refusal.message), (REMEDY, refusal.remedy)
    return read_error(grpc.StatusCode.UNKNOWN, "", told)


def read_error(
    code: grpc.StatusCode, details: str, metadata: Iterable[tuple[str, str | bytes]] | None
) -> DataVectorError:
    """The error that a failed call stands for. Without DataVector's trailers, the status code decides."""
    found = dict(metadata or ())
    name, message, remedy = (_text(found.get(key, "")) for key in (KIND, MESSAGE, REMEDY))
    kind = getattr(errors, name, None)
    if not (isinstance(kind, type) and issubclass(kind, DataVectorError)):
        kind = _WITHOUT_TRAILERS.get(code, Refused)
        message, remedy = f"the call ended with {code.name}: {printable(details)}", "see the aggregator's log"
    return recreate(kind.__name__, message, remedy)


def _text(value: str | bytes) -> str:
    return printable(value.decode(errors="replace") if isinstance(value, bytes) else value)
