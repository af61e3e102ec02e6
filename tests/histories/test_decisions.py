"""A finished version keeps its decisions."""

import numpy as np
import pytest

from datavector.release import MODEL_FILE
from datavector.release.graph.ood import OodDetector
from datavector.release.lineage import read_description, reported_hospitals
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


@pytest.mark.parametrize("is_c_small", [False, True])
def test_contributors_set_the_detectors_threshold_which_later_hospitals_and_a_restore_keep(new_consortium, is_c_small):
    consortium = new_consortium(generations={"most": 0}, expectedMembers=[*"abc"])
    zeros = np.zeros((1, consortium.base.features), np.float32)
    consortium.jobs.detector = OodDetector(zeros[0], zeros, 1 / (40**2 * zeros.size), limits=(0.5, 1.4))

    def start(name: str, patients: int, **settings: dict) -> None:
        """Start a hospital whose images have the score `patients` / 40."""
        consortium.start(name, **settings)
        consortium.images[name].add(patients - len(consortium.images[name].patients("test")), "test")

    for name, patients in (("a", 22), ("b", 30), ("c", 18 if is_c_small else 24)):
        start(name, patients)
    consortium.finish_updates()
    start("x", 24, training={"enabled": False})  # it evaluates on its 12 training images too
    consortium.run(3 * HOUR)
    consortium.back_up()
    consortium.restore(loses_resources=True)
    consortium.run(3 * HOUR)

    release = consortium.store.release(consortium.served.name)
    (threshold,) = np.frombuffer((release / MODEL_FILE).read_bytes()[-4:], np.float32)
    assert threshold == 1 if is_c_small else 30 / 40 < threshold < 34 / 40
    refused = {
        name: results["refused"] for name, results in read_description(release)["evaluation"]["hospitals"].items()
    }
    assert refused == {"a": 0, "b": 0, "c": 0, "x": 0 if is_c_small else 36}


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
