"""The steps of an update over gRPC: retraining, top-ups, and the effect of a withdrawal on later generations."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

from agent.transport.client import Client
from agent.transport.upload import upload
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import read_agents
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.errors import NotReady, ProtocolError, Replaced
from datavector.release.states import version_in
from datavector.wire.causes import Cause
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import AgentLimits, LostModel, Network, VectorInfo
from tests.peers.serving import DEFAULT_RECIPE, Serving, announce, make_base, policy_for_base, write_random_vector

HOSPITALS = ("north", "south", "west")


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    """A base model that trains only its last two layers, and a tensor that affects no prediction."""
    recipe = replace(DEFAULT_RECIPE, method="mean")  # whose result the tests can compute
    return make_base(tmp_path_factory.mktemp("base"), trained=("head", "mix", "rest"), recipe=recipe)


class Federation:
    """An aggregator and three hospitals."""

    def __init__(self, receiver: Serving, connect: Callable[..., Client], base: BaseModelFolder, folder: Path) -> None:
        self.receiver = receiver
        self.base = base
        self.folder = folder
        self.clients = {name: connect(receiver.address, name) for name in HOSPITALS}

    def start_model(self, hospital: str) -> Network | None:
        """Return the merged model that the hospital is asked to retrain from, if any."""
        offer = self.clients[hospital].poll()
        return offer.network if offer.HasField("network") else None

    def poll_and_train(self, hospital: str) -> str:
        """Train as requested, from a merged model or from the base model. Return what the policy then waits for."""
        offer = self.clients[hospital].poll()
        request = offer.network if offer.HasField("network") else offer.anew
        if request.last_sequence:
            upload(self.clients[hospital], *self.vector(hospital, request))
        self.receiver.reconcile()
        return self.clients[hospital].describe().policies[0].waiting_for

    def vector(self, hospital: str, start_model: Network | None = None) -> tuple[Path, VectorInfo]:
        """Write a hospital's vector, which depends only on its name and on the parent model."""
        generation, start = (start_model.generation, start_model.version) if start_model else (0, "")
        repeat = start_model.last_sequence if start_model and not start else ""
        path = self.folder / f"{hospital}-{generation}{repeat and f'-anew-{repeat}'}"
        write_random_vector(path, self.base, seed=int.from_bytes(f"{hospital} {start}{repeat}".encode()))
        info = announce(path, self.base, sequence=1 + start_model.last_sequence if start_model else 1)
        if start_model:
            info.start, info.generation = start_model.version, start_model.generation
        return path, info

    def send(self, *hospitals: str) -> None:
        """Upload each hospital's first vector."""
        for hospital in hospitals:
            upload(self.clients[hospital], *self.vector(hospital))

    def retrain(self, *hospitals: str) -> ModelVersion:
        """Retrain each hospital from the model that it is offered, and return the resulting version."""
        start_models = {hospital: self.start_model(hospital) for hospital in hospitals}  # before any upload
        for hospital, start_model in start_models.items():
            assert start_model, f"{hospital} is not asked to retrain"
            upload(self.clients[hospital], *self.vector(hospital, start_model))
        return self.receiver.release()

    def finish(self, *hospitals: str) -> None:
        """End the update: each hospital reports on the last model, without held-out patients."""
        for client in (self.clients[hospital] for hospital in hospitals):
            client.submit_evaluation(EvaluationReport(version=client.poll().version), self.base)
        self.receiver.reconcile()
        assert self.receiver.registry.policies()[0].status.update.outcome == "Served"

    def answer(self, *hospitals: str) -> None:
        """Let an update begin, for which these hospitals have nothing new."""
        self.receiver.reconcile()
        for hospital in hospitals:
            self.clients[hospital].poll()

    def weights(self, version: ModelVersion) -> np.ndarray:
        """Return the weights of the layer before the head; the head itself is adapted."""
        with self.base.open_weights(self.receiver.store.weights(version.name)) as file:
            return file.read("mix.weight")


@pytest.fixture
def start(start_receiver, connect, base, tmp_path) -> Callable[..., Federation]:
    def make(name: str = "store", together: int = 1, max_generations: int = 3) -> Federation:
        (tmp_path / f"{name}-files").mkdir()
        federation = Federation(start_receiver(base, store=tmp_path / name), connect, base, tmp_path / f"{name}-files")
        trigger = {"together": together, "quietPeriodSeconds": 0}
        federation.receiver.registry.set_policies(
            [policy_for_base(base, generations={"most": max_generations}, trigger=trigger)]
        )
        federation.receiver.publish()
        return federation

    return make


def weight_delta(federation: Federation, hospital: str, generation: int) -> np.ndarray:
    with open_vector(federation.folder / f"{hospital}-{generation}", federation.base) as vector:
        return vector.read("mix.weight")


def test_each_round_adds_mean_delta_until_generation_limit(start):
    federation = start()
    federation.send(*HOSPITALS)
    version = federation.receiver.release()
    for generation in (1, 2, 3):
        before = federation.weights(version)
        version = federation.retrain(*HOSPITALS)
        assert version.spec.generation == generation
        assert version.hospitals == HOSPITALS
        mean = np.mean([weight_delta(federation, name, generation) for name in HOSPITALS], axis=0)
        assert np.allclose(federation.weights(version), before + mean, atol=1e-6)
    assert not any(map(federation.start_model, HOSPITALS)), "the policy has three generations"


def test_hospitals_retrain_from_the_shared_head_and_evaluate_only_the_last_model(start, tmp_path):
    federation = start(max_generations=1)
    north, store = federation.clients["north"], federation.receiver.store
    federation.send(*HOSPITALS)
    first = federation.receiver.release()
    offer = north.poll()
    fetched = north.fetch(offer.network.weights, tmp_path / "start", weights_of=offer.network.version)
    assert (offer.version, offer.network.weights.name) == ("", "start.safetensors")
    assert fetched.read_bytes() == store.start_weights(first.name).read_bytes()
    assert north.describe_release().version == first.name, "it is served as an interim model"

    last = federation.retrain(*HOSPITALS)
    offer = north.poll()
    fetched = north.fetch(offer.weights, tmp_path / "last", weights_of=offer.version)
    assert (offer.version, offer.generation, offer.weights.name) == (last.name, 1, "weights.safetensors")
    assert fetched.read_bytes() == store.weights(last.name).read_bytes()
    federation.finish(*HOSPITALS)
    assert federation.receiver.records.by_name(ModelVersion)[last.name].status.is_interim is False


def test_last_model_is_offered_to_a_latecomer_until_there_is_a_newer_one(start, connect):
    federation = start(max_generations=1)
    reader = federation.clients["west"]
    federation.send("north", "south")
    federation.receiver.release()
    old = federation.retrain("north", "south")
    federation.finish("north", "south")
    assert reader.poll(trains=False).version == old.name
    federation.send("west")
    federation.answer("north", "south")
    assert federation.receiver.release().hospitals == HOSPITALS
    assert reader.poll().version == old.name, "the new merge is not its update's last model"
    new = federation.retrain(*HOSPITALS)
    assert reader.poll().version == new.name


def test_hospital_is_not_asked_again_before_the_planner_has_seen_its_vector(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    upload(federation.clients["north"], *federation.vector("north", federation.start_model("north")))
    assert [bool(federation.start_model(name)) for name in HOSPITALS] == [False, True, True]


def test_nobody_is_asked_to_retrain_from_a_model_that_has_just_been_revoked(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    federation.clients["west"].withdraw()
    assert federation.start_model("north") is None


@pytest.mark.parametrize("generations", [0, 1, 2, 3])
def test_model_after_withdrawal_equals_model_built_without_that_hospital(start, generations):
    federation = start("with")
    control = start("without")
    federation.send(*HOSPITALS)
    federation.receiver.release()
    for _ in range(generations):
        federation.retrain(*HOSPITALS)
    revoked = federation.clients["west"].withdraw().revoked_versions
    assert len(revoked) == 1 + generations, "its vector is in every generation"
    remaining = federation.receiver.release()
    control.send("north", "south")
    expected = control.receiver.release()
    assert (remaining.name, remaining.status.weights_sha256) == (expected.name, expected.status.weights_sha256)
    assert {version_in(path.name) for path in (federation.receiver.store.root / "releases").iterdir()} == {
        "small",
        remaining.name,
    }
    names = {hospital for hospital, _ in federation.receiver.store.blobs()}
    assert (names, len(federation.receiver.store.blobs())) == ({"north", "south"}, 2), (
        "vectors retrained from its data are deleted too"
    )
    assert federation.retrain("north", "south").spec.generation == 1


def test_vector_retrained_from_revoked_version_is_rejected(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    path, info = federation.vector("north", federation.start_model("north"))
    federation.clients["west"].withdraw()
    with pytest.raises(Replaced, match="is revoked or deleted; no action is needed"):
        upload(federation.clients["north"], path, info)
    federation.receiver.release()
    assert federation.retrain("north", "south").spec.generation == 1


def test_partial_upload_retrained_from_revoked_version_is_removed(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    _, info = federation.vector("north", federation.start_model("north"))
    federation.clients["north"].begin_upload(info)
    assert len(federation.receiver.store.all_uploads()) == 1
    federation.clients["west"].withdraw()
    assert federation.receiver.store.all_uploads() == []


def test_nobody_retrains_from_a_model_that_is_withheld_after_a_restore(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    restored = federation.receiver.store.root / "restored"
    restored.touch()
    assert federation.start_model("north") is None
    restored.unlink()
    assert federation.start_model("north")


def test_poll_succeeds_after_policy_is_removed(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    federation.receiver.registry.set_policies([])
    federation.receiver.publish()
    assert not federation.clients["north"].poll("small").HasField("network")


def test_vector_with_wrong_generation_number_is_rejected(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    path, info = federation.vector("north", federation.start_model("north"))
    info.generation = 2
    with pytest.raises(ProtocolError, match="generation 2"):
        upload(federation.clients["north"], path, info)


def test_new_first_vector_replaces_the_old_one_and_all_retrain(start):
    federation = start(max_generations=1)
    federation.send(*HOSPITALS)
    federation.receiver.release()
    federation.retrain(*HOSPITALS)
    federation.finish(*HOSPITALS)
    path = write_random_vector(federation.folder / "new", federation.base, seed=99)
    upload(federation.clients["north"], path, announce(path, federation.base, sequence=9))
    federation.answer("south", "west")
    federation.receiver.release()
    version = federation.retrain(*HOSPITALS)
    release = json.loads((federation.receiver.store.release(version.name) / "release.json").read_bytes())
    slots = sorted((entry["hospital"], entry.get("generation", 0)) for entry in release["inputs"])
    assert slots == [(name, generation) for name in HOSPITALS for generation in range(2)]
    old_digest = f"sha256:{federation.vector('north')[1].sha256}"
    assert old_digest not in [entry["digest"] for entry in release["inputs"]]
    assert not federation.receiver.store.blob("north", old_digest).exists()


def test_generation_limit_of_zero_disables_retraining(start):
    federation = start()
    federation.receiver.registry.set_policies([policy_for_base(federation.base, generations={"most": 0})])
    federation.send(*HOSPITALS)
    federation.receiver.release()
    assert not any(map(federation.start_model, HOSPITALS))


def test_aggregator_restored_from_older_backup_retrains_to_same_model(start, tmp_path):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    shutil.copytree(federation.receiver.store.root, tmp_path / "backup", symlinks=True)
    original = federation.retrain(*HOSPITALS)
    restored = start("backup").retrain(*HOSPITALS)
    assert (restored.name, restored.status.weights_sha256) == (original.name, original.status.weights_sha256)


def test_erased_generations_are_rebuilt_identically(start):
    federation = start()
    federation.send(*HOSPITALS)
    first = federation.receiver.release()
    second = federation.retrain(*HOSPITALS)
    federation.receiver.store.delete_version(first.name)
    federation.receiver.store.delete_version(second.name)
    rebuilt = federation.receiver.release()
    assert (rebuilt.name, rebuilt.status.weights_sha256) == (second.name, second.status.weights_sha256)


def test_lost_weights_of_a_start_model_are_rebuilt(start):
    federation = start(max_generations=1)
    federation.send(*HOSPITALS)
    first = federation.receiver.release()
    federation.receiver.store.start_weights(first.name).unlink()
    assert federation.receiver.release().name == first.name
    assert federation.retrain(*HOSPITALS).spec.start == first.name


# --- Cohorts --------------------------------------------------------------------------------------------------


def reconstruction_cosine(federation: Federation, models: list[np.ndarray], hospital: str) -> float:
    """Return the cosine between a hospital's first vector and its best linear reconstruction from `models`."""
    with federation.base.open() as pretrained:
        released = np.array(models) - pretrained.read("rest.values")
    with open_vector(federation.folder / f"{hospital}-0", federation.base) as vector:
        target = vector.read("rest.values")
    estimate = released.T @ np.linalg.lstsq(released.T, target, rcond=1e-5)[0]
    return float(estimate @ target / np.linalg.norm(estimate) / np.linalg.norm(target))


def newest_model(federation: Federation) -> np.ndarray:
    """Return the weights of the newest model, which every client can download."""
    with federation.base.open_weights(federation.receiver.store.weights(federation.receiver.release().name)) as file:
        return file.read("rest.values")


@pytest.mark.parametrize(("together", "lower", "upper"), [(1, 0.999, 1.001), (2, 0.5, 0.85)])
def test_differencing_recovers_lone_joiners_vector_only_without_cohorts(start, together, lower, upper):
    federation = start(together=together, max_generations=0)
    federation.send("north", "south")
    models = [newest_model(federation)]
    federation.finish("north", "south")
    federation.send("west")
    federation.answer("north", "south")
    models.append(newest_model(federation))
    waiting_for = federation.clients["west"].describe().policies[0].waiting_for
    assert ("waiting for a cohort: 1 of north, south" in waiting_for) is (together == 2)
    federation.poll_and_train("north")
    assert federation.receiver.release().hospitals == HOSPITALS, "a second hospital has completed the cohort"
    assert lower < reconstruction_cosine(federation, [*models, newest_model(federation)], "west") < upper


@pytest.mark.parametrize("idle", ["polls again without a vector", "never trains again", "is silent for an hour"])
def test_request_for_a_top_up_moves_on_from_an_unresponsive_hospital(start, monkeypatch, idle):
    federation = start(together=2, max_generations=0)
    federation.send("north", "south")
    federation.receiver.release()
    federation.finish("north", "south")
    federation.send("west")
    federation.answer("north", "south")
    federation.receiver.reconcile()
    north, south, west = (federation.clients[name] for name in ("north", "south", "west"))
    assert west.poll().alone
    if idle == "never trains again":
        reply = north.poll(trains=False)
        assert (reply.alone, reply.HasField("anew")) == (False, False)
    else:
        assert north.poll().HasField("anew")
        assert not south.poll().HasField("anew"), "one is enough"
    if idle == "is silent for an hour":
        monkeypatch.setattr("aggregator.receiver.service.utc_now", lambda: utc_now() + timedelta(minutes=61))
    elif idle == "polls again without a vector":
        assert [north.poll().HasField("anew") for _ in range(2)] == [True, True]
    assert south.poll().HasField("anew")


def test_no_second_top_up_is_asked_for_before_the_planner_has_seen_the_first(start):
    federation = start(together=2, max_generations=0)
    federation.send("north", "south")
    federation.receiver.release()
    federation.finish("north", "south")
    federation.send("west")
    federation.answer("north", "south")
    federation.receiver.reconcile()
    north = federation.clients["north"]
    upload(north, *federation.vector("north", north.poll().anew))
    assert [federation.clients[name].poll().HasField("anew") for name in HOSPITALS] == [False, False, False]


@pytest.mark.parametrize("south_trains", [True, False])
def test_preview_says_that_the_model_is_lost_and_whether_a_cohort_can_train_again(start, south_trains):
    federation = start(together=2, max_generations=0)
    federation.send(*HOSPITALS)
    federation.clients["south"].poll(trains=south_trains)
    federation.receiver.release()
    preview = federation.clients["west"].withdraw(preview=True)
    assert [*preview.lost_models] == [LostModel(policy="small", cohort_size=2, lacks_top_ups=not south_trains)]


def test_preview_names_no_lost_model_if_an_older_one_would_be_served(start):
    federation = start(max_generations=0)
    federation.send("north", "south")
    federation.receiver.release()
    federation.finish("north", "south")
    federation.send("west")
    federation.answer("north", "south")
    newest = federation.receiver.release()
    preview = federation.clients["west"].withdraw(preview=True)
    assert (preview.revoked_versions, [*preview.lost_models]) == ([newest.name], [])


def test_withdrawal_from_cohort_of_three_blocks_release_until_others_send_new_vectors(start):
    federation = start(together=2)
    federation.send(*HOSPITALS)
    models = [newest_model(federation)]
    federation.clients["west"].withdraw()
    federation.receiver.reconcile()
    with pytest.raises(NotReady, match="waiting for a cohort: north, south must train again"):
        federation.clients["north"].describe_release()
    assert "waiting for a cohort: south must train again" in federation.poll_and_train("north")
    assert "Retraining" in federation.poll_and_train("south")
    assert federation.receiver.release().hospitals == ("north", "south")
    assert reconstruction_cosine(federation, [*models, newest_model(federation)], "west") < 0.85


# --- Whom a step waits for ------------------------------------------------------------------------------------


@pytest.fixture
def expecting(start, base) -> Federation:
    """The policy lists the three hospitals as its members."""
    federation = start()
    federation.receiver.registry.set_policies([policy_for_base(base, expectedMembers=[*HOSPITALS])])
    federation.receiver.reconcile()
    return federation


def test_member_that_sends_no_vector_at_all_is_not_awaited(expecting):
    expecting.send("north", "south")
    expecting.receiver.reconcile()
    assert not expecting.receiver.registry.versions()
    expecting.clients["west"].poll(limits=AgentLimits(training_refusal=Cause.NOT_REJOINED))
    assert expecting.receiver.release().hospitals == ("north", "south")


def test_first_offline_bundle_does_not_change_what_an_agent_has_declined(expecting, authority, tmp_path):
    expecting.clients["west"].poll(limits=AgentLimits(training_refusal=Cause.NOT_REJOINED))
    expecting.clients["north"].relay(authority / "west.crt", tmp_path / "to-west.letter", lambda *_: None)
    assert read_agents(expecting.receiver.store, "small")["west"].training_refusal == Cause.NOT_REJOINED


def test_release_fetch_does_not_make_a_hospital_known(expecting):
    expecting.clients["west"].poll(held=["small-1"], trains=False)
    assert read_agents(expecting.receiver.store, "small") == {}


@pytest.mark.parametrize(("images_read_for", "answered"), [(None, 1), (0, 0), (1, 1)])
def test_agent_has_nothing_new_once_it_has_looked_for_images(expecting, images_read_for, answered):
    expecting.send("north")
    expecting.receiver.reconcile()
    expecting.clients["north"].poll(images_read_for=images_read_for)
    assert read_agents(expecting.receiver.store, "small")["north"].answered == answered
