"""Warns the hospital when the aggregator leaves one of its uploads out of the shared model, and says what to do."""

import logging
from collections.abc import Sequence

from agent.runtime import Agent
from datavector.utils.log import printable
from datavector.wire.v1.exchange_pb2 import Notice

# The warnings to log when the aggregator leaves a faulty upload out of the shared model. Each kind of upload has a
# tuple: (label for the metric `left_out`, warning text, remedy).
MESSAGES = {
    Notice.VECTOR: (
        "vector",
        "this hospital's vector {} is in quarantine",
        "check the images and labels with `datavector check`, and the settings under `training`; after a correction, "
        "restart the agent; if all is right, ask the aggregator's team to accept the vector",
    ),
    Notice.RESULTS: (
        "results",
        "this hospital's evaluation results are left out of the thresholds of {}",
        "check the labels of the errors in the state folder's evaluation.html; after a correction, restart the agent, "
        "which replaces the results unless a patient was excluded since; if the labels are right, do not use the model "
        "here, and tell the aggregator's team",
    ),
}


def report_notices(agent: Agent, notices: Sequence[Notice]) -> None:
    """Warn of each upload that the aggregator has left out of its models, and count those uploads in a metric.

    Each warning is logged only once, even if later polls repeat the notice.
    """
    for work, (label, event, remedy) in MESSAGES.items():
        of_kind = [notice for notice in notices if notice.work == work]
        agent.metrics.left_out.labels(label).set(len(of_kind))
        for notice in of_kind:
            message = printable(f"{event.format(notice.subject)}: {notice.reason}; {remedy}")
            agent.status.update(f"{label} {notice.subject}", message, logging.WARNING)
