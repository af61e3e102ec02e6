"""Federated evaluation over gRPC: what hospitals are offered, and what the aggregator does with their reports."""

import errno
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agent.releases.fetch import fetch_release
from agent.releases.fetched import fetched_releases
from agent.settings import AgentSettings, Tls
from agent.state_folder import StateFolder
from agent.transport.client import Client
from aggregator.embedded.registry import approve
from aggregator.receiver.evaluations import Evaluations
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion
from aggregator.store.inbox import View
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import DiskFull, InternalError, NotFound, NotReady
from datavector.release import PROBES_FILE
from datavector.release.checksums import write_checksums
from datavector.release.verify import verify_release
from datavector.wire.names import SUBMIT_EVALUATION, EvaluationReceipt, EvaluationReport
from datavector.wire.v1.exchange_pb2 import AgentLimits, FileInfo
from tests.aggregator.receiver.evaluating_hospital import IMAGES, Hospital
from tests.aggregator.samples import policy
from tests.datavector.release.test_multilabel import result_with_signal
from tests.peers.serving import Serving, policy_for_base


def one_merge(base: BaseModelFolder, **spec: Any) -> MergePolicy:
    """A policy without retraining, so that its first merge is evaluated."""
    return policy_for_base(base, generations={"most": 0}, **spec)


def end_update(receiver: Serving, *hospitals: Hospital) -> None:
    for hospital in hospitals:
        hospital.tell(EvaluationReport(version=hospital.client.poll().version))
    receiver.reconcile()


@pytest.fixture
def receiver(start_receiver: Callable[..., Serving], small_base: BaseModelFolder) -> Serving:
    serving = start_receiver(small_base)
    serving.registry.set_policies([one_merge(small_base)])
    serving.publish()
    return serving


@pytest.fixture
def hospital(receiver, connect, small_base, tmp_path) -> Callable[[str], Hospital]:
    seeds = {"north": 1, "south": 2, "west": 3}
    return lambda name: Hospital(connect(receiver.address, name), small_base, tmp_path, seeds[name])


@pytest.fixture
def first_version(receiver, hospital) -> ModelVersion:
    """The Ready version that merges the vectors of north and south."""
    for name in ("north", "south"):
        hospital(name).send()
    return receiver.release()


def evaluators(receiver: Serving, version: ModelVersion) -> dict[str, bool]:
    """Return the hospitals that evaluated a version, each with whether its validation was external."""
    evaluation = next(
        candidate for candidate in receiver.records.versions() if candidate.name == version.name
    ).status.evaluation
    return {name: score.external for name, score in evaluation.hospitals.items()}


def test_reports_update_the_evaluation_and_the_signed_release(receiver, hospital, first_version, authority):
    wake_count = receiver.wake_count
    assert hospital("north").evaluate_release() == "results for 100 samples accepted"
    assert receiver.wake_count == wake_count + 3, "for the report, and for the agent's status before and after it"
    receiver.reconcile()
    assert evaluators(receiver, first_version) == {"north": False}
    (receiver.store.release(first_version.name) / ".model.sig.k2j3h4g5.tmp").touch()  # left by a killed process
    hospital("south").evaluate_release()
    assert receiver.release().name == first_version.name
    assert evaluators(receiver, first_version) == {"north": False, "south": False}
    assert verify_release(receiver.store.release(first_version.name), authority / "ca.crt").ok
    assert receiver.metric("visits_total", left="counts") == 2


def test_tampered_release_is_not_signed_again_after_evaluation(receiver, hospital, first_version, authority, caplog):
    release = receiver.store.release(first_version.name)
    (release / "labels.txt").write_text("b\na\n")
    write_checksums(release)
    hospital("north").evaluate_release()
    receiver.release()
    assert "was altered since it became Ready, and is not signed again" in caplog.text
    signature, *_ = verify_release(release, authority / "ca.crt").checks
    assert not signature.ok


def test_unsigned_release_is_signed_once_signing_key_is_configured(receiver, hospital, authority):
    signing, receiver.store.signing = receiver.store.signing, None
    for name in ("north", "south"):
        hospital(name).send()
    release = receiver.store.release(receiver.release().name)
    assert not (release / "model.sig").exists()
    receiver.store.signing = signing
    receiver.publish()
    assert verify_release(receiver.store.root / "releases/small", authority / "ca.crt").ok


def test_version_is_offered_until_evaluated(receiver, hospital, first_version):
    north = hospital("north")
    offer = north.client.poll()
    assert (offer.version, offer.base_digest) == (first_version.name, north.base.digest)
    repeated = north.client.poll()
    repeated.account.now = offer.account.now  # a second may have ended
    assert repeated == offer
    north.evaluate_release()
    next_offer = north.client.poll()
    assert (next_offer.version, next_offer.poll_seconds >= 1) == ("", True)


def test_repeated_evaluation_report_changes_nothing(receiver, hospital, first_version):
    north = hospital("north")
    offer = north.client.poll()
    north.tell(north.plausible_report(offer))
    assert north.tell(north.plausible_report(offer, images=20)) == "nothing new"
    assert receiver.store.load_evaluations(first_version.name)["north"].counts.patients == 2 * IMAGES


def test_non_contributing_hospital_adds_external_evaluation(receiver, hospital, first_version):
    assert hospital("west").evaluate_release() == "results for 100 samples accepted"
    receiver.release()
    assert evaluators(receiver, first_version) == {"west": True}


@pytest.mark.parametrize(("field", "has_results"), [(3, True), (3, False), (9, False)], ids=str)
def test_stored_report_is_read_without_its_statistics(receiver, hospital, first_version, field, has_results):
    """Up to 0.22.0, field 3 had a hospital's feature statistics, and field 9 a guest's."""
    north = hospital("north")
    report = north.plausible_report(north.client.poll()) if has_results else EvaluationReport()
    report.version = first_version.name
    statistics = b"\x0a\x09statistic"
    report.MergeFromString(bytes([field << 3 | 2, len(statistics)]) + statistics)
    assert statistics in report.SerializeToString()
    north.client.unary(SUBMIT_EVALUATION, report, EvaluationReceipt)
    assert bool(receiver.store.evaluators(first_version.name)) == has_results
    assert not [path for path in receiver.store.root.rglob("*") if path.is_file() and statistics in path.read_bytes()]


def test_declined_evaluation_is_logged_and_not_offered_again(receiver, hospital, first_version, caplog):
    north = hospital("north")
    with caplog.at_level("INFO", logger="aggregator"):
        assert (
            north.tell(EvaluationReport(version=first_version.name, refusal="too far from the base model")) == "noted"
        )
    assert f"version={first_version.name}" in caplog.text
    assert 'refusal="too far from the base model"' in caplog.text
    assert north.client.poll().version == ""
    assert receiver.metric("visits_total", left="refusal") == 1
    assert receiver.store.evaluators(first_version.name) == frozenset()


def test_no_version_is_offered_before_first_release_or_after_revocation(receiver, hospital):
    north = hospital("north")
    south = hospital("south")
    assert north.client.poll().version == ""
    north.send()
    south.send()
    receiver.release()
    report = north.report(north.client.poll())
    south.client.withdraw()
    assert north.client.poll().version == ""
    with pytest.raises(NotReady):
        north.tell(report)


def test_version_with_erased_weights_is_not_offered(receiver, hospital, first_version):
    receiver.store.weights(first_version.name).unlink()
    assert hospital("north").client.poll().version == ""


@pytest.fixture
def successor(receiver, hospital, first_version, small_base, monkeypatch) -> None:
    """Vectors from which the next round builds a version, and retires the first one without awaiting evaluations."""
    end_update(receiver, hospital("north"), hospital("south"))
    monkeypatch.setattr("aggregator.control.planning.steps.MAX_WAIT_FOR_ENOUGH", timedelta())
    generations = {"most": 0, "waitSeconds": 0}
    receiver.registry.set_policies([policy_for_base(small_base, generations=generations, historyLimit=1)])
    for name in ("north", "south"):
        hospital(name).send(sequence=2)


@pytest.mark.usefixtures("successor")
def test_poll_during_erasure_of_a_superseded_version_offers_its_successor(
    receiver, hospital, first_version, monkeypatch
):
    """As in a cluster, the receiver answers while a round of the reconciler is still running."""
    delete_version = receiver.store.delete_version
    offered = []

    def erase_and_poll(name: str) -> None:
        delete_version(name)
        offered.append(hospital("west").client.poll().version)
        offered.append((receiver.store.root / "releases" / "small").resolve().name)  # what a server follows

    monkeypatch.setattr(receiver.store, "delete_version", erase_and_poll)
    second_version = receiver.release()
    assert second_version.name != first_version.name
    assert offered == [second_version.name] * 2


@pytest.mark.usefixtures("successor")
def test_poll_is_repeated_if_its_version_is_erased_before_the_reply(
    receiver, hospital, first_version, connect, monkeypatch
):
    """As in the embedded aggregator, a round of the reconciler runs while the poll's handler awaits."""
    offer_evaluation = receiver.receiver._offer_evaluation

    async def reconcile_and_offer(*arguments: Any) -> None:
        receiver.reconcile()
        await offer_evaluation(*arguments)

    monkeypatch.setattr(receiver.receiver, "_offer_evaluation", reconcile_and_offer)
    only_evaluates = AgentLimits(training_refusal="training.enabled")
    offer = connect(receiver.address, "west", patience_seconds=None).poll(limits=only_evaluates)
    assert offer.version == receiver.release().name != first_version.name


@pytest.mark.usefixtures("successor")
def test_superseded_version_is_erased_when_the_view_cannot_be_written(receiver, hospital, first_version, monkeypatch):
    monkeypatch.setattr(View, "write", Mock(side_effect=DiskFull(receiver.store.root)))
    with pytest.raises(DiskFull):
        receiver.reconcile()
    assert first_version.name not in receiver.store.versions()


def test_poll_offers_the_new_version_after_a_failed_read_of_the_view(receiver, hospital, monkeypatch, caplog):
    for name in ("north", "south"):
        hospital(name).send()
    version = receiver.release()
    client = hospital("north").client
    with monkeypatch.context() as outage:
        outage.setattr(View, "read", Mock(side_effect=OSError(errno.ESTALE, "Stale file handle")))
        with suppress(InternalError):
            client.poll()
    assert client.poll().version == version.name
    assert caplog.text.count("view.json cannot be read") == 1


def test_release_download_verifies_despite_concurrent_evaluation(
    receiver, hospital, first_version, settings, tmp_path, monkeypatch
):
    fetch = Client.fetch

    def evaluate_then_fetch(client: Client, info: FileInfo, target: Path, **options: Any) -> Path:
        if info.name == PROBES_FILE:  # larger than this small model
            hospital("north").evaluate_release()
            receiver.release()
        return fetch(client, info, target, **options)

    monkeypatch.setattr(Client, "fetch", evaluate_then_fetch)
    fetch_release(settings, tmp_path / "release", verify=lambda _: None)
    assert evaluators(receiver, first_version) == {"north": False}
    assert verify_release(tmp_path / "release").ok


def test_holder_of_revoked_release_is_warned_to_stop_using_it(
    receiver, hospital, first_version, settings, tmp_path, caplog
):
    StateFolder(settings.state).ledger.decide("rejoin")  # creates the ledger, as in a real agent's state folder
    fetch_release(settings, tmp_path / "release", verify=lambda _: None)
    held = {version: folder for folder, version in fetched_releases(StateFolder(settings.state)).items()}
    assert held == {first_version.name: tmp_path / "release"}
    south = hospital("south").client
    assert south.poll(held=[*held, "forgotten"]).revoked == []
    hospital("north").client.withdraw()
    assert south.poll(held=[*held, "forgotten"]).revoked == ["forgotten", first_version.name]
    with pytest.raises(NotReady):
        fetch_release(settings, tmp_path / "release", verify=lambda _: None)
    assert f"STOP USING {tmp_path}/release" in caplog.text


def test_poll_reports_revoked_releases_even_if_policy_is_ambiguous(receiver, hospital, first_version, small_base):
    receiver.registry.set_policies([policy_for_base(small_base), policy("another")])
    receiver.publish()
    hospital("north").client.withdraw()
    reply = hospital("south").client.poll(held=[first_version.name])
    assert (reply.version, reply.revoked) == ("", [first_version.name])


@pytest.fixture
def settings(receiver, authority, tmp_path, monkeypatch) -> AgentSettings:
    """The agent settings of south."""
    monkeypatch.setattr("signal.signal", lambda *_: None)  # this process keeps its own handlers
    tls = Tls(certificate=authority / "south.crt", key=authority / "south.key", ca=authority / "ca.crt")
    return AgentSettings(aggregator=receiver.address, state=tmp_path / "state", tls=tls)


def test_gated_version_is_served_only_after_passing_gate_or_approval(receiver, hospital, first_version, small_base):
    """Clients keep the previous model in the meantime."""
    gate = {"demands": [{"label": small_base.classes[0], "measure": "auroc", "least": 0.1}]}
    north, south, west = (hospital(name) for name in ("north", "south", "west"))
    end_update(receiver, north, south)
    receiver.registry.set_policies([one_merge(small_base, gate=gate)])
    for sender in (north, south):
        sender.send(sequence=2)
    second_version = receiver.release()
    assert north.client.describe_release().version == first_version.name
    assert north.client.describe_release(newest=True).version == second_version.name

    north.evaluate_release()
    south.evaluate_release()
    receiver.reconcile()
    assert north.client.describe_release().version == second_version.name
    assert (receiver.store.root / "releases/small").readlink().name == second_version.name

    for sender in (north, south, west):
        sender.send(sequence=3)
    third_version = receiver.release()
    with pytest.raises(NotFound, match="no version 'x' waits at a gate") as caught:
        approve(receiver.store.root, "x", "the head of dermatology")
    assert third_version.name in caught.value.remedy
    approve(receiver.store.root, third_version.name, "the head of dermatology")
    receiver.reconcile()
    assert north.client.describe_release().version == third_version.name


def test_evaluated_version_stays_served_until_successor_is_evaluated(receiver, hospital, first_version):
    north, south = hospital("north"), hospital("south")
    north.tell(north.plausible_report(north.client.poll()))
    end_update(receiver, south)
    for sender in (north, south):
        sender.send(sequence=2)
    second_version = receiver.release()
    assert north.client.describe_release().version == first_version.name
    north.tell(north.plausible_report(north.client.poll()))
    receiver.reconcile()
    assert north.client.describe_release().version == first_version.name
    end_update(receiver, south)
    assert north.client.describe_release().version == second_version.name


def test_describe_release_without_served_version_reports_what_it_waits_for(receiver, hospital, small_base):
    receiver.registry.set_policies([one_merge(small_base, gate={})])
    for name in ("north", "south"):
        hospital(name).send()
    receiver.release()
    end_update(receiver, hospital("north"), hospital("south"))
    with pytest.raises(NotReady, match=r"has no served version \(.*it waits for manual approval"):
        hospital("north").client.describe_release()


def test_weak_finding_does_not_block_the_correction_of_another(receiver, first_version):
    evaluations = Evaluations(receiver.store, None, None, None)
    receiver.store.save_evaluation(first_version.name, "west", result_with_signal(-2, -2))
    accepted = [evaluations._accepts("west", first_version, result_with_signal(signal, -2)) for signal in (-2, 2)]
    assert accepted == [False, True]
