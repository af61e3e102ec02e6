"""A hospital with swapped labels moves no threshold, is told, and can correct or withdraw its results."""

import json
from contextlib import suppress
from datetime import timedelta
from math import inf

import pytest
from typer.testing import CliRunner

from agent.evaluation.evaluate import evaluate
from agent.participant.polling import poll_aggregator
from agent.patient.scheduling import repeat_withdrawals
from agent.transport.withdrawal_replay import WithdrawalReplay
from aggregator.control.planning.input_status import mark_quarantined
from aggregator.resources.common import utc_now
from aggregator.store.backup_layout import BACKUP_NAME_FORMAT, format_backup_time
from aggregator.store.inbox import View
from aggregator.store.updates import read_agents
from datavector.commands.main import command_line
from datavector.errors import AlreadyWithdrawn
from datavector.release.lineage import read_description, released_thresholds
from tests.agent.participant.conftest import skip_retraining

GATE = {"minHospitals": 2, "demands": [{"label": "melanoma", "measure": "auroc", "least": 0.9}]}


class Consortium:
    """North and south have sent vectors, and the last model is Ready. West only evaluates, with swapped labels."""

    def __init__(self, hospital, receiver, **spec):
        self.receiver = receiver
        skip_retraining(receiver, **spec)
        receiver.reconcile()
        self.north, self.south, self.west = map(hospital, ("north", "south", "west"))
        settings = self.west.agent.settings
        training = settings.training.model_copy(update={"enabled": False})
        self.west.agent.settings = settings.model_copy(update={"training": training})
        self.swap_labels()
        self.connect(self.north, self.south)
        self.name = receiver.release().name

    def connect(self, *hospitals):
        for hospital in hospitals:
            with suppress(AlreadyWithdrawn):
                hospital.run_once()
            self.receiver.reconcile()

    def swap_labels(self):
        first, second, parked = (self.west.folder / name for name in ("melanoma", "nevus", "parked"))
        first.rename(parked)
        second.rename(first)
        parked.rename(second)

    def withdraw_west(self):
        self.west.agent.state.ledger.decide("withdrawal")
        reply = self.west.agent.client.withdraw()
        self.receiver.reconcile()
        return reply

    @property
    def evaluation(self):
        return read_description(self.receiver.store.release(self.name))["evaluation"]

    @property
    def operating_points(self):
        """Each class's thresholds with their rates, and its calibration."""
        return [(results["points"], results["calibration"]) for results in self.evaluation["byClass"]]

    @property
    def status(self):
        """The messages of the conditions of the policy and of the version."""
        resources = (*self.receiver.registry.policies(), *self.receiver.registry.versions())
        return " ".join(condition.message for resource in resources for condition in resource.status.conditions)


@pytest.fixture
def consortium(hospital, receiver):
    consortium = Consortium(hospital, receiver)
    consortium.connect(consortium.north, consortium.south)
    return consortium


def left_out(hospital, work):
    return hospital.agent.metrics.registry.get_sample_value("datavector_agent_left_out", {"work": work})


def run_command(*arguments):
    result = CliRunner().invoke(command_line(), [*map(str, arguments)])
    assert result.exit_code == 0, result.output


def test_swapped_results_move_no_threshold_and_are_replaced_after_a_correction(consortium, caplog, capsys, tmp_path):
    west = consortium.west
    before = consortium.operating_points
    fixed = released_thresholds(consortium.receiver.store.release(consortium.name))
    west.restart()
    west.run(4)
    consortium.receiver.reconcile()
    assert consortium.operating_points == before
    assert all(points for points, _ in before)
    assert (caplog.text.count("evaluation results are left out"), left_out(west, "results")) == (1, 1)
    assert "the results of west" in consortium.status
    release = consortium.receiver.store.release(consortium.name)
    assert "At west, the model does clearly worse than chance" in (release / "report.html").read_text()
    evaluate(release, west.agent.settings, by=(), use_all=True, page=tmp_path / "page.html", ca=None)
    assert "Serve nothing, as here the model does clearly worse than chance" in capsys.readouterr().out

    consortium.swap_labels()
    consortium.connect(west, west)
    assert consortium.operating_points != before
    assert released_thresholds(consortium.receiver.store.release(consortium.name)) == fixed
    assert (left_out(west, "results"), "the results of" in consortium.status) == (0, False)
    assert [entry.state for entry in west.agent.state.ledger.entries()] == 2 * ["sending", "sent"]


def test_results_are_not_replaced_after_an_exclusion(consortium):
    consortium.connect(consortium.west)
    consortium.swap_labels()
    consortium.west.files[0].unlink()
    consortium.connect(consortium.west)
    assert consortium.evaluation["hospitals"]["west"]["contradicted"]


def test_release_of_an_older_aggregator_is_corrected(consortium, monkeypatch):
    before = consortium.operating_points
    with monkeypatch.context() as patch:
        patch.setattr("datavector.evaluation.contradictions.SIGNIFICANCE", 0)
        patch.setattr("aggregator.store.files.Store.contradictions", lambda *_: {})
        consortium.connect(consortium.west)
    assert consortium.operating_points != before, "the control"
    consortium.receiver.reconcile()
    assert consortium.operating_points == before


def test_withdrawal_erases_results_also_in_backups_and_spares_those_after_a_rejoin(
    consortium, start_receiver, tmp_path
):
    store = consortium.receiver.store
    before = consortium.evaluation
    consortium.connect(consortium.west)
    run_command("backup", "--store", store.root, "--to", tmp_path / "backup")
    (manifest,) = (tmp_path / "backup/copies").iterdir()
    # A backup is named by its second, so the next one could otherwise replace this one.
    older = manifest.rename(manifest.with_stem(f"{utc_now() - timedelta(minutes=1):{BACKUP_NAME_FORMAT}}"))
    assert consortium.withdraw_west().results == [consortium.name]
    assert (consortium.evaluation, store.evaluators(consortium.name)) == (before, {"north", "south"})

    consortium.west.agent.state.ledger.decide("rejoin")
    consortium.connect(consortium.west, consortium.west)
    assert "west" in consortium.evaluation["hospitals"]

    run_command("backup", "--store", store.root, "--to", tmp_path / "backup")
    assert not [path for path in json.loads(older.read_text())["files"] if path.endswith("evaluations/west.json")]
    at = format_backup_time(older.stem)
    run_command("restore", "--from", tmp_path / "backup", "--store", tmp_path / "restored", "--at", at)
    view = View.read(tmp_path / "restored")
    consortium.receiver = start_receiver(store=tmp_path / "restored")
    consortium.receiver.registry.restore((*view.vectors, *view.versions))
    consortium.receiver.reconcile()
    assert consortium.evaluation == before


def test_agent_repeats_a_withdrawal_of_results_that_the_aggregator_lacks(consortium):
    consortium.connect(consortium.west)
    consortium.west.agent.state.ledger.decide("withdrawal")
    consortium.west.restart()
    consortium.west.agent.withdrawal_replay = WithdrawalReplay(due=inf)
    poll_aggregator(consortium.west.agent, "")
    repeat_withdrawals(consortium.west.agent)
    consortium.receiver.reconcile()
    assert consortium.evaluation["hospitals"].keys() == {"north", "south"}
    (policy,) = consortium.receiver.registry.policies()
    assert read_agents(consortium.receiver.store, policy.name)["west"].evaluation_refusal, "no step waits"
    assert "west" not in consortium.status


def test_gate_counts_swapped_results_and_their_withdrawal_does_not_open_it(hospital, receiver):
    consortium = Consortium(hospital, receiver, gate=GATE)
    consortium.connect(consortium.west, consortium.north, consortium.south)
    assert "but 0.9 is required" in consortium.status
    consortium.withdraw_west()
    assert "waits for manual approval" in consortium.status
    assert not receiver.release().is_served
    run_command("approve", consortium.name, "--by", "the board", "--store", receiver.store.root)
    assert receiver.release().is_served


def test_status_says_that_no_thresholds_are_left(hospital, receiver):
    consortium = Consortium(hospital, receiver)
    consortium.swap_labels()
    consortium.connect(consortium.west)
    assert consortium.operating_points
    consortium.withdraw_west()
    assert (consortium.operating_points, consortium.evaluation["hospitals"]) == ([], {})
    assert f"{consortium.name} has no thresholds" in consortium.status


def test_only_the_hospital_itself_is_told_of_its_quarantine(hospital, receiver, caplog):
    consortium = Consortium(hospital, receiver)
    (vector,) = (vector for vector in receiver.registry.vectors() if vector.spec.hospital == "north")
    receiver.registry.save(mark_quarantined(vector, "it is too long", utc_now()))
    receiver.publish()
    for member, expected in ((consortium.north, 1), (consortium.south, 0)):
        poll_aggregator(member.agent, "")
        assert left_out(member, "vector") == expected
    assert "is in quarantine: it is too long; check" in caplog.text
