"""What agents do after the aggregator was restored from a backup."""

import pytest

from aggregator.store.files import RESTORED_MARKER
from aggregator.store.restore_hold import RestoreHold
from datavector.release.lineage import read_description
from tests.histories.consortium import DAY, HOUR, POLICY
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


@pytest.mark.parametrize("loses_resources", [False, True])
@pytest.mark.parametrize("has_withdrawn", [False, True])
def test_results_stay_out_of_the_report_until_their_hospital_confirms(new_consortium, loses_resources, has_withdrawn):
    consortium = new_consortium(generations={"most": 0})
    consortium.start("a", "b")
    consortium.start("c", training={"enabled": False})
    consortium.finish_updates()
    consortium.run(2 * HOUR)

    def reported():
        release = consortium.store.root / "releases" / POLICY
        return sorted(read_description(release)["evaluation"]["hospitals"]) if release.exists() else None

    assert reported() == [*"abc"]
    marker = consortium.store.root / RESTORED_MARKER
    marker.touch()
    assert RestoreHold.read(consortium.store).awaited(consortium.served) == {*"abc"}, "until the report is rebuilt"
    marker.unlink()
    consortium.stop("c")
    consortium.back_up()
    if has_withdrawn:
        consortium.withdraw("c")
        consortium.run(HOUR)
    consortium.restore(loses_resources=loses_resources)
    consortium.run(2 * HOUR)
    assert reported() == sorted(consortium.served.status.evaluation.hospitals) == [*"ab"]
    consortium.start("c", training={"enabled": False})
    consortium.run(HOUR)
    assert reported() == ([*"ab"] if has_withdrawn else [*"abc"])


def test_results_stay_withdrawn_after_a_lost_state_folder_a_rejoin_and_a_restore(new_consortium):
    consortium = new_consortium(generations={"most": 0})
    consortium.start("a", "b")
    consortium.start("c", training={"enabled": False})
    consortium.finish_updates()
    consortium.run(2 * HOUR)
    name = consortium.served.name
    assert "c" in consortium.store.evaluators(name)
    consortium.back_up()
    consortium.withdraw("c")
    consortium.restore_agent("c", {})
    consortium.rejoin("c")
    consortium.restore()
    consortium.start("c", training={"enabled": False}, evaluation={"max_per_day": 0})
    consortium.run(2 * HOUR)
    assert consortium.store.evaluators(name) == {"a", "b"}


def test_restored_aggregator_takes_the_vector_of_a_hospital_whose_rejoin_it_has_lost(new_consortium):
    consortium = new_consortium(generations={"most": 0}, trigger={"minIntervalSeconds": 0})
    consortium.start(*"abc", every=DAY)
    consortium.run(HOUR)
    consortium.withdraw("c")
    consortium.back_up()
    consortium.rejoin("c")
    consortium.restore()
    consortium.run(DAY)
    assert not consortium.agents["c"].errors
    assert any(vector.has_consent for vector in consortium.vectors.values() if vector.spec.hospital == "c")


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
