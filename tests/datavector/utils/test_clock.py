from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from datavector.utils.clock import is_within_last_day


@pytest.mark.parametrize(("hours_ago", "counts"), [(0, True), (23, True), (25, False), (-1, False), (-8760, False)])
def test_only_the_last_24_hours_count(hours_ago, counts):
    assert is_within_last_day(datetime.now(UTC) - timedelta(hours=hours_ago)) is counts
