"""A finished version keeps its decisions."""

from datavector.release.lineage import reported_hospitals
from tests.histories.consortium import HOUR
from tests.histories.promises import FixedDecisions


def test_late_contributor_external_hospital_pin_and_restore_move_no_threshold(new_consortium):
    consortium = new_consortium(generations={"most": 0, "waitSeconds": 3600}, expectedMembers=[*"abc"])
    decisions = FixedDecisions(consortium)
    consortium.start(*"ab")
    consortium.start("c", every=12 * HOUR)
    consortium.run(HOUR / 4)
    consortium.stop("a")
    consortium.start("a", after=HOUR)  # the run of c has then ended before there is a model to evaluate
    consortium.finish_updates()
    name = consortium.served.name
    fixed = decisions.given[name]
    assert len(fixed) == 2

    def reported() -> str:
        consortium.run(2 * HOUR)
        return "".join(sorted(reported_hospitals(consortium.store.release(name))))

    assert reported() == "ab"
    consortium.edit_policy(pinnedVersion=name)
    consortium.start("c")
    consortium.start("x", training={"enabled": False})
    assert reported() == "abcx"
    decisions.back_up()
    consortium.withdraw("x")
    assert reported() == "abc"
    decisions.restore(loses_resources=True)
    assert reported() == "abc"
    assert (consortium.served.name, decisions.given[name]) == (name, fixed)


def test_results_that_a_restore_has_lost_return_although_the_status_still_lists_them(new_consortium):
    consortium = new_consortium(generations={"most": 0}, expectedMembers=[*"ab"])
    consortium.start("a")
    consortium.run(2 * HOUR)
    consortium.stop("a")
    consortium.start("b")
    consortium.run(2 * HOUR)
    consortium.back_up()
    consortium.start("a")
    consortium.finish_updates()
    consortium.restore(loses_resources=False)
    assert reported_hospitals(consortium.store.release(consortium.policy.status.update.version)) == {"b"}
    consortium.run(3 * HOUR)
    assert reported_hospitals(consortium.store.release(consortium.served.name)) == {*"ab"}
