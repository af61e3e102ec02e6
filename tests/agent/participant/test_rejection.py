"""A hospital rejects a release that is clearly worse than chance on its patients, until labels or version change."""

import shutil
from unittest.mock import Mock

import pytest

from agent.evaluation import evaluate
from agent.releases.personalised_folder import PersonalisedFolder
from agent.settings import Training
from datavector.release.personalised import release_of
from datavector.release.rejections import REJECTED_FOLDER, read_rejection, write_rejection
from tests.integration.conftest import CLASSES


@pytest.fixture
def version(members, receiver):
    return receiver.release().name


@pytest.fixture
def west(consenting, version):
    """A hospital that only evaluates."""
    west = consenting("west")
    west.configure(training=Training(enabled=False, device="cpu"))
    return west


def swap_labels(hospital):
    first, second, _ = CLASSES
    hospital.restart(labels={first: second, second: first})


def rejection(hospital, version):
    return read_rejection(hospital.agent.state.personalised, version)


def served(hospital):
    return release_of(PersonalisedFolder(hospital.agent.state.personalised).served)


@pytest.mark.parametrize(("personalises", "evaluates"), [(False, True), (True, True), (True, False), (False, False)])
def test_swapped_labels_reject_the_release_and_corrected_ones_lift_that(west, version, personalises, evaluates):
    evaluation = west.agent.settings.evaluation.model_copy(update={"enabled": evaluates})
    west.configure(personalised_model=personalises, evaluation=evaluation)
    swap_labels(west)
    for _ in range(2):
        west.run_once()
        assert ("worse than chance" in rejection(west, version), served(west)) == (True, "")

    west.restart(labels={})
    west.run_once()
    assert (rejection(west, version), served(west)) == ("", version if personalises else "")


def test_rejection_is_judged_again_although_an_objection_forbids_a_second_report(west, version):
    swap_labels(west)
    west.run_once()
    west.write_manifest(west.files[0])
    west.run_once()
    assert rejection(west, version), "another test split alone lifts nothing"

    reports = west.agent.state.ledger.recent("visit")
    west.restart(labels={})
    west.run_once()
    assert (rejection(west, version), west.agent.state.ledger.recent("visit")) == ("", reports)
    assert not [*west.agent.state.evaluation_folder.iterdir()]


def test_lost_rejection_is_found_again_and_a_release_is_run_only_once(west, version, monkeypatch):
    run = Mock(wraps=evaluate.find_contradiction)
    monkeypatch.setattr(evaluate, "find_contradiction", run)
    swap_labels(west)
    west.run_once()
    west.agent.state.judgements.unlink()
    shutil.rmtree(west.agent.state.personalised)
    for _ in range(2):
        west.run_once()
        assert (bool(rejection(west, version)), run.call_count) == (True, 1)


def test_release_that_a_killed_judgement_has_left_is_erased(west):
    west.run_once()
    (left := west.agent.state.evaluation_folder / "brain-revoked" / "1").mkdir(parents=True)
    (left / "model.onnx").touch()
    west.run_once()
    assert not left.parent.exists()


def test_model_in_use_is_removed_when_its_release_is_rejected(west, version):
    west.configure(personalised_model=True)
    west.run_once()
    assert served(west) == version
    swap_labels(west)
    west.run_once()
    folder = PersonalisedFolder(west.agent.state.personalised)
    assert (folder.current.is_symlink(), [*folder.root.glob(f"{version}.*")]) == (False, [])


def test_rejection_of_another_version_stops_nothing(west, version):
    write_rejection(west.agent.state.personalised, "small-0123456789", "it is worse than chance")
    west.configure(personalised_model=True)
    west.run_once()
    assert (served(west), bool(rejection(west, "small-0123456789"))) == (version, True)


def test_too_few_patients_reject_nothing(west, version):
    for label in CLASSES:
        for file in sorted((west.folder / label).glob("*.png"))[2:]:
            file.unlink()
    west.write_manifest()
    west.configure(personalised_model=True)
    swap_labels(west)
    west.run_once()
    assert (rejection(west, version), served(west)) == ("", version)


def test_damaged_record_rejects_until_the_release_is_judged_again(west, version):
    west.run_once()
    folder = west.agent.state.personalised / REJECTED_FOLDER
    folder.mkdir(parents=True)
    (folder / f"{version}.json").write_bytes(b"\0")
    assert rejection(west, f"{version}.0123abcd")
    west.run_once()
    assert not rejection(west, version)
