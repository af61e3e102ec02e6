from datetime import UTC, datetime, timedelta

import pytest

from datavector.utils.clock import is_within_last_day


@pytest.mark.parametrize(("hours_ago", "expected"), [(0, True), (23, True), (25, False), (-1, False), (-8760, False)])
def test_is_within_last_day_accepts_only_the_past_24_hours(hours_ago, expected):
    assert is_within_last_day(datetime.now(UTC) - timedelta(hours=hours_ago)) is expected
