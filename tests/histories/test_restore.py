"""What agents do after the aggregator was restored from a backup."""

import pytest

from tests.histories.consortium import DAY, HOUR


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
