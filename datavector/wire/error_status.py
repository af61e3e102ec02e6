"""Errors on the wire: a DataVectorError as gRPC status and trailing metadata, and back.

The status code and `details` (message and remedy) serve any gRPC client. Three trailers let the agent re-raise the same
exception class with the same message and remedy.
"""

from collections.abc import Iterable

import grpc

from datavector import errors
from datavector.errors import (
    CertificateError,
    DataVectorError,
    Denied,
    MessageTooLarge,
    OtherVersion,
    Refused,
    TryAgain,
    Unreachable,
    rebuild_error,
)
from datavector.utils.log import printable
from datavector.wire.v1.exchange_pb2 import Refusal

MAX_TRAILER_CHARS = 1000  # each for message and remedy: gRPC limits metadata to 8 KiB
KIND_TRAILER = "datavector-error"
MESSAGE_TRAILER = "datavector-message-bin"
REMEDY_TRAILER = "datavector-remedy-bin"

_ERROR_BY_STATUS_CODE: dict[grpc.StatusCode, type[DataVectorError]] = {
    grpc.StatusCode.UNAVAILABLE: Unreachable,
    grpc.StatusCode.DEADLINE_EXCEEDED: Unreachable,
    # The aggregator's own failures carry trailers. Without them, these codes come from the connection or a proxy.
    grpc.StatusCode.CANCELLED: Unreachable,
    grpc.StatusCode.UNKNOWN: Unreachable,
    grpc.StatusCode.INTERNAL: Unreachable,
    grpc.StatusCode.ABORTED: TryAgain,
    grpc.StatusCode.RESOURCE_EXHAUSTED: MessageTooLarge,  # a full disk and a quota have trailers
    grpc.StatusCode.UNAUTHENTICATED: CertificateError,
    grpc.StatusCode.PERMISSION_DENIED: Denied,
    grpc.StatusCode.UNIMPLEMENTED: OtherVersion,
}


def status_code(error: DataVectorError) -> grpc.StatusCode:
    return grpc.StatusCode[error.status]


def error_trailers(error: DataVectorError) -> tuple[tuple[str, str | bytes], ...]:
    """Encode an error's class, message and remedy as trailing metadata."""
    return (
        (KIND_TRAILER, type(error).__name__),
        (MESSAGE_TRAILER, error.message[:MAX_TRAILER_CHARS].encode()),
        (REMEDY_TRAILER, error.remedy[:MAX_TRAILER_CHARS].encode()),
    )


def refusal_from_trailers(metadata: Iterable[tuple[str, str | bytes]]) -> Refusal:
    """Convert an error's trailers to a `Refusal`, the message that carries an error to an air-gapped hospital."""
    values = {name: _printable_text(value) for name, value in metadata}
    return Refusal(kind=values[KIND_TRAILER], message=values[MESSAGE_TRAILER], remedy=values[REMEDY_TRAILER])


def error_from_refusal(refusal: Refusal) -> DataVectorError:
    """Rebuild the exception from a `Refusal`, the protocol's message for a rejected call."""
    metadata = [(KIND_TRAILER, refusal.kind), (MESSAGE_TRAILER, refusal.message), (REMEDY_TRAILER, refusal.remedy)]
    return error_from_status(grpc.StatusCode.UNKNOWN, "", metadata)


def error_from_status(
    code: grpc.StatusCode, details: str, metadata: Iterable[tuple[str, str | bytes]] | None
) -> DataVectorError:
    """Rebuild the exception of a failed call. Without DataVector's trailers, the status code selects the class."""
    values = dict(metadata or ())
    message = _printable_text(values.get(MESSAGE_TRAILER, ""))
    remedy = _printable_text(values.get(REMEDY_TRAILER, ""))
    # The trailer names a class in datavector.errors. It is untrusted, so anything but an error class is ignored.
    error_class = getattr(errors, _printable_text(values.get(KIND_TRAILER, "")), None)
    if not (isinstance(error_class, type) and issubclass(error_class, DataVectorError)):
        error_class = _ERROR_BY_STATUS_CODE.get(code, Refused)
        message = f"the call ended with {code.name}: {printable(details)}"
        remedy = "see the aggregator's log"
    return rebuild_error(error_class.__name__, message, remedy)


def _printable_text(value: str | bytes) -> str:
    return printable(value.decode(errors="replace") if isinstance(value, bytes) else value)
