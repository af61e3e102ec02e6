"""A hospital's personalised model, across an upgrade."""

import pytest

from tests.released.deployment import Deployment
from tests.released.recording import PERSONALISED_MODEL, PERSONALISING_AGENT

BEFORE_ODDS_FACTORS = "d4256ac"


@pytest.mark.slow
@pytest.mark.parametrize("recording_name", [BEFORE_ODDS_FACTORS])
def test_upgrade_makes_one_fit_due(recorded: Deployment):
    address = recorded.start_aggregator().address

    def version() -> str:
        return recorded.predict(*PERSONALISED_MODEL)[0]["model"]["version"]

    def has_fitted() -> bool:
        return "has these scores" in recorded.run_hospital("south", address, *PERSONALISING_AGENT).succeed()

    old = version()
    assert has_fitted()
    new = version()
    assert new != old
    assert not has_fitted()
    assert version() == new
