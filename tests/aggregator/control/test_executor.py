"""Events are logged at a level that operators can alert on."""

import logging

import pytest

from aggregator.control.executor import log_event
from tests.aggregator.samples import vector


@pytest.mark.parametrize(
    ("reason", "level"),
    [
        ("Ready", logging.INFO),
        ("Superseded", logging.INFO),
        ("Quarantined", logging.WARNING),
        ("JobFailed", logging.WARNING),
        ("Failed", logging.WARNING),
        ("Revoked", logging.WARNING),
    ],
)
def test_events_that_need_attention_are_warnings(caplog, reason: str, level: int):
    with caplog.at_level(logging.INFO, logger="aggregator"):
        log_event(vector("north"), reason, "details")
    assert [(record.levelno, record.getMessage()) for record in caplog.records] == [
        (level, f"north-1: {reason} (details)")
    ]
