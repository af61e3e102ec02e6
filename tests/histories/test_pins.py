"""A pin with real agents."""

from aggregator.resources.version import PINNED, Phase
from tests.histories.consortium import DAY, HOUR
from tests.histories.test_erasures import had_a_gap, is_served, with_model


def test_erasure_ends_a_pin_at_its_deadline_with_the_version_that_the_status_has_named(new_consortium):
    consortium = with_model(new_consortium(expectedMembers=[*"abc"], historyLimit=1), every=DAY)
    pinned = consortium.served.name
    consortium.edit_policy(pinnedVersion=pinned)
    patient = consortium.erase("a", within=8 * DAY)
    consortium.run(8 * DAY - HOUR)
    announcement = consortium.policy.condition(PINNED).message
    assert consortium.served.name == pinned
    consortium.run(2 * HOUR)
    assert consortium.versions[pinned].status.phase is Phase.REVOKED
    assert consortium.served.name in announcement
    assert consortium.served.is_pinnable
    assert not is_served(consortium, "a", patient)
    assert not had_a_gap(consortium)
