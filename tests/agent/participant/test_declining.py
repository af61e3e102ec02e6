"""An agent that does not train: for too little noise, for a retired base model, and as a former guest."""

import shutil

import pytest

from agent import main
from agent.participant import Participant
from agent.settings import PrivacySettings
from agent.training.limits import lacks_noise
from agent.transport.disclosure_ledger import EntryKind
from agent.withdrawal import rejoin
from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.backbones.factory import build_model
from datavector.base_creation.create_base import create_base
from datavector.errors import BaseModelError, UsageError
from datavector.utils.fs import claim_folder
from datavector.wire.causes import Cause
from tests.agent.conftest import make_agent_settings
from tests.datavector.artifacts.retired import retire
from tests.datavector.training.dinov2 import TINY_SHAPE
from tests.files.graph_cache import write_graph_cached
from tests.integration.conftest import CLASSES
from tests.peers.serving import policy_for_base


def move_policy(receiver, base):
    receiver.registry.set_policies([policy_for_base(receiver.store.import_base(base.path))])
    receiver.reconcile()


@pytest.fixture
def successor(receiver):
    (base,) = receiver.store.bases()
    return base


@pytest.fixture
def retired(receiver, successor, tmp_path):
    """The policy is on a retired base model."""
    base = retire(BaseModelFolder.load(shutil.copytree(successor.path, tmp_path / "retired")))
    write_graph_cached(base, build_model(base))
    move_policy(receiver, base)
    return base


@pytest.mark.parametrize(
    ("architecture", "min_noise", "is_declined"),
    [("dinov2_small", None, True), ("dinov2_small", 0.04, False), ("other", None, False), ("other", 0.05, True)],
)
def test_base_model_cannot_lower_the_minimum_for_dinov2_small(
    tmp_path, monkeypatch, architecture, min_noise, is_declined
):
    """The base model has another name and other weights than the published one, and says that it bears only 4%."""
    monkeypatch.setitem(DINOV2_CONFIGS, architecture, TINY_SHAPE)
    options = {"weights": "random", "size": 42, "noise": 0.04, "measured_noise": 0.04}
    base = create_base(tmp_path / "base", name="harmless", architecture=architecture, classes=CLASSES, **options)
    settings = make_agent_settings(tmp_path).model_copy(update={"privacy": PrivacySettings(min_noise=min_noise)})
    assert lacks_noise(settings, base) == is_declined


def test_agent_declines_a_recipe_below_its_minimum_and_names_the_setting(hospital, trainings, caplog, monkeypatch):
    north = hospital("north")
    north.configure(privacy=PrivacySettings(min_noise=0.5))
    north.run_once()
    assert (trainings, north.agent.state.ledger.entries()) == ([], [])
    assert "privacy.min_noise is 0.5" in caplog.text
    assert north.status.training_refusal == "privacy.min_noise"
    monkeypatch.setattr("signal.signal", lambda *_: None)
    shutil.rmtree(north.agent.state.root)
    with pytest.raises(UsageError, match=r"privacy\.min_noise"):
        main.run_preflight(north.agent.settings)


def test_running_agent_trains_nothing_for_a_retired_base_model_and_follows_the_move(
    hospital, receiver, retired, successor, trainings, caplog
):
    north = hospital("north")
    north.run(2)
    assert (trainings, north.agent.state.ledger.entries()) == ([], [])
    assert caplog.text.count("not training: the base model small is retired") == 1
    assert not north.status.training_refusal, "the successor's first update must wait for it"
    move_policy(receiver, successor)
    north.run(1)
    assert [vector.spec.base_model_ref for vector in receiver.records.vectors()] == [successor.digest]


def test_pinned_agent_says_what_to_do_before_and_after_the_move(hospital, receiver, retired, successor, caplog):
    north = hospital("north")
    north.configure(base=retired.digest)
    north.run_once()
    assert "and then set base to its digest" in caplog.text
    move_policy(receiver, successor)
    with pytest.raises(BaseModelError, match=f"{successor.digest}.*set base to it"):
        north.run_once()


def test_pinned_member_keeps_polling_after_a_move(hospital, receiver, successor, request):
    north = hospital("north")
    north.configure(base=successor.digest)
    north.run_once()
    request.getfixturevalue("retired")
    north.restart()
    north.run(3)
    assert north.status.failure == Cause.OTHER


def test_former_guest_reads_and_uploads_nothing_until_it_rejoins(hospital, receiver, monkeypatch, caplog):
    west = hospital("west")
    state = west.agent.state
    claim_folder(state.root, "agent")
    state.ledger.decide(EntryKind.GUARANTEE, payload={"auroc": 0.7, "looks": 4})
    with monkeypatch.context() as patch:
        patch.setattr(Participant, "_prepare", pytest.fail)
        patch.setattr("agent.participant.tasks.DAY", -1)  # its daily check is always due
        west.run_once()
        west.restart()
        west.run(3)
    assert "was a guest" in caplog.text
    assert len(state.ledger.entries()) == 1
    assert (west.status.training_refusal, west.status.evaluation_refusal) == 2 * (Cause.NOT_REJOINED,)
    rejoin(west.agent.settings, base_digest="")
    west.run(2)
    assert (west.first_vectors, west.status.training_refusal) == (1, "")
