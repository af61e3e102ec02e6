"""What agents do after the aggregator was restored from a backup."""

import pytest

from tests.histories.consortium import DAY, HOUR
from tests.histories.promises import served_patients


@pytest.mark.parametrize("loses_resources", [False, True])
def test_running_agent_sends_again_the_vector_that_a_restore_has_lost(new_consortium, loses_resources):
    consortium = new_consortium(expectedMembers=[*"abc"], generations={"most": 0})
    consortium.start("a")
    consortium.run(HOUR)
    consortium.back_up()
    consortium.start("b")
    consortium.run(HOUR)
    consortium.restore(loses_resources=loses_resources)
    consortium.start("c")
    consortium.finish_updates(within=DAY)
    assert consortium.served.hospitals == ("a", "b", "c")


def test_withdrawal_of_uploads_that_a_restored_agent_forgot_outlasts_a_restore(new_consortium):
    consortium = new_consortium(expectedMembers=[*"abc"], trigger={"minIntervalSeconds": 0})
    consortium.start(*"abc", every=DAY)
    consortium.finish_updates()
    backup, recorded = consortium.back_up_agent("b"), {*consortium.sent["b"]}
    consortium.add_images(*"abc")
    consortium.run(2 * DAY)
    consortium.finish_updates()
    assert consortium.sent["b"] > recorded
    evaluated = consortium.served
    consortium.restore_agent("b", backup)
    consortium.back_up()
    consortium.withdraw("b")
    consortium.restore()
    consortium.start("b")
    consortium.run(4 * DAY)
    assert served_patients(consortium).keys() == {"a", "c"}
    assert evaluated.name in consortium.agents["b"].state.ledger.withdrawn_results()
