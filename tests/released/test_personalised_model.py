"""A hospital's personalised model, across an upgrade and a rollback."""

import pytest

from tests.integration.processes import ROOT
from tests.released.conftest import check_out
from tests.released.deployment import Deployment
from tests.released.recording import PERSONALISED_MODEL, PERSONALISING_AGENT

BEFORE_ODDS_FACTORS = "d4256ac"


@pytest.mark.parametrize("recording_name", [BEFORE_ODDS_FACTORS])
def test_upgrade_makes_one_fit_due_and_a_rollback_returns_to_the_old_model(recorded: Deployment, tmp_path_factory):
    old_code = check_out(BEFORE_ODDS_FACTORS, tmp_path_factory.mktemp("code"))
    address = recorded.start_aggregator(ROOT, suspend=True).address

    def run(code) -> tuple[str, bool]:
        output = recorded.run_hospital(code, "south", address, *PERSONALISING_AGENT).succeed()
        return recorded.predict(old_code, *PERSONALISED_MODEL)[0]["version"], "has these scores" in output

    old, _ = run(old_code)  # the recording lacks the signing key
    new, has_fitted = run(ROOT)
    assert (new != old, has_fitted) == (True, True)
    assert [run(ROOT), run(old_code)] == [(new, False), (old, True)]
