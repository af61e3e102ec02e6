"""Whom a real agent's evaluation results count, and whom they hold."""

from collections import Counter

import pytest

from agent.consent.answers import Answers
from datavector.release.pooled_results import add_hospital_results, evaluate_reference_set
from tests.agent.participant.test_erasure import answer, erase, pick, requests, served


@pytest.fixture
def join_late(members, consenting, receiver):
    """A function that lets west train, and evaluate the served model, which lacks its vector."""

    def join(**privacy):
        west = consenting("west")
        west.configure(privacy=west.agent.settings.privacy.model_copy(update=privacy))
        west.restart(test=0.4)
        west.run(2)
        return west

    return join


@pytest.mark.parametrize("send_baseline", [True, False])
def test_trained_patients_erasure_withdraws_the_results_that_have_a_baseline(join_late, receiver, send_baseline):
    west = join_late(send_baseline=send_baseline)
    version = served(receiver).name
    assert bool(receiver.store.load_evaluations(version)["west"].baseline) == send_baseline
    patient = pick(west, "training")
    holders = {upload.kind for upload in answer(west, patient).patient.uploads}
    assert holders == ({"vector", "evaluation"} if send_baseline else {"vector"})

    erase(west, patient)
    receiver.reconcile()
    assert requests(west)[0].results == ({version} if send_baseline else set())
    assert ("west" in receiver.store.evaluators(version)) != send_baseline
    assert served(receiver).name == version


def test_own_model_with_an_erased_patient_is_never_reported(join_late):
    west = join_late(send_baseline=False)
    state = west.agent.state
    vector = state.read_announcement().sha256
    assert not Answers(state).is_own_model_closed(vector)
    erase(west, pick(west, "training"))
    assert Answers(state).is_own_model_closed(vector)


@pytest.mark.parametrize("rare_split", ["train", "test"])
def test_no_true_count_exceeds_its_bound_in_the_flow(members, hospital, receiver, rare_split):
    west = hospital("west", watch=False)
    common, other, rare = sorted({file.parent.name for file in west.files})
    sizes = {
        (common, "train"): 23,
        (other, "train"): 18,
        (common, "test"): 11,
        (other, "test"): 6,
        (rare, rare_split): 3,
    }
    rows, listed = ["file,label,split,patient"], Counter()
    for (label, split), size in sizes.items():
        files = [file for file in west.files if file.parent.name == label][listed[label] :][:size]
        rows += [f"{file},{label},{split},{label}{file.stem}" for file in files]
        listed[label] += size
    (west.folder / "manifest.csv").write_text("\n".join(rows))
    west.run(2)

    results = receiver.store.load_evaluations(served(receiver).name)
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset({"north", "south"}))
    flow = evaluation["hospitals"]["west"]["patients"]
    excluded = 3 if rare_split == "test" else 0  # rare training patients are in no split, and so not included
    true_counts = {"total": 58 + excluded, "training": 41, "heldOut": 17 + excluded, "leftOut": excluded}
    assert all(count <= flow[key] < count + 10 for key, count in true_counts.items()), flow
    assert flow["counted"] + (flow["refused"] or 0) == 17
