"""Retraining from merged models over gRPC, and the effect of a withdrawal on later generations."""

from __future__ import annotations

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
from aggregator.store.private_statistics import GuestStore
from aggregator.store.updates import UpdateRecords
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.vector import open_vector
from datavector.errors import NotReady, ProtocolError, Replaced
from datavector.head.private_statistics import ClippingFrame
from datavector.wire.v1.exchange_pb2 import Network, VectorInfo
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

    def weights(self, version: ModelVersion) -> np.ndarray:
        """Return the weights of the layer before the head; the head itself is refitted."""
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


def test_hospital_that_has_not_retrained_counts_as_zero_vector(start):
    federation = start()
    federation.send(*HOSPITALS)
    before = federation.weights(federation.receiver.release())
    after_north = federation.retrain("north")
    assert np.allclose(federation.weights(after_north), before + weight_delta(federation, "north", 1) / 3, atol=1e-6)
    assert federation.start_model("north") is None, "one hospital is no quorum for the next generation"
    after_south = federation.retrain("south")
    mean = (weight_delta(federation, "north", 1) + weight_delta(federation, "south", 1)) / 3
    assert np.allclose(federation.weights(after_south), before + mean, atol=1e-6)
    assert [federation.start_model(name).generation for name in HOSPITALS] == [2, 2, 1]


def test_late_joiner_enters_generation_0_and_all_retrain_from_the_model_with_it(start):
    federation = start()
    federation.send("north", "south")
    federation.receiver.release()
    federation.retrain("north", "south")
    federation.send("west")  # like an older agent, which never retrains
    late = federation.receiver.release()
    assert late.hospitals == HOSPITALS
    slots = [("north", 0), ("north", 1), ("south", 0), ("south", 1), ("west", 0)]
    with federation.base.open() as pretrained:
        expected = pretrained.read("mix.weight") + sum(weight_delta(federation, *slot) for slot in slots) / 3
    assert np.allclose(federation.weights(late), expected, atol=1e-6)
    labels = [federation.start_model(name).version for name in HOSPITALS]
    assert labels == [f"{late.spec.start}+2", f"{late.spec.start}+2", late.spec.start]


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
    assert {path.name for path in (federation.receiver.store.root / "releases").iterdir()} == {"small", remaining.name}
    names = {hospital for hospital, _ in federation.receiver.store.blobs()}
    assert (names, len(federation.receiver.store.blobs())) == ({"north", "south"}, 2), (
        "vectors retrained from its data are erased too"
    )
    assert federation.retrain("north", "south").spec.generation == 1


def test_withdrawal_keeps_generations_from_before_hospital_joined(start):
    federation = start("with")
    control = start("without")
    for setup in (federation, control):
        setup.send("north", "south")
        setup.receiver.release()
        setup.retrain("north", "south")
    federation.send("west")
    federation.receiver.release()
    federation.retrain(*HOSPITALS)
    federation.clients["west"].withdraw()
    remaining = federation.receiver.release()
    expected = control.receiver.release()
    assert remaining.spec.generation == 1
    assert (remaining.name, remaining.status.weights_sha256) == (expected.name, expected.status.weights_sha256)


def test_vector_retrained_from_revoked_version_is_rejected(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    path, info = federation.vector("north", federation.start_model("north"))
    federation.clients["west"].withdraw()
    with pytest.raises(Replaced, match="is revoked or deleted; no action is needed"):
        upload(federation.clients["north"], path, info)
    federation.receiver.release()
    assert federation.retrain("north").spec.generation == 1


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


def test_new_base_vector_replaces_the_old_one_and_reopens_generation_1(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    federation.retrain(*HOSPITALS)
    federation.retrain(*HOSPITALS)
    federation.retrain(*HOSPITALS)
    path = write_random_vector(federation.folder / "new", federation.base, seed=99)
    upload(federation.clients["north"], path, announce(path, federation.base, sequence=9))
    version = federation.receiver.release()
    release = json.loads((federation.receiver.store.release(version.name) / "release.json").read_bytes())
    slots = sorted((entry["hospital"], entry.get("generation", 0)) for entry in release["inputs"])
    assert slots == [(name, generation) for name in HOSPITALS for generation in range(4)]
    old_digest = f"sha256:{federation.vector('north')[1].sha256}"
    assert [entry["digest"] for entry in release["replacedInputs"]] == [old_digest]
    assert not federation.receiver.store.blob("north", old_digest).exists()
    assert [federation.start_model(name).generation for name in HOSPITALS] == [1, 1, 1]


def test_stale_vector_is_merged_after_next_generation_has_started(start):
    federation = start()
    federation.send(*HOSPITALS)
    federation.receiver.release()
    late = federation.vector("west", federation.start_model("west"))
    federation.retrain("north", "south")
    before = federation.retrain("north")
    assert before.spec.generation == 2
    upload(federation.clients["west"], *late)
    after = federation.receiver.release()
    assert [entry.generation for entry in after.summed_inputs].count(1) == 3
    assert np.allclose(
        federation.weights(after), federation.weights(before) + weight_delta(federation, "west", 1) / 3, atol=1e-6
    )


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
    federation.receiver.store.erase_version(first.name)
    federation.receiver.store.erase_version(second.name)
    rebuilt = federation.receiver.release()
    assert (rebuilt.name, rebuilt.status.weights_sha256) == (second.name, second.status.weights_sha256)


def test_lost_weights_of_a_start_model_are_rebuilt(start):
    federation = start(max_generations=1)
    federation.send(*HOSPITALS)
    first = federation.receiver.release()
    federation.retrain("north", "south")
    federation.receiver.store.weights(first.name).unlink()
    assert federation.receiver.release().spec.generation == 1
    assert federation.retrain("west").latest_contributors == set(HOSPITALS)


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
    federation = start(together=together, max_generations=1)
    federation.send("north", "south")
    models = [newest_model(federation)]
    federation.send("west")
    models.append(newest_model(federation))
    waiting_for = federation.clients["west"].describe().policies[0].waiting_for
    assert ("waiting for a cohort: west, until a new vector arrives from 1 other hospital" in waiting_for) is (
        together == 2
    )
    federation.poll_and_train("north")
    assert federation.receiver.release().hospitals == HOSPITALS, "a second hospital has completed the cohort"
    assert lower < reconstruction_cosine(federation, [*models, newest_model(federation)], "west") < upper


@pytest.mark.parametrize("idle", ["comes by again without a vector", "never trains again", "comes once a day"])
def test_cohort_training_request_moves_on_from_unresponsive_hospital(start, monkeypatch, idle):
    federation = start(together=2, max_generations=0)
    federation.send("north", "south")
    federation.receiver.release()
    federation.send("west")
    federation.receiver.reconcile()
    north, south, west = (federation.clients[name] for name in ("north", "south", "west"))
    assert (west.poll().alone, north.poll(trains=False).alone) == (True, False)
    if idle == "comes once a day":
        for days in (1, 2):
            monkeypatch.setattr("aggregator.receiver.service.utc_now", lambda days=days: utc_now() + timedelta(days))
            assert north.poll().HasField("anew")  # an agent of 0.3.0 ignores this request
    elif idle == "never trains again":
        assert not north.poll(trains=False).HasField("anew")
    else:
        assert north.poll().HasField("anew")
        assert not south.poll().HasField("anew"), "one is enough"
        assert north.poll().HasField("anew")
    assert south.poll().HasField("anew")


def test_withdrawal_from_cohort_of_three_blocks_release_until_others_send_new_vectors(start):
    federation = start(together=2)
    federation.send(*HOSPITALS)
    models = [newest_model(federation)]
    federation.clients["west"].withdraw()
    federation.receiver.reconcile()
    with pytest.raises(
        NotReady, match="asked for new vectors: north, south, as the old ones would reveal a withdrawn vector"
    ):
        federation.clients["north"].describe_release()
    assert "waiting for a cohort: north" in federation.poll_and_train("north")
    assert "is Ready" in federation.poll_and_train("south")
    assert federation.receiver.release().hospitals == ("north", "south")
    assert reconstruction_cosine(federation, [*models, newest_model(federation)], "west") < 0.85


def test_neither_retraining_nor_a_guests_query_is_spent_while_founders_are_awaited(start, base, monkeypatch):
    federation = start()
    receiver = federation.receiver
    policy = policy_for_base(base, expectedMembers=["central", "east"], trigger={"quietPeriodSeconds": 0})
    receiver.registry.set_policies([policy])
    federation.send("north", "south")
    backbone = receiver.release().spec.backbone_id
    GuestStore(receiver.store.root).save_clipping(backbone, ClippingFrame(np.zeros(2), 5.0))

    def requests_on(day: float) -> tuple[bool, bool]:
        for module in ("service", "guest_queries"):
            monkeypatch.setattr(f"aggregator.receiver.{module}.utc_now", lambda: utc_now() + timedelta(days=day))
        return bool(federation.start_model("north")), bool(federation.clients["west"].poll(as_guest=True).version)

    assert [requests_on(day) for day in (9.5, 10.5, 11.5)] == [(False, False), (True, False), (True, True)]


@pytest.mark.parametrize("is_guest", [False, True])
def test_first_offline_bundle_does_not_change_who_is_a_guest(start, base, authority, tmp_path, is_guest):
    federation = start()
    policy = policy_for_base(base, expectedMembers=[*HOSPITALS], trigger={"quietPeriodSeconds": 0})
    federation.receiver.registry.set_policies([policy])
    federation.receiver.publish()
    if is_guest:
        federation.clients["west"].poll(as_guest=True)
    federation.clients["north"].relay(authority / "west.crt", tmp_path / "to-west.letter", lambda *_: None)
    assert UpdateRecords(federation.receiver.store, policy.name).agents()["west"].is_guest == is_guest


def test_guest_among_the_expected_members_does_not_hold_the_first_update(start, base):
    federation = start()
    policy = policy_for_base(base, expectedMembers=[*HOSPITALS], trigger={"quietPeriodSeconds": 0})
    federation.receiver.registry.set_policies([policy])
    federation.receiver.publish()
    federation.clients["west"].poll(as_guest=True)
    federation.send("north", "south")
    assert federation.receiver.release().hospitals == ("north", "south")
    assert federation.start_model("north")
    federation.clients["west"].poll()  # no longer a guest
    assert not federation.start_model("south")
