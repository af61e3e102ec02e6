"""Whom a real agent's evaluation results count, and whom they hold."""

import pytest

from agent.consent.answers import Answers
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
