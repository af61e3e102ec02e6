"""The glossary's names for those methods and messages that the released protocol calls a "visit"."""

from typing import TypeAlias

from datavector.wire.v1 import exchange_pb2

POLL = "BeginVisit"
SUBMIT_EVALUATION = "CompleteVisit"

PollRequest: TypeAlias = exchange_pb2.BeginVisitRequest
PollResponse: TypeAlias = exchange_pb2.BeginVisitReply  # `PollReply` is its parsed form
EvaluationReport: TypeAlias = exchange_pb2.VisitReport
EvaluationReceipt: TypeAlias = exchange_pb2.VisitReply
