"""The glossary's names for those methods and messages that the released protocol calls a "visit"."""

from datavector.wire.v1 import exchange_pb2

POLL = "BeginVisit"
SUBMIT_EVALUATION = "CompleteVisit"

PollRequest = exchange_pb2.BeginVisitRequest
PollResponse = exchange_pb2.BeginVisitReply  # `PollReply` is its parsed form
EvaluationReport = exchange_pb2.VisitReport
EvaluationReceipt = exchange_pb2.VisitReply
