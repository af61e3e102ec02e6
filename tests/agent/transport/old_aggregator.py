"""An aggregator of an earlier release, as far as withdrawals go."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from datavector.errors import NotFound
from datavector.wire.error_status import error_trailers, status_code
from datavector.wire.names import PollRequest, PollResponse
from datavector.wire.v1.exchange_pb2 import WithdrawReply, WithdrawRequest
from datavector.wire.v1.exchange_pb2_grpc import ExchangeServicer, add_ExchangeServicer_to_server


class OldAggregator(ExchangeServicer):
    """An aggregator without PreviewWithdrawal and RepeatWithdrawal, which records the calls of Withdraw.

    Args:
        reads_fields: whether it knows `preview` and `only_sent`. Older ones had tasks, and another BeginVisit.
    """

    def __init__(self, certificates: Path, *, reads_fields: bool) -> None:
        self.reads_fields = reads_fields
        self.withdrawals: list[WithdrawRequest] = []
        self.server = grpc.server(ThreadPoolExecutor(2))
        add_ExchangeServicer_to_server(self, self.server)  # type: ignore[no-untyped-call]
        files = ("aggregator.key", "aggregator.crt", "ca.crt")
        key, certificate, ca = ((certificates / name).read_bytes() for name in files)
        credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
        self.address = f"localhost:{self.server.add_secure_port('127.0.0.1:0', credentials)}"
        self.server.start()

    def BeginVisit(self, request: PollRequest, context: grpc.ServicerContext) -> PollResponse:  # noqa: N802
        if not self.reads_fields:
            error = NotFound(f"the task {request.policy!r} does not wait for 'north'", remedy="ask for tasks again")
            context.set_trailing_metadata(error_trailers(error))
            context.abort(status_code(error), str(error))
        return PollResponse(poll_seconds=60)

    def Withdraw(self, request: WithdrawRequest, context: grpc.ServicerContext) -> WithdrawReply:  # noqa: N802
        self.withdrawals.append(request)
        return WithdrawReply(vectors=["north-1"])
