"""Offline bundles that are on their way during an upgrade, and the spools of both sides."""

import pytest

from tests.integration.processes import Aggregator, until
from tests.released.deployment import AIR_GAPPED, NO_AGGREGATOR, Deployment, json_lines

pytestmark = pytest.mark.parametrize("recording_name", ["7a039ed-offline"])


def relay_vector_and_withdrawal(recorded: Deployment) -> None:
    """Deliver island's bundle, whose vector is for a retired base model, and valley's withdrawal."""
    aggregator = recorded.start_aggregator()
    assert consents(aggregator) == {"valley": "Granted"}
    for name in AIR_GAPPED:
        assert f"from-{name}.letter is delivered" in recorded.relay(name, aggregator.address)
    until(lambda: consents(aggregator) == {"valley": "Withdrawn"}, "the withdrawal")
    assert not [*aggregator.store.root.glob("blobs/island/*")]
    assert "withdrawn: valley-" in recorded.run_hospital("valley", NO_AGGREGATOR, "withdraw", "--yes").succeed()
    assert "base upgrade" in recorded.run_hospital("island", NO_AGGREGATOR, "agent", "--once").succeed()
    ledger = json_lines(recorded.run_hospital("island", NO_AGGREGATOR, "agent", "ledger", "--json").succeed())
    states = {entry["state"] for entry in ledger if entry["what"] == "vector"}
    assert states - {"unconfirmed"} == {"sending", "written"}


def consents(aggregator: Aggregator) -> dict[str, str]:
    vectors = (vector for vector in aggregator.vectors() if vector.spec.hospital in AIR_GAPPED)
    return {vector.spec.hospital: vector.spec.consent.value for vector in vectors}


def test_aggregator_answers_recorded_bundles(recorded: Deployment):
    relay_vector_and_withdrawal(recorded)


def test_agents_read_a_recorded_bundle_and_repeat_their_spooled_withdrawal(recorded: Deployment):
    for name in AIR_GAPPED:
        (recorded.medium(name) / f"from-{name}.letter").unlink()
    assert "epoch" not in recorded.run_hospital("island", NO_AGGREGATOR, "agent", "--once").succeed()
    withdrawal = recorded.run_hospital("valley", NO_AGGREGATOR, "withdraw", "--yes")
    assert withdrawal.wait_for("the aggregator's reply to a vector: ").startswith("it has valley-")
    assert withdrawal.wait() != 0, "the aggregator has not confirmed it yet"
    relay_vector_and_withdrawal(recorded)
